"""A simulated disk that loses unsynced data, injects errors and can crash the node during any call.

``SimDisk`` is the drive, and it outlives restarts of the node. ``mount`` returns the ``ports.Disk`` for one process.
``crash_process`` kills that process and keeps everything in the page cache. ``crash_power`` keeps what was synced and a
random part of the rest: unsynced writes may be lost, kept or torn, sector by sector and in any order. The same goes for
files that were created, renamed or removed without a directory sync. All choices come from the disk's random generator,
so a seed reproduces them.
"""

from __future__ import annotations

import errno
import random
from dataclasses import dataclass, field
from typing import TypeVar

from tenure.cluster.platform.ports import Disk, File

SECTOR_BYTES = 512
T = TypeVar("T")


class Crash(BaseException):
    """The node crashed during this call. This is a ``BaseException`` so that ``except Exception`` cannot catch it."""


class _Inode:
    """One file: its contents in the page cache, its contents on the drive, and the writes not yet synced."""

    def __init__(self) -> None:
        self.shown = bytearray()
        self.kept = bytearray()
        self.unsynced: list[tuple[int, bytes | None]] = []

    def write(self, data: bytes, offset: int) -> None:
        _put(self.shown, data, offset)
        self.unsynced.append((offset, bytes(data)))

    def resize(self, size: int) -> None:
        _resize(self.shown, size)
        self.unsynced.append((size, None))

    def sync(self) -> None:
        self.settle(self.unsynced)
        self.unsynced.clear()

    def settle(self, writes: list[tuple[int, bytes | None]]) -> None:
        for place, data in writes:
            if data is None:
                _resize(self.kept, place)
            else:
                _put(self.kept, data, place)


def _put(content: bytearray, data: bytes, offset: int) -> None:
    if len(content) < offset:
        _resize(content, offset)
    content[offset : offset + len(data)] = data


def _resize(content: bytearray, size: int) -> None:
    if size < len(content):
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


@dataclass
class _Rename:
    """A directory change that removes the name ``old`` (unless empty) and links ``inode`` (if any) as ``new``."""

    old: str
    new: str
    inode: _Inode | None

    def apply(self, names: dict[str, _Inode]) -> None:
        names.pop(self.old, None)
        if self.inode is not None:
            names[self.new] = self.inode


