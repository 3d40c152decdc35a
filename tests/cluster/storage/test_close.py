"""Closing a storage: what is made durable, what is abandoned, and what the next start repairs."""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import pickle
import random
import threading
from pathlib import Path

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.storage import StorageDamaged, disk_thread, open_storage
from tests.cluster.storage.support import new_storage
from tests.simulation.virtual.disk import Crash, SimDisk
from tests.simulation.virtual.stepped import SteppedEnv


def test_close_makes_pending_entries_durable() -> None:
    drive, env, storage = new_storage()
    done: list[bool] = []
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: done.append(True))
    storage.journal.add(b"x", 2, 0)
    storage.close()
    storage.close()
    drive.crash_power()
    env.run()
    assert done == [], "no callback runs after close"
    again = open_storage(SteppedEnv(drive, random.Random(2)).port, "data", "fsync", segment_bytes=4096)
    assert len(again.journal) == 2


def test_queued_work_does_not_touch_disk_after_close() -> None:
    drive, env, storage = new_storage()
    storage.journal.add(b"x", 1, 0)
    storage.journal.sync(lambda: None)
    storage.snapshots.save(1, 0, b"state", lambda error: None)
    storage.close()
    calls = drive.calls
    env.run()
    assert drive.calls == calls


@pytest.mark.shows("I9")
def test_start_syncs_rename_left_unsynced_by_crash() -> None:
    """Once a restarted node has read the new term, a later power failure must not roll it back."""
    for seed in range(20):
        drive = SimDisk(random.Random(seed))
        env = SteppedEnv(drive, random.Random(seed))
        storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
        drive.faults = {drive.calls + 6: OSError(errno.EIO, "planned")}
        with pytest.raises(OSError, match="planned"):
            storage.meta.save(term=5, voted_for="a")
        assert drive.log[-1].startswith("syncdir")
        drive.crash_process()
        drive.faults = {}
        storage = open_storage(SteppedEnv(drive, random.Random(1)).port, "data", "fsync", segment_bytes=4096)
        assert storage.meta.voted_for == "a"
        drive.crash_power()
        storage = open_storage(SteppedEnv(drive, random.Random(1)).port, "data", "fsync", segment_bytes=4096)
        assert storage.meta.voted_for == "a"


def two_snapshots(drive: SimDisk) -> None:
    """Save two snapshots, and compact the journal after each of them."""
    env = SteppedEnv(drive, random.Random(0))
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    for index in range(1, 10):
        storage.journal.add(b"x", index, 0)
    for index in (5, 9):
        storage.journal.sync(lambda: None)
        env.run()
        storage.snapshots.save(index, 0, b"state", lambda error: None)
        env.run()
        storage.journal.deleteEntriesTo(index - 1)


def open_again(drive: SimDisk) -> int:
    storage = open_storage(SteppedEnv(drive, random.Random(1)).port, "data", "fsync", segment_bytes=4096)
    return storage.snapshots.index


@pytest.mark.shows("I9")
def test_start_keeps_old_snapshot_until_rename_is_synced() -> None:
    """Otherwise a power failure could lose both snapshots, leaving a gap before the start of the journal."""
    whole = SimDisk(random.Random(0))
    two_snapshots(whole)
    (renamed,) = (call for call, what in enumerate(whole.log, 1) if what.startswith("rename snapshot-0000000000000009"))
    for seed in range(30):
        for call in itertools.count(1):
            drive = SimDisk(random.Random(seed), crash_at=renamed + 1)
            with pytest.raises(Crash):
                two_snapshots(drive)
            drive.crash_process()
            drive.crash_at = drive.calls + call
            try:
                open_again(drive)
            except Crash:
                drive.crash_power()
                drive.crash_at = 0
                assert open_again(drive) in (5, 9)
            else:
                break


def test_close_waits_for_running_sync_but_not_for_hanging_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    loop = asyncio.new_event_loop()
    env = RealEnv(loop)
    storage = open_storage(env, str(tmp_path / "n1"), "fsync")
    disk_work = disk_thread.DiskThread(env)
    began, resume, ended = threading.Event(), threading.Event(), threading.Event()

    def slow() -> None:
        began.set()
        resume.wait(10)
        ended.set()

    disk_work.submit(slow, lambda error: None)
    assert began.wait(10)
    monkeypatch.setattr(disk_thread, "STOP_WAIT_S", 0.05)
    assert not disk_work.stop(), "the disk hangs"
    monkeypatch.setattr(disk_thread, "STOP_WAIT_S", 10.0)
    threading.Timer(0.05, resume.set).start()
    assert disk_work.stop()
    assert ended.is_set()
    storage.close()

    hanging = open_storage(env, str(tmp_path / "n2"), "fsync")
    monkeypatch.setattr(disk_thread.DiskThread, "stop", lambda self: False)
    with caplog.at_level(logging.WARNING):
        hanging.close()
    assert "storage.close_timeout" in caplog.text
    env.close()
    loop.close()


def test_storage_damaged_error_is_picklable() -> None:
    error = StorageDamaged("journal-1", 64, "rubbish").within("/srv/n1")
    again = pickle.loads(pickle.dumps(error))
    assert (again.file, again.offset, again.why, str(again)) == ("/srv/n1/journal-1", 64, "rubbish", str(error))
    assert not again.retryable
