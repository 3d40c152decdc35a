"""Starts a command under the guard process (``guard.py``), and communicates with the guard over two pipes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tenure.cli.guarded import guard as guard_program

_KILL_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class CommandOptions:
    """A command with its arguments, and how to stop it. ``guard.State`` and ``guard.Guard`` describe the settings.

    Attributes:
        leftovers_hint: the advice for a command that exits while its children are still running.
    """

    argv: Sequence[str]
    grace: float
    keep_daemons: bool
    command_only: bool
    hangup_stops: bool
    leftovers_hint: str = ""
    stop_signal: int = signal.SIGTERM


class GuardedCommand:
    """A command and its guard process. It must be created inside a running event loop.

    Attributes:
        reports: the guard's status lines, each split into words. An empty list means that the guard has exited.
        ran: whether the command may have run.
        interrupted: the terminating signal that was forwarded to the command, or 0.
        must_exit: whether this process has received a terminating signal, even if that was too late to forward it.
        yielded: whether the command was stopped so that another process can take over.
        unhealthy: if the command was stopped for failing its health check, the end of a sentence that says so.
        stopping: set when the command has been asked to stop, or has exited.
        lost: whether the command was stopped, or never started, because the lease was lost or about to expire.
        succeeded: completes when the command has exited with 0 uninterrupted. Its children may still be running.
    """

    def __init__(self, options: CommandOptions) -> None:
        self.options = options
        self.reports: asyncio.Queue[list[str]] = asyncio.Queue()
        self.interrupted = 0
        self.must_exit = False
        self.yielded = False
        self.unhealthy = ""
        self.stopping = asyncio.Event()
        self.lost = False
        self._loop = asyncio.get_running_loop()
        self.succeeded: asyncio.Future[None] = self._loop.create_future()
        self._guard: subprocess.Popen[bytes] | None = None
        self._control = -1
        self._status = -1
        self._pending = b""
        self._deadline = 0.0
        self._pid = 0
        self._failed = False
        self._killed = False
        self._stopped_by: set[int] = set()
        self._guard_exited: asyncio.Future[None] = self._loop.create_future()

    @property
    def terminated(self) -> bool:
        """Whether the command was terminated by the guard or by a forwarded signal."""
        return self._killed or self.interrupted != 0

    @property
    def ran(self) -> bool:
        return self._guard is not None and not self._failed

    def start(
        self,
        environ: Mapping[str, str],
        *,
        deadline: float,
        term_lead: float,
        kill_lead: float,
        output: int | None = None,
    ) -> None:
        """Start the guard, which starts the command.

        Args:
            environ: variables to add to the environment.
            deadline: the ``boot_clock`` time by which the command must have exited.
            term_lead, kill_lead: see ``guard.State``.
            output: a file descriptor for the command's stdout and stderr. The command then has no stdin.
        """
        control_read, self._control = os.pipe()
        self._status, status_write = os.pipe()
        for fd in (control_read, status_write):
            os.set_inheritable(fd, True)
        options = self.options
        switches = (options.keep_daemons, options.command_only, options.hangup_stops)
        settings = [control_read, status_write, deadline, term_lead, kill_lead, options.grace, *switches]
        settings.append(int(options.stop_signal))
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", guard_program.__file__, *map(repr, settings), *options.argv],
                stdin=None if output is None else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # Let the command inherit the file descriptors that this process inherited, such as a shell's
                # ``<(...)``. Descriptors that Python opened are not inheritable, so they do not leak.
                close_fds=False,
                env={**guard_program.original_environ(), **environ},
                # In a new session, Ctrl-C reaches only this process, which forwards it exactly once.
                start_new_session=True,
            )
        except OSError:
            os.close(self._control)
            os.close(self._status)
            raise
        finally:
            os.close(control_read)
            os.close(status_write)
        self._deadline = deadline
        os.set_blocking(self._status, False)
        os.set_blocking(self._control, False)
        self._loop.add_reader(self._status, self._read)

    def _read(self) -> None:
        try:
            data = os.read(self._status, 4096)
        except BlockingIOError:
            return
        *lines, self._pending = (self._pending + data).split(b"\n")
        for line in lines:
            words = line.decode().split()
            if words[0] == "started":
                self._pid = int(words[1])
            elif words[0] == "interrupted":
                self.interrupted = int(words[1])
            self._failed = self._failed or words[0] in ("failed", "late")
            self._killed = self._killed or (words[0] == "ending" and words[1] != "leftovers")
            if words[0] != "started":
                self.stopping.set()
            self.reports.put_nowait(words)
        if not data:
            self.stopping.set()
            self._guard_exited.set_result(None)
            self._loop.remove_reader(self._status)
            self.reports.put_nowait([])

    def move_deadline(self, deadline: float) -> None:
        """Send the guard a new deadline. Changes of less than a millisecond are ignored."""
        if abs(deadline - self._deadline) >= 0.001:
            self._deadline = deadline
            self._write_control(f"deadline {deadline!r}")

    def send(self, number: int) -> None:
        """Forward a signal to the command."""
        self._write_control(f"signal {number}")

    def stop(self, number: int) -> None:
        """Like ``end``, but with ``command_only``, the children are not signaled until the command exits.

        Each signal is sent only once, because a second one makes many programs abort their work.
        """
        self.stopping.set()
        if number not in self._stopped_by:
            self._stopped_by.add(number)
            self._write_control(f"stop {number}")

    def end(self, number: int) -> None:
        """Send the signal ``number`` to the command's session, followed by SIGKILL after the grace period."""
        self.stopping.set()
        self._write_control(f"end {number}")

    def _write_control(self, line: str) -> None:
        try:
            os.write(self._control, line.encode() + b"\n")
        except (BrokenPipeError, BlockingIOError):
            # The guard has either exited, which is reported separately, or is paused and keeps the earlier deadline.
            # Both cases are safe.
            return

    def unkillable_processes(self) -> set[int]:
        """Return the command's processes that may not be signaled. This scans /proc, so call it in a thread."""
        if self._guard is None or not self._pid:
            return set()
        # /proc may hide other users' processes, but the command's own PID is always known.
        processes = {self._pid, *guard_program.descendants(self._guard.pid)}
        return set(filter(guard_program.is_unkillable, processes))

    def kill_orphan(self) -> bool:
        """Kill the command after its guard exited unexpectedly. Return whether all of its processes are gone."""
        self._killed = True
        if not self._pid:
            return True
        until = time.monotonic() + _KILL_TIMEOUT_S
        while time.monotonic() < until:
            guard_program.signal_all(self._pid, signal.SIGKILL)
            if not guard_program.session_is_alive(self._pid):
                return True
            # Poll, because the kernel does not report when a session becomes empty.
            time.sleep(0.005)
        return False

    def close(self) -> None:
        """Close the pipes and wait for the guard. If the command is still running, the guard terminates it."""
        if self._guard is not None:
            self._close_pipes()
            self._guard.wait()

    async def discard(self) -> None:
        """Like ``close``, but kill the command, and never block. A guard that cannot kill it is left to keep trying."""
        if self._guard is None:
            return
        self.end(signal.SIGKILL)
        try:
            await asyncio.wait({self._guard_exited}, timeout=_KILL_TIMEOUT_S)
        finally:
            self._close_pipes()
        if self._guard_exited.done():
            self._guard.wait()

    def _close_pipes(self) -> None:
        self._loop.remove_reader(self._status)
        os.close(self._control)
        os.close(self._status)
