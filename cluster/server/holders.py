"""Tracks the current and previous holders of selected leases, for metrics only."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Event, RowFlag
from tenure.cluster.server.context import ServerContext
from tenure.cluster.server.replies import events_of
from tenure.core.holder_metrics import RECENT_MAX, Holder
from tenure.core.values import Outcome

# Maximum amount of recent event history to scan per read, which is about 3,000 batches.
HISTORY_SCAN_MAX_BYTES: Final = 1 << 20
_REASONS: Final = {
    Event.EXPIRED: "expired",
    Event.REVOKED: "revoked",
    Event.FREED: "revoked",
    Event.ABANDONED: "abandoned",
}


class Holders:
    """Looks up lease holders in the table and the event history on demand, so that grants are not slowed down."""

    def __init__(self, context: ServerContext, names: Sequence[str]) -> None:
        self._context = context
        self._names = {name.encode(): name for name in names}
        self._former = {name: deque[Holder](maxlen=RECENT_MAX) for name in self._names}
        self._next_event = 0

    def read(self) -> dict[str, list[Holder]]:
        """Return the previous and current holders of each name. The result is empty except on the Raft leader."""
        if not self._names or not self._context.batcher.serving:
            return {}
        self._process_new_events()
        return {shown: [*self._former[name], *self._current(name)] for name, shown in self._names.items()}

    def _current(self, name: bytes) -> list[Holder]:
        now_ms = self._context.cluster_clock.stamp()
        wall_s = self._context.env.wall()
        return [
            Holder(node_id.decode("utf-8", "replace"), slot, token, round(wall_s - age_ms / 1000))
            for _, slot, token, node_id, _, age_ms, _, _, _, flags, *_ in self._context.table.rows(name, now_ms)
            if not flags & RowFlag.DEAD
        ]

    def _process_new_events(self) -> None:
        """Process the events since the last call. If some were missed, clear the list of previous holders."""
        events = self._context.events
        batches = events.newest(self._next_event, HISTORY_SCAN_MAX_BYTES)
        if (batches[0][0] if batches else events.next) != self._next_event:
            for former in self._former.values():
                former.clear()
        self._next_event = events.next
        encoded = [pack(name) for name in self._names]
        for _, data, time_ms, clock in batches:
            if any(map(data.__contains__, encoded)):
                self._record_ended_leases(data, clock.wall_ms(time_ms))

    def _record_ended_leases(self, events: bytes, wall_ms: int | None) -> None:
        for kind, name, slot, token, node_id, detail in events_of(events):
            reason = Outcome(detail).name.lower() if kind == Event.RELEASED else _REASONS.get(kind)
            former = self._former.get(name)
            # Keep only the first reason, because the holder of a revoked lease also releases it afterward.
            if reason and former is not None and all(each.token != token for each in former):
                wall_s = wall_ms and round(wall_ms / 1000)
                former.append(Holder(node_id.decode("utf-8", "replace"), slot, token, wall_s, reason))
