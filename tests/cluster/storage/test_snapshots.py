"""Snapshot files are written atomically, verified when read, and never replaced by an older snapshot."""

from __future__ import annotations

import errno
import logging
import random
import struct
import zlib

import pytest

from tenure.cluster.storage import StorageDamaged, open_storage
from tenure.cluster.storage.snapshots import BLOCK_BYTES, snapshot_name
from tests.cluster.storage.random_history import Snap
from tests.cluster.storage.support import decode
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

pytestmark = pytest.mark.quick


def new_env(drive: SimDisk, seed: int = 1) -> tuple[SteppedEnv, list[BaseException | None]]:
    return SteppedEnv(drive, random.Random(seed)), []


def saved(*snapshots: Snap) -> SimDisk:
    drive = SimDisk()
    env, done = new_env(drive)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    storage.meta.save(term=9)
    for snapshot in snapshots:
        storage.snapshots.save(*snapshot, done.append)
    env.run()
    assert done == [None] * len(snapshots)
    storage.close()
    return drive


def snapshot_files(drive: SimDisk) -> list[str]:
    return [name for name in drive.files() if name.startswith("snapshot-")]


@pytest.mark.parametrize("size", [0, 1, 1000, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES + 12345])
def test_snapshot_round_trip(size: int) -> None:
    snapshot = (5, 3, random.Random(size).randbytes(size))
    drive = saved(snapshot)
    drive.crash_power()
    env, _ = new_env(drive)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    assert storage.snapshots.latest() == snapshot
    assert storage.snapshots.index == 5


@pytest.mark.shows("s12")
def test_any_bit_flip_or_truncation_is_detected() -> None:
    drive = saved((5, 3, bytes(range(200))))
    name = snapshot_name(5)
    data = drive.files()[name]
    for offset in range(len(data)):
        with pytest.raises(StorageDamaged) as caught:
            decode(name, data[:offset] + bytes([data[offset] ^ 4]) + data[offset + 1 :])
        assert caught.value.file == name
        with pytest.raises(StorageDamaged):
            decode(name, data[:offset])
    with pytest.raises(StorageDamaged):
        decode(name, data + b"\0")
    with pytest.raises(StorageDamaged, match="index 5"):
        decode(snapshot_name(6), data)


def test_zero_block_size_is_corruption() -> None:
    drive = saved((5, 3, b"state"))
    name = snapshot_name(5)
    data = drive.files()[name]
    header = data[:12] + bytes(4) + data[16:40]
    with pytest.raises(StorageDamaged, match="the block size is 0") as caught:
        decode(name, header + struct.pack("<I", zlib.crc32(header)) + data[44:])
    assert (caught.value.file, caught.value.offset) == (name, 12)


def test_corrupted_and_swapped_blocks_are_detected() -> None:
    drive = saved((5, 3, b"".join(bytes([number]) * BLOCK_BYTES for number in range(3))))
    name = snapshot_name(5)
    data = drive.files()[name]
    block = BLOCK_BYTES + 4
    start = len(data) - 3 * block
    with pytest.raises(StorageDamaged) as caught:
        decode(name, data[: start + block + 77] + b"X" + data[start + block + 78 :])
    assert caught.value.offset == start + block
    swapped = (
        data[:start] + data[start + block : start + 2 * block] + data[start : start + block] + data[start + 2 * block :]
    )
    with pytest.raises(StorageDamaged):
        decode(name, swapped)


@pytest.mark.shows("s12")
def test_corrupted_snapshot_prevents_start() -> None:
    drive = saved((5, 3, b"state"))
    name = snapshot_name(5)
    before = drive.files()
    drive.set_file(name, before[name][:-1])
    env, _ = new_env(drive)
    with pytest.raises(StorageDamaged) as caught:
        open_storage(env.port, "/srv/n1", "fsync", segment_bytes=4096)
    assert caught.value.file == f"/srv/n1/{name}"
    assert drive.files() == {**before, name: before[name][:-1]}, "nothing was changed"
    drive.set_file(name, before[name])
    open_storage(env.port, "data", "fsync", segment_bytes=4096)


