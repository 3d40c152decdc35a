"""Files of this machine: data directories and locks.

Recovery replaces a data directory by another that it made beside it (``replace``). A node refuses to start where that was interrupted.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from typing import Final

from tenure.cluster._file import WritableFile
from tenure.cluster.platform.ports import File
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.forks import release_after_fork

BEFORE: Final = ".before-recover"
BESIDE: Final = ".recovered"
META: Final = "meta"


class LockedFile:
    """A file that only this process has locked, until ``close`` or the end of the process."""

    def __init__(self, path: str) -> None:
        """Raises OSError; BlockingIOError if another process has the lock."""
        self._path = path
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._fd)
            raise
        release_after_fork(self)

    def fileno(self) -> int:
        return self._fd

    @property
    def in_place(self) -> bool:
        """Whether the path still names this file. Another process can lock the path if not."""
        try:
            return os.path.samestat(os.fstat(self._fd), os.stat(self._path))
        except OSError:
            return False

    def write_note(self, text: str) -> None:
        """Replace the file's text, for people. A full disk is no error."""
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, text.encode(), 0)

    def close(self) -> None:
        """Unlock. Idempotent."""
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


# Files of a node.


class RealFile(WritableFile):
    """See ``ports.File``."""

    def pread(self, size: int, offset: int) -> bytes:
        return os.pread(self._fd, size, offset)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def preallocate(self, size: int) -> None:
        """Extend the file with zeros to at least this size. The system reserves the space if it can."""
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(self._fd, 0, size)
                return
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
                    raise
        if self.size() < size:
            os.ftruncate(self._fd, size)

    def close(self) -> None:
        os.close(self._fd)


def sync_directory(path: str) -> None:
    """Make created, renamed and removed names survive a power cut. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def read_file(path: str, limit: int) -> bytes:
    """Return at most the first ``limit`` bytes of a file."""
    with open(path, "rb") as file:
        return file.read(limit)


def write_file(path: str, data: bytes) -> None:
    """Write a whole file, or none: it gets its name when it is synced. Only its owner may read it. Raises OSError."""
    beside = f"{path}.{os.getpid()}.new"
    fd = os.open(beside, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        file = RealFile(fd)
        try:
            file.pwrite(data, 0)
            file.datasync()
        finally:
            file.close()
        os.replace(beside, path)
    except BaseException:
        os.unlink(beside)
        raise
    sync_directory(os.path.dirname(os.path.abspath(path)))


class RealDisk:
    """See ``ports.Disk``. Keeps the directory locked until ``close``."""

    LOCK_NAME = "lock"

    def __init__(self, directory: str) -> None:
        self._directory = directory
        refuse_interrupted_recovery(directory)
        self._create()
        self._lock = LockedFile(self._path(self.LOCK_NAME))
        try:
            # A recovery may have replaced the directory since the first check. It needs this lock, so none can from now on.
            refuse_interrupted_recovery(directory)
            if not self._lock.in_place:
                raise BlockingIOError(errno.EWOULDBLOCK, "this is the lock of a directory that was replaced")
        except BaseException:
            self._lock.close()
            raise

    def _create(self) -> None:
        """Create the directory and its missing parents, so that they survive a power cut."""
        path, missing = os.path.abspath(self._directory), []
        while not os.path.exists(path):
            missing.append(path)
            path = os.path.dirname(path)
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        for made in missing:
            sync_directory(os.path.dirname(made))

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def open(self, name: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return RealFile(os.open(self._path(name), flags, 0o600))

    def exists(self, name: str) -> bool:
        return os.path.exists(self._path(name))

    def listdir(self) -> list[str]:
        return sorted(name for name in os.listdir(self._directory) if name != self.LOCK_NAME)

    def read(self, name: str) -> bytes:
        with open(self._path(name), "rb") as file:
            return file.read()

    def rename(self, old: str, new: str) -> None:
        os.replace(self._path(old), self._path(new))

    def remove(self, name: str) -> None:
        os.unlink(self._path(name))

    def sync_directory(self) -> None:
        sync_directory(self._directory)

    def free_bytes(self) -> int:
        room = os.statvfs(self._directory)
        return room.f_bavail * room.f_frsize

    def close(self) -> None:
        self._lock.close()


# Replacing a data directory.


def true_path(directory: str) -> str:
    """Return the directory's path without symbolic links. Names beside it are made by appending to this."""
    return os.path.realpath(directory)


def refuse_interrupted_recovery(directory: str) -> None:
    """Raise CoordinationError if a recovery left a directory beside and no node's data here.

    A node that began empty there could grant names that are still held.
    """
    path = true_path(directory)
    beside = [each for each in (path + BEFORE, path + BESIDE) if os.path.isdir(each)]
    if beside and not _has_node_data(path):
        raise _interrupted(path, beside)


def _has_node_data(path: str) -> bool:
    """Return False only if there is certainly none: a directory that this user may not read could have some."""
    try:
        os.stat(os.path.join(path, META))
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)
    return True


def _interrupted(path: str, beside: list[str]) -> CoordinationError:
    if len(beside) > 1:
        # No recovery starts where one of them exists, so this one ended between its two renames.
        return CoordinationError(
            f"there is no {os.path.join(path, META)!r}, and {path + BEFORE!r} is there: an earlier recover was interrupted",
            f"move {path!r} away if it exists, then rename {path + BESIDE!r} to {path!r}",
        )
    then = "start the node" if beside[0] == path + BESIDE else "recover again"
    return CoordinationError(
        f"there is no {os.path.join(path, META)!r}, and {beside[0]!r} is there: "
        "an earlier recover was interrupted, or this node was emptied since",
        f"if this node was emptied on purpose, move {beside[0]!r} away; "
        f"else move {path!r} away if it exists, rename {beside[0]!r} to {path!r}, and {then}",
    )


def refuse_unmovable(path: str) -> None:
    """Raise UsageError if the directory cannot be renamed in its place. Changes nothing.

    It tries a rename onto a directory that is not empty, which never succeeds. The system reports every other obstacle first: a mount
    point, a parent that this user may not write to, a file system that cannot move directories.
    """
    try:
        taken = path + BEFORE + ".new"
        os.makedirs(os.path.join(taken, "taken"), exist_ok=True)
        try:
            os.rename(path, taken)
        finally:
            os.rmdir(os.path.join(taken, "taken"))
            os.rmdir(taken)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            return
        reason = "it is a mount point" if error.errno == errno.EBUSY else error.strerror
        raise UsageError(
            f"data directory {path!r} cannot be replaced by another: {reason}",
            "copy it to a directory beside which others can be made, recover that one, and copy it back into this one, emptied",
        ) from None


def replace(path: str) -> None:
    """Put the directory that was made beside ``path`` in its place, and keep the old one under another name.

    ``refuse_interrupted_recovery`` finds out if the process ends between the two renames.

    Raises:
        CoordinationError: a node that started in between has created the directory again.
    """
    os.rename(path, path + BEFORE)
    try:
        os.rename(path + BESIDE, path)
    except OSError:
        refuse_interrupted_recovery(path)
        raise
    sync_directory(os.path.dirname(path))
