"""The journal behaves like a list across restarts, whether it is in memory, on a simulated disk or on a real disk."""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env
from tenure.cluster.storage import Entry, Storage, open_storage
from tenure.cluster.storage.journal_format import RECORD_BYTES
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

COMMANDS = st.binary(max_size=30) | st.integers(0, 700).map(bytes)


class JournalMachine(RuleBasedStateMachine):
    """Compares random journal operations with a plain list. A snapshot is saved before each change of the
    first entry.
    """

    def __init__(self) -> None:
        super().__init__()
        self.model: list[Entry] = []
        self.covered = 0

    def make_env(self) -> tuple[Env, str | None, Callable[[], None]]:
        raise AssertionError("subclasses must define where the journal is stored")

    def close_env(self) -> None:
        """Release the resources of the environment."""

    @initialize()
    def begin(self) -> None:
        self.env, self.directory, self.settle = self.make_env()
        self.open()
        self.storage.meta.save(term=1 << 32)

    def open(self) -> None:
        self.storage: Storage = open_storage(self.env, self.directory, "fsync", segment_bytes=1024)
        self.journal = self.storage.journal
        self.committed = 0

    @rule(commands=st.lists(COMMANDS, min_size=1, max_size=4), term=st.integers(0, 1 << 32))
    def add(self, commands: list[bytes], term: int) -> None:
        for command in commands:
            index = self.model[-1][1] + 1 if self.model else self.covered + 1
            self.journal.add(command, index, term)
            self.model.append((command, index, term))

    @rule(data=st.data())
    def delete_from(self, data: st.DataObject) -> None:
        pos = data.draw(st.integers(0, len(self.model)))
        if not self.model or self.model[0][1] + pos <= max(self.covered + 1, self.committed):
            return  # Committed entries are never truncated.
        self.journal.deleteEntriesFrom(pos)
        del self.model[pos:]

    @rule(data=st.data())
    def delete_to(self, data: st.DataObject) -> None:
        if self.model:
            pos = data.draw(st.integers(0, len(self.model) - 1))
            _, index, term = self.model[pos]
            self.save(index, term)
            self.journal.deleteEntriesTo(pos)
            del self.model[:pos]

    @rule(beyond=st.integers(2, 50), commands=st.lists(COMMANDS, max_size=3), term=st.integers(0, 1 << 32))
    def reset(self, beyond: int, commands: list[bytes], term: int) -> None:
        index = (self.model[-1][1] if self.model else self.covered) + beyond
        entries = [(command, index + number, term) for number, command in enumerate([b"last", *commands])]
        self.save(index, term)
        self.journal.reset(entries)
        self.model = list(entries)

    def save(self, index: int, term: int) -> None:
        done: list[BaseException | None] = []
        self.storage.snapshots.save(index, term, b"", done.append)
        self.settle()
        assert done == [None]
        self.covered = max(self.covered, index)

    @rule()
    def sync(self) -> None:
        done: list[bool] = []
        self.journal.sync(lambda: done.append(True))
        self.settle()
        assert done == [True]
        assert self.journal.durable_index == (self.model[-1][1] if self.model else 0)

    @rule()
    def second(self) -> None:
        self.journal.onOneSecondTimer()

    @precondition(lambda self: self.directory is not None)
    @rule()
    def reopen(self) -> None:
        self.storage.close()
        self.open()
        assert self.journal.durable_index == (self.model[-1][1] if self.model else 0)

    @precondition(lambda self: self.directory is not None and self.model)
    @rule(data=st.data(), keep_bytes=st.sampled_from([0, 300]), synced=st.booleans())
    def unload(self, data: st.DataObject, keep_bytes: int, synced: bool) -> None:
        if synced:
            self.sync()
        self.committed = max(self.committed, data.draw(st.sampled_from(self.model[::-1]))[1])
        self.journal.unload(self.committed, keep_bytes, b"\0")
        assert self.journal.loaded_from <= self.committed
        assert not synced or self.journal.loaded_bytes <= keep_bytes or self.journal.loaded_from == self.committed

    @invariant()
    def old_entries_are_on_disk(self) -> None:
        journal = self.journal
        old = [entry for entry in self.model if entry[1] < journal.loaded_from]
        assert journal.in_memory() == [entry for entry in self.model if entry not in old or entry[0].startswith(b"\0")]
        read: list[list[Entry]] = []
        while old:
            journal.load(old[0][1], 3, 500, lambda entries, error: read.append(entries))
            self.settle()
            entries = read.pop()
            assert 1 <= len(entries) <= 3
            assert sum(len(command) for command, _, _ in entries[:-1]) < 500
            assert entries == old[: len(entries)]
            del old[: len(entries)]

    @invariant()
    def same_list(self) -> None:
        journal, sizes = self.journal, [len(command) for command, _, _ in self.model]
        model = [(command if index >= journal.loaded_from else b"", index, term) for command, index, term in self.model]
        assert journal[:] == model
        assert len(journal) == len(model)
        assert journal[1:3] == model[1:3]
        assert journal.size_bytes == RECORD_BYTES * len(model) + sum(sizes)
        assert journal.command_sizes(3) == sizes[:3]
        assert journal.getRaftCommitIndex() == (model[0][1] if model else 1)
        if model:
            assert journal[0] == model[0]
            assert journal[-1] == model[-1]

    def teardown(self) -> None:
        if hasattr(self, "storage"):
            self.storage.close()
            self.close_env()


