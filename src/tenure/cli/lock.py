"""``lock``: run a command while holding a name, and never longer.

The command runs under a guard (``src/tenure/cli/guard.py``), a separate process that knows the lease's deadline. It ends the command before
another can be granted the name, even if this process is stopped or killed.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import shutil
import signal
from collections.abc import Coroutine
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from tenure.cli.guarded_command import GuardedCommand
from tenure.cli.main import EXIT_FAILURE, EXIT_NOT_GRANTED, Signalled, complain, report_error
from tenure.cli.options import CLIENT, Option, Parser, count, open_coordinator_async, seconds
from tenure.cli.output import printable
from tenure.core.errors import CoordinationError, LeaseLostError, UsageError
from tenure.core.limits import LEASE_MAX_MS, LEASE_MIN_MS, RENEWED_LEASE_S, WAIT_MAX_S
from tenure.core.runtime.env import boot_clock
from tenure.core.values import Outcome

if TYPE_CHECKING:
    from tenure.core.coordinator import AsyncCoordinator
    from tenure.core.lease import AsyncLease

T = TypeVar("T")

DESCRIPTION = """
Run COMMAND while holding NAME, so that only one machine at a time runs it. COMMAND finds TENURE_NAME, TENURE_TOKEN and TENURE_SLOT in its
environment.

The lease is extended while COMMAND runs. If that fails, COMMAND and its children get TERM and then KILL before another can be granted
NAME. Children that COMMAND leaves behind are ended, too, except daemons (setsid).

INT, QUIT, USR1, USR2 and WINCH are passed on to COMMAND. TERM and HUP are, too, and KILL follows after --grace.

exit status: COMMAND's own, 128 + n if signal n ended it; 75 NAME was not granted; 69 the nodes cannot be reached or have no majority; 126,
127 COMMAND cannot be run; 1 the lease was lost, although COMMAND succeeded; 2 wrong usage.
"""
EXAMPLE = """
examples:
  {prog} lock nightly --connect 127.0.0.1:7101 --min-lease-time 60 -- date   # cron on several machines: only one of them runs it
  {prog} lock nightly --connect 127.0.0.1:7101 --wait 600 -- sh -c 'echo "I run with token $TENURE_TOKEN"'
