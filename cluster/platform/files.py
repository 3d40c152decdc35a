"""File system access: data directories and file locks.

Recovery builds a new data directory next to the old one and swaps the two (see ``replace``). A node refuses to start if
that swap was interrupted.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
from typing import Final

from tenure.cluster._file import WritableFile
from tenure.cluster.platform.ports import File
from tenure.runtime.directories import sync_directory
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.forks import release_after_fork

BEFORE_RECOVERY_SUFFIX: Final = ".before-recover"
RECOVERED_SUFFIX: Final = ".recovered"
META: Final = "meta"
# How a file system says that it cannot lock a directory.
_NOT_LOCKABLE: Final = (errno.EBADF, errno.EINVAL, errno.EISDIR, errno.ENOTSUP, errno.EOPNOTSUPP)


class LockedFile:
    """A lock on a file or directory, held until ``close`` is called or the process exits."""

    def __init__(self, path: str, *, shared: bool = False, directory: bool = False) -> None:
        """Lock the file. A shared lock waits for the holder of an exclusive one.

        Raises BlockingIOError if an exclusive lock is not available, and OSError for other failures.
        """
        self._path = path
        flags = os.O_RDONLY | os.O_DIRECTORY if directory else os.O_RDWR | os.O_CREAT
        self._fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_SH if shared else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._fd)
            raise
        release_after_fork(self)

    def fileno(self) -> int:
        return self._fd

    @property
    def in_place(self) -> bool:
        """Whether the path still refers to the locked file. If it does not, another process can lock the same path."""
        try:
            return os.path.samestat(os.fstat(self._fd), os.stat(self._path))
        except OSError:
            return False

    def share(self) -> None:
        """Turn an exclusive lock into a shared one."""
        fcntl.flock(self._fd, fcntl.LOCK_SH)

    def close(self) -> None:
        """Release the lock. Calling this again does nothing."""
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


# A node's data files.


class RealFile(WritableFile):
    """See ``ports.File``."""

    def pread(self, size: int, offset: int) -> bytes:
        return os.pread(self._fd, size, offset)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def is_at(self, path: str) -> bool:
        try:
            return os.path.samestat(os.fstat(self._fd), os.stat(path))
        except (FileNotFoundError, NotADirectoryError):
            return False

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def preallocate(self, size: int) -> None:
        """Extend the file with zeros to at least ``size`` bytes, reserving disk space where the system supports it."""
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


def create_directory(directory: str) -> None:
    """Create a directory and any missing parents, and sync them so that they survive a power failure."""
    path = os.path.abspath(directory)
    missing = []
    while not os.path.exists(path):
        missing.append(path)
        path = os.path.dirname(path)
    os.makedirs(directory, mode=0o700, exist_ok=True)
    for made in missing:
        sync_directory(os.path.dirname(made))


def read_file(path: str, limit: int) -> bytes:
    """Return at most the first ``limit`` bytes of a file."""
    with open(path, "rb") as file:
        return file.read(limit)


def write_file(path: str, data: bytes) -> None:
    """Write a file atomically, by syncing a temporary file and renaming it.

    The file is readable only by its owner. Raises OSError.
    """
    temporary = f"{path}.{os.getpid()}.new"
    fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        file = RealFile(fd)
        try:
            file.pwrite(data, 0)
            file.datasync()
        finally:
            file.close()
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise
    sync_directory(os.path.dirname(os.path.abspath(path)))


class RealDisk:
    """Implements ``ports.Disk``. The directory stays locked until ``close``.

    The lock is on the directory itself, which nobody can delete without deleting the journal. That works on the local
    file systems of Linux and macOS. On NFS, Linux keeps such a lock to one machine (``nfs_dir_operations`` has no
    ``flock``) and macOS ignores it (``nfs_vnop_advlock``), so a file in the directory is locked as well.
    """

    LOCK_NAME = "lock"
    REPLACED_NAME = "replaced"

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._sample = ("", 0, b"")
        refuse_interrupted_recovery(directory)
        create_directory(directory)
        self._locks: list[LockedFile] = []
        try:
            self._lock_directory()
            self._locks.append(LockedFile(self._path(self.LOCK_NAME)))
            # Check again, because a recovery may have replaced the directory since the first check. Recovery needs
            # these locks, so it cannot happen from now on.
            refuse_interrupted_recovery(directory)
            if not all(lock.in_place for lock in self._locks):
                raise BlockingIOError(errno.EWOULDBLOCK, "the directory was replaced while it was being locked")
        except BaseException:
            self.close()
            raise

    def _lock_directory(self) -> None:
        try:
            self._locks.append(LockedFile(self._directory, directory=True))
        except OSError as error:
            if error.errno not in _NOT_LOCKABLE:
                raise

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def open(self, name: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return RealFile(os.open(self._path(name), flags, 0o600))

    def exists(self, name: str) -> bool:
        return os.path.exists(self._path(name))

    def listdir(self) -> list[str]:
        return sorted(name for name in os.listdir(self._directory) if not name.startswith(self.LOCK_NAME))

    def read(self, name: str) -> bytes:
        with open(self._path(name), "rb") as file:
            return file.read()

    def rename(self, old: str, new: str) -> None:
        os.replace(self._path(old), self._path(new))

    def remove(self, name: str) -> None:
        os.unlink(self._path(name))

    def list_subdirectory(self, name: str) -> list[str]:
        return sorted(os.listdir(self._path(name)))

    def empty_subdirectory(self, name: str) -> None:
        shutil.rmtree(self._path(name), ignore_errors=True)
        os.makedirs(self._path(name), mode=0o700, exist_ok=True)

    def sync_directory(self) -> None:
        sync_directory(self._directory)

    def free_bytes(self) -> int:
        room = os.statvfs(self._directory)
        return room.f_bavail * room.f_frsize

    def total_bytes(self) -> int:
        room = os.statvfs(self._directory)
        return room.f_blocks * room.f_frsize

    def was_replaced(self, name: str, file: File, final: range) -> bool:
        assert isinstance(file, RealFile)
        marker = self._path(self.REPLACED_NAME)
        sampled, offset, sample = self._sample
        self._sample = (name, final.start, file.pread(len(final), final.start))
        is_overwritten = sampled == name and file.pread(len(sample), offset) != sample
        if file.is_at(self._path(name)) and not is_overwritten:
            return os.path.exists(marker)
        # Otherwise another worker, or a supervisor, would start the node from whatever is there now.
        with contextlib.suppress(OSError):
            create_directory(self._directory)
            write_file(marker, b"")
        return True

    def close(self) -> None:
        for lock in reversed(self._locks):
            lock.close()


# Replacing a data directory.


def resolved_path(directory: str) -> str:
    """Return the directory's path with symbolic links resolved. Recovery derives its sibling paths from this."""
    return os.path.realpath(directory)


