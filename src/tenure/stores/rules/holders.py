"""The stored form of a lease, and of the interval after which it expires."""

from __future__ import annotations

from typing import NamedTuple


class Stamp(NamedTuple):
    """A stored time interval, such as the duration of a lease. ``Documents.left`` determines when it has expired.

    Attributes:
        id: a unique id, which lets a reader measure how long ago it first saw this stamp.
        seconds: the length of the interval.
        store: the end of the interval, according to the store's clock.
        wall: the end of the interval, according to the writer's wall clock.
        boot: the writer's boot id if the store serves a single machine, and otherwise empty.
        uptime: the end of the interval on the clock that counts from that boot.
    """

    id: str
    seconds: float
    store: float
    wall: float
    boot: str = ""
    uptime: float = 0.0


class StoredHolder(NamedTuple):
    """One lease in a name's document. The PostgreSQL function ``tenure_fence`` depends on ``token`` and ``ended``.

    Attributes:
        id: the acquisition id.
        since: when the lease was granted, according to the store's clock.
        renew_every: the seconds between automatic renewals, or 0 if the lease is not renewed automatically.
        writes: the keys of the records that the holder may be writing.
        used: whether the holder has updated this entry, which proves that it received the grant.
        revoked: whether the lease was revoked, and can therefore no longer be extended.
        ended: whether the lease was released. The entry keeps its slot until ``min_lease_time`` has passed.
    """

    id: str
    token: int
    slot: int
    node: str
    max_leaders: int
    lease_time: float
    since: float
    stamp: Stamp
    metadata: str = ""
    renew_every: float = 0.0
    writes: tuple[str, ...] = ()
    used: bool = False
    revoked: bool = False
    ended: bool = False
