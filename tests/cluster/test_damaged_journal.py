"""A node with a damaged journal reports the offset and refuses to start, but can rejoin with an empty directory."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

import tenure as api
from tests.cli.support_cli import is_one_line, tenure
from tests.cluster.faults.support_group import caught_up
from tests.support import eventually
from tests.support.nodes import READY_WITHIN_S, NodeGroup, NodeProcess

BEFORE = 60
# An upper bound on the size of the journal record for a single acquire.
RECORD_MAX_BYTES = 1_000


def _flip(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 0x04]) + data[at + 1 :]


def _cut(data: bytes, at: int) -> bytes:
    return data[:at]


def _kill(node: NodeProcess) -> None:
    node.kill()


def _stop(node: NodeProcess) -> None:
    assert node.stop() == 0


@pytest.mark.parametrize(
    ("leads", "end", "damage"),
    [(False, _kill, _flip), (True, _stop, _cut)],
    ids=["follower with a flipped bit", "leader with a truncated file"],
)
@pytest.mark.shows("I2", "I9")
def test_node_with_damaged_journal_rejoins_with_an_empty_directory(
    tmp_path: Path, leads: bool, end: Callable[[NodeProcess], None], damage: Callable[[bytes, int], bytes]
) -> None:
    with (
        NodeGroup(tmp_path, options=("--durability", "fsync")) as group,
        api.connect(group.endpoints, timeout=READY_WITHIN_S) as coordinator,
    ):
        granted: dict[str, int] = {}

        def grant(count: int) -> None:
            for number in range(len(granted), len(granted) + count):
                lease = coordinator.acquire(f"held/{number}.", lease_time=3600.0)
                assert lease is not None
                assert lease.token > max(granted.values(), default=0), "tokens must increase"
                granted[lease.name] = lease.token

        grant(BEFORE)
        victim = group.leader() if leads else group.followers()[0]
        others = [node for node in group.nodes if node is not victim]
        eventually(lambda: caught_up(group, victim), READY_WITHIN_S, "the node has caught up")
        end(victim)
        file, at = _place_of(victim.data_dir, f"held/{BEFORE // 2}.".encode())
        file.write_bytes(damage(file.read_bytes(), at))
        before = _contents(victim.data_dir)

        grant(10)
        refused = tenure([*victim.command(), "--log-level", "error"], tmp_path)
        assert refused.returncode == 1
        assert is_one_line(refused.stderr), refused.stderr
        found = re.search(r"(\S+) is damaged at offset (\d+): ", refused.stderr)
        assert found is not None, refused.stderr
        assert Path(found[1]) == file
        assert at - RECORD_MAX_BYTES < int(found[2]) <= at
        assert "restart the node with an empty one" in refused.stderr
        assert _contents(victim.data_dir) == before, "the damaged files must be left for inspection"

        victim.data_dir.rename(victim.data_dir.with_suffix(".damaged"))
        victim.start()
        eventually(lambda: caught_up(group, victim), READY_WITHIN_S, "the node has caught up again")
        eventually(
            lambda: f"raft.joined node={victim.address} " in victim.log(),
            READY_WITHIN_S,
            "it joins as a new incarnation",
        )
        grant(10)
        # With one of the other nodes down, a quorum requires the repaired node to be a voting member again.
        others[0].kill()
        group.wait_ready()
        grant(10)
        others[0].start()
        eventually(lambda: caught_up(group, others[0]), READY_WITHIN_S, "the restarted node has caught up")
        others[1].kill()
        group.wait_ready()
        grant(10)
        assert {lease.name: lease.token for lease in coordinator.leases("held/")} == granted


def _place_of(directory: Path, name: bytes) -> tuple[Path, int]:
    """Return the journal file and the offset at which this lease name is stored."""
    for file in sorted(directory.glob("journal-*")):
        at = file.read_bytes().find(name)
        if at >= 0:
            return file, at
    raise AssertionError(f"{name!r} is in no journal of {directory}")


def _contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.name != "lock"}
