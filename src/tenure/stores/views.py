"""Lease states, listings, history and watches on a store. Watches work by polling and comparing documents."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from tenure.core.arguments import read_metadata
from tenure.core.index import Indexed, Taken, Want
from tenure.core.values import (
    LeaderGroupState,
    LeaderInfo,
    LeaseEvent,
    LeaseInfo,
    LeasePeriod,
    Record,
    WatchGap,
    moment,
)
from tenure.runtime import logs
from tenure.runtime.errors import ProtocolError
from tenure.stores.rules.bodies import B, NameBody, RecordBody, decode
from tenure.stores.rules.documents import ROOT
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import NAMES, events
from tenure.stores.rules.records import record_in
from tenure.stores.rules.requests import Rule, Sleep
from tenure.stores.rules.sweep import IDLE_S
from tenure.stores.store import RECORDS, Seen
from tenure.stores.tasks import Task

logger = logs.Logger(__name__)

WAITING_LISTED: Final = 5


class WatchPosition(int):
    """A watch cursor. Its value is the highest event number seen, and ``names`` holds the highest for each lease.

    Events are only ordered within one lease name, so a plain integer is not enough to resume a watch without a gap.
    """

    names: dict[str, int]
    epoch: str | None
    taken_at: float


class Views:
    """Implements the read-only queries and the watches."""

    def __init__(self, rules: LeaseRules) -> None:
        self._rules = rules
        self._documents = rules.documents
        self._damaged: set[str] = set()

    def body(self, name: str) -> Rule[NameBody]:
        """Read the stored state of a lease, without expired holders."""
        body = yield from self._documents.get(NameBody, NAMES + name)
        self._rules.names.prune(body)
        return body

    def _page(self, kind: type[B], prefix: str, cursor: object | None) -> Rule[tuple[dict[str, B], object | None]]:
        """Return one page of documents, keyed by lease name or record key. Unreadable ones are skipped."""
        key_prefix = NAMES if kind is NameBody else RECORDS
        found, cursor = yield from self._documents.scan(key_prefix + prefix, cursor)
        bodies = {key.removeprefix(key_prefix): self._decoded(kind, key, seen) for key, seen in found.items()}
        return {key: body for key, body in bodies.items() if body is not None}, cursor

    def _decoded(self, kind: type[B], key: str, seen: Seen) -> B | None:
        """Decode a document, and cache it if it is a record. An unreadable one is logged once, and gives None."""
        try:
            body = decode(kind, key, seen.value)
        except ProtocolError as error:
            if key not in self._damaged:
                self._damaged.add(key)
                logger.warning("store.unreadable error=%s", error)
            return None
        if isinstance(body, RecordBody):
            self._documents.records.remember(key, seen, body)
        return body

    def _record(self, key: str, seen: Seen) -> Record | None:
        body = self._decoded(RecordBody, key, seen)
        return None if body is None else record_in(body)

    def _all(self, task: Task[Any], kind: type[B], prefix: str) -> Rule[dict[str, B]]:
        bodies, cursor = yield from self._page(kind, prefix, None)
        while cursor is not None:
            task.until = max(task.until, self._documents.clock() + task.timeout_s)
            more, cursor = yield from self._page(kind, prefix, cursor)
            bodies.update(more)
        return bodies

    def _infos(self, name: str, body: NameBody) -> list[LeaseInfo]:
        now = self._documents.time_in(body)
        waiting = tuple(each.node for each in body.waiters[:WAITING_LISTED])
        return [
            LeaseInfo(
                name, each.slot, each.token, each.node,
                max(0.0, min(self._documents.lease_left(each), each.stamp.store - now)),
                now - each.since, each.lease_time, each.max_leaders, 0, each.revoked,
                read_metadata(each.metadata.encode()), len(body.waiters), waiting,
            )
            for each in sorted(body.holders, key=lambda each: each.slot)
            # The margin is for grants. Here, it would show a dead leader as healthy.
            if not each.ended and not self._documents.is_in_margin(each)
        ]  # fmt: skip

    def state(self, name: str) -> Rule[LeaderGroupState]:
        body = yield from self.body(name)
        wall = self._documents.wall()
        leaders = tuple(
            LeaderInfo(each.node_id, each.token, each.slot, moment(wall - each.age), each.expires_in, each.metadata)
            for each in self._infos(name, body)
        )
        limit = min((each.max_leaders for each in body.holders), default=None)
        waiting = tuple(each.node for each in body.waiters)
        free = None if limit is None else max(0, limit - len(body.holders))
        return LeaderGroupState(name, name, limit, len(leaders), free, leaders, len(waiting), waiting)

    def leases(self, prefix: str, task: Task[Any]) -> Rule[tuple[list[LeaseInfo], None]]:
        bodies = yield from self._all(task, NameBody, prefix)
        for body in bodies.values():
            self._rules.names.prune(body)
        return [info for name in sorted(bodies) for info in self._infos(name, bodies[name])], None

    def records(self, prefix: str, cursor: Any) -> Rule[tuple[list[tuple[str, Record]], Any]]:
        """Return one page of records. The cursor tracks the listed keys, because a scan may repeat a key."""
        after, listed = cursor or (None, set[str]())
        bodies, after = yield from self._page(RecordBody, prefix, after)
        found = [(key, record) for key, body in bodies.items() if key not in listed and (record := record_in(body))]
        listed.update(key for key, _ in found)
        return found, None if after is None else (after, listed)

    def take(self, wants: tuple[Want, ...]) -> Rule[list[Taken]]:
        answers = []
        for documents, next_in_s in (yield from self._documents.take(wants)):
            records = [(key.removeprefix(RECORDS), self._record(key, seen)) for key, seen in documents.items()]
            answers.append(Taken([(key, record) for key, record in records if record], next_in_s))
        return answers

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, level: int) -> Rule[list[Indexed]]:
        """List the index. If unreadable documents leave the page short, continue after them."""
        found: list[Indexed] = []
        after = max((after[0], after[1], RECORDS + after[2]), (prefix, 0, ""))
        while missing := limit - len(found):
            page = yield from self._documents.indexed(prefix, after, missing, level)
            for queue, time, key, seen in page:
                after = (queue, time, key)
                if record := self._record(key, seen):
                    found.append(Indexed(queue, time, key.removeprefix(RECORDS), record))
            if len(page) < missing:
                break
        return found

    def history(self, name: str) -> Rule[list[LeasePeriod]]:
        body = yield from self.body(name)
        now = self._documents.time_in(body)
        periods: dict[int, LeasePeriod] = {}
        for event in events(body):
            token = event.token
            kind = event.kind
            at = event.at
            period = periods.get(token) or LeasePeriod(
                name, event.slot, token, event.node, None, None, None, None, True, ""
            )
            if kind == "granted":
                period = replace(period, since=moment(at), worker_version=event.worker_version)
            elif kind in ("released", "expired", "revoked"):
                period = replace(
                    period, until=moment(at), held_for=at - period.since.timestamp() if period.since else None
                )
                if kind == "revoked" or period.end != "revoked":
                    period = replace(period, end=kind, reason=event.reason)
            periods[token] = period
        since = {each.token: each.since for each in body.holders}
        for info in self._infos(name, body):
            until = moment(now + info.expires_in) if info.revoked else None
            periods[info.token] = LeasePeriod(
                name, info.slot, info.token, info.node_id, info.worker_version, moment(since[info.token]), until,
                info.age, False, "revoked" if info.revoked else "", "marked" if info.revoked else "",
            )  # fmt: skip
        return [periods[token] for token in sorted(periods, reverse=True)]

    # Methods that poll for changes on behalf of a watch.

    def _position(self, bodies: dict[str, NameBody], minimum: int) -> WatchPosition:
        names = {name: body.newest_event for name, body in bodies.items() if body.events}
        position = WatchPosition(max([minimum, *names.values()]))
        position.names = names
        position.epoch = self._documents.epoch
        position.taken_at = self._documents.clock()
        return position

    def newest(self, task: Task[Any]) -> Rule[int]:
        return self._position((yield from self._all(task, NameBody, "")), 0)

    def events(
        self, prefix: str, after: int, extended: bool, every_s: float, task: Task[Any]
    ) -> Rule[tuple[list[LeaseEvent | WatchGap], int]]:
        """Poll for new events, and sleep if there are none.

        The events of each name are in order. Events of different names are sorted by the store's clock.
        """
        task.until = float("inf")
        yield from self._documents.read(ROOT)
        bodies = yield from self._all(task, NameBody, prefix)
        for name, body in bodies.items():
            if any(self._documents.lease_left(each) <= 0 for each in body.holders):
                bodies[name] = yield from self._rules.names.pruned(name)
        now = self._position(bodies, after)
        if (
            not isinstance(after, WatchPosition)
            or after.epoch != now.epoch
            or now.taken_at - after.taken_at > IDLE_S / 2
        ):
            return [WatchGap(int(after), int(now))], now
        if any(body.dropped_event > after.names.get(name, 0) for name, body in bodies.items()):
            return [WatchGap(int(after), int(now))], now
        new_events = [
            LeaseEvent(
                each.number, each.kind, name, each.slot, each.token, each.node, each.reason, each.at,
                moment(each.at), each.worker_version,
            )
            for name, body in bodies.items()
            if body.newest_event > after.names.get(name, 0)
            for each in events(body)
            if each.number > after.names.get(name, 0) and (extended or each.kind != "extended")
        ]  # fmt: skip
        if not new_events:
            yield Sleep(every_s)
        return [*sorted(new_events, key=lambda event: event.sequence)], now

    def changes(
        self, prefix: str, known: dict[str, int], pause_s: float, task: Task[Any]
    ) -> Rule[list[tuple[str, Record | None]]]:
        """Sleep for ``pause_s``, then return the records whose versions differ from those in ``known``."""
        task.until = float("inf")
        yield Sleep(pause_s)
        bodies = yield from self._all(task, RecordBody, prefix)
        existing = {key: body for key, body in bodies.items() if body.value is not None}
        changed = [(key, record_in(body)) for key, body in existing.items() if known.get(key) != body.version]
        return [*changed, *((key, None) for key in known if key not in existing)]


class StoreRecordFeed:
    """Tracks the record versions that a watch has delivered. ``poll`` creates the task that runs ``Views.changes``."""

    def __init__(self, poll: Callable[[dict[str, int], float], Task[Any]], every_s: float) -> None:
        self._poll = poll
        self._every_s = every_s
        self._pause_s = 0.0
        self._known: dict[str, int] = {}
        self._page: deque[tuple[str, Record | None]] = deque()

    def next_call(self) -> Task[Any]:
        return self._poll(dict(self._known), self._pause_s)

    def store(self, page: list[tuple[str, Record | None]]) -> None:
        self._page = deque(page)
        self._pause_s = self._every_s

    def take(self) -> tuple[str, Record | None] | None:
        if not self._page:
            return None
        key, record = self._page.popleft()
        if record is None:
            del self._known[key]
        else:
            self._known[key] = record.version
        return key, record
