"""A killed Raft leader is replaced well before the election timeout if a process on its machine sees it exit."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support.nodes import free_ports

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems wait for the election timeout")

# With election="region", nodes normally do not vote within a second of the leader's last message.
SILENCE_S = 1.0
PROGRAMS = {
    "node": "main(['node', '--listen', own, '--peers', peers, '--election-timeout', '1', '--durability', 'process'])",
    "join": "coordinator = tenure.join(own, peers, **options)",
}
PROGRAM = """
import os, sys, tenure
from tenure.cli.entry import main
own, peers = sys.argv[1:]
options = dict(election="region", durability="process")
{}
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("kind", PROGRAMS)
def test_election_starts_immediately_after_the_leader_is_killed(tmp_path: Path, kind: str) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        nodes = {}
        for address in addresses:
            command = [sys.executable, "-c", PROGRAM.format(PROGRAMS[kind]), address, ",".join(addresses)]
            node = subprocess.Popen(command, cwd=tmp_path, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            nodes[address] = stack.enter_context(node)
            stack.callback(node.kill)
        assert all(node.stdout and node.stdout.readline() for node in nodes.values())
        coordinator = stack.enter_context(tenure.connect(addresses))
        # Waiting for this short lease to expire gives the processes time to connect to the witness.
        assert coordinator.acquire("job", lease_time=0.5)
        first = coordinator.acquire("job", wait_time=10.0)
        assert first is not None
        leader = nodes[str(coordinator.status().leader)]
        heard_after = time.monotonic()
        first.release()
        leader.kill()
        leader.wait()
        second = coordinator.acquire("job")
        assert time.monotonic() - heard_after < SILENCE_S
        assert second is not None
        assert second.token > first.token
        second.release()