def refuse_interrupted_recovery(directory: str) -> None:
    """Raise CoordinationError if the directory has no node data, but a recovery left a directory next to it.

    Starting with an empty state would be unsafe, because the node could grant leases that are still held.
    """
    path = resolved_path(directory)
    leftovers = [each for each in (path + BEFORE_RECOVERY_SUFFIX, path + RECOVERED_SUFFIX) if os.path.isdir(each)]
    if leftovers and not _has_node_data(path):
        raise _interrupted(path, leftovers)


def _has_node_data(path: str) -> bool:
    """Return whether the directory may contain node data. An unreadable directory counts as having data."""
    try:
        os.stat(os.path.join(path, META))
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)
    return True


def _interrupted(path: str, leftovers: list[str]) -> CoordinationError:
    if len(leftovers) > 1:
        # A recovery never starts if either of these directories exists. If both exist, it was interrupted between its
        # two renames.
        return CoordinationError(
            f"{os.path.join(path, META)!r} is missing, but {path + BEFORE_RECOVERY_SUFFIX!r} exists: "
            "an earlier recovery was interrupted",
            f"move {path!r} away if it exists, then rename {path + RECOVERED_SUFFIX!r} to {path!r}",
        )
    then = "start the node" if leftovers[0] == path + RECOVERED_SUFFIX else "recover again"
    return CoordinationError(
        f"{os.path.join(path, META)!r} is missing, but {leftovers[0]!r} exists: "
        "an earlier recovery was interrupted, or this node's data was deleted afterward",
        f"if you deleted the data on purpose, move {leftovers[0]!r} away; "
        f"otherwise move {path!r} away if it exists, rename {leftovers[0]!r} to {path!r}, and {then}",
    )


def check_renamable(path: str) -> None:
    """Raise UsageError if the directory cannot be renamed within its parent. Nothing is changed.

    The test renames it onto a non-empty directory, which always fails. The system reports any other obstacle first,
    such as a mount point, a read-only parent, or a file system that cannot rename directories.
    """
    try:
        taken = path + BEFORE_RECOVERY_SUFFIX + ".new"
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
            f"data directory {path!r} cannot be replaced: {reason}",
            "copy it into a writable parent directory, recover the copy, then empty the original and copy the "
            "result back",
        ) from None


def replace(path: str) -> None:
    """Swap the recovered directory into ``path``, and keep the old directory under another name.

    If the process dies between the two renames, ``refuse_interrupted_recovery`` detects that later.

    Raises:
        CoordinationError: a node was started between the renames and created the directory again.
    """
    os.rename(path, path + BEFORE_RECOVERY_SUFFIX)
    try:
        os.rename(path + RECOVERED_SUFFIX, path)
    except OSError:
        refuse_interrupted_recovery(path)
        raise
    sync_directory(os.path.dirname(path))
