"""Handles WATCH requests, which are long polls for events.

Events are not queued per watcher. Each request carries the last event number that the client has seen, and a slow
client is told if older events have been dropped. Waiting watchers with the same filter are grouped, so that each event
is only checked once per group.
"""

from __future__ import annotations

import functools
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from tenure.cluster._wire import WatchHandlerFields
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import WATCHERS_MAX
from tenure.cluster.protocol.operations import UINT_MAX
from tenure.cluster.server import replies
from tenure.cluster.server.watches.events import EventHistory, Page
from tenure.cluster.server.watches.record_changes import RecordChanges

# The time budget for watchers per event loop iteration.
SLICE_S: Final = 0.002

# The connection number and the watch id.
Key = tuple[int, bytes]


class WatchGroup:
    """Watchers with the same filter. ``seen`` is the last event that was checked for them."""

    __slots__ = ("extended", "prefix", "seen", "waiting")

    def __init__(self, prefix: bytes, extended: bool, seen: int) -> None:
        self.prefix = prefix
        self.extended = extended
        self.seen = seen
        # Maps each watcher, in order of arrival, to the last event that it has received.
        self.waiting: dict[Key, int] = {}


def _encode(page: Page) -> bytes:
    return replies.encode(Status.OK, page.first, page.last, page.rows)


class WatchHandler(WatchHandlerFields):
    """Holds WATCH requests until there are matching events, then calls ``reply(connection, request id, reply)``."""

    def __init__(
        self, env: Env, events: EventHistory | RecordChanges, reply: Callable[[int, int, bytes], None]
    ) -> None:
        self._env = env
        self._events = events
        self._reply = reply
        # Maps each watcher to its request id and its group.
        self._waiting: dict[Key, tuple[int, WatchGroup]] = {}
        self._by_connection: dict[int, set[bytes]] = {}
        # Ordered from least to most recently checked.
        self._groups: OrderedDict[tuple[bytes, bool], WatchGroup] = OrderedDict()
        # Replies that are ready to be encoded and sent.
        self._due: deque[tuple[Key, int, Callable[[], bytes]]] = deque()
        self._scheduled = False

    def __len__(self) -> int:
        return len(self._waiting)

    def watch(
        self, number: int, rid: int, watch_id: bytes, prefix: bytes, after: int | None, extended: bool
    ) -> bytes | None:
        """Return the reply, or None if the request has to wait for events."""
        events = self._events
        if after is None:
            return _encode(Page(events.next, events.next - 1, []))
        # The reply contains the number that follows.
        after = min(after, UINT_MAX - 1)
        page = events.page(after, prefix, extended=extended)
        if page.rows or page.first != after + 1 or page.last + 1 != events.next:
            # There are matching events, a gap, or too many events to scan in one step. The client resumes from this
            # page.
            return _encode(page)
        if len(self._waiting) >= WATCHERS_MAX:
            return replies.overloaded("WATCHERS_MAX")
        key = (number, watch_id)
        if key in self._waiting:
            return replies.bad_request("a watch with this id is already waiting")
        group = self._group(prefix, extended)
        group.waiting[key] = after
        self._waiting[key] = (rid, group)
        self._by_connection.setdefault(number, set()).add(watch_id)
        return None

    def page(self, prefix: bytes, after: int, extended: bool) -> bytes:
        """Return the events that have happened so far, without waiting for more."""
        return _encode(self._events.page(after, prefix, extended=extended))

    def _group(self, prefix: bytes, extended: bool) -> WatchGroup:
        """Return the group for a new watcher that has seen all events so far."""
        group = self._groups.get((prefix, extended))
        while group is not None and group.seen + 1 != self._events.next:
            # Bring the existing group up to date first, because its watchers have not seen the latest events.
            self._check(group)
            group = self._groups.get((prefix, extended))
        if group is None:
            group = self._groups[prefix, extended] = WatchGroup(prefix, extended, self._events.next - 1)
        return group

    def cancel(self, number: int, watch_id: bytes) -> None:
        self._answer((number, watch_id), replies.CANCELLED)

    def drop_connection(self, number: int) -> None:
        for watch_id in list(self._by_connection.get(number, ())):
            self._forget((number, watch_id))

    def stop_serving(self, refusal: bytes) -> None:
        """Redirect all watchers to the next Raft leader."""
        for key in list(self._waiting):
            self._answer(key, refusal)
        self._due.clear()

    def _forget(self, key: Key) -> int:
        """Remove a watcher and return its request id, or 0 if it does not exist."""
        rid, group = self._waiting.pop(key, (0, None))
        if group is None:
            return 0
        of_connection = self._by_connection[key[0]]
        of_connection.remove(key[1])
        if not of_connection:
            del self._by_connection[key[0]]
        group.waiting.pop(key, None)
        if not group.waiting:
            self._remove_group(group)
        return rid

    def _remove_group(self, group: WatchGroup) -> None:
        key = (group.prefix, group.extended)
        if self._groups.get(key) is group:
            del self._groups[key]

    def _answer(self, key: Key, reply: bytes) -> None:
        rid = self._forget(key)
        if rid:
            self._reply(key[0], rid, reply)

    def events_added(self) -> None:
        """Schedule a pass that checks new events and sends pending replies, if there are any.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        if not self._scheduled and (self._due or self._behind() is not None):
            self._scheduled = True
            self._env.call_soon(self._work)

    def _behind(self) -> WatchGroup | None:
        """Return the next group that has unchecked events, if any."""
        group = next(iter(self._groups.values()), None)
        return group if group is not None and group.seen + 1 != self._events.next else None

    def _work(self) -> None:
        """Check events and send replies for one time slice."""
        self._scheduled = False
        clock = self._env.clock
        until = clock() + SLICE_S
        while clock() < until:
            if self._due:
                key, rid, reply = self._due.popleft()
                if self._waiting.get(key, (0, None))[0] == rid:
                    self._answer(key, reply())
            elif (group := self._behind()) is not None:
                self._check(group)
            else:
                return
        self.events_added()

    def _check(self, group: WatchGroup) -> None:
        """Check the next page of events for a group."""
        page = self._events.page(group.seen, group.prefix, extended=group.extended)
        if page.rows or page.first != group.seen + 1:
            self._remove_group(group)
            encode_from = functools.lru_cache(1)(lambda first: _encode(Page(first, page.last, page.rows)))
            for key, after in group.waiting.items():
                # The reply also covers the events for other names that were skipped while the watcher waited.
                # Otherwise the client would report them as a gap.
                first = after + 1 if page.first == group.seen + 1 else page.first
                self._due.append((key, self._waiting[key][0], functools.partial(encode_from, first)))
            self.events_added()
            return
        group.seen = page.last
        if page.last + 1 == self._events.next:
            self._groups.move_to_end((group.prefix, group.extended))
