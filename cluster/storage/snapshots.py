"""Snapshot files, which are written block by block, renamed into place when complete, and verified when read.

A file consists of a header and blocks of ``BLOCK_BYTES``, of which the last may be shorter. Each block is followed by a
checksum that is seeded with the header's checksum and the block number, so a misplaced block or one from another file
is detected.
"""

from __future__ import annotations

import errno
import posixpath
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple

from tenure.cluster.platform.ports import Content, Disk, Env
from tenure.cluster.storage.damage import StorageDamaged, check_version
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.runtime import logs

PREFIX: Final = "snapshot-"
NEW: Final = ".new"
MAGIC: Final = b"TENURES\n"
VERSION: Final = 1
# Blocks are written and synced one at a time, so that the journal can sync in between.
BLOCK_BYTES: Final = 1 << 20

_HEADER = struct.Struct("<8sHHIQQQ")
_CRC = struct.Struct("<I")
_START: Final = _HEADER.size + _CRC.size

Done = Callable[[BaseException | None], None]
logger = logs.Logger(__name__)


Snapshot = tuple[int, int, bytes]
"""``(index, term, data)``: the state after applying the entry with that index and term."""


class SnapshotBlock(NamedTuple):
    """A part of a snapshot, and its offset in the snapshot."""

    start: int
    data: bytes


