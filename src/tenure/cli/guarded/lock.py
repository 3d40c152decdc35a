"""``tenure lock``: run a command that ends, while holding a lease."""

from __future__ import annotations

import argparse
import asyncio
import logging
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from tenure._options import Parser, open_coordinator_async
from tenure._settings.names import CLIENT
from tenure._settings.option import Option
from tenure._settings.parsers import seconds
from tenure.cli.guarded.candidacy import Candidacy
from tenure.cli.guarded.cron import claim_minute, claims_key
from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.cli.guarded.options import (
    ELECTION,
    GRACE,
    KEEP_DAEMONS,
    LEASE_TIME,
    SIGNAL_COMMAND_ONLY,
    check_executable,
    read_election,
    task_options,
)
from tenure.cli.guarded.signals import TASK_SIGNALS, Signals, listen, until_signal
from tenure.cli.main import EXIT_NOT_GRANTED, report_problem
from tenure.cli.output import printable
from tenure.core.limits import LEASE_MAX_MS, RENEWED_LEASE_S, WAIT_MAX_S
from tenure.core.values import Outcome
from tenure.runtime.errors import CoordinationError, UsageError

if TYPE_CHECKING:
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease
    from tenure.electors.leadership.campaign import Preference

DESCRIPTION = """
Run COMMAND while holding the lease NAME, so that it runs on only one machine at a time.
TENURE_NAME, TENURE_TOKEN and TENURE_SLOT are set in COMMAND's environment. For a command that
must keep running, such as a daemon, use 'run' instead.

The lease is renewed while COMMAND runs. If renewal fails, COMMAND and its children receive SIGTERM
and then SIGKILL before another client can acquire the lease. Children that are still running when
COMMAND exits get up to two seconds to finish, and are then terminated. This includes daemons, so
pass --keep-daemons if COMMAND starts a service.

SIGINT, SIGQUIT, SIGUSR1, SIGUSR2 and SIGWINCH are forwarded to COMMAND. SIGTERM and SIGHUP are
forwarded to COMMAND and its children, followed by SIGKILL after --grace seconds. For a worker that
shuts down its own children, such as Celery, pass --signal-command-only.

With --cron, only the first process to ask for NAME in each minute goes on, and the others exit
silently with 0. Use it in a crontab that is the same on several machines. Put a whole pipeline
inside COMMAND, because the shell runs whatever follows a | on every machine.

With --strategy, a free lease goes to the best process that is waiting for it, instead of the first.
With --preempt-after, COMMAND is also stopped as if by SIGTERM when a better process has been
waiting for that long. Use these with --wait.

This command is provisional, so a minor release of tenure may change it.

exit status: that of COMMAND (128 + n if it was killed by signal n), or:
  0          with --cron, another process was the first in this minute
  1          COMMAND exited with 0, but the lease was lost
  2          usage error
  69         the backend is unavailable
  75         the lease was not acquired, or was given up for another process
  126, 127   COMMAND is not executable, or was not found
"""
EXAMPLE = """
examples:
  {prog} lock nightly --connect 127.0.0.1:7101 --cron -- date   # for cron on several machines
  {prog} lock deploy --connect 127.0.0.1:7101 --wait 600 -- sh -c 'echo "I run with token $TENURE_TOKEN"'
  {prog} lock consumer --connect 127.0.0.1:7101 --wait 600 --strategy ranked --rank 1 --preempt-after 30 -- date
"""

# Nothing repeats a cron job that was terminated, so its lease should outlast a restart of the backend.
CRON_LEASE_S = 60.0
# The time that a waiter needs to take a lease after it has seen it expire.
TAKEOVER_S = 5.0

OPTIONS = (
    *CLIENT,
    replace(
        LEASE_TIME,
        help=f"{LEASE_TIME.help}; by default {RENEWED_LEASE_S:g} ({CRON_LEASE_S:g} with --cron), "
        "or --min-lease-time if that is longer",
        default=None,
    ),
    Option(
        "--wait",
        "seconds to wait for the lease; 0 means a single attempt",
        seconds(0, WAIT_MAX_S),
        0.0,
        metavar="DURATION",
    ),
    Option(
        "--min-lease-time",
        "keep the lease for at least this many seconds, even if COMMAND exits earlier",
        seconds(0, LEASE_MAX_MS / 1000),
        0.0,
        metavar="DURATION",
    ),
    Option("--cron", "run COMMAND only if no other process has asked for NAME in this minute"),
    *ELECTION,
    GRACE,
    KEEP_DAEMONS,
    SIGNAL_COMMAND_ONLY,
)


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect URL|HOST:PORT [OPTIONS] -- COMMAND [ARGUMENT ...]"
    parser.surplus = "put the command after --, as in: lock NAME … -- COMMAND"
    parser.add_argument("name", metavar="NAME", help="the name of the lease")
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    from tenure.core import long_waits

    # The default level hides routine events, but a command that has not started must say why.
    logging.getLogger(long_waits.__name__).setLevel(logging.INFO)
    preference = read_election(args, "lock")
    if args.lease_time is None:
        args.lease_time = max(CRON_LEASE_S if args.cron else RENEWED_LEASE_S, args.min_lease_time)
    if args.min_lease_time > args.lease_time:
        raise UsageError(
            f"--min-lease-time {args.min_lease_time:g} is longer than --lease-time {args.lease_time:g}",
            "reduce --min-lease-time or increase --lease-time",
        )
    return check_executable(args.rest, f"lock {args.name}") or asyncio.run(_lock(args, preference))