@dataclass
class SimDisk:
    """The drive that holds one data directory.

    Attributes:
        calls: the number of disk calls so far, across all restarts.
        crash_at: the number of the call (starting at 1) during which the node crashes. A write may be partly done.
        faults: maps a call number to the error that it raises. A failed sync discards the unsynced data for good.
        failing: maps a kind of call (as named in ``log``) to the error that every such call raises.
        capacity_bytes: a call raises ENOSPC if it would make the total size of the files exceed this.
        log: every call, as ``"kind name"``.
    """

    rng: random.Random = field(default_factory=lambda: random.Random(0))
    calls: int = 0
    crash_at: int = 0
    faults: dict[int, OSError] = field(default_factory=dict)
    failing: dict[str, OSError] = field(default_factory=dict)
    capacity_bytes: int = 1 << 62
    log: list[str] = field(default_factory=list)
    _names: dict[str, _Inode] = field(default_factory=dict)
    _kept_names: dict[str, _Inode] = field(default_factory=dict)
    _unsynced: list[_Rename] = field(default_factory=list)
    _sync_failed: bool = False
    _life: _Mount | None = None

    def mount(self) -> Disk:
        """Lock the drive for one process. Raises BlockingIOError if another process has it mounted."""
        if self._life is not None:
            raise BlockingIOError(errno.EWOULDBLOCK, "locked")
        self._life = _Mount(self)
        return self._life

    def crash_process(self) -> None:
        """Kill the process. The machine keeps running, so the page cache survives."""
        if self._life is not None:
            self._life.over = True
            self._life = None

    def crash_power(self, rng: random.Random | None = None) -> None:
        """Cut the power. ``rng``, or else the disk's own generator, decides which unsynced changes survive."""
        self.rng = rng or self.rng
        self.crash_process()
        for change in [] if self._sync_failed else self._some(self._unsynced):
            change.apply(self._kept_names)
        inodes = {id(inode): inode for inode in (*self._names.values(), *self._kept_names.values())}
        for inode in inodes.values():
            inode.settle(self._torn(inode.unsynced))
            inode.unsynced.clear()
            inode.shown[:] = inode.kept
        self._names = dict(self._kept_names)
        self._unsynced.clear()
        self._sync_failed = False

    def lose_unsynced(self) -> None:
        """Cut the power before the kernel has written anything by itself."""
        self._unsynced.clear()
        for inode in (*self._names.values(), *self._kept_names.values()):
            inode.unsynced.clear()
        self.crash_power()

    def write_back(self) -> None:
        """Write everything to the drive, as the kernel eventually does even without a sync."""
        for inode in self._names.values():
            inode.sync()
        self.sync_names()

    def files(self) -> dict[str, bytes]:
        """Return the contents of all files as a process would read them now."""
        return {name: bytes(inode.shown) for name, inode in sorted(self._names.items())}

    def set_file(self, name: str, data: bytes | None) -> None:
        """Durably create or replace a file, or remove it if ``data`` is None, without counting a disk call."""
        self._names.pop(name, None)
        if data is not None:
            inode = self._names[name] = _Inode()
            inode.write(data, 0)
            inode.sync()
        self._kept_names = dict(self._names)
        self._unsynced.clear()

    def copy(self, rng: random.Random) -> SimDisk:
        """Return a new drive with the same files, fully synced."""
        other = SimDisk(rng)
        for name, data in self.files().items():
            other.set_file(name, data)
        return other

    # What survives a power cut.

    def _some(self, items: list[T]) -> list[T]:
        """Randomly pick no items, all items, a prefix, or an arbitrary subset."""
        choice = self.rng.randrange(4)
        if choice == 0:
            return []
        if choice == 1:
            return list(items)
        if choice == 2:
            return items[: self.rng.randint(0, len(items))]
        return [item for item in items if self.rng.random() < 0.5]

    def _torn(self, writes: list[tuple[int, bytes | None]]) -> list[tuple[int, bytes | None]]:
        pieces: list[tuple[int, bytes | None]] = []
        for place, data in writes:
            if data is None:
                pieces.append((place, None))
                continue
            start = 0
            while start < len(data):
                end = min(len(data), start + SECTOR_BYTES - (place + start) % SECTOR_BYTES)
                pieces.append((place + start, data[start:end]))
                start = end
        kept = self._some(pieces)
        if kept and self.rng.random() < 0.5:
            # The drive writes whole sectors but the kernel copies bytes, so the last piece may end anywhere.
            place, data = kept[-1]
            if data is not None:
                kept[-1] = (place, data[: self.rng.randint(0, len(data))])
        return kept

    # Primitives for a single disk call.

    def call(self, life: _Mount, kind: str, name: str) -> bool:
        """Record a call and return whether the node crashes during it. Raises any error planned for the call."""
        if life.over:
            raise Crash(f"{kind} {name} was called after the process crashed")
        self.calls += 1
        self.log.append(f"{kind} {name}")
        if (error := self.faults.get(self.calls) or self.failing.get(kind)) is not None:
            raise error
        return self.calls == self.crash_at

    def crash(self) -> None:
        self.crash_process()
        raise Crash(f"at call {self.calls}: {self.log[-1]}")

    def reserve(self, inode: _Inode, size: int) -> None:
        if size <= len(inode.shown):
            return
        used = sum(len(other.shown) for other in self._names.values() if other is not inode)
        if used + size > self.capacity_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")

    def find(self, name: str) -> _Inode:
        if name not in self._names:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        return self._names[name]

    def names(self) -> list[str]:
        return sorted(self._names)

    def change(self, old: str, new: str, inode: _Inode | None) -> None:
        change = _Rename(old, new, inode)
        change.apply(self._names)
        self._unsynced.append(change)
        self._sync_failed = False

    def sync_names(self) -> None:
        if not self._sync_failed:
            self._kept_names = dict(self._names)
            self._unsynced.clear()

    def names_not_synced(self) -> None:
        """Record a failed directory sync. Later syncs skip the pending changes until the directory changes again."""
        self._sync_failed = True

    def unlock(self, life: _Mount) -> None:
        if self._life is life:
            self.crash_process()


