"""Lines and programs of a page, each process with an output of its own: what a reader does in several terminals.

Knows: how a line is started, and where its output is. Must not know: what it prints.
"""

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
from tests.support_cluster import NodeGroup, free_ports


def ports_of(group: NodeGroup) -> list[int]:
    return [int(node.address.rpartition(":")[2]) for node in group.nodes]


def needs(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not on the PATH")


class Terminal:
    """One shell, and what it starts."""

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
    """Types lines in one directory, with ``ports`` in place of 7101 and the next ones. In the end all processes are killed."""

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
        """Write a file. If it is a program, lines find it by its name."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(at_ports(text, self.ports), "utf-8")
        path.chmod(0o700)

    def start(self, lines: str) -> Terminal:
        self._started += 1
        terminal = Terminal(at_ports(lines, self.ports), self.directory / f"terminal-{self._started}", self._variables)
        # pytest shows it if the test fails.
        self.callback(lambda: sys.stdout.write(f"$ {lines}\n{terminal.printed()[-2000:]}\n"))
        self.callback(terminal.end, signal.SIGKILL)
        return terminal

    def run(self, lines: str, status: int = 0) -> str:
        """Wait for the end, and return what was printed."""
        terminal = self.start(lines)
        assert terminal.process.wait(60) == status, f"{lines}\n{terminal.printed()}"
        return terminal.printed()


def the_one_of(processes: list[Terminal], text: str) -> Terminal:
    """Wait until one of the processes has printed the text, and check that it is the only one."""
    eventually(lambda: any(text in process.printed() for process in processes), 40.0, f"one prints {text!r}")
    (one,) = (process for process in processes if text in process.printed())
    return one
