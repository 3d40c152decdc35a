"""The stored form of the calls that a rate limit has admitted. This module does no I/O.

A call is a holder that has ended, and keeps its slot for the limit's period. Whole, it takes 300 bytes in every write,
although only its stamp matters. So the calls are stored as one ended holder, the *summary*, with a list of their times.
``decode`` restores a holder for each, and no rule has to know about summaries.

A reader that ignores the list still admits no call too many: the summary expires with the last of its calls, and its
``max_leaders`` is lower by the number of holders that it hides.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final

from tenure.stores.rules.holders import Stamp, StoredHolder

# The newest calls stay whole, so that a client whose response was lost finds its call, and needs no second slot.
WHOLE_KEPT: Final = 2
_SEPARATOR: Final = "/"


def _series(entry: StoredHolder) -> str:
    """Return the random start that the stamp ids of a name's calls share, or an empty string for any other holder."""
    series, separator, _ = entry.stamp.id.partition(_SEPARATOR)
    return series if separator else ""


def _in_ms(stamp: Stamp) -> tuple[int, int, int]:
    return round(stamp.store * 1000), round(stamp.wall * 1000), round(stamp.uptime * 1000)


def _at(stamp: Stamp, series: str, store: int, wall: int, uptime: int) -> Stamp:
    id = f"{series}{_SEPARATOR}{store:x}.{wall - store:x}.{uptime:x}"
    return Stamp(id, stamp.seconds, store / 1000, wall / 1000, stamp.boot, uptime / 1000)


def call_stamp(stamp: Stamp, holders: Sequence[StoredHolder]) -> Stamp:
    """Return ``stamp`` with an id that follows from its times, so that a reader recognizes it in a summary too."""
    series = next(filter(None, map(_series, holders)), stamp.id)
    taken = {each.stamp.id for each in holders}
    store, wall, uptime = _in_ms(stamp)
    while (unique := _at(stamp, series, store, wall, uptime)).id in taken:
        store += 1
    return unique


def _kind(entry: StoredHolder) -> tuple[object, ...]:
    return _series(entry), entry.max_leaders, entry.stamp.seconds, entry.stamp.boot


def _differences(numbers: Sequence[int]) -> list[int]:
    return [after - before for before, after in itertools.pairwise([0, *numbers])]


def summarize(holders: tuple[StoredHolder, ...]) -> tuple[tuple[StoredHolder, ...], dict[str, Any] | None]:
    """Return the holders to store. If the first is a summary, also return what ``restore`` needs to know about it."""
    older = [each for each in holders if _series(each)][:-WHOLE_KEPT]
    if len(older) < 2:
        return holders, None
    newest = older[-1]
    kind = _kind(newest)
    calls = [each for each in older if _kind(each) == kind]
    store, wall, uptime = zip(*(_in_ms(each.stamp) for each in calls), strict=True)
    # The clocks advance together, so their distances from the store's clock hardly change.
    times = {
        "max_leaders": newest.max_leaders,
        "store": _differences(store),
        "wall": _differences([each - by_store for each, by_store in zip(wall, store, strict=True)]),
    }
    if newest.stamp.boot:
        times["uptime"] = _differences([each - by_store for each, by_store in zip(uptime, store, strict=True)])
    ids = {each.id for each in calls}
    # With other calls, it is another interval, which a reader must time from the start.
    stamp_id = sha256("".join([each.stamp.id for each in calls]).encode()).hexdigest()[:16]
    summary = newest._replace(
        id=_series(newest),
        token=0,
        node="",
        max_leaders=min(each.max_leaders for each in holders) - (len(calls) - 1),
        stamp=_at(newest.stamp, "", max(store), max(wall), max(uptime))._replace(id=stamp_id),
    )
    return (summary, *[each for each in holders if each.id not in ids]), times


def restore(summary: StoredHolder, times: dict[str, Any], others: Sequence[StoredHolder]) -> list[StoredHolder]:
    """Return a holder for each call of a summary. They have no token or node, and any slots that ``others`` leave."""
    store = list(itertools.accumulate(times["store"]))
    wall = [by_store + ahead for by_store, ahead in zip(store, itertools.accumulate(times["wall"]), strict=True)]
    uptime = [0] * len(store)
    if summary.stamp.boot:
        uptime = [each + ahead for each, ahead in zip(store, itertools.accumulate(times["uptime"]), strict=True)]
    stamps = [_at(summary.stamp, summary.id, *each) for each in zip(store, wall, uptime, strict=True)]
    taken = {each.slot for each in others}
    slots = (slot for slot in itertools.count() if slot not in taken)
    return [
        summary._replace(id=stamp.id, slot=slot, max_leaders=times["max_leaders"], stamp=stamp)
        for stamp, slot in zip(stamps, slots, strict=False)
    ]


def with_whole(holders: tuple[StoredHolder, ...], call: StoredHolder) -> tuple[StoredHolder, ...]:
    """Return the holders with ``call`` in place of what ``restore`` has made of it, if it was in a summary."""
    return tuple(call._replace(slot=each.slot) if each.id == call.stamp.id else each for each in holders)
