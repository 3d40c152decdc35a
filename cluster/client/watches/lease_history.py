"""Builds the history of a lease name: each holder, how long it held the lease, and why the lease ended."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta, timezone

from tenure.cluster.client.operations import Operation
from tenure.cluster.client.rows import Row, lease_rows
from tenure.cluster.client.watches.watch_events import read_page
from tenure.cluster.protocol.codes import Op, RowFlag
from tenure.core.values import LeaseEvent, LeasePeriod, WatchGap


class HistoryListing:
    """Collects the history of one name from its events, page by page, and then from its current holders.

    Attributes:
        newest: the sequence number of the latest event when the listing started. The listing stops there, because a
            busy group always has later events.
        done: whether all events up to ``newest`` have been read.
    """

    def __init__(self, name: bytes, wall: Callable[[], float]) -> None:
        self._name = name
        self._wall = wall
        self._seen = 0
        self._granted: dict[int, LeaseEvent] = {}
        self._revoked: dict[int, LeaseEvent] = {}
        self._periods: dict[int, LeasePeriod] = {}
        self.newest = 0
        self.done = False

    def next_page(self) -> Operation[tuple[list[LeaseEvent | WatchGap], int]]:
        return Operation(
            "history", (int(Op.EVENTS), self._name, self._seen, False), lambda reply: read_page(reply, self._seen)
        )

    def take(self, page: tuple[Sequence[LeaseEvent | WatchGap], int]) -> None:
        events, last = page
        self.done = last <= self._seen or last >= self.newest
        self._seen = last
        for event in events:
            if isinstance(event, LeaseEvent) and event.name.encode("ascii") == self._name:
                self._follow(event)

    def _follow(self, event: LeaseEvent) -> None:
        if event.kind == "granted":
            self._granted[event.token] = event
        elif event.kind == "revoked" and event.reason == "marked":
            self._revoked[event.token] = event
        elif event.kind != "vacated":
            self._periods[event.token] = self._ended(event)

    def _ended(self, event: LeaseEvent) -> LeasePeriod:
        grant = self._granted.get(event.token)
        revocation = self._revoked.get(event.token)
        kind = event.kind if revocation is None else "revoked"
        assert kind == "released" or kind == "expired" or kind == "revoked"
        return LeasePeriod(
            name=event.name,
            slot=event.slot,
            token=event.token,
            node_id=event.node_id,
            worker_version=None if grant is None else grant.worker_version,
            since=None if grant is None else grant.at,
            until=event.at,
            held_for=None if grant is None else round(event.cluster_time - grant.cluster_time, 3),
            over=True,
            end=kind,
            reason=event.reason if revocation is None else revocation.reason,
        )

    def holders(self) -> Operation[list[Row]]:
        """Return the operation that fetches the current holders. Run it after all events have been read."""
        return Operation("history", (int(Op.STATE), self._name, False), lambda reply: lease_rows(reply[2]))

    def finish(self, rows: Iterable[Row]) -> list[LeasePeriod]:
        """Add the current holders in ``rows``, and return all periods, newest first."""
        now = datetime.fromtimestamp(self._wall(), timezone.utc)
        for row in rows:
            if row.live:
                self._periods[row.token] = _current_period(row, now, self._granted.get(row.token))
        return [self._periods[token] for token in sorted(self._periods, reverse=True)]


def _current_period(row: Row, now: datetime, grant: LeaseEvent | None) -> LeasePeriod:
    revoked = bool(row.flags & RowFlag.REVOKED)
    return LeasePeriod(
        name=row.name,
        slot=row.slot,
        token=row.token,
        node_id=row.node_id,
        worker_version=row.info().worker_version,
        since=now - timedelta(milliseconds=row.age_ms) if grant is None or grant.at is None else grant.at,
        until=now + timedelta(milliseconds=row.remaining_ms) if revoked else None,
        held_for=row.age_ms / 1000,
        over=False,
        end="revoked" if revoked else "",
        reason="marked" if revoked else "",
    )
