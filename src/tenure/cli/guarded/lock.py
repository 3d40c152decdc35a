"""``tenure lock``: run a command while holding a lease.

The command runs under a separate guard process (``guard.py``) that knows the lease's deadline. The guard
terminates the command before another client can acquire the lease, even if this process is paused or killed.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import json
import logging
import math
import os
import shutil
import signal
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from tenure._options import Parser, open_coordinator_async
from tenure._settings import CLIENT, Option, count, seconds
from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.cli.main import EXIT_FAILURE, EXIT_NOT_GRANTED, Signalled, report_error, report_problem
from tenure.cli.output import printable
from tenure.core.limits import LEASE_MAX_MS, LEASE_MIN_MS, RENEWED_LEASE_S, TOKEN_MAX, WAIT_MAX_S
from tenure.core.values import Outcome
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import OUTAGE, CoordinationError, LeaseLostError, UsageError
from tenure.runtime.text import program

if TYPE_CHECKING:
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease
    from tenure.electors.leadership.campaign import Preference

T = TypeVar("T")
FOREVER = math.inf
OUTAGE_PAUSE_S = 1.0

DESCRIPTION = """
Run COMMAND while holding the lease NAME, so that it runs on only one machine at a time.
TENURE_NAME, TENURE_TOKEN and TENURE_SLOT are set in COMMAND's environment.

The lease is renewed while COMMAND runs. If renewal fails, COMMAND and its children receive SIGTERM
and then SIGKILL before another client can acquire the lease. Children that are still running when
COMMAND exits get up to two seconds to finish, and are then terminated. This includes daemons, so
pass --keep-daemons if COMMAND starts a service.

SIGINT, SIGQUIT, SIGUSR1, SIGUSR2 and SIGWINCH are forwarded to COMMAND. SIGTERM and SIGHUP are
forwarded to COMMAND and its children, followed by SIGKILL after --grace seconds. For a worker that
shuts down its own children, such as Celery, pass --signal-command-only.

With --wait forever, this process is a standby that also waits through outages of the backend. NAME
is then an election, which 'elections' lists, 'health' watches and 'step-down' hands over. After a
handover, this process is a standby again. COMMAND must run until it is stopped, so it has failed if
it exits by itself. Let a service manager start this command again whenever it exits.

With --strategy, a free lease goes to the best process that is waiting for it, instead of the first.
With --preempt-after, COMMAND is also stopped as if by SIGTERM when a better process has been
waiting for that long. Use these with --wait.

This command is provisional, so a minor release of tenure may change it.

exit status: that of COMMAND (128 + n if it was killed by signal n), or:
  1          COMMAND exited with 0, but the lease was lost or --wait is forever
  2          usage error
  69         the backend is unavailable
  75         the lease was not acquired, or was given up for another process
  126, 127   COMMAND is not executable, or was not found
"""
EXAMPLE = """
examples:
  {prog} lock nightly --connect 127.0.0.1:7101 --min-lease-time 60 -- date   # for cron on several machines
  {prog} lock nightly --connect 127.0.0.1:7101 --wait 600 -- sh -c 'echo "I run with token $TENURE_TOKEN"'
  {prog} lock consumer --connect 127.0.0.1:7101 --wait 600 --strategy ranked --rank 1 --preempt-after 30 -- date
