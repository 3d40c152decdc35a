"""Runs commands from the docs in separate shells, as a reader would in several terminals."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import at_ports
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports


def ports_of(group: NodeGroup) -> list[int]:
    return [int(node.address.rpartition(":")[2]) for node in group.nodes]


def needs(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not on the PATH")


class Terminal:
    """A shell in its own process group, with its output captured in a file."""

    def __init__(self, lines: str, output: Path, variables: dict[str, str]) -> None:
        self._output = output
        with output.open("wb") as file:
            self.process = subprocess.Popen(
                ["bash", "-ec", lines],
                cwd=output.parent,
                env=environ(variables),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

    def printed(self) -> str:
        return self._output.read_text("utf-8")

    def end(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, how)
        self.process.wait(20)


class Reader(ExitStack):
    """Runs commands in one directory, and kills all of their processes on exit.

    The documented ports, 7101 and up, are replaced with ``ports``.
    """

    def __init__(self, directory: Path, ports: Sequence[int] = (), /, **variables: str) -> None:
        super().__init__()
        self.directory, self.ports = directory, ports or free_ports(3)
        self._variables = {
            "PATH": f"{directory}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONUTF8": "1",
            **variables,
        }
        self._started = 0

    def save(self, name: str, text: str) -> None:
        """Write an executable file to the directory, which is on the commands' PATH."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(at_ports(text, self.ports), "utf-8")
        path.chmod(0o700)

    def start(self, lines: str) -> Terminal:
        self._started += 1
        terminal = Terminal(at_ports(lines, self.ports), self.directory / f"terminal-{self._started}", self._variables)
        # Print the output on exit, so that pytest shows it if the test fails.
        self.callback(lambda: sys.stdout.write(f"$ {lines}\n{terminal.printed()[-2000:]}\n"))
        self.callback(terminal.end, signal.SIGKILL)
        return terminal

    def run(self, lines: str, status: int = 0) -> str:
        """Run the commands, check their exit status, and return their output."""
        terminal = self.start(lines)
        assert terminal.process.wait(60) == status, f"{lines}\n{terminal.printed()}"
        return terminal.printed()


def as_replica(command: str, number: int, discover: str = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103") -> str:
    """Give a command the guide's variables, as one of the replicas on this machine, which are numbered from 1."""
    return (
        f"exec env TENURE_LISTEN=127.0.0.1:710{number} TENURE_DISCOVER={discover} TENURE_SECRET_FILE=shop.secret "
        + command
    )


def create_credentials(reader: Reader) -> None:
    """Create the file that ``as_replica`` names."""
    reader.save("shop.secret", "a secret of enough bytes")


def wait_for_more(process: Terminal, text: str) -> None:
    """Wait until the process prints ``text`` once more."""
    before = process.printed().count(text)
    eventually(lambda: process.printed().count(text) > before, 60.0, f"the process prints {text!r}")


def the_one_of(processes: list[Terminal], text: str) -> Terminal:
    """Wait until a process has printed ``text``, check that no other one has, and return it."""
    eventually(lambda: any(text in process.printed() for process in processes), 40.0, f"a process prints {text!r}")
    (one,) = (process for process in processes if text in process.printed())
    return one
