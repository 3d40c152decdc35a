"""Runs a command under the guard process of ``tenure lock``."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tenure.cli.guarded import guard as guard_program
from tenure.runtime.env import boot_clock
from tests.cli.support_cli import WITHIN_S
from tests.support import eventually

# These times are further apart than any test waits, so a signal is only due once the test has moved the deadline.
NEVER_S = 600.0
TERM_LEAD_S = 180.0
KILL_LEAD_S = 60.0
# A shell script that ignores SIGTERM, and prints "ready" once the trap is installed.
IGNORES_TERM = "trap '' TERM; echo ready; while :; do sleep 0.05; done"


class Guarded:
    """A guard process and its command. The test plays the role of ``tenure lock``."""

    def __init__(
        self,
        directory: Path,
        *command: str,
        lease_s: float = NEVER_S,
        term_lead: float = TERM_LEAD_S,
        kill_lead: float = KILL_LEAD_S,
        grace: float = 0.3,
        keep_daemons: bool = False,
        command_only: bool = False,
        stop_signal: int = signal.SIGTERM,
        stderr: int | None = None,
        program: Sequence[str] = (sys.executable,),
    ) -> None:
        self.output = directory / "output"
        control_read, self.control = os.pipe()
        self.status, status_write = os.pipe()
        self.deadline = boot_clock() + lease_s
        switches = (keep_daemons, command_only, True)
        settings = (control_read, status_write, self.deadline, term_lead, kill_lead, grace, *switches, int(stop_signal))
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [*program, "-I", "-S", guard_program.__file__, *map(repr, settings), *command],
                pass_fds=(control_read, status_write),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output if stderr is None else stderr,
                start_new_session=True,
            )
        os.close(control_read)
        os.close(status_write)
        self._text = b""

    def send(self, line: str) -> None:
        os.write(self.control, line.encode() + b"\n")

    def reach(self, lead_s: float, in_s: float = 0.1) -> None:
        """Move the deadline, so that ``lead_s`` seconds of the lease remain ``in_s`` seconds from now."""
        self.deadline = boot_clock() + in_s + lead_s
        self.send(f"deadline {self.deadline!r}")

    def close_control(self) -> None:
        """Close the control pipe, as the kernel does when ``tenure lock`` is killed."""
        os.close(self.control)
        self.control = -1

    def printed(self, word: str) -> None:
        eventually(lambda: word in self.output.read_text(), WITHIN_S, f"the command prints {word!r}")

    def ready(self) -> None:
        self.printed("ready")

    def report(self, word: str) -> str:
        """Read status lines until one starts with ``word``, and return the rest of that line."""
        while True:
            for line in self._text.decode().splitlines():
                if line.startswith(word):
                    return line[len(word) + 1 :]
            assert select.select([self.status], [], [], WITHIN_S)[0], f"no {word!r} yet in {self._text!r}"
            data = os.read(self.status, 4096)
            assert data, f"no {word!r} in {self._text!r}"
            self._text += data

    @property
    def pid(self) -> int:
        return int(self.report("started"))

    def close(self) -> None:
        if self.control >= 0:
            os.close(self.control)
        os.close(self.status)
        self.process.kill()
        self.process.wait()
        if b"started" in self._text:
            guard_program.signal_all(self.pid, signal.SIGKILL)
