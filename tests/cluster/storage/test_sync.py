"""Journal syncs: when entries become durable, when the callbacks run, and how errors are handled."""

from __future__ import annotations

import errno
import random

import pytest

from tenure.cluster.storage import Durability, StorageDamaged, open_storage
from tenure.cluster.storage.journal_format import Header
from tenure.cluster.storage.segments import SEGMENTS_AHEAD
from tests.cluster.storage.support import new_storage
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import START_S, SteppedEnv


def calls_of(drive: SimDisk, since: int) -> list[str]:
    return [entry.split()[0] for entry in drive.log[since:]]


def test_syncs_requested_during_a_sync_are_batched() -> None:
    drive, env, storage = new_storage()
    journal = storage.journal
    done: list[int] = []
    since = drive.calls
    for number in range(1, 11):
        journal.add(b"x", number, 0)
        journal.sync(lambda number=number: done.append(number))  # type: ignore[misc]
    assert done == []
    assert calls_of(drive, since) == [], "no file I/O may run on the event loop"
    env.work()
    assert calls_of(drive, since) == ["pwrite", "datasync"]
    assert journal.durable_index == 0, "the event loop has not processed the completion yet"
    env.turn()
    assert done == [1]
    assert journal.durable_index == 1
    env.run()
    assert done == list(range(1, 11))
    assert calls_of(drive, since) == ["pwrite", "datasync"] * 2
    assert journal.durable_index == 10


def test_sync_without_new_entries_joins_running_sync() -> None:
    drive, env, storage = new_storage()
    done: list[str] = []
    since = drive.calls
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: done.append("first"))
    storage.journal.sync(lambda: done.append("second"))
    env.run()
    assert done == ["first", "second"]
    assert calls_of(drive, since) == ["pwrite", "datasync"]
    storage.journal.sync(lambda: done.append("at once"))
    assert done[-1] == "at once"


def test_sync_time_metric_grows_while_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    _, env, storage = new_storage()
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: None)
    monkeypatch.setattr(env, "now", lambda: START_S + 60)
    assert storage.journal.syncs == (0, 60.0)
    env.run()
    monkeypatch.setattr(env, "now", lambda: START_S + 90)
    assert storage.journal.syncs == (1, 60.0)


def test_entry_replaced_during_sync_is_not_reported_durable() -> None:
    _, env, storage = new_storage()
    journal = storage.journal
    for index in (1, 2, 3):
        journal.add(b"old", index, 0)
    journal.sync(lambda: None)
    env.work()
    journal.deleteEntriesFrom(1)
    journal.add(b"new", 2, 1)
    env.turn()
    assert journal.durable_index == 1
    journal.sync(lambda: None)
    env.run()
    assert journal.durable_index == 2


def test_reset_entries_are_not_durable_until_synced() -> None:
    _, env, storage = new_storage()
    storage.journal.add(b"old", 1, 0)
    storage.journal.sync(lambda: None)
    env.run()
    storage.journal.reset([(b"", 8, 0), (b"", 9, 0)])
    assert storage.journal.durable_index == 7
    storage.journal.sync(lambda: None)
    env.run()
    assert storage.journal.durable_index == 9


def test_process_durability_writes_once_per_flush_and_never_syncs() -> None:
    drive, env, storage = new_storage("process")
    since = drive.calls
    done: list[bool] = []
    for index in range(1, 6):
        storage.journal.add(b"x", index, 0)
    assert storage.journal.durable_index == 0
    storage.journal.flush()
    assert storage.journal.durable_index == 5
    assert calls_of(drive, since) == ["pwrite"]
    storage.journal.flush()
    storage.journal.add(b"x", 6, 0)
    storage.journal.sync(lambda: done.append(True))
    assert done == [True], "the callback runs immediately"
    assert calls_of(drive, since) == ["pwrite", "pwrite"]
    assert storage.journal.durable_index == 6
    assert not len(env.disk_jobs)


def test_memory_journal_is_durable_immediately() -> None:
    env = SteppedEnv(SimDisk(), random.Random(1))
    storage = open_storage(env.port, None, "fsync")
    done: list[bool] = []
    storage.journal.add(b"x", 1, 0)
    storage.journal.flush()
    storage.journal.sync(lambda: done.append(True))
    storage.journal.onOneSecondTimer()
    assert done == [True]
    assert storage.journal.durable_index == 1
    storage.close()


def test_timer_syncs_pending_entries() -> None:
    _, env, storage = new_storage()
    storage.journal.add(b"x", 1, 0)
    storage.journal.onOneSecondTimer()
    env.run()
    assert storage.journal.durable_index == 1


