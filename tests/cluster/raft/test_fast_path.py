"""The compiled fast path behaves exactly like the Python functions that it replaces."""

from __future__ import annotations

import zlib
from typing import Any
from unittest.mock import patch

import pytest

from tenure.cluster.raft import messages
from tests.simulation.raft.lab import Link, World
from tests.simulation.raft.profiles import PROFILES
from tests.simulation.raft.world import Simulation
from tests.simulation.virtual.python_only import in_python
from tests.support.seeds import first_seed


@pytest.fixture(autouse=True)
def fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """``tox -e coverage`` turns the fast path off for other tests."""
    monkeypatch.setenv("TENURE_FAST_PATH", "1")


class Recorded(Simulation):
    """A simulation run that computes a checksum over all messages, in the order in which they are sent."""

    messages = 0
    checksum = 0

    def sent(self, link: Link, sender: str) -> None:
        self.messages += 1
        self.checksum = zlib.crc32(link.queues[sender][-1], zlib.crc32(sender.encode(), self.checksum))
        super().sent(link, sender)


def play(profile: str, seed: int) -> tuple[Any, ...]:
    world = Recorded(seed, PROFILES[profile])
    world.run()
    assert not world.checker.violations
    disks = {name: world[name].drive.files() for name in world.names}
    return world.messages, world.checksum, len(world.checker.acked), disks


@pytest.mark.parametrize("profile", ["base", "storm", "members", "slowdisk", "members1"])
def test_compiled_and_python_paths_send_and_write_same_bytes(profile: str) -> None:
    seed = first_seed()
    compiled = play(profile, seed)
    with in_python():
        assert play(profile, seed) == compiled


def test_compiled_and_python_paths_compute_same_checksums() -> None:
    def written() -> object:
        world = World()
        world.form()
        for size in range(400, 560):
            world.propose("A", "x" * size)
        return world["A"].drive.files()

    compiled = written()
    with in_python():
        assert written() == compiled


def messages_handled_in_python(world: World) -> int:
    """Return the number of messages that Python code handles while a group of three commits ten entries."""
    with patch.object(messages, "decode", wraps=messages.decode) as decode:
        for number in range(10):
            world.propose("A", f"command {number}")
            for follower in "BC":
                world.deliver_all("A", follower)
                world.deliver_all(follower, "A")
    assert world["A"].raft.status().commit_index == world["A"].last
    return decode.call_count


def test_ordinary_entries_use_fast_path() -> None:
    world = World()
    world.form()
    assert messages_handled_in_python(world) == 0
    with in_python():
        world = World()
    world.form()
    assert messages_handled_in_python(world) == 40
