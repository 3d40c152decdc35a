"""Where the command line begins. Imports little, since every ``--help`` waits for it."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None, *, prog: str | None = None) -> int:
    """Run one command line and return its exit status.

    Args:
        argv: the arguments; None: those of this process.
        prog: the program's name in help texts; None: found out from this process.
    """
    if os.getpid() == 1:
        # Linux ignores signals to the first process of a container unless it handles them. Commands may replace this later.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    from tenure.cli.main import run

    if prog is None:
        prog = "python -m cluster" if sys.argv[0].endswith("__main__.py") else "tenure"
    return run(sys.argv[1:] if argv is None else argv, prog=prog)
