"""The ordered index of records, through which workers find their next runs. This module does no I/O.

A record can have a ``Position``, which is written and deleted atomically with it. Records are ordered by queue, then by
time and then by key. ``Backend.take`` reserves the first due records for a moment, so that workers rarely compete for a
run. Reservations and wake-ups are only hints: a backend may lose them, and a worker still claims a run with a
conditional write.

The idea is that of ``SELECT ... FOR UPDATE SKIP LOCKED``, as used by Oban and River.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from tenure.core.limits import JOB_RECORDS
from tenure.core.values import Record

INDEXED_PREFIX: Final = JOB_RECORDS
"""Only records whose keys start with this can have a position, so a store without an index scans nothing else."""
QUEUE_MAX_BYTES: Final = 128
"""Queues and waiting lists have names of 1 to this many characters from ``A-Z a-z 0-9 _ - : . /``."""
NUMBER_MAX: Final = (1 << 53) - 1
"""The highest time and level."""
RESERVATION_S: Final = 1.0
WANTS_MAX: Final = 128
"""The most ``Want`` objects in one ``take``."""
WANT_QUEUES_MAX: Final = 8
TAKE_MAX: Final = 128
"""The highest ``Want.limit``, and the highest ``limit`` of a listing."""
WAKE_AHEAD_S: Final = 10.0
"""Nobody is woken for a record that is due later than this, because workers also poll."""
WAITING_S: Final = 20.0
"""A client leaves a waiting list this long after its last ``take``."""


class Position(NamedTuple):
    """A record's place in the index.

    Attributes:
        time: orders the records of a queue. Jobs use microseconds since the Unix epoch.
        level: only a ``Want`` with at least this level takes the record. A listing can also name a level.
        wakes: if not empty, the write wakes one client on the waiting list with this name whose level is high enough,
            and removes it from the list. The client that joined last is preferred. This is not stored.
    """

    queue: str
    time: int
    level: int = 0
    wakes: str = ""


class Want(NamedTuple):
    """Asks for the first records of some queues that are due and not reserved, ordered by time across those queues.

    Attributes:
        name: the waiting list for these queues, or an empty string to leave all waiting lists alone.
        queues: the name of each queue, and the latest time that counts as due in it.
        limit: the most records to reserve. With 0, the result only says when the next one is due.
        wait: whether to be on the waiting list afterwards, unless a ``limit`` above 0 was reached. A client that is not
            on the list afterwards hands the work on: if another record is due within ``WAKE_AHEAD_S``, the backend
            wakes one other client.
    """

    name: str
    queues: tuple[tuple[str, int], ...]
    level: int
    limit: int
    wait: bool = True


class Taken(NamedTuple):
    """The answer to a ``Want``.

    Attributes:
        records: the reserved records and their keys, in order. A reservation ends after ``RESERVATION_S``, or when the
            record is written. There may be fewer than requested to limit the size of the response.
        next_in_s: the seconds from its queue's latest due time to the next record that the ``Want`` could take. It is 0
            if one is due already, and infinite if there is none. Reserved records do not count.
    """

    records: Sequence[tuple[str, Record]] = ()
    next_in_s: float = math.inf


class Indexed(NamedTuple):
    """A record in a listing of the index. Its first three fields are also the place from which a listing continues."""

    queue: str
    time: int
    key: str
    record: Record


class QueueSize(NamedTuple):
    """The number of records in a queue that is not empty, and the time of its first one.

    Attributes:
        share: the fraction of the backend's capacity that these records use, or 0 if the capacity is not limited.
    """

    records: int
    first_time: int
    share: float = 0.0