# Errors.


@pytest.mark.parametrize("kind", ["pwrite", "datasync"])
@pytest.mark.shows("I9")
def test_failed_sync_is_reported_once_and_stops_acknowledgments(kind: str) -> None:
    drive, env, storage = new_storage()
    journal = storage.journal
    reported: list[BaseException] = []
    done: list[int] = []
    journal.on_error = reported.append
    journal.add(b"x", 1, 0)
    journal.sync(lambda: done.append(1))
    env.run()
    journal.add(b"x", 2, 0)
    error = OSError(errno.EIO, "Input/output error")
    drive.faults = {drive.calls + (1 if kind == "pwrite" else 2): error}
    journal.sync(lambda: done.append(2))
    journal.add(b"x", 3, 0)
    journal.sync(lambda: done.append(3))
    env.run()
    drive.faults = {}
    journal.add(b"x", 4, 0)
    journal.sync(lambda: done.append(4))
    journal.onOneSecondTimer()
    env.run()
    assert reported == [error]
    assert done == [1]
    assert [entry[1] for entry in journal[:]] == [1, 2, 3, 4]
    assert journal.durable_index == 1
    storage.close()
    drive.crash_power()
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=4096)
    assert again.journal[:2][0] == (b"x", 1, 0)


def test_failed_flush_raises_and_calls_on_error_once() -> None:
    drive, env, storage = new_storage("process")
    journal = storage.journal
    reported: list[BaseException] = []
    done: list[int] = []
    journal.on_error = reported.append
    journal.add(b"x", 1, 0)
    error = OSError(errno.ENOSPC, "No space left on device")
    drive.faults = {drive.calls + 1: error}
    with pytest.raises(OSError, match="No space left"):
        journal.flush()
    assert reported == [], "on_error must not run inside the engine's call"
    env.run()
    assert reported == [error]
    with pytest.raises(OSError, match="No space left"):
        journal.flush()
    journal.sync(lambda: done.append(1))
    env.run()
    assert (reported, done) == ([error], [])
    assert journal.durable_index == 0


def test_failed_meta_save_is_reported_as_journal_error() -> None:
    drive, env, storage = new_storage()
    reported: list[BaseException] = []
    storage.journal.on_error = reported.append
    error = OSError(errno.EIO, "Input/output error")
    drive.faults = {drive.calls + 2: error}
    with pytest.raises(OSError, match="Input/output"):
        storage.journal.setCurrentTerm(1, "a")
    assert reported == []
    drive.faults = {drive.calls + 1: OSError(errno.EIO, "and the journal")}
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: None)
    env.run()
    assert reported == [error]


@pytest.mark.shows("I9")
def test_full_disk_stops_journal_and_loses_nothing_acknowledged() -> None:
    drive, env, storage = new_storage(segment_bytes=1024)
    drive.capacity_bytes = 6000
    reported: list[BaseException] = []
    acknowledged = 0
    storage.journal.on_error = reported.append

    def acknowledge(index: int) -> None:
        nonlocal acknowledged
        acknowledged = index

    for index in range(1, 100):
        storage.journal.add(bytes(100), index, 0)
        storage.journal.sync(lambda index=index: acknowledge(index))  # type: ignore[misc]
        env.run()
    assert [type(error) for error in reported] == [OSError]
    assert 10 < acknowledged < 99
    drive.crash_power()
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=1024)
    assert len(again.journal) >= acknowledged


# Segments.


@pytest.mark.parametrize("durability", ["fsync", "process"])
def test_segments_are_not_created_on_event_loop(durability: Durability) -> None:
    """Creating a file can block for a second."""
    drive, env, storage = new_storage(durability, segment_bytes=1024)
    on_loop: list[str] = []
    done: list[int] = []
    for index in range(1, 200):
        storage.journal.add(bytes(60), index, 0)
        since = drive.calls
        storage.journal.sync(lambda index=index: done.append(index))  # type: ignore[misc]
        on_loop += calls_of(drive, since)
        if index % 7 == 0:
            env.run()
    env.run()
    assert done == list(range(1, 200))
    assert len(drive.files()) > 15
    assert set(on_loop) <= {"pwrite"}
    if durability == "process":
        assert len(on_loop) > 150, "the event loop writes directly when a segment is ready"


