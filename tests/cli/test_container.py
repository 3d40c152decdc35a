"""Tests for running in containers: signal handling as PID 1, and replicas that start one at a time."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ, tenure
from tests.support import eventually
from tests.support.nodes import NodeGroup

IN_CONTAINER = ["unshare", "--pid", "--fork", "--kill-child"]


def _can_make_one() -> bool:
    if shutil.which("unshare") is None:
        return False
    return subprocess.run([*IN_CONTAINER, "true"], capture_output=True, check=False).returncode == 0


@pytest.mark.shows("H9")
@pytest.mark.skipif(not _can_make_one(), reason="may not make a process namespace")
@pytest.mark.parametrize(
    "command", [["lock", "job", "--connect", "127.0.0.1:1", "--", "true"], ["status", "--connect", "127.0.0.1:1"]]
)
def test_sigterm_stops_command_running_as_pid_1(command: list[str], tmp_path: Path) -> None:
    """Linux delivers a signal to a container's PID 1 only if the process has installed a handler for it."""
    at = command.index("--") if "--" in command else len(command)
    line = [*command[:at], "--timeout", "60", *command[at:]]
    outside = subprocess.Popen([*IN_CONTAINER, sys.executable, "-m", "cluster", *line], cwd=tmp_path, env=environ())
    children = Path(f"/proc/{outside.pid}/task/{outside.pid}/children")
    try:

        def ended() -> bool:
            for child in children.read_text().split() if children.exists() else ():
                os.kill(int(child), signal.SIGTERM)
            return outside.poll() is not None

        eventually(ended, 30, "the process exits")
        assert outside.returncode == 128 + signal.SIGTERM
    finally:
        outside.kill()
        outside.wait()


@pytest.mark.shows("H9")
def test_replicas_that_start_one_by_one_form_a_group(tmp_path: Path) -> None:
    """An orchestrator waits for each replica to be ready, so a node must listen before the group has formed."""
    group = NodeGroup(tmp_path)
    try:
        for node in group.nodes:
            node.start()
            eventually(lambda node=node: _accepts(node.address), 20, "the probe succeeds")  # type: ignore[misc]
            if node is group.nodes[0]:
                alone = tenure(["status", "--connect", node.address], tmp_path)
                assert alone.returncode == 69
        group.wait_ready()
    finally:
        group.close()


@pytest.mark.shows("U17")
def test_status_has_no_line_for_the_cluster_id_before_the_group_has_formed(tmp_path: Path) -> None:
    """The guide's commands save the third word of that line as the id."""
    with contextlib.closing(NodeGroup(tmp_path)) as group:
        node = group.nodes[0]
        node.start()
        eventually(lambda: _accepts(node.address), 20, "the node listens")
        alone = tenure(["status", "--connect", node.address], tmp_path)
    assert "cluster id" not in alone.stdout
    assert "has not joined a Raft group yet" in alone.stderr


def _accepts(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0