class _Mount:
    """The ``ports.Disk`` that one process uses, from mounting the drive until it crashes."""

    def __init__(self, drive: SimDisk) -> None:
        self._drive = drive
        self.over = False

    def _call(self, kind: str, name: str) -> None:
        """Record a call that changes nothing, and crash if a crash is planned for it."""
        if self._drive.call(self, kind, name):
            self._drive.crash()

    def open(self, name: str, *, create: bool = False) -> File:
        ends = self._drive.call(self, "create" if create else "open", name)
        if create and name not in self._drive.names() and (not ends or self._drive.rng.random() < 0.5):
            self._drive.change("", name, _Inode())
        if ends:
            self._drive.crash()
        return _SimFile(self._drive, self, name, self._drive.find(name))

    def exists(self, name: str) -> bool:
        self._call("exists", name)
        return name in self._drive.names()

    def listdir(self) -> list[str]:
        self._call("listdir", "")
        return self._drive.names()

    def read(self, name: str) -> bytes:
        self._call("read", name)
        return bytes(self._drive.find(name).shown)

    def rename(self, old: str, new: str) -> None:
        ends = self._drive.call(self, "rename", f"{old} {new}")
        if not ends or self._drive.rng.random() < 0.5:
            self._drive.change(old, new, self._drive.find(old))
        if ends:
            self._drive.crash()

    def remove(self, name: str) -> None:
        ends = self._drive.call(self, "remove", name)
        if not ends or self._drive.rng.random() < 0.5:
            self._drive.find(name)
            self._drive.change(name, "", None)
        if ends:
            self._drive.crash()

    def list_subdirectory(self, name: str) -> list[str]:
        return [each.removeprefix(f"{name}/") for each in self.listdir() if each.startswith(f"{name}/")]

    def empty_subdirectory(self, name: str) -> None:
        for each in self.listdir():
            if each.startswith(f"{name}/"):
                self.remove(each)

    def sync_directory(self) -> None:
        try:
            ends = self._drive.call(self, "syncdir", "")
        except OSError:
            self._drive.names_not_synced()
            raise
        if not ends or self._drive.rng.random() < 0.5:
            self._drive.sync_names()
        if ends:
            self._drive.crash()

    def was_replaced(self, name: str, file: File, final: range) -> bool:
        return False

    def total_bytes(self) -> int:
        return self._drive.capacity_bytes

    def free_bytes(self) -> int:
        return self._drive.capacity_bytes - sum(map(len, self._drive.files().values()))

    def close(self) -> None:
        self._drive.unlock(self)


class _SimFile:
    """See ``ports.File``."""

    def __init__(self, drive: SimDisk, life: _Mount, name: str, inode: _Inode) -> None:
        self._drive = drive
        self._life = life
        self._name = name
        self._inode = inode
        self._open = True

    def _begin(self, kind: str) -> bool:
        if not self._open:
            raise OSError(errno.EBADF, "Bad file descriptor", self._name)
        return self._drive.call(self._life, kind, self._name)

    def pwrite(self, data: bytes, offset: int) -> None:
        rng = self._drive.rng
        try:
            ends = self._begin("pwrite")
            self._drive.reserve(self._inode, offset + len(data))
        except OSError:
            # A failed write may still have written part of the data.
            if self._open:
                self._inode.write(data[: rng.randint(0, len(data) // 2)], offset)
            raise
        if ends:
            self._inode.write(data[: rng.randint(0, len(data))], offset)
            self._drive.crash()
        self._inode.write(data, offset)

    def pread(self, size: int, offset: int) -> bytes:
        if self._begin("pread"):
            self._drive.crash()
        return bytes(self._inode.shown[offset : offset + size])

    def size(self) -> int:
        return len(self._inode.shown)

    def truncate(self, size: int) -> None:
        self._resize("truncate", size)

    def preallocate(self, size: int) -> None:
        self._resize("preallocate", max(size, len(self._inode.shown)))

    def _resize(self, kind: str, size: int) -> None:
        ends = self._begin(kind)
        self._drive.reserve(self._inode, size)
        if not ends or self._drive.rng.random() < 0.5:
            self._inode.resize(size)
        if ends:
            self._drive.crash()

    def datasync(self) -> None:
        try:
            ends = self._begin("datasync")
        except OSError:
            # Linux marks the pages clean even though the sync failed, so they will never be written.
            self._inode.unsynced.clear()
            raise
        if not ends or self._drive.rng.random() < 0.5:
            self._inode.sync()
        if ends:
            self._drive.crash()

    def close(self) -> None:
        self._open = False
