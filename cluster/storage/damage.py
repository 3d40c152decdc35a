"""The error for damaged files."""

from __future__ import annotations

import posixpath

from tenure.core.errors import CoordinationError

_HINT = (
    "This node must not start from it. Keep the directory for inspection, give the node an empty one and start it again: "
    "it comes back as a new incarnation and copies everything from the other nodes"
)


class StorageDamaged(CoordinationError):
    """A file of the data directory differs from what was written, or two files contradict each other. Nothing was loaded or changed.

    Attributes:
        file: the file, with its directory if that is known.
        offset: the position of the first damage, in bytes.
        why: the damage.
    """

    def __init__(self, file: str, offset: int, why: str) -> None:
        self.file = file
        self.offset = offset
        self.why = why
        super().__init__(f"{file} is damaged at offset {offset}: {why}", _HINT)

    def __reduce__(self) -> tuple[object, ...]:
        return (StorageDamaged, (self.file, self.offset, self.why))

    def within(self, directory: str) -> StorageDamaged:
        """Return the same error with the file's whole path."""
        return StorageDamaged(posixpath.join(directory, self.file), self.offset, self.why)