class InMemory(JournalMachine):
    def make_env(self) -> tuple[Env, str | None, Callable[[], None]]:
        env = SteppedEnv(SimDisk(), random.Random(1))
        return env.port, None, env.run


class OnSimDisk(JournalMachine):
    def make_env(self) -> tuple[Env, str | None, Callable[[], None]]:
        env = SteppedEnv(SimDisk(), random.Random(1))
        return env.port, "data", env.run


class OnRealDisk(JournalMachine):
    def make_env(self) -> tuple[Env, str | None, Callable[[], None]]:
        self.loop = asyncio.new_event_loop()
        self.real = RealEnv(self.loop)
        self.path = Path(tempfile.mkdtemp())
        return self.real, str(self.path / "data"), self.wait

    def wait(self) -> None:
        """Wait until the disk threads have finished their pending work and any work that follows from it."""
        for _ in range(3):
            passed = asyncio.Event()
            self.storage.journal.sync(passed.set)
            self.loop.run_until_complete(passed.wait())
            passed.clear()
            self.real.on_disk_thread(lambda: None, lambda error, passed=passed: passed.set())  # type: ignore[misc]
            self.loop.run_until_complete(passed.wait())

    def close_env(self) -> None:
        self.real.close()
        self.loop.close()
        shutil.rmtree(self.path)


@pytest.mark.parametrize(("machine", "examples"), [(InMemory, 40), (OnSimDisk, 60), (OnRealDisk, 8)])
def test_journal_behaves_like_list(machine: type[JournalMachine], examples: int) -> None:
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=examples,
            stateful_step_count=25,
            suppress_health_check=list(HealthCheck),
        ),
    )


def test_non_consecutive_entry_is_rejected() -> None:
    storage = open_storage(SteppedEnv(SimDisk(), random.Random(1)).port, None, "memory")
    storage.journal.add(b"a", 7, 1)
    with pytest.raises(ValueError, match="entry 9 cannot follow entry 7"):
        storage.journal.add(b"b", 9, 1)
    with pytest.raises(ValueError, match="entry 5 cannot follow entry 3"):
        storage.journal.reset([(b"", 3, 1), (b"", 5, 1)])
    assert storage.journal[:] == [(b"a", 7, 1)]
    storage.journal.deleteEntriesFrom(0)
    with pytest.raises(ValueError, match="entry 8 cannot follow entry 6"):
        storage.journal.add(b"c", 8, 1)
    storage.journal.add(b"c", 7, 2)
    assert storage.journal[:] == [(b"c", 7, 2)]


def test_cleared_journal_stays_empty_and_accepts_entries() -> None:
    drive = SimDisk()
    env = SteppedEnv(drive, random.Random(1))
    storage = open_storage(env.port, "data", "fsync", segment_bytes=1024)
    storage.journal.add(b"a", 1, 0)
    storage.journal.clear()
    assert len(storage.journal) == 0
    assert storage.journal.durable_index == 0
    storage.close()
    storage = open_storage(env.port, "data", "fsync", segment_bytes=1024)
    assert len(storage.journal) == 0
    storage.journal.add(b"a", 1, 0)
    assert storage.journal[:] == [(b"a", 1, 0)]


def test_term_and_vote_are_stored_in_meta() -> None:
    storage = open_storage(SteppedEnv(SimDisk(), random.Random(1)).port, None, "memory")
    storage.journal.setCurrentTerm(4, "a")
    assert (storage.meta.term, storage.meta.voted_for) == (4, "a")
    assert (storage.journal.getCurrentTerm(), storage.journal.getVotedForNodeId()) == (4, "a")
    storage.journal.setCurrentTerm(5, None)
    assert storage.journal.getVotedForNodeId() is None


def test_commit_index_is_not_stored() -> None:
    storage = open_storage(SteppedEnv(SimDisk(), random.Random(1)).port, None, "memory")
    assert storage.journal.getRaftCommitIndex() == 1
    storage.journal.reset([(b"", 7, 1), (b"", 8, 1)])
    storage.journal.setRaftCommitIndex(8)
    assert storage.journal.getRaftCommitIndex() == 7


def test_committed_entries_that_were_unloaded_cannot_be_deleted() -> None:
    journal = open_storage(SteppedEnv(SimDisk(), random.Random(1)).port, "data", "process").journal
    for index in range(1, 5):
        journal.add(b"a", index, 1)
    journal.flush()
    journal.unload(3, 0, b"members")
    with pytest.raises(ValueError, match="cannot delete entry 3 because it is committed"):
        journal.deleteEntriesFrom(2)
    journal.deleteEntriesFrom(3)
    assert journal.last_index == 3
