"""Maintains the record that lists each time a Raft group's state was restored from a backup.

Each entry describes a period whose writes may have been lost. A restore adds an open entry, which has no end time
because the new group has not formed yet. The group's first leader sets the end time before it serves any client. That
is the new group's first write, so its version becomes the entry's ``first_version``.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform import wall_clock
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.core.backend import Loss, with_loss
from tenure.core.limits import RESTORES_RECORD

KEY: Final = RESTORES_RECORD.encode()
_VALUE_BYTES: Final = 1280
FORMATION_MAX_S: Final = 5
"""The maximum cluster time, in seconds, that may pass before the first leader starts to form the group.

Forming the group then takes one more commit.
"""


class Restores(NamedTuple):
    """The contents of the restores record.

    Attributes:
        losses: the periods whose writes may have been lost, oldest first. While the last entry is open, its ``until``
            is 0.
        formed_ms: the cluster time at which the current group was formed.
    """

    losses: tuple[Loss, ...] = ()
    formed_ms: int = 0

    @property
    def open(self) -> bool:
        return bool(self.losses) and not self.losses[-1].until


def read(table: LeaseTable) -> Restores:
    """Read the history of restores. An invalid value counts as empty, so that a client's write cannot stop a node."""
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
    """Return the operation that records a restore, in which writes made from ``since`` on may have been lost."""
    found = read(table)
    earlier = found.losses
    if found.open:
        since = min(since, earlier[-1].since)
        earlier = earlier[:-1]
    return _put(with_loss(earlier, Loss(since, 0.0, 0)), table.time_ms, write_id)


def closing(found: Restores, wall_s: float, write_id: bytes) -> bytes:
    """Return the operation that sets the end time of the latest period whose writes may have been lost."""
    *earlier, last = found.losses
    # The value must not grow, because record storage may be full.
    return _put((*earlier, Loss(min(last.since, wall_s), wall_s, 0)), found.formed_ms, write_id)


def last_write_ms(table: LeaseTable) -> int:
    """Estimate the wall-clock time of the table's last write, in milliseconds since the Unix epoch.

    The estimate errs on the early side, because cluster time stops while a group is down.
    """
    found = read(table)
    if found.open:
        return int(found.losses[-1].since * 1000)
    formed_wall_ms = int(found.losses[-1].until * 1000) if found.losses else wall_clock.formed_at_ms(table.next_token)
    return max(0, formed_wall_ms + table.time_ms - found.formed_ms - 2 * FORMATION_MAX_S * 1000)


def _put(losses: tuple[Loss, ...], formed_ms: int, write_id: bytes) -> bytes:
    value = json.dumps([[loss[:3] for loss in losses], formed_ms]).encode().ljust(_VALUE_BYTES)
    return pack([int(Op.RECORD_PUT), write_id, KEY, value, b"", 0, None, None])
