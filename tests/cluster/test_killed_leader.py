"""A killed Raft leader is replaced before the election timeout if a process on its machine sees it exit."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import free_ports

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems wait for the election timeout")

PROGRAMS = {
    "node": "main(['node', '--listen', own, '--peers', peers, '--election-timeout', '1', '--durability', 'process'])",
    "join": "coordinator = tenure.join(own, peers, **options)",
}
PROGRAM = """
import logging
import os, sys, tenure
from tenure.cli.entry import main
logging.basicConfig(level="INFO")
own, peers = sys.argv[1:]
options = dict(election="region", durability="process")
{}
print("ready", flush=True)
sys.stdin.read()
"""


@contextmanager
def running(directory: Path, kind: str) -> Iterator[tuple[tenure.Coordinator, dict[str, subprocess.Popen[bytes]]]]:
    """Start three nodes that write to the file ``log``, and yield a client and their processes by address."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("ab"))
        nodes = {}
        for address in addresses:
            command = [sys.executable, "-c", PROGRAM.format(PROGRAMS[kind]), address, ",".join(addresses)]
            node = subprocess.Popen(
                command, cwd=directory, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
            )
            nodes[address] = stack.enter_context(node)
            stack.callback(node.kill)
        assert all(node.stdout and node.stdout.readline() for node in nodes.values())
        coordinator = stack.enter_context(tenure.connect(addresses, timeout=30))
        # Waiting for this short lease to expire gives the processes time to connect to the witness.
        assert coordinator.acquire("timer", lease_time=0.5)
        timer = coordinator.acquire("timer", wait_time=30.0)
        assert timer is not None
        timer.release()
        yield coordinator, nodes


@pytest.mark.parametrize("kind", PROGRAMS)
def test_followers_learn_that_the_leader_was_killed(tmp_path: Path, kind: str) -> None:
    with running(tmp_path, kind) as (coordinator, nodes):
        first = coordinator.acquire("job")
        assert first is not None
        first.release()
        leader = nodes[str(coordinator.status().leader)]
        leader.kill()
        leader.wait()
        second = coordinator.acquire("job")
        assert second is not None
        assert second.token > first.token
        second.release()
        eventually(lambda: "raft.leader_ended" in (tmp_path / "log").read_text(), 30.0)