"""

LEASE_TIME = Option(
    "--lease-time",
    "seconds until the name is free if this machine dies",
    seconds(LEASE_MIN_MS / 1000, LEASE_MAX_MS / 1000),
    60.0,
    metavar="S",
)
GRACE = Option("--grace", "seconds between TERM and KILL if COMMAND has to end", seconds(0, 3600), 10.0, metavar="S")
OPTIONS = (
    *CLIENT,
    replace(
        LEASE_TIME,
        help=f"{LEASE_TIME.help}; by default {RENEWED_LEASE_S:g}, or --min-lease-time if that is longer",
        default=None,
    ),
    Option("--wait", "seconds to wait for the name; 0: one attempt", seconds(0, WAIT_MAX_S), 0.0, metavar="S"),
    Option(
        "--min-lease-time",
        "seconds from the grant in which nobody else gets the name, however soon COMMAND ends",
        seconds(0, LEASE_MAX_MS / 1000),
        0.0,
        metavar="S",
    ),
    Option(
        "--max-leaders", "how many may hold the name at the same time; the same for all", count(1, 1024), 1, metavar="N"
    ),
    Option("--worker-version", "the release of COMMAND, which leases shows", str, None, metavar="TEXT"),
    GRACE,
)
_PASSED_ON = (signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)
_ENDING = (signal.SIGTERM, signal.SIGHUP)
_INTERRUPTING = (*_ENDING, signal.SIGINT, signal.SIGQUIT)


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect HOST:PORT [OPTIONS] -- COMMAND [ARGUMENT ...]"
    parser.surplus = "write the command after --: lock NAME … -- COMMAND"
    parser.add_argument("name", metavar="NAME", help="the name that only one holds at a time")
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments

    arguments.name(args.name)
    if args.worker_version is not None:
        arguments.worker_version(args.worker_version)
    if args.lease_time is None:
        args.lease_time = max(RENEWED_LEASE_S, args.min_lease_time)
    if args.min_lease_time > args.lease_time:
        raise UsageError(
            f"--min-lease-time {args.min_lease_time:g} is longer than --lease-time {args.lease_time:g}",
            "give at most the lease time, or a longer one",
        )
    return unfit(args.rest, f"lock {args.name}") or asyncio.run(_lock(args))


def unfit(command: list[str] | None, called: str) -> int:
    """Return 0 if the program can be run, else the exit status after an error line. Raises UsageError if no command was given."""
    if not command:
        raise UsageError("there is no command to run", f"write it after --: {called} … -- COMMAND")
    if shutil.which(command[0]) is None:
        complain(f"{command[0]!r} is not a program that can be run", "nothing was locked")
        return 126 if os.path.exists(command[0]) else 127
    return 0


async def _lock(args: argparse.Namespace) -> int:
    from tenure.core.values import WORKER_VERSION

    signals = listen()
    coordinator = await until_signal(open_coordinator_async(args), signals)
    try:
        acquiring = coordinator.acquire(
            args.name,
            lease_time=args.lease_time,
            wait_time=args.wait,
            max_leaders=args.max_leaders,
            min_lease_time=args.min_lease_time,
            auto_extend=True,
            metadata=None if args.worker_version is None else {WORKER_VERSION: args.worker_version},
        )
        lease = await until_signal(acquiring, signals)
        if lease is None:
            return await _refused(coordinator, args)
        return await run_under_lease(lease, args, signals)
    finally:
        await coordinator.close()


async def until_signal(work: Coroutine[Any, Any, T], signals: asyncio.Queue[int]) -> T:
    """Return the result of ``work``. A signal cancels it and raises ``Signalled``. A lease or coordinator that still arrives is closed."""
    task, number = asyncio.ensure_future(work), asyncio.ensure_future(next_ending(signals))
    await asyncio.wait({task, number}, return_when=asyncio.FIRST_COMPLETED)
    if not number.done():
        number.cancel()
        return task.result()
    from tenure.core.coordinator import AsyncCoordinator
    from tenure.core.lease import AsyncLease

    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled() and task.exception() is None:
        brought = task.result()
        if isinstance(brought, AsyncLease):
            await brought.release(Outcome.NOT_STARTED)
        elif isinstance(brought, AsyncCoordinator):
            await brought.aio.close()
    raise Signalled(number.result())


async def next_ending(signals: asyncio.Queue[int]) -> int:
    """Return the next signal that ends a program by default. SIGWINCH, a terminal's new size, does not."""
    while (number := await signals.get()) == signal.SIGWINCH:
        pass
    return number


def listen() -> asyncio.Queue[int]:
    """Put signals into a queue from now on. Signals that were ignored (``nohup``) stay ignored."""
    signals: asyncio.Queue[int] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    for number in (*_PASSED_ON, *_ENDING):
        if signal.getsignal(number) != signal.SIG_IGN:
            loop.add_signal_handler(number, signals.put_nowait, int(number))
    # Ctrl-Z would stop this process but not the command, whose lease could not be renewed.
    loop.add_signal_handler(signal.SIGTSTP, lambda: None)
    return signals


async def _refused(coordinator: AsyncCoordinator, args: argparse.Namespace) -> int:
    """Report who holds the name."""
    leader = None
    try:
        leader = (await coordinator.state(args.name)).leader
    except CoordinationError:
        # The line says less without it.
        leader = None
    who = f"held by {printable(leader.node_id)} (token {leader.token})" if leader is not None else "taken"
    waited = f" for {args.wait:g} s" if args.wait else ""
    hint = "--wait S waits for it" if not args.wait else "try again later, or wait longer"
    return complain(f"{args.name!r} was not granted: {who}{waited}", hint, EXIT_NOT_GRANTED)


async def run_guarded(
    command: GuardedCommand, lease: AsyncLease, args: argparse.Namespace, signals: asyncio.Queue[int]
) -> int:
    """Run the command under ``lease``, and return the exit status. Raises CoordinationError if a part of the command may still run."""
    # A store that can forget grants at most its grace period at a time.
    lease_time = lease._state.granted_ms / 1000
    kill_lead = min(0.5, lease_time / 10)
    try:
        # This process may have been stopped since the grant.
        lease.check()
        command.start(
            args.rest,
            {"TENURE_NAME": lease.name, "TENURE_TOKEN": str(lease.token), "TENURE_SLOT": str(lease.slot)},
            deadline=boot_clock() + lease.remaining(),
            # Renewals begin at a third of the lease. This leaves them another third to succeed.
            term_lead=kill_lead + min(args.grace, lease_time / 3 - kill_lead),
            kill_lead=kill_lead,
            grace=args.grace,
        )
        return await _attend(command, lease, signals, lease_time / 20)
    except (LeaseLostError, OSError) as error:
        # ``close`` makes the guard end what still runs.
        return report_error(error, EXIT_FAILURE)
    finally:
        command.close()


