"""A voter whose disk is full is missing, although its node responds after each of its restarts."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import tenure
from tenure.cluster.replica import shared_node
from tenure.health import backend
from tests.cluster.faults.support_machine import small_disk
from tests.cluster.group.conftest import fleet
from tests.cluster.group.support import Fleet
from tests.health.support import WITHIN_S, await_problems
from tests.support import eventually
from tests.support.nodes import NodeGroup

__all__ = ["fleet"]

pytestmark = pytest.mark.shows("T17")

DISK_BYTES = 96 << 20
# This is more than the space that the journal has reserved.
WRITES = 400
VALUE_BYTES = 60_000


@pytest.fixture(autouse=True)
def short_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "MISSING_MARGIN_S", 1.0)


def use_up_the_journal(client: tenure.Coordinator) -> None:
    for _ in range(WRITES):
        # The Raft leader's disk may be the full one.
        with suppress(tenure.Indeterminate):
            client.records.put("load", os.urandom(VALUE_BYTES))


def is_reported(client: tenure.Coordinator, address: str) -> bool:
    found = [each.message for each in client.problems() if (each.subject, each.kind) == (address, "voter_missing")]
    return any("has not kept up" in message for message in found)


def test_embedded_voter_of_a_managed_group(fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_MAX_S", 2.0)
    with small_disk(tmp_path / "disk", DISK_BYTES) as disk:
        full = fleet.start(replace_after=3, data_dir=str(disk.inside / "data"))
        fleet.await_ready(full, fleet.start(replace_after=3), fleet.start(replace_after=3))
        client = fleet.connect()
        eventually(lambda: client.status().tolerates == 1, WITHIN_S)
        disk.fill()
        use_up_the_journal(client)
        eventually(lambda: is_reported(client, full), WITHIN_S)
        disk.empty()
        await_problems(client)
        eventually(lambda: client.status().tolerates == 1, WITHIN_S)
        fleet.kill(full)


@pytest.mark.campaign
def test_standalone_node_of_a_static_group(tmp_path: Path) -> None:
    with ExitStack() as stack:
        group = NodeGroup(tmp_path, options=["--replace-after", "3"])
        full = group.nodes[0]
        disk = stack.enter_context(small_disk(full.data_dir, DISK_BYTES))
        full.prefix = disk.prefix
        stack.enter_context(group)
        client = stack.enter_context(tenure.connect(group.endpoints, timeout=WITHIN_S))

        def restarted_if_dead() -> bool:
            if not full.alive:
                full.start()
            return True

        disk.fill()
        use_up_the_journal(client)
        eventually(lambda: restarted_if_dead() and is_reported(client, full.address), WITHIN_S)
        eventually(lambda: any(f"group.member_missing member={full.address}" in n.log() for n in group.nodes), WITHIN_S)
        disk.empty()
        eventually(lambda: restarted_if_dead() and client.status().tolerates == 1, WITHIN_S)
        await_problems(client)
