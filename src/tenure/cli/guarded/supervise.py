"""Runs a command for as long as a lease lasts.

The command runs under a separate guard process (``guard.py``) that knows the lease's deadline. The guard
terminates the command before another client can acquire the lease, even if this process is paused or killed.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from typing import TYPE_CHECKING

from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.cli.guarded.signals import Effect, Relay, Signals
from tenure.cli.main import EXIT_FAILURE, report_error, report_problem
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import CoordinationError, LeaseLostError

if TYPE_CHECKING:
    from tenure.core.api.lease import AsyncLease


def lease_variables(lease: AsyncLease) -> dict[str, str]:
    """Return the variables that are added to the environment of a command."""
    return {"TENURE_NAME": lease.name, "TENURE_TOKEN": str(lease.token), "TENURE_SLOT": str(lease.slot)}


async def run_guarded(command: GuardedCommand, lease: AsyncLease, signals: Signals) -> int:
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
            lease_variables(lease),
            deadline=boot_clock() + lease.remaining(),
            # Renewal starts after a third of the lease time, and can take another third to time out on a dead
            # connection. Leave time for a retry before sending SIGTERM.
            term_lead=kill_lead + min(command.options.grace, lease_time / 5 - kill_lead),
            kill_lead=kill_lead,
        )
        return await _supervise(command, lease, signals, lease_time / 20)
    except (LeaseLostError, OSError) as error:
        command.lost |= isinstance(error, LeaseLostError)
        # ``close`` below makes the guard terminate any remaining processes.
        return report_error(error, EXIT_FAILURE)
    finally:
        command.close()


async def _supervise(command: GuardedCommand, lease: AsyncLease, signals: Signals, poll_s: float) -> int:
    """Extend the guard's deadline and forward signals until the command exits. Return the exit status."""
    finished = False
    report = asyncio.ensure_future(command.reports.get())
    received = asyncio.ensure_future(signals.get())
    try:
        while True:
            await asyncio.wait({report, received}, timeout=min(0.25, poll_s), return_when=asyncio.FIRST_COMPLETED)
            if received.done():
                _relay(command, received.result(), has_finished=finished)
                received = asyncio.ensure_future(signals.get())
            if report.done():
                words = report.result()
                report = asyncio.ensure_future(command.reports.get())
                if not words:
                    return _handle_guard_exit(command)
                finished |= words[0] == "finished"
                if words == ["finished", "0"] and not command.lost and not command.interrupted:
                    command.succeeded.set_result(None)
                if words[0] == "failed":
                    return _cannot_run(int(words[1]))
                command.lost |= words == ["ending", "lease"]
                _explain(words, lease.name, command)
                if words[0] == "exited":
                    # Losing the lease is a failure, even if the command handles SIGTERM and exits with 0.
                    return EXIT_FAILURE if command.lost and words[1] == "0" else int(words[1])
            if command.lost:
                continue
            try:
                lease.check()
                command.move_deadline(boot_clock() + lease.remaining())
            except LeaseLostError as error:
                # The lease was lost early, for example by revocation. The guard sends SIGKILL after the grace period or
                # at its current deadline, whichever comes first.
                command.lost = True
                command.end(signal.SIGTERM)
                report_problem(error.detail, "terminating the command")
    finally:
        report.cancel()
        received.cancel()


def _relay(command: GuardedCommand, relay: Relay, *, has_finished: bool) -> None:
    if relay.effect is not Effect.NONE:
        command.must_exit = True
    # A signal cannot interrupt a command that has finished, and the guard is already stopping its children.
    if has_finished:
        return
    if relay.effect is not Effect.NONE:
        command.interrupted = int(relay.sent)
    if relay.effect is Effect.STOP:
        command.stop(int(relay.sent))
    else:
        command.send(int(relay.sent))


def _explain(words: list[str], name: str, command: GuardedCommand) -> None:
    """Print or raise the problem that the guard has reported, if any."""
    if words[0] == "late":
        raise LeaseLostError(f"the lease {name!r} expired before the command could start")
    if words == ["ending", "lease"]:
        report_problem(f"the lease {name!r} could not be renewed in time", "terminating the command")
    if words == ["ending", "leftovers"]:
        report_problem(
            "the command exited while its children were still running, so they are being terminated",
            command.options.leftovers_hint,
        )
    if words[0] == "survived":
        _survived(name, words[1], command.lost)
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
