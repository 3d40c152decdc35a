"""Run the guard process with a scan of /proc that takes a second, as on a machine with thousands of processes."""

from __future__ import annotations

import os
import runpy
import sys
import time

listdir = os.listdir


def slowly(path: str) -> list[str]:
    time.sleep(1.0)
    return listdir(path)


os.listdir = slowly  # type: ignore[assignment]
# Drop the interpreter options that precede the path of the guard script.
del sys.argv[: sys.argv.index("-S") + 1]
runpy.run_path(sys.argv[0], run_name="__main__")
