"""Run the guard process on a machine with so many processes that only its first scan of /proc ever finishes."""

from __future__ import annotations

import os
import runpy
import sys
import threading

listdir = os.listdir
may_scan = threading.Semaphore()


def only_once(path: str) -> list[str]:
    may_scan.acquire()
    return listdir(path)


os.listdir = only_once  # type: ignore[assignment]
# Drop the interpreter options that precede the path of the guard script.
del sys.argv[: sys.argv.index("-S") + 1]
runpy.run_path(sys.argv[0], run_name="__main__")