"""


def _wait(text: str) -> float:
    return FOREVER if text == "forever" else seconds(0, WAIT_MAX_S)(text)


LEASE_TIME = Option(
    "--lease-time",
    "seconds until the lease expires if this machine dies",
    seconds(LEASE_MIN_MS / 1000, LEASE_MAX_MS / 1000),
    60.0,
    metavar="S",
)
GRACE = Option(
    "--grace", "seconds between SIGTERM and SIGKILL when stopping COMMAND", seconds(0, 3600), 10.0, metavar="S"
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
OPTIONS = (
    *CLIENT,
    replace(
        LEASE_TIME,
        help=f"{LEASE_TIME.help}; by default {RENEWED_LEASE_S:g}, or --min-lease-time if that is longer",
        default=None,
    ),
    Option("--wait", "seconds to wait for the lease, or 'forever'; 0 means a single attempt", _wait, 0.0, metavar="S"),
    Option(
        "--min-lease-time",
        "keep the lease for at least this many seconds, even if COMMAND exits earlier",
        seconds(0, LEASE_MAX_MS / 1000),
        0.0,
        metavar="S",
    ),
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
        metavar="S",
    ),
    Option("--worker-version", "version of COMMAND, shown by the 'leases' command", str, None, metavar="TEXT"),
    GRACE,
    KEEP_DAEMONS,
    SIGNAL_COMMAND_ONLY,
)
_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)
_TERMINATING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_INTERRUPTING_SIGNALS = (*_TERMINATING_SIGNALS, signal.SIGINT, signal.SIGQUIT)


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect URL|HOST:PORT [OPTIONS] -- COMMAND [ARGUMENT ...]"
    parser.surplus = "put the command after --, as in: lock NAME … -- COMMAND"
    parser.add_argument("name", metavar="NAME", help="the name of the lease")
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments, long_waits

    # The default level hides routine events, but a command that has not started must say why.
    logging.getLogger(long_waits.__name__).setLevel(logging.INFO)
    arguments.name(args.name)
    if args.worker_version is not None:
        arguments.worker_version(args.worker_version)
    if args.lease_time is None:
        args.lease_time = max(RENEWED_LEASE_S, args.min_lease_time)
    if args.min_lease_time > args.lease_time:
        raise UsageError(
            f"--min-lease-time {args.min_lease_time:g} is longer than --lease-time {args.lease_time:g}",
            "reduce --min-lease-time or increase --lease-time",
        )
    preference = _preference(args)
    return check_executable(args.rest, f"lock {args.name}") or asyncio.run(_lock(args, preference))


def _preference(args: argparse.Namespace) -> Preference:
    from tenure import strategic
    from tenure.electors.leadership.campaign import Preference

    strategy = None if args.strategy is None else getattr(strategic, _STRATEGIES[args.strategy])()
    try:
        return Preference(strategy, args.rank, args.weight, args.metadata, args.preempt_after)
    except UsageError as error:
        raise UsageError(error.detail, f"see --strategy and its options in '{program()} lock --help'") from None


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


async def _lock(args: argparse.Namespace, preference: Preference) -> int:
    signals = listen()
    coordinator = await until_signal(_through_outages(lambda: open_coordinator_async(args), args), signals)
    try:
        bid = Bid(coordinator, args, preference)
        while (lease := await until_signal(_through_outages(bid.acquire, args), signals)) is not None:
            status = await run_under_lease(bid, lease, args, signals)
            if status is not None:
                return status
        return await _refused(coordinator, args)
    finally:
        await coordinator.close()


async def _through_outages(attempt: Callable[[], Awaitable[T]], args: argparse.Namespace) -> T:
    """Return the result of ``attempt``. With ``--wait forever``, repeat it while the backend is unavailable."""
    reported = ""
    while True:
        try:
            return await attempt()
        except OUTAGE as error:
            if args.wait != FOREVER:
                raise
            if error.detail != reported:
                reported = error.detail
                report_problem(error.detail, f"still waiting for the lease {args.name!r}")
        await asyncio.sleep(OUTAGE_PAUSE_S)


class Bid:
    """This process's part in the election. With ``--wait forever`` or ``--preempt-after``, it is published."""

    def __init__(self, coordinator: AsyncCoordinator, args: argparse.Namespace, preference: Preference) -> None:
        from tenure.electors.leadership.campaign import Campaign
        from tenure.electors.options import ElectionOptions
        from tenure.electors.reports.reporter import UNPUBLISHED

        self._args = args
        self._long_waits = coordinator._backend.long_waits
        self._requested_tokens: asyncio.Queue[int] = asyncio.Queue()
        self.campaign = Campaign(coordinator, args.name, "command", preference)
        self.observer = UNPUBLISHED
        if args.wait == FOREVER or preference.preempt_after is not None:
            options = ElectionOptions(lease_time=args.lease_time, max_leaders=args.max_leaders)
            self.observer = self.campaign.publish(options, self._step_down)

    def _step_down(self, token: int, aside_s: float) -> None:
        self.campaign.step_down(aside_s)
        self._requested_tokens.put_nowait(token)

    async def acquire(self) -> AsyncLease | None:
        from tenure.core.values import WORKER_VERSION

        args = self._args
        request = {
            "lease_time": args.lease_time,
            "wait_time": min(args.wait, WAIT_MAX_S),
            "max_leaders": args.max_leaders,
            "min_lease_time": args.min_lease_time,
            "auto_extend": True,
            "metadata": None if args.worker_version is None else {WORKER_VERSION: args.worker_version},
            "node_id": None,
        }
        try:
            if args.wait:
                self._long_waits.begin(self, args.name)
            while True:
                lease = await self.campaign.acquire(request)
                if lease is not None or args.wait != FOREVER:
                    return lease
        finally:
            self._long_waits.end(self)

    async def requested(self, lease: AsyncLease) -> bool:
        """Wait until an operator asks this process to give up ``lease``. Requests for earlier terms are ignored."""
        while await self._requested_tokens.get() != lease.token:
            pass
        return True


