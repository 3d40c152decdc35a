"""Calls ``join``, reports that and waits for the end of its input. In mode ``fork``, it also forks."""

from __future__ import annotations

import json
import os
import sys
import time
import warnings
from pathlib import Path

import tenure

CHILD_LIVES_S = 60


def join_shared(listen: str, data_dir: str, peers: str = "") -> tenure.Coordinator:
    return tenure.join(listen, peers, single=not peers, data_dir=data_dir)


def node_pid(data_dir: Path) -> int:
    """Return the id of the process that most recently ran the node."""
    return int(json.loads((data_dir / "lock.replica").read_text())["pid"])


def print_line(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def main(listen: str, data_dir: str, mode: str, peers: str = "") -> None:
    coordinator = join_shared(listen, data_dir, peers)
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
