"""Calls ``join_or_connect``, reports that and waits for the end of its input. In mode ``fork``, it also forks."""

from __future__ import annotations

import os
import sys
import time
import warnings

import tenure
import tenure.cluster

CHILD_LIVES_S = 60


def join_shared(socket_path: str, listen: str, data_dir: str, peers: str = "") -> tenure.Coordinator:
    return tenure.cluster.join_or_connect(socket_path, listen, peers, single=not peers, data_dir=data_dir)


def print_line(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def main(socket_path: str, listen: str, data_dir: str, mode: str, peers: str = "") -> None:
    coordinator = join_shared(socket_path, listen, data_dir, peers)
    if mode == "fork":
        # Python 3.12 and later warn about forking a process with threads, which is what this test does.
        warnings.simplefilter("ignore", DeprecationWarning)
        if os.fork() == 0:
            print_line("granted", coordinator.acquire("inherited") is not None)
            print_line("child", os.getpid())
            time.sleep(CHILD_LIVES_S)
            os._exit(0)
    print_line("seated", os.getpid())
    sys.stdin.read()
    coordinator.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