async def _lock(args: argparse.Namespace, preference: Preference) -> int:
    # Read the clock first, because connecting can take until the next minute.
    started = time.time()
    signals = listen(TASK_SIGNALS)
    coordinator = await until_signal(open_coordinator_async(args), signals)
    try:
        if args.cron:
            is_first = await until_signal(claim_minute(coordinator.records, claims_key(args.name), started), signals)
            if not is_first:
                return 0
        candidacy = Candidacy(coordinator, args, preference)
        if preference.preempt_after is not None:
            # A command that can yield to a better candidate can also yield at an operator's request.
            candidacy.publish(fills_all_slots=False)
        lease = await until_signal(_acquire(coordinator, candidacy, args), signals)
        if lease is None and (watch_s := await until_signal(_watch_needed_s(coordinator, args.name), signals)):
            if not args.cron:
                problem = f"lease {args.name!r} was not acquired: its holder seems to have stopped renewing it"
                hint = f"pass --wait {watch_s:.0f} to confirm that, because this machine's clock may be ahead"
                return report_problem(problem, hint, EXIT_NOT_GRANTED)
            # The minute is claimed, so waiting cannot repeat another machine's run.
            lease = await until_signal(candidacy.acquire(watch_s, args.min_lease_time), signals)
        if lease is None:
            return await _refused(coordinator, args)
        return await run_under_lease(candidacy, lease, GuardedCommand(task_options(args)), signals)
    finally:
        await coordinator.close()


async def _acquire(coordinator: AsyncCoordinator, candidacy: Candidacy, args: argparse.Namespace) -> AsyncLease | None:
    long_waits = coordinator._backend.long_waits
    if args.wait:
        long_waits.begin(candidacy, args.name)
    try:
        return await candidacy.acquire(args.wait, args.min_lease_time)
    finally:
        long_waits.end(candidacy)


async def _watch_needed_s(coordinator: AsyncCoordinator, name: str) -> float:
    requests = coordinator._requests("lock")
    try:
        seconds = await requests.backend.watch_needed_s(name.encode(), requests.timeout_s, requests.wait)
    except CoordinationError:
        # The lease has been refused, and that is still the outcome.
        return 0.0
    return seconds and seconds + TAKEOVER_S


async def _refused(coordinator: AsyncCoordinator, args: argparse.Namespace) -> int:
    """Report that the lease was not acquired and who holds it, and return the exit status."""
    leader = None
    try:
        leader = (await coordinator.state(args.name)).leader
    except CoordinationError:
        # The holder is only an extra detail in the message, so continue without it.
        leader = None
    who = f"held by {printable(leader.node_id)} (token {leader.token})" if leader is not None else "not available"
    waited = f" within {args.wait:g} s" if args.wait else ""
    hint = "pass --wait SECONDS to wait for it" if not args.wait else "try again later, or increase --wait"
    return report_problem(f"lease {args.name!r} was not acquired{waited}: it is {who}", hint, EXIT_NOT_GRANTED)


async def run_under_lease(candidacy: Candidacy, lease: AsyncLease, command: GuardedCommand, signals: Signals) -> int:
    """Run the command, release the lease, and return the exit status."""
    status = await candidacy.lead(lease, command, signals)
    outcome = _outcome(command, status)
    await candidacy.release(lease, outcome, f"the command exited with status {status}")
    candidacy.observer.leave(orderly=outcome is not Outcome.FAILED)
    return EXIT_NOT_GRANTED if command.yielded else status


def _outcome(command: GuardedCommand, status: int) -> Outcome:
    """Return the outcome to record in the lease history."""
    if not command.ran:
        return Outcome.NOT_STARTED
    if command.interrupted or command.yielded:
        return Outcome.CANCELLED
    return Outcome.FAILED if status else Outcome.COMPLETED
