"""The header of a batch, which is one entry of the log."""

from __future__ import annotations

import struct

from tenure.cluster.protocol.limits import FIRST_FORMAT_LEVEL

_HEADER = struct.Struct("<BBHIQq")


def batch_of(operation: bytes, epoch: int, stamp_ms: int) -> bytes:
    """Encode a batch with a single operation at the first format level, which every version can read."""
    return _HEADER.pack(FIRST_FORMAT_LEVEL, 0, 0, 1, epoch, stamp_ms) + operation


def header_of(batch: bytes) -> tuple[int, int, int]:
    """Return a batch's format level, epoch and timestamp, or (0, 0, 0) if it is too short to have a header.

    Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_batch.pxi``.
    """
    if len(batch) < _HEADER.size:
        return 0, 0, 0
    fields = _HEADER.unpack_from(batch)
    return fields[0], fields[4], fields[5]
