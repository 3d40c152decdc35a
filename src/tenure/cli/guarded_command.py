"""The side of ``lock`` that starts a command under its guard (``src/tenure/cli/guard.py``) and talks to the guard over two pipes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence

from tenure.cli import guard as guard_program

_ORPHAN_PATIENCE_S = 5.0


class GuardedCommand:
    """One command and its guard. Made on a running loop.

    Attributes:
        reports: the guard's lines, as lists of words; ``[]`` when the guard has ended.
        ran: whether the command may have run.
        interrupted: the signal that was passed on to end it; 0 for none.
    """

    def __init__(self) -> None:
        self.reports: asyncio.Queue[list[str]] = asyncio.Queue()
        self.interrupted = 0
        self._loop = asyncio.get_running_loop()
        self._guard: subprocess.Popen[bytes] | None = None
        self._control = -1
        self._status = -1
        self._pending = b""
        self._deadline = 0.0
        self._pid = 0
        self._failed = False
        self._killed = False

    @property
    def cut_off(self) -> bool:
        """Whether the command was ended by a signal from here."""
        return self._killed or self.interrupted != 0

    @property
    def ran(self) -> bool:
        return self._guard is not None and not self._failed

    def start(
        self,
        argv: Sequence[str],
        environ: Mapping[str, str],
        *,
        deadline: float,
        term_lead: float,
        kill_lead: float,
        grace: float,
    ) -> None:
        """Start the guard, which starts the command.

        Args:
            argv: the command.
            environ: variables to add to the environment.
            deadline: boot-clock seconds; this and the rest are explained at ``guard.Guard``.
        """
        control_read, self._control = os.pipe()
        self._status, status_write = os.pipe()
        for fd in (control_read, status_write):
            os.set_inheritable(fd, True)
        numbers = [control_read, status_write, deadline, term_lead, kill_lead, grace]
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", guard_program.__file__, *map(repr, numbers), *argv],
                # The command inherits the descriptors of ``lock``, such as a shell's ``<(…)``. Python's own are not inheritable.
                close_fds=False,
                env={**os.environ, **environ},
                # Ctrl-C at the terminal reaches only this process, which passes it on once.
                start_new_session=True,
            )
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
            self._failed = self._failed or words[0] in ("failed", "late")
            self._killed = self._killed or (words[0] == "ending" and words[1] != "leftovers")
            self.reports.put_nowait(words)
        if not data:
            self._loop.remove_reader(self._status)
            self.reports.put_nowait([])

    def move_deadline(self, deadline: float) -> None:
        """Tell the guard until when the command may run. Changes below a millisecond are ignored."""
        if abs(deadline - self._deadline) >= 0.001:
            self._deadline = deadline
            self._tell(f"deadline {deadline!r}")

    def send(self, number: int) -> None:
        """Pass a signal on to the command's process group."""
        self._tell(f"signal {number}")

    def end(self, number: int) -> None:
        """Send ``number``, and KILL when the grace is over."""
        self._tell(f"end {number}")

    def _tell(self, line: str) -> None:
        try:
            os.write(self._control, line.encode() + b"\n")
        except (BrokenPipeError, BlockingIOError):
            return  # The guard has ended and reported it, or it is stopped and keeps the earlier deadline, which is safe.

    def kill_orphan(self) -> bool:
        """Kill the command after its guard has ended without a report. Returns whether it is gone."""
        self._killed = True
        if not self._pid:
            return True
        until = time.monotonic() + _ORPHAN_PATIENCE_S
        while time.monotonic() < until:
            guard_program.signal_all(self._pid, signal.SIGKILL)
            if not guard_program.anything_runs(self._pid):
                return True
            # The kernel sends no event for the end of a session.
            time.sleep(0.005)
        return False

    def close(self) -> None:
        """Close the pipes and wait for the guard. If it still runs, the closed pipe makes it end the command."""
        if self._guard is None:
            return
        self._loop.remove_reader(self._status)
        os.close(self._control)
        os.close(self._status)
        self._guard.wait()