@pytest.mark.parametrize("durability", ["fsync", "process"])
@pytest.mark.parametrize("written", [0, 5, 8, 40, 63])
def test_unused_segments_are_removed_on_next_start(durability: Durability, written: int) -> None:
    """This includes a segment whose header was only partly written."""
    drive, env, storage = new_storage(durability, segment_bytes=1024)
    for index in range(1, 31):
        storage.journal.add(bytes(60), index, 0)
        storage.journal.sync(lambda: None)
        env.run()
    expected = storage.journal[:]
    drive.crash_process()
    names = [name for name in drive.files() if name.startswith("journal-")]
    first_unused = names[-SEGMENTS_AHEAD]
    header = Header(int(first_unused[-16:], 16), 3000, 31, 0, 1024, b"mark", 5).encode()
    unused = drive.files()[first_unused]
    drive.set_file(first_unused, header[:written] + unused[written:])
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", durability, segment_bytes=1024)
    assert again.journal[:] == expected
    assert [name for name in drive.files() if name.startswith("journal-")] == names[:-SEGMENTS_AHEAD]


def test_zeroed_last_segment_is_corruption() -> None:
    """The segment must not be mistaken for one that was never used."""
    drive, env, storage = new_storage(segment_bytes=1024)
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: None)
    env.run()
    storage.meta.save(term=1)
    drive.crash_process()
    drive.set_file("journal-0000000000000001", bytes(1024))
    with pytest.raises(StorageDamaged, match="not a journal segment"):
        open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=1024)


def test_compaction_drops_whole_segments_and_rewrites_nothing() -> None:
    drive, env, storage = new_storage(segment_bytes=1024)
    journal = storage.journal
    for index in range(1, 61):
        journal.add(bytes(60), index, 0)
    journal.sync(lambda: None)
    env.run()
    before = {name: data for name, data in drive.files().items() if name.startswith("journal-")}
    assert len(before) > 5
    storage.snapshots.save(50, 0, b"", lambda error: None)
    env.run()
    journal.deleteEntriesTo(49)
    assert len(drive.files()) > len(before), "segments are kept until the compaction is durable"
    since = drive.calls
    journal.sync(lambda: None)
    env.run()
    after = {name: data for name, data in drive.files().items() if name.startswith("journal-")}
    assert len(after) == 2 + SEGMENTS_AHEAD
    assert calls_of(drive, since).count("pwrite") == 1
    assert all(data.startswith(before[name].rstrip(b"\0")) for name, data in after.items())
    storage.close()
    again = open_storage(env.port, "data", "fsync", segment_bytes=1024)
    assert [entry[1] for entry in again.journal[:]] == list(range(50, 61))


def test_failed_segment_removal_is_retried_in_order(caplog: pytest.LogCaptureFixture) -> None:
    drive, env, storage = new_storage(segment_bytes=1024)
    journal = storage.journal
    for index in range(1, 61):
        journal.add(bytes(60), index, 0)
    storage.snapshots.save(60, 0, b"", lambda error: None)
    env.run()
    for kind in ("remove", "syncdir"):
        drive.failing = {kind: OSError(errno.EBUSY, "Device or resource busy")}
        journal.deleteEntriesTo(20)
        journal.sync(lambda: None)
        env.run()
    assert caplog.text.count("journal.segment_not_removed file=journal-0000000000000001 ") == 2
    drive.failing = {}
    since = drive.calls
    journal.deleteEntriesTo(5)
    journal.sync(lambda: None)
    env.run()
    removed = [entry.split()[1] for entry in drive.log[since:] if entry.startswith("remove")]
    assert removed == sorted(removed)
    assert removed[0].endswith("01")
    assert len(removed) > 4
    assert not any(name in drive.files() for name in removed)
    drive.crash_power()
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=1024)
    assert again.journal[0][1] == 46


def test_obsolete_segments_are_removed_after_restart() -> None:
    drive, env, storage = new_storage(segment_bytes=1024)
    for index in range(1, 61):
        storage.journal.add(bytes(60), index, 0)
    storage.snapshots.save(60, 0, b"", lambda error: None)
    env.run()
    storage.journal.deleteEntriesTo(50)
    storage.close()
    before = len(drive.files())
    storage = open_storage(env.port, "data", "fsync", segment_bytes=1024)
    storage.journal.add(b"", 61, 0)
    storage.journal.sync(lambda: None)
    env.run()
    assert len(drive.files()) < before - 4


def test_oversized_entry_gets_its_own_segment() -> None:
    drive, env, storage = new_storage(segment_bytes=1024)
    for index, size in enumerate((10, 5000, 10, 1024), start=1):
        storage.journal.add(bytes(size), index, 0)
    storage.journal.sync(lambda: None)
    env.run()
    expected = storage.journal[:]
    drive.crash_power()
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=1024)
    assert again.journal[:] == expected
