"""Forks a replica for each socket that arrives on standard input, so that the imports are paid for only once."""

import gc
import os
import signal
import socket
import traceback

from tests.docs.printed import simulated_time


def main() -> None:
    simulated_time.install()
    from tests.docs.printed.replica import Replica, set_up_django

    set_up_django()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=0)
    while descriptors := socket.recv_fds(requests, 1, 1)[1]:
        if os.fork() == 0:
            try:
                Replica(descriptors[0]).run()
            except BaseException:
                traceback.print_exc()
            os._exit(0)
        os.close(descriptors[0])


if __name__ == "__main__":
    main()
