"""The record in which a Raft group lists the restores that its state has been through.

A restore adds an entry that is still open, because the new group has not formed yet. Its first leader closes the entry before it
serves anybody. The version of that write is the first number of the new group, so it becomes the entry's ``first_version``.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform import wall_clock
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.core.backend import Loss, with_loss

KEY: Final = b"tenure/restores"
_VALUE_BYTES: Final = 1280
FORMING_S: Final = 5
"""Cluster time may have run for this long when the first leader begins to form the group, which then takes one more commit."""


class Restores(NamedTuple):
    """The contents of the record.

    Attributes:
        losses: oldest first. The last one has ``until`` 0 while it is open.
        formed_ms: the cluster time at which the present group was formed.
    """

    losses: tuple[Loss, ...] = ()
    formed_ms: int = 0

    @property
    def open(self) -> bool:
        return bool(self.losses) and not self.losses[-1].until


def read(table: LeaseTable) -> Restores:
    """A value that a client has overwritten with something else counts as empty, because it must not stop a node."""
    if (record := table.record(KEY)) is None:
        return Restores()
    _, version, _, value = record
    try:
        rows, formed_ms = json.loads(value)
        losses = (Loss(float(since), float(until), int(first) or version) for since, until, first in rows)
        return Restores(tuple(losses), int(formed_ms))
    except (ValueError, TypeError, OverflowError, RecursionError):
        return Restores()


def opening(table: LeaseTable, since: float, write_id: bytes) -> bytes:
    """Return the operation that adds an open entry for a backup which has all writes from before ``since``."""
    found = read(table)
    earlier = found.losses
    if found.open:
        earlier, since = earlier[:-1], min(since, earlier[-1].since)
    return _put(with_loss(earlier, Loss(since, 0.0, 0)), table.time_ms, write_id)


def closing(found: Restores, wall_s: float, write_id: bytes) -> bytes:
    """Return the operation that closes the open entry."""
    *earlier, last = found.losses
    # The value must not grow, because the records may be full.
    return _put((*earlier, Loss(min(last.since, wall_s), wall_s, 0)), found.formed_ms, write_id)


def last_write_ms(table: LeaseTable) -> int:
    """Estimate the wall-clock time of a state's last write. Cluster time stops while a group is down, which makes the result earlier."""
    found = read(table)
    if found.open:
        return int(found.losses[-1].since * 1000)
    formed_wall_ms = int(found.losses[-1].until * 1000) if found.losses else wall_clock.begun_ms(table.next_token)
    return max(0, formed_wall_ms + table.time_ms - found.formed_ms - 2 * FORMING_S * 1000)


def _put(losses: tuple[Loss, ...], formed_ms: int, write_id: bytes) -> bytes:
    value = json.dumps([[loss[:3] for loss in losses], formed_ms]).encode().ljust(_VALUE_BYTES)
    return pack([int(Op.RECORD_PUT), write_id, KEY, value, b"", 0, None, None])
