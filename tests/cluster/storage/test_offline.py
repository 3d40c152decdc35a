"""Offline access to a data directory: initializing it from a saved state, and reading it without modifying it."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from contextlib import suppress

import pytest

from tenure.cluster.storage import Storage, StorageDamaged, open_storage
from tenure.cluster.storage.meta import PersistentState
from tenure.cluster.storage.offline import StoppedNodeData, begin_directory, read_directory, read_set_aside
from tenure.cluster.storage.snapshots import slices
from tenure.runtime.errors import UsageError
from tests.simulation.virtual.disk import Crash, SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

STATE = PersistentState(term=4, incarnation=b"i" * 16, cluster_id=b"c" * 16, formed={"a": b"", "b": b""})
SNAPSHOT = (9, 4, b"state" * 400_000)


def initialize(drive: SimDisk) -> None:
    begin_directory(SteppedEnv(drive, random.Random(1)).port, "/srv/n1", STATE, SNAPSHOT)


def test_initialized_directory_opens_with_given_state() -> None:
    drive = SimDisk(random.Random(1))
    initialize(drive)
    drive.crash_power()
    storage = open_storage(SteppedEnv(drive, random.Random(2)).port, "/srv/n1", "fsync")
    assert storage.snapshots.latest() == SNAPSHOT
    assert storage.journal[:] == [(b"", 9, 4)]
    meta = storage.meta
    found = PersistentState(meta.term, meta.voted_for, meta.incarnation, meta.cluster_id, meta.formed, meta.joined)
    assert found == STATE
    assert not storage.empty
    storage.close()


@pytest.mark.parametrize("crash", [SimDisk.crash_process, SimDisk.crash_power])
def test_crash_during_initialization_is_never_mistaken_for_empty(crash: Callable[[SimDisk], None]) -> None:
    """If a half-initialized directory looked empty, a single-node group would skip the grace period and
    grant leases.
    """
    whole = SimDisk(random.Random(1))
    initialize(whole)
    seen = set()
    for call in range(1, whole.calls + 1):
        drive = SimDisk(random.Random(call), crash_at=call)
        with pytest.raises(Crash):
            initialize(drive)
        crash(drive)
        drive.crash_at = 0
        files = drive.files()
        try:
            storage = open_storage(SteppedEnv(drive, random.Random(2)).port, "/srv/n1", "fsync")
        except StorageDamaged:
            seen.add("damaged")
            continue
        seen.add("empty" if storage.empty else "whole")
        assert not (storage.empty and files)
        assert storage.empty or (storage.snapshots.latest(), storage.meta.formed) == (SNAPSHOT, STATE.formed)
        storage.close()
    assert seen == {"empty", "damaged", "whole"}


def test_non_empty_directory_is_not_overwritten() -> None:
    drive = SimDisk(random.Random(1))
    initialize(drive)
    before = drive.files()
    with pytest.raises(UsageError, match="not empty"):
        initialize(drive)
    assert drive.files() == before


def stopped_node_disk(joined: bool) -> SimDisk:
    drive = SimDisk(random.Random(1))
    env = SteppedEnv(drive, random.Random(2))
    storage = open_storage(env.port, "/srv/n1", "fsync")
    storage.meta.save(term=3, joined=joined)
    for index in (1, 2, 3):
        storage.journal.add(b"command %d" % index, index, 3)
    storage.close()
    return drive


def read(drive: SimDisk) -> StoppedNodeData:
    disk = drive.mount()
    try:
        return read_directory(disk, "/srv/n1")
    finally:
        disk.close()


def test_reading_changes_nothing() -> None:
    drive = stopped_node_disk(True)
    before = drive.files()
    for _ in range(2):
        remains = read(drive)
        assert [entry[0] for entry in remains.entries] == [b"command 1", b"command 2", b"command 3"]
        assert (remains.state.term, remains.snapshot) == (3, None)
    assert drive.files() == before


@pytest.mark.parametrize(
    ("index", "term", "kept"),
    [(2, 3, [1, 2, 3]), (3, 3, [1, 2, 3]), (2, 4, []), (3, 4, []), (4, 3, [])],
    ids=["inside the log", "at the log end", "different term", "different term at the log end", "beyond the log end"],
)
def test_offline_read_returns_same_entries_as_startup(index: int, term: int, kept: list[int]) -> None:
    """The node saved a snapshot from the leader, and died before it trimmed its log to match."""
    drive = stopped_node_disk(True)
    storage = open_storage(SteppedEnv(drive, random.Random(3)).port, "/srv/n1", "fsync")
    storage.meta.save(term=4)
    storage.close()
    disk = SteppedEnv(drive, random.Random(3)).port.disk("/srv/n1")
    for _ in slices(disk, (index, term, b"state")):
        pass
    disk.close()
    remains = read(drive)
    assert [entry[1] for entry in remains.entries] == kept
    storage = open_storage(SteppedEnv(drive, random.Random(3)).port, "/srv/n1", "fsync")
    assert storage.journal[:] == (list(remains.entries) or [(b"", index, term)])
    storage.close()


def test_offline_read_rejects_corrupted_journal() -> None:
    drive = stopped_node_disk(True)
    name = next(name for name in drive.files() if name.startswith("journal"))
    data = bytearray(drive.files()[name])
    data[data.index(b"command 1")] ^= 1
    drive.set_file(name, bytes(data))
    with pytest.raises(StorageDamaged, match=name):
        read(drive)


@pytest.mark.parametrize("drive", [SimDisk(random.Random(1)), stopped_node_disk(False)])
def test_offline_read_rejects_directory_of_non_member(drive: SimDisk) -> None:
    with pytest.raises(UsageError, match="does not belong to a node that has joined"):
        read(drive)


def test_voters_data_stays_set_aside_through_power_cuts_and_an_abandoned_catch_up() -> None:
    def reopen(drive: SimDisk) -> Storage:
        return open_storage(SteppedEnv(drive, random.Random(2)).port, "/srv/n1", "fsync", segment_bytes=4096)

    removed = SimDisk()
    storage = reopen(removed)
    storage.meta.save(term=1, cluster_id=STATE.cluster_id, formed=STATE.formed, joined=True)
    storage.journal.add(b"confirmed", 1, 1)
    storage.meta.save(**storage.discarding())
    storage.close()
    for call in itertools.count(1):
        drive = removed.copy(random.Random(call))
        drive.crash_at = call
        with suppress(Crash):
            reopen(drive)
            break
        drive.crash_power()
        storage = reopen(drive)
        assert storage.empty
        storage.meta.save(term=2)
        storage.journal.add(b"partial", 1, 2)
        storage.meta.save(**storage.discarding())
        storage.close()
        storage = reopen(drive)
        assert storage.meta.set_aside == (STATE.cluster_id, 1, 1)
        assert read_set_aside(storage, "/srv/n1").entries == [(b"confirmed", 1, 1)]
    assert call > 10


def test_snapshot_that_was_set_aside_can_be_read() -> None:
    drive = SimDisk()
    initialize(drive)
    storage = open_storage(SteppedEnv(drive, random.Random(2)).port, "/srv/n1", "fsync")
    storage.meta.save(joined=True)
    storage.meta.save(**storage.discarding())
    storage.close()
    storage = open_storage(SteppedEnv(drive, random.Random(3)).port, "/srv/n1", "fsync")
    assert storage.empty
    assert read_set_aside(storage, "/srv/n1").snapshot == SNAPSHOT
