"""An exported lease outlives the process that exported it, but is freed when the process that resumed it dies."""

from __future__ import annotations

import subprocess
import sys

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup

EXPORTER = """
import sys, tenure
lease = tenure.connect(sys.argv[1]).acquire("handed-over", lease_time=5, auto_extend=True)
print(lease.token, lease.export(10), flush=True)
sys.stdin.read()
"""
RESUMER = """
import sys, tenure
lease = tenure.connect(sys.argv[1]).resume(sys.argv[2])
print(lease.token, flush=True)
sys.stdin.read()
"""


@pytest.mark.shows("I1")
def test_exported_lease_survives_a_kill_of_the_exporter(tenure_group: NodeGroup) -> None:
    tenure_group.start()

    def start(program: str, *arguments: str) -> tuple[subprocess.Popen[str], list[str]]:
        command = [sys.executable, "-c", program, tenure_group.endpoints, *arguments]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ(), text=True)
        assert process.stdout is not None
        return process, process.stdout.readline().split()

    with tenure.connect(tenure_group.endpoints) as coordinator:
        exporter, (token, text) = start(EXPORTER)
        exporter.kill()
        exporter.communicate()
        # Long enough for the nodes to notice the death.
        assert coordinator.acquire("handed-over", wait_time=3) is None
        resumer, (resumed,) = start(RESUMER, text)
        assert resumed == token
        with pytest.raises(tenure.LeaseLostError):
            coordinator.resume(text)
        resumer.kill()
        resumer.communicate()
        eventually(lambda: coordinator.acquire("handed-over"), 40, "the lock is free again")
