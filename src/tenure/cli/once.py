"""``once``: run a command once in the life of the raft group."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from typing import cast

from tenure.cli.guarded_command import GuardedCommand
from tenure.cli.lock import GRACE, LEASE_TIME, listen, next_ending, run_guarded, unfit, until_signal
from tenure.cli.main import EXIT_FAILURE, EXIT_NOT_GRANTED, EXIT_UNAVAILABLE, complain, report_error
from tenure.cli.options import CLIENT, TIMEOUT, Option, Parser, open_coordinator_async, seconds
from tenure.cli.output import background_stderr, printable
from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import CoordinationError
from tenure.core.lease import AsyncLease
from tenure.core.limits import WAIT_MAX_S
from tenure.electors.context import current_lease
from tenure.electors.options import ElectionOptions
from tenure.electors.results import Skipped
from tenure.recipes.migration import AsyncMigrationGate, Failed, MigrationOutcome, record_key

DESCRIPTION = """
Run COMMAND once in the life of the raft group, such as a database migration. Other calls with the same NAME wait, and exit with 0 when
COMMAND is done. Later calls exit with 0 at once.

If COMMAND fails, the next waiting call runs it. If it is killed, ended by a signal, or its machine dies, the next call first waits until
the lease is over. So COMMAND must be safe to repeat.

exit status: 0 COMMAND is done, here or elsewhere; COMMAND's own if it failed here, 128 + n if signal n interrupted it; 75 others still
ran it after --timeout; 69 the nodes cannot be reached or have no majority; 126, 127 COMMAND cannot be run; 2 wrong usage.
"""
EXAMPLE = """
examples:
  {prog} once schema-v3 --connect 127.0.0.1:7101,127.0.0.1:7102 --timeout 600 -- alembic upgrade head
  {prog} once hello --connect 127.0.0.1:7101 -- echo 'You see this only once.'
"""

OPTIONS = (
    *(option for option in CLIENT if option is not TIMEOUT),
    Option(
        "--timeout",
        "seconds to wait while others run COMMAND",
        seconds(0, WAIT_MAX_S),
        float(WAIT_MAX_S),
        metavar="S",
        named="TENURE_ONCE_TIMEOUT",
    ),
    Option("--again", "run COMMAND again, although it is done"),
    Option("--allow-ephemeral", "accept nodes without a disk, or a store that may forget: then COMMAND may run again"),
    LEASE_TIME,
    GRACE,
)
# Say who runs COMMAND only if it takes longer than this.
QUIET_S = 1.0


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect HOST:PORT [OPTIONS] -- COMMAND [ARGUMENT ...]"
    parser.surplus = "write the command after --: once NAME … -- COMMAND"
    parser.add_argument("name", metavar="NAME", help="the name of what COMMAND does, such as schema-v3")
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    record_key(args.name)
    return unfit(args.rest, f"once {args.name}") or asyncio.run(_once(args))


async def _once(args: argparse.Namespace) -> int:
    signals = listen()
    options = ElectionOptions(wait_time=args.timeout, lease_time=args.lease_time, auto_extend=True, on_lost="signal")
    args.timeout = TIMEOUT.default
    coordinator = await until_signal(open_coordinator_async(args), signals)
    try:
        return await _CommandGate(coordinator, options, args, signals).exit_status()
    finally:
        await coordinator.close()


class _CommandGate(AsyncMigrationGate):
    """A gate whose migration is COMMAND."""

    def __init__(
        self, nodes: AsyncCoordinator, options: ElectionOptions, args: argparse.Namespace, signals: asyncio.Queue[int]
    ) -> None:
        super().__init__(nodes, options, allow_ephemeral=args.allow_ephemeral)
        self._args = args
        self._signals = signals
        # COMMAND's, once it has ended.
        self._status: int | None = None
        self._ending = asyncio.ensure_future(next_ending(signals))
        self._notice = asyncio.ensure_future(self._say_who_runs())

    async def exit_status(self) -> int:
        passing = asyncio.ensure_future(self._run(self._args.name, self._command, None, again=self._args.again))
        self._ending.add_done_callback(lambda ending: ending.cancelled() or passing.cancel())
        await asyncio.wait({passing})
        self._notice.cancel()
        if self._status:
            return self._status
        return 128 + self._ending.result() if passing.cancelled() else self._report(passing.result())

    def _report(self, outcome: MigrationOutcome) -> int:
        if isinstance(outcome, Skipped):
            waited = f"{self._elector.options.wait_time:.10g}"
            return complain(
                f"{self._args.name!r} is not done yet: others ran it for {waited} s",
                "try again later",
                EXIT_NOT_GRANTED,
            )
        if not isinstance(outcome, Failed):
            return 0
        if self._status is None:
            raise outcome.cause
        return complain(
            "COMMAND succeeded, but that could not be recorded", f"it may run again: {outcome.cause}", EXIT_UNAVAILABLE
        )

    async def _command(self) -> None:
        if not self._ending.cancel():
            raise asyncio.CancelledError
        self._notice.cancel()
        command = GuardedCommand()
        try:
            status = await run_guarded(command, cast(AsyncLease, current_lease()), self._args, self._signals)
        except CoordinationError as error:
            self._status = report_error(error, EXIT_FAILURE)
            raise asyncio.CancelledError from error
        # Many programs exit with 0 when a signal ends them early.
        self._status = status or (command.interrupted and 128 + command.interrupted)
        if command.cut_off or status > 128:
            # The lease of cancelled work runs out.
            raise asyncio.CancelledError
        if status:
            raise ChildProcessError(f"exit status {status}")

    async def _say_who_runs(self) -> None:
        await asyncio.sleep(QUIET_S)
        # Without this answer, the line is left out.
        with contextlib.suppress(CoordinationError):
            leader = (await self._coordinator.aio.state(self._args.name)).leader
            if leader is not None:
                background_stderr.write(
                    f"tenure: waiting for {printable(leader.node_id)}, which runs {self._args.name!r}. "
                    f"if it dies, the next one begins after at most {self._args.lease_time:g} s\n"
                )
