"""Starts and stops three worker processes, which form a Raft group."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from tests.cli.support_cli import environ
from tests.support.nodes import free_ports

STEP_S = 3.0


class Group:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.peers = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, module: str = "program_embedded") -> None:
        program = [sys.executable, "-m", f"tests.jobs.{module}"]
        self.processes = [
            subprocess.Popen([*program, address, self.peers, str(self.directory)], env=environ())
            for address in self.peers.split(",")
        ]

    def senders(self) -> list[int]:
        path = self.directory / "mails"
        return [int(pid) for pid in path.read_text().split()] if path.exists() else []

    def log(self) -> str:
        return "".join(path.read_text() for path in self.directory.glob("*.log"))

    def stop_during_step(self, busy: int, gap_s: float) -> list[int]:
        """Send SIGTERM to all processes, ``gap_s`` apart and to the busy one last, and return their exit statuses.

        The busy process's step is allowed to finish ``STEP_S`` seconds later.
        """
        for process in sorted(self.processes, key=lambda process: process.pid == busy):
            process.terminate()
            time.sleep(gap_s)
        time.sleep(STEP_S)
        (self.directory / "finish").touch()
        return [process.wait(60) for process in self.processes]