def test_snapshot_corrupted_at_runtime_is_not_returned() -> None:
    drive = saved((5, 3, b"state"))
    env, _ = new_env(drive)
    storage = open_storage(env.port, "/srv/n1", "fsync", segment_bytes=4096)
    drive.set_file(snapshot_name(5), b"rubbish")
    with pytest.raises(StorageDamaged, match="/srv/n1/snapshot-"):
        storage.snapshots.latest()


def test_previous_snapshot_is_kept_until_next_is_complete() -> None:
    drive = saved((5, 3, b"old"))
    env, done = new_env(drive)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    storage.snapshots.save(9, 4, bytes(3 * BLOCK_BYTES), done.append)
    seen = 0
    while not done:
        assert snapshot_name(5) in drive.files()
        assert storage.snapshots.latest() == (5, 3, b"old")
        env.work()
        env.turn()
        seen += 1
    assert seen >= 4, "the snapshot is written in slices, so that journal syncs can interleave"
    env.run()
    assert snapshot_files(drive) == [snapshot_name(9)]
    assert storage.snapshots.index == 9


@pytest.mark.shows("s20")
def test_older_snapshot_never_replaces_newer_one() -> None:
    drive = SimDisk()
    env, done = new_env(drive)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    storage.snapshots.save(5, 0, b"own", done.append)
    storage.snapshots.save(9, 0, b"installed", done.append)
    storage.snapshots.save(7, 0, b"own, late", done.append)
    storage.snapshots.save(9, 0, b"again", done.append)
    env.run()
    assert done == [None] * 4
    assert storage.snapshots.latest() == (9, 0, b"installed")
    assert snapshot_files(drive) == [snapshot_name(9)]


def test_failed_save_is_reported_and_can_be_retried(caplog: pytest.LogCaptureFixture) -> None:
    whole = saved((5, 3, b"old"))
    env, done = new_env(whole)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
    first = whole.calls
    storage.snapshots.save(9, 4, b"new", done.append)
    env.run()
    calls = whole.calls - first
    for call in range(1, calls):
        drive = saved((5, 3, b"old"))
        env, done = new_env(drive)
        storage = open_storage(env.port, "data", "fsync", segment_bytes=4096)
        error = OSError(errno.ENOSPC, "full")
        drive.faults = {drive.calls + call: error}
        with caplog.at_level(logging.CRITICAL):
            storage.snapshots.save(9, 4, b"new", done.append)
            env.run()
        assert done == [error]
        assert storage.snapshots.latest() == (5, 3, b"old")
        storage.snapshots.save(9, 4, b"new", done.append)
        env.run()
        assert done == [error, None]
        drive.crash_power()
        env, _ = new_env(drive)
        assert open_storage(env.port, "data", "fsync", segment_bytes=4096).snapshots.latest() == (9, 4, b"new")


@pytest.mark.parametrize("meanwhile", [False, True], ids=["append after the snapshot", "append during the snapshot"])
def test_snapshot_that_does_not_fit_leaves_space_for_journal(meanwhile: bool) -> None:
    drive = saved((5, 3, b"old"))
    env, done = new_env(drive)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=2 * BLOCK_BYTES)
    failed: list[BaseException] = []
    storage.journal.on_error = failed.append
    drive.capacity_bytes = sum(map(len, drive.files().values())) + 5 * BLOCK_BYTES
    storage.snapshots.save(9, 4, bytes(8 * BLOCK_BYTES), done.append)
    if not meanwhile:
        env.run()
    for index in (6, 7):
        storage.journal.add(bytes(BLOCK_BYTES), index, 3)
        storage.journal.sync(lambda: None)
        if not meanwhile:
            env.run()
    env.run()
    assert [getattr(error, "errno", None) for error in done] == [errno.ENOSPC]
    assert not failed, "a journal failure would stop the node"
    assert snapshot_files(drive) == [snapshot_name(5)]


def test_memory_snapshots_behave_like_files() -> None:
    env, done = new_env(SimDisk())
    storage = open_storage(env.port, None, "memory")
    assert storage.snapshots.latest() is None
    storage.snapshots.save(9, 4, b"new", done.append)
    storage.snapshots.save(7, 4, b"old", done.append)
    assert not done, "the callback is asynchronous, as it is with a disk"
    env.run()
    assert done == [None, None]
    assert storage.snapshots.latest() == (9, 4, b"new")
    assert storage.snapshots.index == 9
