"""The exception raised for a corrupt data directory."""

from __future__ import annotations

import posixpath

from tenure.runtime.errors import CoordinationError

_HINT = (
    "Do not start the node from this data directory. Keep it for inspection and restart the node with an empty one, "
    "so that it rejoins the group and copies its data from the other nodes"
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
        super().__init__(f"{file} is damaged at offset {offset}: {why}", _HINT)

    def __reduce__(self) -> tuple[object, ...]:
        return (StorageDamaged, (self.file, self.offset, self.why))

    def within(self, directory: str) -> StorageDamaged:
        """Return a copy of this error with the file's full path."""
        return StorageDamaged(posixpath.join(directory, self.file), self.offset, self.why)
