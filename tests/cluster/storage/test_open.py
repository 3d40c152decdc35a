"""Opening a data directory: creation, locking, recovery, and errors that tell the operator what to do."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import RealDisk
from tenure.cluster.storage import Durability, Entry, Storage, StorageDamaged, open_storage
from tenure.runtime.errors import CoordinationError, UsageError
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

SEGMENT_BYTES = 1024


@pytest.fixture
def env() -> Iterator[RealEnv]:
    loop = asyncio.new_event_loop()
    env = RealEnv(loop)
    yield env
    env.close()
    loop.close()


def opened(drive: SimDisk, durability: Durability = "fsync") -> tuple[SteppedEnv, Storage]:
    env = SteppedEnv(drive, random.Random(drive.calls))
    return env, open_storage(env.port, "/srv/n1", durability, segment_bytes=SEGMENT_BYTES)


def stopped_node_disk(
    entries: list[Entry], snapshot: tuple[int, int] | None, *, drop: int = 0, term: int = 9
) -> SimDisk:
    """Return a disk with these entries and this snapshot, after compacting the first `drop` entries."""
    drive = SimDisk(random.Random(1))
    env, storage = opened(drive)
    storage.meta.save(term=term)
    storage.journal.reset(entries)
    if snapshot:
        storage.snapshots.save(*snapshot, b"state", lambda error: None)
        env.run()
    storage.journal.deleteEntriesTo(drop)
    storage.journal.sync(lambda: None)
    env.run()
    storage.close()
    return drive


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [(b"%d" % index, index, term) for index in range(first, last + 1)]


# Consistency between the files.


def test_new_directory_is_empty_and_keeps_its_incarnation() -> None:
    drive = SimDisk()
    _, storage = opened(drive)
    assert storage.empty
    assert len(storage.meta.incarnation) == 16
    incarnation = storage.meta.incarnation
    storage.close()
    _, storage = opened(drive)
    assert storage.meta.incarnation == incarnation
    assert storage.empty


def test_storage_is_empty_until_it_has_entries_term_or_snapshot() -> None:
    _, storage = opened(SimDisk())
    storage.journal.add(b"the engine's own first entry", 1, 0)
    assert storage.empty
    storage.journal.add(b"a leader's", 2, 1)
    assert not storage.empty
    for change in ("term", "snapshot"):
        env, storage = opened(SimDisk())
        if change == "term":
            storage.meta.save(term=1)
        else:
            storage.snapshots.save(3, 0, b"", lambda error: None)
            env.run()
        assert not storage.empty


def test_memory_storage_gets_new_incarnation_on_each_start() -> None:
    env = SteppedEnv(SimDisk(), random.Random(1))
    first, second = open_storage(env.port, None, "memory"), open_storage(env.port, "ignored", "memory")
    assert first.empty
    assert len(first.meta.incarnation) == len(second.meta.incarnation) == 16
    assert first.meta.incarnation != second.meta.incarnation
    first.meta.save(term=4, voted_for="a")
    assert (first.meta.term, first.meta.voted_for) == (4, "a")
    first.close()
    assert env.drive.calls == 0


@pytest.mark.shows("s06")
def test_journal_is_kept_when_snapshot_is_newer_than_its_start() -> None:
    """The node was killed between the end of a snapshot and the compaction that follows it."""
    drive = stopped_node_disk(entries(1, 20), (12, 1))
    _, storage = opened(drive)
    assert storage.journal[:] == entries(1, 20)
    assert storage.snapshots.latest() == (12, 1, b"state")


@pytest.mark.shows("s07")
def test_compacted_journal_starts_at_its_snapshot() -> None:
    drive = stopped_node_disk(entries(1, 20), (12, 1), drop=11)
    _, storage = opened(drive)
    assert storage.journal[:] == entries(12, 20)


@pytest.mark.parametrize(
    ("log", "why"),
    [(entries(1, 11), "it ends before"), (entries(1, 20, term=2), "another term there"), ([], "it is empty")],
)
def test_journal_that_does_not_reach_snapshot_is_reset(log: list[Entry], why: str) -> None:
    drive = stopped_node_disk(log, (12, 1))
    for _ in range(2):
        _, storage = opened(drive)
        assert storage.journal[:] == [(b"", 12, 1)], why
        assert storage.journal.durable_index == 12
        drive.crash_power()
    _, storage = opened(drive)
    storage.journal.add(b"next", 13, 1)
    storage.close()
    _, storage = opened(drive)
    assert storage.journal[:] == [(b"", 12, 1), (b"next", 13, 1)]


def test_journal_that_starts_right_after_snapshot_is_kept() -> None:
    drive = stopped_node_disk(entries(13, 20), (12, 1))
    _, storage = opened(drive)
    assert storage.journal[:] == entries(13, 20)


@pytest.mark.parametrize(("first", "snapshot"), [(14, (12, 1)), (2, None), (14, None)])
@pytest.mark.shows("s13")
def test_gap_before_journal_is_corruption(first: int, snapshot: tuple[int, int] | None) -> None:
    drive = stopped_node_disk(entries(first, 20), snapshot)
    before = drive.files()
    with pytest.raises(StorageDamaged, match=f"begins at index {first}") as caught:
        opened(drive)
    assert caught.value.file.startswith("/srv/n1/journal-")
    assert drive.files() == before


@pytest.mark.shows("s13")
def test_missing_snapshot_is_corruption() -> None:
    drive = stopped_node_disk(entries(1, 20), (12, 1), drop=11)
    for name in drive.files():
        if name.startswith("snapshot-"):
            drive.set_file(name, None)
    with pytest.raises(StorageDamaged, match="there is no snapshot"):
        opened(drive)


@pytest.mark.shows("s14")
def test_missing_meta_file_is_corruption_unless_directory_is_unused() -> None:
    for drive in (stopped_node_disk(entries(1, 3), None), stopped_node_disk([], (5, 1))):
        drive.set_file("meta", None)
        with pytest.raises(StorageDamaged, match="term and vote") as caught:
            opened(drive)
        assert caught.value.file == "/srv/n1/meta"
    drive = SimDisk()
    opened(drive)
    drive.crash_process()
    drive.set_file("meta", None)
    _, storage = opened(drive)
    assert storage.empty


@pytest.mark.parametrize("data", [b"", b"\0" * 64, b"TENUREM\n"])
@pytest.mark.shows("s14")
def test_blank_meta_file_is_not_read_as_term_zero(data: bytes) -> None:
    drive = stopped_node_disk(entries(1, 3), None)
    drive.set_file("meta", data)
    with pytest.raises(StorageDamaged) as caught:
        opened(drive)
    assert caught.value.file == "/srv/n1/meta"


def test_missing_journal_is_corruption() -> None:
    drive = stopped_node_disk(entries(1, 3), None)
    for name in drive.files():
        if name.startswith("journal-"):
            drive.set_file(name, None)
    with pytest.raises(StorageDamaged, match="the journal is missing"):
        opened(drive)


@pytest.mark.shows("s14")
def test_outdated_meta_file_is_corruption() -> None:
    drive = stopped_node_disk(entries(1, 3, term=1), None, term=1)
    old = drive.files()["meta"]
    _, storage = opened(drive)
    storage.meta.save(term=2)
    storage.journal.add(b"", 4, 2)
    storage.close()
    drive.set_file("meta", old)
    with pytest.raises(StorageDamaged, match="an outdated copy"):
        opened(drive)


def test_leftover_files_are_removed_and_unrelated_files_kept() -> None:
    drive = stopped_node_disk(entries(1, 20), (12, 1))
    older = drive.files()["snapshot-000000000000000c"]
    keep = set(drive.files())
    for name in (
        "meta.new",
        "journal-0000000000000009.new",
        "snapshot-0000000000000020.new",
        "snapshot-0000000000000003",
    ):
        drive.set_file(name, older)
    for name in ("notes.txt", "notes.new", "lost+found"):
        drive.set_file(name, b"not ours")
        keep.add(name)
    _, storage = opened(drive)
    assert set(drive.files()) == keep
    assert storage.snapshots.index == 12


# Unusable directories and settings.


def test_directory_is_private_and_locked_by_one_node(tmp_path: Path, env: RealEnv) -> None:
    path = str(tmp_path / "deep" / "n1")
    storage = open_storage(env, path, "fsync")
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o700
    assert {stat.S_IMODE(os.stat(os.path.join(path, name)).st_mode) for name in os.listdir(path)} == {0o600}
    with pytest.raises(UsageError, match="in use by another node") as caught:
        open_storage(env, path, "fsync")
    assert caught.value.hint
    storage.close()
    open_storage(env, path, "fsync").close()


def test_regular_file_is_rejected_as_directory(tmp_path: Path, env: RealEnv) -> None:
    file = tmp_path / "file"
    file.write_text("")
    for path in (file, file / "below"):
        with pytest.raises(UsageError, match="is not a directory"):
            open_storage(env, str(path), "fsync")


def test_unknown_durability_is_rejected() -> None:
    drive = SimDisk()
    with pytest.raises(UsageError, match="'fsycn' is unknown"):
        opened(drive, "fsycn")  # type: ignore[arg-type]
    assert drive.calls == 0


@pytest.mark.shows("U12")
@pytest.mark.parametrize(("number", "advice"), [(errno.EACCES, "0700"), (errno.EPERM, "0700"), (errno.EROFS, "Mount")])
def test_permission_error_on_open_is_usage_error(number: int, advice: str) -> None:
    whole = SimDisk()
    opened(whole)
    for call in range(1, whole.calls + 1):
        drive = SimDisk(faults={call: OSError(number, os.strerror(number))})
        with pytest.raises(UsageError, match="'/srv/n1' cannot be used") as caught:
            opened(drive)
        assert os.strerror(number) in str(caught.value)
        assert advice in caught.value.hint
        # The failed attempt released the directory lock, so opening succeeds once the problem is fixed.
        drive.faults = {}
        opened(drive)


@pytest.mark.parametrize(
    ("number", "advice"), [(errno.EMFILE, "ulimit -n"), (errno.ENFILE, "open files"), (errno.ENOMEM, "memory")]
)
def test_shortage_of_files_or_memory_is_not_blamed_on_the_disk(number: int, advice: str) -> None:
    with pytest.raises(CoordinationError) as caught:
        opened(SimDisk(faults={1: OSError(number, os.strerror(number))}))
    assert advice in caught.value.hint
    assert not isinstance(caught.value, UsageError)


def test_io_error_on_open_is_reported_with_cause() -> None:
    drive = stopped_node_disk(entries(1, 5), None)
    drive.faults = {drive.calls + 3: OSError(errno.EIO, "Input/output error")}
    with pytest.raises(CoordinationError, match="Input/output error") as caught:
        opened(drive)
    assert not isinstance(caught.value, (UsageError, StorageDamaged))
    drive.faults = {}
    _, storage = opened(drive)
    assert storage.journal[:] == entries(1, 5)


# On a real disk.


@pytest.mark.shows("O32")
def test_copy_that_overwrites_the_open_files_is_noticed(tmp_path: Path, env: RealEnv) -> None:
    storage = open_storage(env, str(tmp_path / "data"), "process", segment_bytes=4 * SEGMENT_BYTES)

    def write(index: int) -> None:
        storage.journal.add(*entries(index, index)[0])
        storage.journal.sync(lambda: None)
        storage.check_in_place()

    write(1)
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    write(2)
    shutil.copytree(tmp_path / "copy", tmp_path / "data", dirs_exist_ok=True)
    with pytest.raises(CoordinationError, match="was deleted or replaced"):
        write(3)
    storage.close()


def test_data_survives_restart(tmp_path: Path, env: RealEnv) -> None:
    path = str(tmp_path / "n1")
    for durability in ("fsync", "process"):
        storage = open_storage(env, path, durability)
        first = len(storage.journal) + 1
        storage.meta.save(term=first, voted_for="a:1", formed={"a:1": b"1" * 16})
        for index in range(first, first + 100):
            storage.journal.add(os.urandom(200), index, first)
        expected = storage.journal[:]
        storage.close()
        storage = open_storage(env, path, "fsync")
        assert storage.journal[:] == expected
        assert (storage.meta.term, storage.meta.voted_for, storage.meta.formed) == (first, "a:1", {"a:1": b"1" * 16})
        storage.close()


def test_parents_of_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    monkeypatch.setattr("tenure.cluster.platform.files.sync_directory", synced.append)
    for _ in range(2):
        RealDisk(str(tmp_path / "a" / "b" / "c")).close()
        assert sorted(synced) == [str(tmp_path), str(tmp_path / "a"), str(tmp_path / "a" / "b")]


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EINVAL])
def test_preallocation_works_without_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def refuse(fd: int, offset: int, size: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "posix_fallocate", refuse, raising=False)
    disk = RealDisk(str(tmp_path / "n1"))
    file = disk.open("file", create=True)
    file.pwrite(b"x", 0)
    file.preallocate(10_000)
    assert file.size() == 10_000
    file.preallocate(5_000)
    assert file.size() == 10_000
    assert file.pread(3, 0) == b"x\0\0"
    file.close()
    disk.close()


@pytest.mark.shows("P17")
def test_directory_stays_locked_when_its_files_are_deleted(tmp_path: Path) -> None:
    disk = RealDisk(str(tmp_path))
    for path in tmp_path.iterdir():
        path.unlink()
    with pytest.raises(BlockingIOError):
        RealDisk(str(tmp_path))
    disk.close()
    RealDisk(str(tmp_path)).close()


@pytest.mark.parametrize("number", [0, errno.ENOTSUP], ids=["ignored", "refused"])
def test_lock_file_protects_a_directory_that_cannot_be_locked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    flock = fcntl.flock

    def on_network_file_system(fd: int, how: int) -> None:
        if not os.path.isdir(fd):
            flock(fd, how)
        elif number:
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", on_network_file_system)
    disk = RealDisk(str(tmp_path))
    with pytest.raises(BlockingIOError):
        RealDisk(str(tmp_path))
    disk.close()


def test_full_disk_is_reported_on_preallocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, env: RealEnv) -> None:
    def full(fd: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full, raising=False)
    with pytest.raises(CoordinationError, match="No space left"):
        open_storage(env, str(tmp_path / "n1"), "fsync")


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.shows("E7")
def test_open_on_full_disk_removes_leftover_files(number: int) -> None:
    """A full file system, or an exceeded quota, can prevent the creation of even an empty file."""
    drive = stopped_node_disk(entries(1, 3), None)
    disk = drive.mount()
    disk.open("snapshot-0000000000000003.new", create=True).close()
    disk.close()
    drive.failing["create"] = OSError(number, os.strerror(number))
    _, storage = opened(drive)
    assert len(storage.journal) == 3
    assert not [name for name in drive.files() if name.endswith(".new")]


WRITER = """
import asyncio, sys
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import RealDisk
from tenure.cluster.storage import open_storage
async def write():
    storage = open_storage(RealEnv(asyncio.get_running_loop()), sys.argv[1], "process", segment_bytes=4096)
    for index in range(1, 100000):
        storage.journal.add(b"%d" % index, index, 0)
        durable = asyncio.Event()
        storage.journal.sync(durable.set)
        await durable.wait()
        print(index, flush=True)
asyncio.run(write())
"""


@pytest.mark.shows("I9")
def test_process_durability_survives_kill(tmp_path: Path, env: RealEnv) -> None:
    path = str(tmp_path / "n1")
    process = subprocess.Popen([sys.executable, "-c", WRITER, path], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            if int(line) == 300:
                process.send_signal(signal.SIGKILL)
                break
        acknowledged = [300, *(int(line) for line in process.stdout if line.endswith("\n"))][-1]
    assert process.wait() == -signal.SIGKILL
    storage = open_storage(env, path, "process", segment_bytes=4096)
    assert len(storage.journal) >= acknowledged
    assert storage.journal[:] == [(b"%d" % index, index, 0) for index in range(1, len(storage.journal) + 1)]
    storage.close()