async def until_signal(work: Coroutine[Any, Any, T], signals: asyncio.Queue[int]) -> T:
    """Return the result of ``work``, or cancel it and raise ``Signalled`` if a signal arrives first.

    If ``work`` completes despite the cancellation, its result is cleaned up: a lease is released, and a coordinator is
    closed.
    """
    task = asyncio.ensure_future(work)
    number = asyncio.ensure_future(next_terminating_signal(signals))
    await asyncio.wait({task, number}, return_when=asyncio.FIRST_COMPLETED)
    if not number.done():
        number.cancel()
        return task.result()
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease

    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled() and task.exception() is None:
        result = task.result()
        if isinstance(result, AsyncLease):
            await result.release(Outcome.NOT_STARTED)
        elif isinstance(result, AsyncCoordinator):
            await result.aio.close()
    raise Signalled(number.result())


async def next_terminating_signal(signals: asyncio.Queue[int]) -> int:
    """Return the next terminating signal, skipping SIGWINCH (terminal resize)."""
    while (number := await signals.get()) == signal.SIGWINCH:
        pass
    return number


def listen() -> asyncio.Queue[int]:
    """Install handlers that put signals into the returned queue. Ignored signals (``nohup``) stay ignored."""
    signals: asyncio.Queue[int] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    for number in (*_FORWARDED_SIGNALS, *_TERMINATING_SIGNALS):
        if signal.getsignal(number) != signal.SIG_IGN:
            loop.add_signal_handler(number, signals.put_nowait, int(number))
    # Ignore Ctrl-Z. It would suspend this process, which renews the lease, while the command keeps running.
    loop.add_signal_handler(signal.SIGTSTP, lambda: None)
    return signals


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


async def run_guarded(
    command: GuardedCommand, lease: AsyncLease, args: argparse.Namespace, signals: asyncio.Queue[int]
) -> int:
    """Run the command under ``lease``, and return the exit status.

    Raises CoordinationError if one of the command's processes may still be running.
    """
    # Use the lease time that was actually granted, because a store that can lose writes may grant less than was
    # requested.
    lease_time = lease._state.granted_ms / 1000
    kill_lead = min(0.5, lease_time / 10)
    try:
        # This process may have been paused since it acquired the lease.
        lease.check()
        command.start(
            args.rest,
            {"TENURE_NAME": lease.name, "TENURE_TOKEN": str(lease.token), "TENURE_SLOT": str(lease.slot)},
            deadline=boot_clock() + lease.remaining(),
            # Renewal starts after a third of the lease time, and can take another third to time out on a dead
            # connection. Leave time for a retry before sending SIGTERM.
            term_lead=kill_lead + min(args.grace, lease_time / 5 - kill_lead),
            kill_lead=kill_lead,
            grace=args.grace,
            keep_daemons=args.keep_daemons,
            command_only=args.signal_command_only,
        )
        return await _supervise(command, lease, signals, lease_time / 20)
    except (LeaseLostError, OSError) as error:
        # ``close`` below makes the guard terminate any remaining processes.
        return report_error(error, EXIT_FAILURE)
    finally:
        command.close()


async def run_under_lease(
    bid: Bid, lease: AsyncLease, args: argparse.Namespace, signals: asyncio.Queue[int]
) -> int | None:
    """Run the command, then release the lease. Returns the exit status, or None to become a standby again."""
    command = GuardedCommand()
    gave_way = False

    async def give_way(due: Callable[[], Awaitable[bool]], reason: str) -> None:
        nonlocal gave_way
        if await due() and not (gave_way or command.succeeded.done() or command.interrupted):
            gave_way = True
            report_problem(f"{reason} the lease {lease.name!r}", "terminating the command")
            command.stop(signal.SIGTERM)

    bid.observer.elected(lease)
    watchers = [
        asyncio.ensure_future(give_way(lambda: bid.campaign.preempted(lease), "a better candidate is waiting for")),
        asyncio.ensure_future(give_way(lambda: bid.requested(lease), "an operator has asked this process to give up")),
    ]
    try:
        status = await run_guarded(command, lease, args, signals)
    finally:
        for watcher in watchers:
            watcher.cancel()
        bid.campaign.withdraw()
    outcome = _outcome(command, status, gave_way=gave_way)
    failure = ChildProcessError(f"the command exited with status {status}")
    if outcome is Outcome.COMPLETED and args.wait == FOREVER:
        outcome = Outcome.FAILED
        hint = "with --wait forever, it must stay in the foreground and run until it is stopped"
        status = report_problem(str(failure), hint, EXIT_FAILURE)
    stays = gave_way and args.wait == FOREVER and not (command.must_exit or command.interrupted)
    await bid.campaign.end_term(lease, failed=outcome is Outcome.FAILED)
    bid.observer.ended(lease, outcome, failure)
    if not stays:
        bid.observer.leave(orderly=outcome is not Outcome.FAILED)
    # Release the lease only now that all of the command's processes have exited.
    try:
        await lease.release(outcome)
    except CoordinationError as error:
        # Report the error, but still exit with the command's status.
        report_problem(error.detail, f"the lease {lease.name!r} will be free when it expires")
    if stays:
        return None
    return EXIT_NOT_GRANTED if gave_way else status


