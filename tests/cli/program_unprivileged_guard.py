"""Run the guard process without permission to signal a process group, as if it belonged to another user.

If the first argument is "command", the guard can still signal the command itself. Otherwise it cannot signal anything.
The remaining arguments are the guard's normal command line.
"""

from __future__ import annotations

import os
import runpy
import sys


def refuse(group: int, number: int) -> None:
    raise PermissionError


os.killpg = os.kill if sys.argv[1] == "command" else refuse
# Drop the interpreter options that precede the path of the guard script.
del sys.argv[: sys.argv.index("-S") + 1]
runpy.run_path(sys.argv[0], run_name="__main__")
