"""Runs the guard process on a machine where reading ``/proc/PID/stat`` blocks.

Linux blocks that read while the process is inside exec(), which takes seconds if it gets little CPU time.
"""

import fnmatch
import runpy
import sys
import threading


def block_on_stat(event: str, arguments: tuple[object, ...]) -> None:
    if event == "open" and fnmatch.fnmatch(str(arguments[0]), "/proc/*/stat"):
        threading.Event().wait()


if __name__ == "__main__":
    sys.addaudithook(block_on_stat)
    sys.argv = sys.argv[3:]  # Skip this program's name and the interpreter options.
    runpy.run_path(sys.argv[0], run_name="__main__")
