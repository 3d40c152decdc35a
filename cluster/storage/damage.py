"""The exceptions raised for a data directory that cannot be read."""

from __future__ import annotations

import posixpath

from tenure.runtime.errors import OTHER_RELEASE_HINT, CoordinationError

_HINT = (
    "Keep this data directory for inspection. If the other nodes have a majority, restart the node with an empty one, "
    "and it copies their data. Otherwise, as with a single node, an empty directory would lose all data, so recover "
    "from an intact node or restore a backup"
)


class StorageDamaged(CoordinationError):
    """A file in the data directory is corrupt, or two files are inconsistent. Nothing was loaded or changed.

    Attributes:
        file: the name of the file, including its directory if known.
        offset: the byte offset of the first corruption.
        why: a description of the problem.
    """

    def __init__(self, file: str, offset: int, why: str) -> None:
        self.file = file
        self.offset = offset
        self.why = why
        super().__init__(*self._explain())

    def _explain(self) -> tuple[str, str]:
        return f"{self.file} is damaged at offset {self.offset}: {self.why}", _HINT

    def __reduce__(self) -> tuple[object, ...]:
        return (type(self), (self.file, self.offset, self.why))

    def within(self, directory: str) -> StorageDamaged:
        """Return a copy of this error with the file's full path."""
        return type(self)(posixpath.join(directory, self.file), self.offset, self.why)


class UnknownFormat(StorageDamaged):
    """A file has correct checksums, but a format that this release cannot read.

    After a rollback, this happens on every node. If each followed the advice for damage, no data would be left.
    """

    def _explain(self) -> tuple[str, str]:
        return f"{self.file} was written by an incompatible version of tenure: {self.why}", OTHER_RELEASE_HINT


def check_version(file: str, found: int, supported: int) -> None:
    """Raise UnknownFormat unless a file has the supported format. Verify the checksum of its header first."""
    if found != supported:
        # In every file, the version follows eight magic bytes.
        raise UnknownFormat(file, 8, f"the file has format {found}, but this version reads format {supported}")