class SnapshotFile:
    """A snapshot on disk that is read and verified one block at a time, in any thread. It keeps no file open.

    The constructor and all methods may raise StorageDamaged or OSError.
    """

    index: int
    term: int
    size: int

    def __init__(self, disk: Disk, name: str, directory: str = "") -> None:
        self._disk = disk
        self._name = name
        self._path = path = posixpath.join(directory, name)
        with closing(disk.open(name)) as file:
            raw = file.pread(_START, 0)
            found = file.size()
        if len(raw) < _START:
            raise StorageDamaged(path, len(raw), "the file is truncated" if raw else "the file is empty")
        magic, version, _, self._block_bytes, self.index, self.term, self.size = _HEADER.unpack_from(raw)
        (self._seed,) = _CRC.unpack_from(raw, _HEADER.size)
        if magic != MAGIC or self._seed != zlib.crc32(raw[: _HEADER.size]):
            raise StorageDamaged(path, 0, "the header is corrupt")
        check_version(path, version, VERSION)
        if name != snapshot_name(self.index):
            text = f"the file contains the snapshot at index {self.index}, which does not match its name"
            raise StorageDamaged(path, 0, text)
        if not self._block_bytes:
            raise StorageDamaged(path, 12, "the block size is 0")
        expected = _START + self.size + -(-self.size // self._block_bytes) * _CRC.size
        if found != expected:
            raise StorageDamaged(path, min(found, expected), f"the file has {found} bytes, expected {expected}")

    def block_at(self, offset: int) -> SnapshotBlock:
        """Return the block that contains this offset of the snapshot."""
        number = offset // self._block_bytes
        start = number * self._block_bytes
        size = min(self._block_bytes, self.size - start)
        position = _START + start + number * _CRC.size
        with closing(self._disk.open(self._name)) as file:
            raw = file.pread(size + _CRC.size, position)
        data = raw[:size]
        if raw[size:] != _CRC.pack(zlib.crc32(data, self._seed + number & 0xFFFF_FFFF)):
            raise StorageDamaged(self._path, position, f"checksum mismatch in block {number}")
        return SnapshotBlock(start, data)

    def blocks(self) -> Iterator[SnapshotBlock]:
        return map(self.block_at, range(0, self.size, self._block_bytes))

    def verify(self) -> None:
        for _ in self.blocks():
            pass

    def read(self) -> Snapshot:
        """Read the whole snapshot into memory."""
        return self.index, self.term, b"".join(block.data for block in self.blocks())


class SnapshotInMemory:
    """An in-memory replacement for ``SnapshotFile``, with a single block."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.index, self.term, self._data = snapshot
        self.size = len(self._data)

    def block_at(self, offset: int) -> SnapshotBlock:
        return SnapshotBlock(0, self._data)

    def blocks(self) -> Iterator[SnapshotBlock]:
        yield self.block_at(0)


StoredSnapshot = SnapshotFile | SnapshotInMemory


class MemorySnapshots:
    """An in-memory replacement for ``FileSnapshots``, for nodes without a data directory."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._latest: Snapshot | None = None

    @property
    def index(self) -> int:
        return self._latest[0] if self._latest else 0

    def save(self, index: int, term: int, data: Content, done: Done) -> None:
        if index > self.index:
            self._latest = (index, term, data[:])
        self._env.call_soon(done, None)

    def fits(self, size: int) -> bool:
        return True

    def disk_space(self) -> tuple[int | None, int]:
        return None, 0

    def latest(self) -> Snapshot | None:
        return self._latest

    def open_latest(self) -> StoredSnapshot | None:
        return self._latest and SnapshotInMemory(self._latest)

    def retain(self, indexes: Iterable[int]) -> None:
        pass


class FileSnapshots:
    """Keeps the newest snapshot in a data directory. ``segment_bytes`` is the space to reserve for the journal."""

    def __init__(self, disk: Disk, work: DiskThread, directory: str, index: int, segment_bytes: int) -> None:
        self._segment_bytes = segment_bytes
        self._disk = disk
        self._work = work
        self._directory = directory
        self._index = index
        self._retained: set[int] = set()
        self._superseded: set[int] = set()
        self._queue: deque[tuple[tuple[int, int, Content], Done]] = deque()

    @property
    def index(self) -> int:
        """The index of the newest snapshot, or 0 if there is none."""
        return self._index

    def save(self, index: int, term: int, data: Content, done: Done) -> None:
        """Save a snapshot in the background, then call ``done`` on the event loop with None or an OSError.

        ``done(None)`` means that this snapshot or a newer one is durable. After an error, the previous snapshot is
        intact and the save can be retried. Saves complete in order. ``done`` is never called after the storage is
        closed.
        """
        self._queue.append(((index, term, data), done))
        if len(self._queue) == 1:
            self._next()

    def fits(self, size: int) -> bool:
        """Return whether the disk has space for a snapshot of this size plus one journal segment. May raise OSError."""
        # Reserve space for the snapshots that are still being written.
        queued = sum(file_bytes(len(data)) for (_, _, data), _ in self._queue)
        return self._disk.free_bytes() >= queued + file_bytes(size) + self._segment_bytes

    def disk_space(self) -> tuple[int | None, int]:
        """Return the free and the total disk space in bytes. May block, and may raise OSError."""
        return self._disk.free_bytes(), self._disk.total_bytes()

    def latest(self) -> Snapshot | None:
        """Read the whole newest snapshot into memory, and verify it. May raise StorageDamaged or OSError."""
        file = self.open_latest()
        return file.read() if file else None

    def open_latest(self) -> SnapshotFile | None:
        """Return the newest snapshot, to be read block by block. May raise StorageDamaged or OSError."""
        return SnapshotFile(self._disk, snapshot_name(self._index), self._directory) if self._index else None

    def retain(self, indexes: Iterable[int]) -> None:
        """Keep the files of these snapshots until the next call, even if a newer snapshot is saved."""
        self._retained = set(indexes)
        self._remove_superseded()

    def _remove_superseded(self) -> None:
        for index in sorted(self._superseded - self._retained):
            self._superseded.remove(index)
            self._work.submit(partial(self._disk.remove, snapshot_name(index)), _removed)

    def _next(self) -> None:
        snapshot, _ = self._queue[0]
        previous = self._index
        steps = iter(()) if snapshot[0] <= previous else slices(self._disk, snapshot)
        finished = False

        def step() -> None:
            nonlocal finished
            try:
                finished = next(steps, None) is None
            except OSError:
                # Remove the partial file, because the disk may be full and the journal needs the space.
                with suppress(OSError):
                    self._disk.remove(snapshot_name(snapshot[0]) + NEW)
                raise

        def after(error: BaseException | None) -> None:
            if error is None and not finished:
                self._work.submit(step, after)
            else:
                self._finish(error, previous)

        self._work.submit(step, after)

    def _finish(self, error: BaseException | None, previous: int) -> None:
        (index, term, data), done = self._queue.popleft()
        if error is not None:
            logger.warning("snapshot.failed index=%d bytes=%d error=%s", index, len(data), error)
        elif index > previous:
            self._index = index
            logger.info("snapshot.saved index=%d term=%d bytes=%d", index, term, len(data))
            if previous:
                self._superseded.add(previous)
                self._remove_superseded()
        if self._queue:
            self._next()
        done(error)


def snapshot_name(index: int) -> str:
    return f"{PREFIX}{index:016x}"


def file_bytes(size: int) -> int:
    """Return the size of the file for a snapshot of ``size`` bytes."""
    return _START + size + -(-size // BLOCK_BYTES) * _CRC.size


def encode_header(index: int, term: int, size: int) -> bytes:
    front = _HEADER.pack(MAGIC, VERSION, 0, BLOCK_BYTES, index, term, size)
    return front + _CRC.pack(zlib.crc32(front))


def slices(disk: Disk, snapshot: tuple[int, int, Content]) -> Iterator[bool]:
    """Write a snapshot file, yielding after each block. The file is complete when the iterator is exhausted."""
    index, term, data = snapshot
    name = snapshot_name(index)
    header = encode_header(index, term, len(data))
    seed = zlib.crc32(header[: _HEADER.size])
    file = disk.open(name + NEW, create=True)
    try:
        file.truncate(0)
        # Check the free space instead of preallocating it. Some file systems preallocate by writing zeros, which would
        # delay the journal.
        if disk.free_bytes() < file_bytes(len(data)):
            raise OSError(errno.ENOSPC, "No space left on device")
        file.pwrite(header, 0)
        offset = len(header)
        for number, start in enumerate(range(0, len(data), BLOCK_BYTES)):
            block = data[start : start + BLOCK_BYTES]
            file.pwrite(b"".join((block, _CRC.pack(zlib.crc32(block, seed + number & 0xFFFF_FFFF)))), offset)
            file.datasync()
            offset += len(block) + _CRC.size
            yield True
        file.datasync()
    finally:
        file.close()
    disk.rename(name + NEW, name)
    disk.sync_directory()


def _removed(error: BaseException | None) -> None:
    if error is not None:
        logger.warning("snapshot.not_removed error=%s", error)
