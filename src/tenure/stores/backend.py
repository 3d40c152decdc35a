"""The ``Backend`` implementation for stores such as PostgreSQL and Redis.

Each operation is a generator from the ``rules`` package, and is run by a ``Task``.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from tenure.core.arguments import AcquireSpec
from tenure.core.backend import (
    Backend,
    EventPage,
    Grants,
    Loss,
    Outbox,
    OutboxAccess,
    Page,
    Subscriber,
    Wait,
    WatchFeed,
    Write,
)
from tenure.core.facts import BackendFacts
from tenure.core.held_leases import HeldLeases
from tenure.core.index import NUMBER_MAX, Indexed, Position, QueueSize, Taken, Want
from tenure.core.lease_state import LeaseState
from tenure.core.promises import Promises
from tenure.core.values import (
    ExtendOutcome,
    LeaderGroupState,
    LeaseInfo,
    LeasePeriod,
    Outcome,
    Record,
)
from tenure.runtime.call_loop import Call
from tenure.runtime.env import LoopEnv, boot_id, default_node_id
from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable
from tenure.runtime.io_thread import IoThread
from tenure.stores.holding import DefaultTimeout, Holding
from tenure.stores.lookup import Target
from tenure.stores.monitor import Monitor
from tenure.stores.rules.bodies import Body, NameBody
from tenure.stores.rules.documents import ROOT, Documents, Draft
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.records import read_record
from tenure.stores.rules.requests import CountQueues, OutboxCall, Rule
from tenure.stores.rules.sweep import IDLE_S, Sweep
from tenure.stores.runner import StoreLoop
from tenure.stores.tasks import Task
from tenure.stores.views import StoreRecordFeed, Views

POLL_INTERVAL_S: Final = 5.0
WATCH_EVERY_S: Final = 1.0
FIRST_SWEEP_S: Final = 5.0
# Leaving the waiting lists is only a courtesy, so it must not hold up closing for long.
LEAVE_LISTS_S: Final = 1.0
# The client that a write has woken may be frozen. If the record is still free after this long, another one is woken.
WAKE_AGAIN_S: Final = 0.5
# A woken worker keeps looking at the outbox, so it also finds the rows that are inserted during this pause.
OUTBOX_WAKE_PAUSE_S: Final = 0.025
# The document that the health check writes, because a store that is full or read-only still answers reads.
PROBE: Final = "checked"

T = TypeVar("T")


def _sweep(holding: Holding) -> None:
    loop = holding.loop
    if not loop.closing:
        sweep = Sweep(holding.rules, has_index=loop.has_index)
        task = holding.spawn("sweep", lambda _: sweep.run(), float("inf"))
        task.background = True
        task.ended = lambda _: loop.call_later(IDLE_S * loop.random.uniform(1.0, 1.2), _sweep, holding)


def outbox_access(loop: StoreLoop, table: Outbox) -> OutboxAccess:
    def rule(method: Callable[[float], Any]) -> Rule[Any]:
        return (yield OutboxCall(method))

    def call(method: Callable[[float], Any], timeout_s: float) -> Task[Any]:
        return Task(loop, "outbox", lambda _: rule(method), timeout_s)

    next_wake_at = -math.inf

    def wake() -> None:
        nonlocal next_wake_at
        if loop.clock() >= next_wake_at:
            next_wake_at = math.inf
            # This is no background task, so that a script's coordinator sends it before it closes.
            task = call(table.wake, POLL_INTERVAL_S)
            task.ended = pause
            task.begin()

    def pause(error: BaseException | None) -> None:
        nonlocal next_wake_at
        next_wake_at = loop.clock() + OUTBOX_WAKE_PAUSE_S

    return OutboxAccess(table, call, lambda: loop.post(wake))


class StoreBackend(Backend):
    """Provides leases and records on a store for one process. It connects on first use.

    Args:
        known: the store's guarantees from an earlier connection. Without them, the ``promises`` property makes
            conservative assumptions until the store has responded.
        loop: an existing event loop to run on, which the simulation tests use. By default the backend starts its own
            I/O thread.
    """

    loop: StoreLoop
    carries_messages = True

    def __init__(
        self,
        target: Target,
        timeout_s: float,
        known: Promises | None = None,
        loop: StoreLoop | None = None,
        node_id: str | None = None,
    ) -> None:
        io = None
        if loop is None:
            io = IoThread("tenure-io", LoopEnv)
            try:
                loop = StoreLoop(io.env, target, accepted=known is not None)
            except BaseException:
                io.stop()
                raise
        super().__init__(
            loop, HeldLeases(loop), timeout_s=DefaultTimeout(timeout_s), node_id=node_id or default_node_id(), io=io
        )
        self.address = target.address
        self._known = known or Promises(target.shown.partition(":")[0], loss="noticed", records="may_lose_writes")
        self.documents = Documents(
            loop,
            loop.store.clock_step,
            target.clocks,
            loop.store.reuses_versions,
            clock_source=lambda: loop.store.clock_source,
            boot_id=boot_id(),
        )
        if (table := loop.store.outbox()) is not None:
            self.outbox = outbox_access(loop, table)
        self.grace = Grace(self.documents, target.grace_s, lambda: loop.store.durability)
        self._rules = LeaseRules(self.documents, self.grace, loop.store.fences_transactions)
        self._holding = Holding(loop, self.held, self._rules, self.timeout_s)
        self._views = Views(self._rules)
        self._following: set[str] = set()
        self._monitor = Monitor(self._holding)
        # The last request for each waiting list that this client may be on.
        self._waiting: dict[str, Want] = {}
        loop.listeners = (self.held,)
        if not loop.store.reuses_versions:
            loop.post(loop.call_later, FIRST_SWEEP_S, _sweep, self._holding)

    @property
    def promises(self) -> Promises:  # type: ignore[override]
        self._monitor.refresh_if_stale()
        found = self.loop.promises or self._known
        return replace(
            found,
            grace=self.grace.grace_s if found.loss == "noticed" else 0.0,
            poll_interval=found.poll_interval or POLL_INTERVAL_S,
            namespace=self.loop.target.namespace,
        )

    def refuses_runs(self) -> str:
        if advice := self.loop.store.refuses_runs:
            # A refused submission sends no request, so nothing else may notice that the server has been corrected.
            self._monitor.refresh_if_stale()
        return advice

    def task(self, about: str, rule: Callable[[Task[T]], Rule[T]], timeout_s: float) -> Task[T]:
        return Task(self.loop, about, rule, timeout_s)

    # Methods that acquire, release and inspect leases.

    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        return self._holding.acquire(spec, timeout_s)

    def extend(self, lease: LeaseState, lease_ms: int) -> Call[ExtendOutcome]:
        return self._holding.extend(lease, lease_ms)

    def verify(self, lease: LeaseState) -> Call[None]:
        return self._holding.verify(lease)

    def release(self, lease: LeaseState, until: float, outcome: Outcome) -> Call[bool]:
        return self._holding.release(lease, outcome)

    def revoke(self, name: bytes, slot: int | None, token: int | None, force: bool, timeout_s: float) -> Call[int]:
        return self._holding.revoke(name.decode(), slot, token, force, timeout_s)

    def state(self, name: bytes, consistent: bool, timeout_s: float) -> Call[LeaderGroupState]:
        return self.task(f"state of {name.decode()!r}", lambda _: self._views.state(name.decode()), timeout_s)

    def leases(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[LeaseInfo]]:
        return self.task("leases", functools.partial(self._views.leases, prefix.decode()), timeout_s)

    async def watch_needed_s(self, name: bytes, timeout_s: float, wait: Wait) -> float:
        text = name.decode()
        body: NameBody = await wait(self.task(f"state of {text!r}", lambda _: self._views.body(text), timeout_s))
        return max((each.stamp.seconds for each in body.holders if self.documents.is_in_margin(each)), default=0.0)

    async def lease_history(self, name: bytes, timeout_s: float, wait: Wait) -> list[LeasePeriod]:
        return await wait(self.task("lease_history", lambda _: self._views.history(name.decode()), timeout_s))

    def ready(self, timeout_s: float) -> Call[bool]:
        def rule(task: Task[bool]) -> Rule[bool]:
            yield from self.documents.read(ROOT)
            return not (yield from self.grace.left())

        return self.task("connect", rule, timeout_s)

    async def facts(self, timeout_s: float, wait: Wait) -> BackendFacts:
        def rule(task: Task[BackendFacts]) -> Rule[BackendFacts]:
            yield from self.documents.read(ROOT)
            grants_in_s = yield from self.grace.left()
            if self.loop.store.used:
                # The usage of a store that has a limit may be from long ago.
                yield from self._monitor.refresh()
            recovering = grants_in_s > 0 and not self.grace.store_is_new
            return BackendFacts(self.documents.store_time(), grants_in_s, self.loop.store.used, recovering=recovering)

        return await wait(self.task("connect", rule, timeout_s))

    async def write_error(self, timeout_s: float, wait: Wait) -> CoordinationError | None:
        def rule(task: Task[None]) -> Rule[None]:
            seen = yield from self.documents.read(PROBE)
            # If the version has changed, another check has just written, which is proof enough.
            yield from self.documents.swap(self.documents.write(PROBE, Draft(Body(), seen)))

        try:
            await wait(self.task("write", rule, timeout_s))
        except (Unavailable, Indeterminate) as error:
            return error
        return None

    # Methods that implement ``coordinator.records``.

    def read_record(self, key: bytes, timeout_s: float) -> Call[Record | None]:
        return self.task(f"get {key.decode()!r}", lambda _: read_record(self.documents, key.decode()), timeout_s)

    def write_record(self, write: Write, timeout_s: float) -> Call[Any]:
        return self._holding.write(write, timeout_s, self._woke)

    def records(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[tuple[str, Record]]]:
        return self.task("list", lambda _: self._views.records(prefix.decode(), cursor), timeout_s)

    # Support for jobs.

    def take(self, wants: Sequence[Want], timeout_s: float) -> Call[list[Taken]]:
        def rule(task: Task[list[Taken]]) -> Rule[list[Taken]]:
            # A client that cannot be woken must not use up the wake-ups of the others.
            can_wait = self.loop.listening and bool(self.loop.wake_subscribers)
            sent = tuple(want if can_wait else want._replace(wait=False) for want in wants)
            for want in sent:
                if want.name and want.wait and self.loop.store.keeps_waiting_lists:
                    self._waiting[want.name] = want
                else:
                    self._waiting.pop(want.name, None)
            answers = yield from self._views.take(sent)
            for want, taken in zip(sent, answers, strict=True):
                if 0 < want.limit == len(taken.records) and self._waiting.get(want.name) is want:
                    del self._waiting[want.name]
            return answers

        return self.task("take", rule, timeout_s)

    def _woke(self, position: Position) -> None:
        """Follow up on a write's wake-up. One check covers all the writes for a waiting list until then."""
        if self.loop.store.keeps_waiting_lists and position.wakes not in self._following:
            self._following.add(position.wakes)
            self.loop.call_later(WAKE_AGAIN_S, self._wake_again, position)

    def _wake_again(self, position: Position) -> None:
        queue, time, level, name = position

        def rule(task: Task[None]) -> Rule[None]:
            if name not in self._waiting:
                yield from self._views.take((Want(name, ((queue, time),), level, 0, wait=False),))
            # Waking another client would remove this client from the list, so it looks for itself.
            if name in self._waiting and self._waiting[name].level >= level:
                self.loop.announce("", name)

        self._following.remove(name)
        if not self.loop.closing:
            self._holding.spawn("take", rule).background = True

    def indexed(
        self, prefix: str, after: tuple[str, int, str], limit: int, timeout_s: float, level: int = NUMBER_MAX
    ) -> Call[list[Indexed]]:
        return self.task("list", lambda _: self._views.indexed(prefix, after, limit, level), timeout_s)

    def queue_sizes(self, prefix: str, timeout_s: float) -> Call[dict[str, QueueSize]]:
        def rule(task: Task[dict[str, QueueSize]]) -> Rule[dict[str, QueueSize]]:
            sizes: dict[str, QueueSize] = yield CountQueues(prefix)
            return sizes

        return self.task("count", rule, timeout_s)

    def subscribe(self, on_wake: Subscriber, on_message: Subscriber | None = None) -> Callable[[], object]:
        loop = self.loop
        subscription = object()
        loop.wake_subscribers[subscription] = on_wake
        if on_message is not None:
            loop.subscribers[subscription] = on_message
        if loop.promises is None:
            # Send a request now, because the notification listener only starts after the store's first response has
            # shown that it supports notifications.
            self._holding.spawn("connect", lambda _: self.documents.read(ROOT)).background = True
        loop.listen()

        def leave() -> None:
            loop.wake_subscribers.pop(subscription, None)
            loop.subscribers.pop(subscription, None)
            if self._waiting and not self.loop.wake_subscribers:
                self.take([want._replace(limit=0) for want in self._waiting.values()], LEAVE_LISTS_S).begin()

        return leave

    def is_woken_remotely(self) -> bool:
        return self.loop.receives_remote_messages()

    def server_wall(self) -> float | None:
        return self.documents.likely_store_time()

    def epoch_changes(self) -> int:
        return self.documents.epoch_changes

    def known_losses(self) -> tuple[Loss, ...] | None:
        return () if self.documents.epoch == "" else self.grace.known_losses()

    def losses(self, timeout_s: float) -> Call[tuple[Loss, ...]]:
        return self.task("losses", lambda _: self.grace.losses(), timeout_s)

    # Methods that watch leases and records for changes.

    @property
    def _watch_every_s(self) -> float:
        return min(WATCH_EVERY_S, self.promises.poll_interval)

    def _watching(self, rule: Callable[[Task[T]], Rule[T]]) -> Task[T]:
        task = Task(self.loop, "watch", rule, self.timeout_s, waits=True)
        task.ends_quietly = True
        return task

    def newest_event(self, timeout_s: float) -> Call[int]:
        return self.task("watch", self._views.newest, timeout_s)

    def events(self, prefix: bytes, after: int, extended: bool) -> Call[EventPage]:
        return self._watching(
            functools.partial(self._views.events, prefix.decode(), after, extended, self._watch_every_s)
        )

    def lease_changed(self, name: bytes, after: int | None, until: float) -> Call[int | None]:
        return self._holding.changed(name.decode(), after, until)

    def record_feed(self, prefix: bytes) -> WatchFeed[tuple[str, Record | None]]:
        def poll(known: dict[str, int], pause_s: float) -> Task[Any]:
            return self._watching(functools.partial(self._views.changes, prefix.decode(), known, pause_s))

        return StoreRecordFeed(poll, self._watch_every_s)
