"""Runs the pages' commands for clients, members, backups and restores in order against real nodes."""

from __future__ import annotations

import shlex
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tenure import connect
from tests.cli.support_cli import start, tenure
from tests.docs.markdown import at_ports, typed
from tests.support.nodes import free_ports

NODES = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
BLOCKS = {
    "cli": [typed("docs/commands.md", "tenure lock nightly"), typed("docs/cli.md", "tenure elections")],
    "operations": [
        typed("docs/standalone.md", "tenure members add"),
        typed("docs/standalone.md", "tenure members remove"),
        typed("docs/runbook/no-quorum.md", "tenure snapshot inspect"),
        typed("docs/runbook/no-quorum.md", "tenure snapshot restore FILE"),
        typed("docs/runbook/no-quorum.md", "--single # Only reports."),
        typed("docs/runbook/no-quorum.md", "tenure snapshot restore survivor"),
        typed("docs/runbook/no-quorum.md", "--single --yes"),
    ],
}


class Operator(ExitStack):
    """Runs commands in one directory. ``close`` kills those that are still running."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._ports = free_ports(5)
        self._running: set[str] = set()

    def wait_for_a_leader(self) -> None:
        with connect(at_ports(NODES, self._ports), timeout=30) as coordinator:
            coordinator.state("nightly", consistent=True)

    def type(self, line: str, *, again: bool = False) -> None:
        words = [
            "backup" if word.startswith(("/var/backups", "FILE")) else word
            for word in shlex.split(at_ports(line, self._ports), comments=True)[1:]
        ]
        if line in self._running and not again:
            return
        if words[0] == "node":
            self._running.add(line)
            self.callback(self.enter_context(start(words, self._directory)).kill)
            return
        done = tenure(words, self._directory, timeout_s=60)
        assert done.returncode == 0, (line, done)


@pytest.mark.parametrize("topic", BLOCKS)
def test_documented_commands_succeed(topic: str, tmp_path: Path) -> None:
    lines = [line.strip() for block in BLOCKS[topic] for line in block.splitlines()]
    assert lines
    (tmp_path / "backup.sh").symlink_to(str(shutil.which("true")))
    data, old = tmp_path / "tenure-data", tmp_path / "old"
    with Operator(tmp_path) as operator:
        for _ in range(3):
            operator.type(typed("docs/standalone.md", "tenure node --peers").strip(), again=True)
        operator.wait_for_a_leader()
        for line in lines:
            # Perform the steps that the page describes in prose before this command.
            if "members add" in line:
                operator.type(f"tenure node --listen 127.0.0.1:7104 --peers {NODES}")
            elif "restore" in line and not old.exists():
                operator.close()
                data.rename(old)
            elif "recover" in line:
                shutil.rmtree(data)
                shutil.copytree(old, data)
            elif "restore survivor --listen 127.0.0.1:7104" in line:
                shutil.rmtree(data)
            operator.type(line)
        if topic == "operations":
            operator.wait_for_a_leader()
