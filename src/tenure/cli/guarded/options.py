"""The options that ``run``, ``lock`` and ``once`` have in common, and the checks that they make before they connect."""

from __future__ import annotations

import argparse
import json
import os
import shutil
from typing import TYPE_CHECKING

from tenure._settings.option import Option
from tenure._settings.parsers import count, seconds
from tenure.cli.guarded.guarded_command import CommandOptions
from tenure.cli.main import report_problem
from tenure.core.limits import LEASE_MAX_MS, LEASE_MIN_MS, TOKEN_MAX
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program

if TYPE_CHECKING:
    from tenure.electors.leadership.campaign import Preference

LEASE_TIME = Option(
    "--lease-time",
    "seconds until the lease expires if this machine dies",
    seconds(LEASE_MIN_MS / 1000, LEASE_MAX_MS / 1000),
    60.0,
    metavar="DURATION",
)
GRACE = Option(
    "--grace", "seconds between SIGTERM and SIGKILL when stopping COMMAND", seconds(0, 3600), 10.0, metavar="DURATION"
)
KEEP_DAEMONS = Option(
    "--keep-daemons",
    "leave daemons running, and also background jobs if COMMAND succeeds; the lease does not protect them",
)
SIGNAL_COMMAND_ONLY = Option(
    "--signal-command-only", "forward signals only to COMMAND, so that a worker can let its children finish"
)
_STRATEGIES = {
    "fifo": "FifoStrategy",
    "ranked": "RankedStrategy",
    "random": "RandomStrategy",
    "weighted": "WeightedRandomStrategy",
}
ELECTION = (
    Option(
        "--max-leaders",
        "number of processes that may hold the lease concurrently; use the same value everywhere",
        count(1, 1024),
        1,
        metavar="N",
    ),
    Option(
        "--strategy",
        "how to choose among waiting processes; use the same value everywhere",
        str,
        metavar="NAME",
        choices=tuple(_STRATEGIES),
    ),
    Option("--rank", "for --strategy ranked; the lowest rank wins", count(-TOKEN_MAX, TOKEN_MAX), 0, metavar="N"),
    Option("--weight", "for --strategy weighted; the chance to win is proportional to it", float, 1.0, metavar="X"),
    Option("--metadata", "a JSON object that describes this candidate", json.loads, metavar="JSON"),
    Option(
        "--preempt-after",
        "step down when a better process has been waiting for this many seconds",
        seconds(0, LEASE_MAX_MS / 1000),
        metavar="DURATION",
    ),
    Option("--worker-version", "version of COMMAND, shown by the 'leases' command", str, None, metavar="TEXT"),
)


def read_election(args: argparse.Namespace, command: str) -> Preference:
    """Check the name and the ``ELECTION`` options of the tenure command ``command``. Raises UsageError."""
    from tenure import strategic
    from tenure.core import arguments
    from tenure.electors.leadership.campaign import Preference

    arguments.name(args.name)
    if args.worker_version is not None:
        arguments.worker_version(args.worker_version)
    strategy = None if args.strategy is None else getattr(strategic, _STRATEGIES[args.strategy])()
    try:
        return Preference(strategy, args.rank, args.weight, args.metadata, args.preempt_after)
    except UsageError as error:
        raise UsageError(error.detail, f"see --strategy and its options in '{program()} {command} --help'") from None


def task_options(args: argparse.Namespace) -> CommandOptions:
    """Return how ``lock`` and ``once`` run their command, which ends by itself."""
    return CommandOptions(
        args.rest,
        args.grace,
        keep_daemons=args.keep_daemons,
        command_only=args.signal_command_only,
        hangup_stops=True,
        leftovers_hint="wait for them in the script, or use --keep-daemons to let them outlive a successful command",
    )


def check_executable(command: list[str] | None, command_prefix: str) -> int:
    """Return 0 if the program is executable. Otherwise print an error and return exit status 126 or 127.

    Raises UsageError if there is no command.
    """
    if not command:
        raise UsageError("no command to run", f"put the command after --, as in: {command_prefix} … -- COMMAND")
    if shutil.which(command[0]) is None:
        report_problem(f"{command[0]!r} was not found or is not executable", "no lease was acquired")
        return 126 if os.path.exists(command[0]) else 127
    return 0