async def run_under_lease(lease: AsyncLease, args: argparse.Namespace, signals: asyncio.Queue[int]) -> int:
    """Run the command, then release the lease. Returns the exit status."""
    command = GuardedCommand()
    status = await run_guarded(command, lease, args, signals)
    # Release the lease only now, when nothing of the command runs any more.
    try:
        await lease.release(_outcome(command, status))
    except CoordinationError as error:
        # The command's own exit status counts.
        complain(error.detail, f"{lease.name!r} becomes free when its lease runs out")
    return status


def _outcome(command: GuardedCommand, status: int) -> Outcome:
    """How the command ended, for the history."""
    if not command.ran:
        return Outcome.NOT_STARTED
    if command.interrupted:
        return Outcome.CANCELLED
    return Outcome.FAILED if status else Outcome.COMPLETED


async def _attend(command: GuardedCommand, lease: AsyncLease, signals: asyncio.Queue[int], look_s: float) -> int:
    """Move the command's deadline and pass signals on until it has ended. Returns the exit status."""
    lost = False
    report = asyncio.ensure_future(command.reports.get())
    number = asyncio.ensure_future(signals.get())
    try:
        while True:
            await asyncio.wait({report, number}, timeout=min(0.25, look_s), return_when=asyncio.FIRST_COMPLETED)
            if number.done():
                if number.result() in _INTERRUPTING:
                    command.interrupted = number.result()
                (command.end if number.result() in _ENDING else command.send)(number.result())
                number = asyncio.ensure_future(signals.get())
            if report.done():
                words = report.result()
                report = asyncio.ensure_future(command.reports.get())
                if not words:
                    return _without_guard(command)
                if words[0] == "failed":
                    return _cannot_run(int(words[1]))
                if words[0] == "late":
                    raise LeaseLostError(f"the lease of {lease.name!r} was over before the command could be started")
                if words == ["ending", "lease"]:
                    lost = True
                    complain(f"the lease of {lease.name!r} could not be renewed in time", "ending the command")
                if words[0] == "survived":
                    _survived(lease.name, words[1], lost)
                if words[0] == "outlived":
                    raise CoordinationError(
                        "what the command has started may still run",
                        f"{lease.name!r} becomes free when its lease runs out",
                    )
                if words[0] == "exited":
                    # A run that was cut short is a failure, even if the command exits with 0 after TERM.
                    return EXIT_FAILURE if lost and words[1] == "0" else int(words[1])
            if lost:
                continue
            try:
                lease.check()
                command.move_deadline(boot_clock() + lease.remaining())
            except LeaseLostError as error:
                # It was revoked, for example. The guard's deadline stands, and the grace period may end earlier.
                lost = True
                command.end(signal.SIGTERM)
                complain(error.detail, "ending the command")
    finally:
        report.cancel()
        number.cancel()


def _without_guard(command: GuardedCommand) -> int:
    if not command.kill_orphan():
        raise CoordinationError(
            "the guard was killed and the command may still run", "the name stays taken until the lease runs out"
        )
    return complain("the guard of the command was killed", "the command was killed with it", EXIT_FAILURE)


def _survived(name: str, process: str, lost: bool) -> None:
    text = f"process {process}, which the command has started, cannot be killed"
    if lost:
        complain(f"{text}, and the lease of {name!r} is lost", "end it at once: another can be granted the name")
    else:
        hint = "end it; or kill this process with KILL, and the name becomes free when its lease runs out"
        complain(f"{text}: {name!r} stays taken for as long as it runs", hint)


def _cannot_run(number: int) -> int:
    complain(f"the command cannot be run: {os.strerror(number)}", "nothing ran, the name is free again")
    return 127 if number == errno.ENOENT else 126
