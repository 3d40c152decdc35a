"""The entry point of the command line. It imports very little, to keep ``--help`` fast."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import Final

# To most daemons, these mean "read the configuration again" or "reopen the log". They never end ``tenure run``.
RELOAD_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main(argv: Sequence[str] | None = None, *, prog: str | None = None) -> int:
    """Run a command and return its exit status.

    Args:
        argv: the arguments. Defaults to ``sys.argv[1:]``.
        prog: the program name shown in help output. By default it is derived from ``sys.argv[0]``.
    """
    if os.getpid() == 1:
        # Linux does not deliver a signal to PID 1 of a container unless it has a handler. Commands may install their
        # own handler later.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    # A service manager may reload a service that is still importing its modules, or is about to exit.
    is_daemon = argv is None and sys.argv[1:2] == ["run"]
    reloads = [number for number in RELOAD_SIGNALS if is_daemon and signal.getsignal(number) != signal.SIG_IGN]
    for number in reloads:
        # The command would inherit ``SIG_IGN``.
        signal.signal(number, lambda *_: None)
    from tenure.cli.main import run

    if prog is None:
        prog = "python -m cluster" if sys.argv[0].endswith("__main__.py") else "tenure"
    status = run(sys.argv[1:] if argv is None else argv, prog=prog)
    for number in reloads:
        signal.signal(number, signal.SIG_IGN)
    return status