def _outcome(command: GuardedCommand, status: int, *, gave_way: bool) -> Outcome:
    """Return the outcome to record in the lease history."""
    if not command.ran:
        return Outcome.NOT_STARTED
    if command.interrupted or gave_way:
        return Outcome.CANCELLED
    return Outcome.FAILED if status else Outcome.COMPLETED


async def _supervise(command: GuardedCommand, lease: AsyncLease, signals: asyncio.Queue[int], poll_s: float) -> int:
    """Extend the guard's deadline and forward signals until the command exits. Return the exit status."""
    lost = finished = False
    report = asyncio.ensure_future(command.reports.get())
    number = asyncio.ensure_future(signals.get())
    try:
        while True:
            await asyncio.wait({report, number}, timeout=min(0.25, poll_s), return_when=asyncio.FIRST_COMPLETED)
            if number.done():
                command.must_exit |= number.result() in _INTERRUPTING_SIGNALS
                # A signal cannot interrupt a command that has finished, and the guard is already stopping its children.
                if not finished:
                    if number.result() in _INTERRUPTING_SIGNALS:
                        command.interrupted = number.result()
                    (command.stop if number.result() in _TERMINATING_SIGNALS else command.send)(number.result())
                number = asyncio.ensure_future(signals.get())
            if report.done():
                words = report.result()
                report = asyncio.ensure_future(command.reports.get())
                if not words:
                    return _handle_guard_exit(command)
                finished |= words[0] == "finished"
                if words == ["finished", "0"] and not lost and not command.interrupted:
                    command.succeeded.set_result(None)
                if words[0] == "failed":
                    return _cannot_run(int(words[1]))
                lost |= words == ["ending", "lease"]
                _explain(words, lease.name, lost)
                if words[0] == "exited":
                    # Losing the lease is a failure, even if the command handles SIGTERM and exits with 0.
                    return EXIT_FAILURE if lost and words[1] == "0" else int(words[1])
            if lost:
                continue
            try:
                lease.check()
                command.move_deadline(boot_clock() + lease.remaining())
            except LeaseLostError as error:
                # The lease was lost early, for example by revocation. The guard sends SIGKILL after the grace period or
                # at its current deadline, whichever comes first.
                lost = True
                command.end(signal.SIGTERM)
                report_problem(error.detail, "terminating the command")
    finally:
        report.cancel()
        number.cancel()


def _explain(words: list[str], name: str, lost: bool) -> None:
    """Print or raise the problem that the guard has reported, if any."""
    if words[0] == "late":
        raise LeaseLostError(f"the lease {name!r} expired before the command could start")
    if words == ["ending", "lease"]:
        report_problem(f"the lease {name!r} could not be renewed in time", "terminating the command")
    if words == ["ending", "leftovers"]:
        report_problem(
            "the command exited while its children were still running, so they are being terminated",
            "wait for them in the script, or use --keep-daemons to let them outlive a successful command",
        )
    if words[0] == "survived":
        _survived(name, words[1], lost)
    if words[0] == "outlived":
        raise CoordinationError(
            "processes started by the command may still be running",
            f"the lease {name!r} will be free when it expires",
        )


def _handle_guard_exit(command: GuardedCommand) -> int:
    if not command.kill_orphan():
        raise CoordinationError(
            "the guard process was killed, and the command may still be running", "the lease is kept until it expires"
        )
    return report_problem(
        "the guard process that supervises the command was killed",
        "the command was killed too, except for any children in other sessions",
        EXIT_FAILURE,
    )


def _survived(name: str, process: str, lost: bool) -> None:
    text = f"process {process}, which the command started, cannot be killed"
    if lost:
        report_problem(
            f"{text}, and the lease {name!r} is lost",
            "stop it immediately, because another client can now acquire the lease",
        )
    else:
        hint = "stop that process, or send SIGKILL to tenure to let the lease expire"
        report_problem(f"{text}; the lease {name!r} is held until it exits", hint)


def _cannot_run(number: int) -> int:
    report_problem(f"cannot run the command: {os.strerror(number)}", "nothing ran, and the lease is being released")
    return 127 if number == errno.ENOENT else 126
