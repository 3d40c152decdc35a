"""Who holds a few chosen names, and who held them before. For the metrics: nothing is decided by it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Event, RowFlag
from tenure.cluster.server.context import ServerContext
from tenure.cluster.server.replies import events_of
from tenure.core.values import Outcome

# Of the newest events, at each look: some 3,000 batches.
LOOK_BACK_MAX_BYTES: Final = 1 << 20
_REASONS: Final = {
    Event.EXPIRED: "expired",
    Event.REVOKED: "revoked",
    Event.FREED: "revoked",
    Event.ABANDONED: "abandoned",
}


class Holder(NamedTuple):
    """``wall_s``: when its lease began, or when it ended if there is a ``reason``."""

    node_id: str
    slot: int
    token: int
    wall_s: float | None
    reason: str = ""


class Holders:
    """Reads the table and the kept events only when it is asked, so it costs a grant nothing.

    Only the raft leader can tell. Any other node returns empty mappings.
    """

    def __init__(self, context: ServerContext, names: Sequence[str]) -> None:
        self._context = context
        self._names = {name.encode(): name for name in names}
        self._previous: dict[str, Holder] = {}
        self._next_event = 0

    def present(self) -> dict[str, list[Holder]]:
        context = self._context
        if not context.batcher.serving:
            return {}
        now_ms, wall_s = context.cluster_clock.stamp(), context.env.wall()
        return {
            shown: [
                Holder(node_id.decode("utf-8", "replace"), slot, token, round(wall_s - age_ms / 1000))
                for _, slot, token, node_id, _, age_ms, _, _, _, flags, *_ in context.table.rows(name, now_ms)
                if not flags & RowFlag.DEAD
            ]
            for name, shown in self._names.items()
        }

    def previous(self) -> dict[str, Holder]:
        """The last lease of each name that has ended. After too many events since the last look, a name may be missing."""
        events = self._context.events
        if not self._names or not self._context.batcher.serving:
            return {}
        batches = events.newest(self._next_event, LOOK_BACK_MAX_BYTES)
        if (batches[0][0] if batches else events.next) != self._next_event:
            self._previous.clear()
        self._next_event = events.next
        encoded = [pack(name) for name in self._names]
        for _, data, time_ms, clock in batches:
            if any(map(data.__contains__, encoded)):
                self._read(data, clock.wall_ms(time_ms))
        return self._previous

    def _read(self, events: bytes, wall_ms: int | None) -> None:
        for kind, name, slot, token, node_id, detail in events_of(events):
            reason = Outcome(detail).name.lower() if kind == Event.RELEASED else _REASONS.get(kind)
            shown = self._names.get(name)
            # The first reason counts: the holder of a revoked lease releases it afterwards.
            if reason and shown and (shown not in self._previous or self._previous[shown].token != token):
                self._previous[shown] = Holder(
                    node_id.decode("utf-8", "replace"), slot, token, wall_ms and round(wall_ms / 1000), reason
                )
