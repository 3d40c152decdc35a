"""A minimal in-memory backend that satisfies the contract but has no watches.

Tokens are counted from 1 for each name, and waiting clients poll. Running the contract tests against this backend shows
that the library does not rely on guarantees that only Raft provides.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

from tenure._coordinator import Coordinator
from tenure.core.api.lease import begin_release
from tenure.core.arguments import AcquireSpec, read_metadata
from tenure.core.backend import TIMEOUT_S, Backend, Subscriber, Wait, Write
from tenure.core.facts import BackendFacts
from tenure.core.held_leases import HeldLeases
from tenure.core.index import Indexed, Taken, Want
from tenure.core.lease_state import LeaseState, local_deadline
from tenure.core.pause import TimedPause
from tenure.core.promises import Promises
from tenure.core.values import Extended, LeaderGroupState, LeaderInfo, LeaseInfo, NotHeld, Outcome, Record
from tenure.runtime.call_loop import CallLoop
from tenure.runtime.env import LoopEnv, default_node_id
from tenure.runtime.errors import CoordinationError, LossReason, closing_error, fenced_error, lost_error, version_error
from tenure.runtime.io_thread import IoThread
from tenure.runtime.waiters import Awaited
from tenure.stores.index import MemoryIndex

POLL_S = 0.005
_WAITING = object()


@dataclass
class Slot:
    lease: LeaseState
    spec: AcquireSpec
    granted_at: float
    until: float
    live: bool = True
    revoked: bool = False


class Step(Awaited):
    """A call that runs a function on the I/O loop, and retries it for as long as it returns ``_WAITING``."""

    def __init__(self, loop: CallLoop, work: Callable[[], Any], undo: Callable[[Any], object] | None = None) -> None:
        self._loop, self._work, self._undo = loop, work, undo
        self._value: Any = None

    def begin(self) -> None:
        if self._undo is not None and self._loop.closing:
            self.on_stopped()
        if self._undo is not None and self.waiter is None:
            return
        try:
            value = self._work()
        except CoordinationError as error:
            self.finish(None, error)
            return
        if value is _WAITING:
            self._loop.call_later(POLL_S, self.begin)
        else:
            self._value = value
            self.finish(value)

    def give_up(self) -> None:
        self.waiter = None
        if self._undo is not None and self._value:
            self._undo(self._value)

    def on_stopped(self) -> None:
        self.finish(None, closing_error("the call"))


class PlainBackend(Backend):
    promises = Promises("a plain backend")
    carries_messages = True

    def __init__(self) -> None:
        io = IoThread("tenure-plain", LoopEnv)
        loop = CallLoop(io.env)
        super().__init__(loop, HeldLeases(loop), timeout_s=TIMEOUT_S, node_id=default_node_id(), io=io)
        loop.listeners = (self.held,)
        self._slots: defaultdict[bytes, dict[int, Slot]] = defaultdict(dict)
        self._counters: defaultdict[object, itertools.count[int]] = defaultdict(lambda: itertools.count(1))
        self._records: dict[bytes, tuple[Record, bytes]] = {}
        self._index = MemoryIndex()
        self._subscribers: list[Callable[[str], object]] = []
        self._woken: list[Callable[[str], object]] = []

    def _taken(self, name: bytes) -> dict[int, Slot]:
        self._slots[name] = {
            number: slot for number, slot in sorted(self._slots[name].items()) if slot.until > self.loop.clock()
        }
        return self._slots[name]

    def _slot_of(self, lease: LeaseState) -> Slot | None:
        slot = self._taken(lease.name).get(lease.slot)
        return slot if slot is not None and slot.live and slot.lease.token == lease.token else None

    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Step:
        until = self.loop.clock() + spec.wait_ms / 1000

        def grant_all() -> object:
            for taken in map(self._taken, spec.names):
                if len(taken) >= min([spec.max_leaders, *(slot.spec.max_leaders for slot in taken.values())]):
                    return _WAITING if self.loop.clock() < until else None
            return [grant(name) for name in spec.names]

        def grant(name: bytes) -> LeaseState:
            taken = self._taken(name)
            now = self.loop.clock()
            number = next(number for number in itertools.count() if number not in taken)
            lease = LeaseState(
                self.held, name, b"", next(self._counters[name]), number, spec.node_id, spec.lease_ms, spec.auto_extend
            )
            taken[number] = Slot(lease, spec, now, now)
            self._prolong(taken[number], spec.lease_ms)
            if spec.auto_extend:
                lease.renew = lambda: self._extend(lease, spec.lease_ms)
            self.held.add(lease, None)
            return lease

        return Step(
            self.loop,
            grant_all,
            lambda leases: [begin_release(self, each, Outcome.NOT_STARTED, None) for each in leases],
        )

    def _prolong(self, slot: Slot, lease_ms: int) -> None:
        now = self.loop.clock()
        slot.until = max(slot.until, now + lease_ms / 1000)
        slot.lease.prolong(local_deadline(now, lease_ms))

    def _extend(self, lease: LeaseState, lease_ms: int) -> Extended | NotHeld:
        slot = self._slot_of(lease)
        if slot is None or lease.can_forget():
            return NotHeld()
        self._prolong(slot, lease_ms)
        return NotHeld() if lease.reason else Extended(lease.remaining())

    def extend(self, lease: LeaseState, lease_ms: int) -> Step:
        return Step(self.loop, lambda: self._extend(lease, lease_ms))

    def verify(self, lease: LeaseState) -> Step:
        def check() -> None:
            if lease.over() and lease.reason:
                raise lost_error(lease.shown, lease.token, lease.reason, lease.detail)

        return Step(self.loop, check)

    def release(self, lease: LeaseState, until: float, outcome: Outcome) -> Step:
        def free() -> bool:
            self.held.remove(lease)
            if slot := self._slot_of(lease):
                slot.live, slot.until = (
                    False,
                    0.0 if outcome is Outcome.NOT_STARTED else slot.granted_at + slot.spec.min_ms / 1000,
                )
            return slot is not None

        return Step(self.loop, free)

    def _infos(self, name: bytes) -> list[LeaseInfo]:
        now = self.loop.clock()
        return [
            LeaseInfo(
                name.decode(), number, slot.lease.token, slot.spec.node_id.decode(), slot.until - now,
                now - slot.granted_at, slot.spec.lease_ms / 1000, slot.spec.max_leaders, 0, slot.revoked,
                read_metadata(slot.spec.metadata),
            )
            for number, slot in self._taken(name).items()
            if slot.live
        ]  # fmt: skip

    def state(self, name: bytes, consistent: bool, timeout_s: float) -> Step:
        def read_state() -> LeaderGroupState:
            now = datetime.now(timezone.utc)
            leaders = tuple(
                LeaderInfo(
                    each.node_id,
                    each.token,
                    each.slot,
                    now - timedelta(seconds=each.age),
                    each.expires_in,
                    each.metadata,
                )
                for each in self._infos(name)
            )
            limit = min((slot.spec.max_leaders for slot in self._slots[name].values()), default=None)
            free = None if limit is None else max(0, limit - len(self._slots[name]))
            return LeaderGroupState(name.decode(), name.decode(), limit, len(leaders), free, leaders, 0)

        return Step(self.loop, read_state)

    def lease_changed(self, name: bytes, after: int | None, until: float) -> TimedPause:
        return TimedPause(self.loop, min(until, self.loop.clock() + 0.05))

    def leases(self, prefix: bytes, cursor: Any, timeout_s: float) -> Step:
        names = sorted(name for name in list(self._slots) if name.startswith(prefix))
        return Step(self.loop, lambda: ([each for name in names for each in self._infos(name)], None))

    def revoke(self, name: bytes, slot: int | None, token: int | None, force: bool, timeout_s: float) -> Step:
        def end() -> int:
            chosen = [
                each
                for number, each in self._taken(name).items()
                if slot in (None, number) and token in (None, each.lease.token)
            ]
            found = [each for each in chosen if each.live and (force or not each.revoked)]
            for each in found:
                each.revoked, each.until = True, 0.0 if force else each.until
                self.held.lose(each.lease, LossReason.REVOKED)
            return len(found)

        return Step(self.loop, end)

    def read_record(self, key: bytes, timeout_s: float) -> Step:
        return Step(self.loop, lambda: self._records.get(key, (None,))[0])

    def write_record(self, write: Write, timeout_s: float) -> Step:
        def store() -> Record | bool:
            key, value, lease, expected = write[:4]
            found, bound = self._records.get(key, (None, b""))
            if (bound and (lease is None or lease.name != bound)) or (lease and not self._slot_of(lease)):
                raise fenced_error(
                    key.decode(), bound.decode(), lease.shown if lease else "", lease.token if lease else 0, expected
                )
            if expected not in (None, found.version if found else 0):
                raise version_error(key.decode(), expected or 0, found.version if found else 0)
            self._index.place(key.decode(), write.position)
            self._publish(self._subscribers, write.message)
            self._publish(self._woken, write.position.wakes if write.position else "")
            if value is None:
                return self._records.pop(key, None) is not None
            record = Record(value, next(self._counters["record", key]), lease.token if lease else None)
            self._records[key] = (record, lease.name if lease else b"")
            return record

        return Step(self.loop, store)

    def records(self, prefix: bytes, cursor: Any, timeout_s: float) -> Step:
        return Step(
            self.loop,
            lambda: ([(key.decode(), each[0]) for key, each in self._records.items() if key.startswith(prefix)], None),
        )

    def take(self, wants: Sequence[Want], timeout_s: float) -> Step:
        def answer(want: Want) -> Taken:
            keys, next_in_s = self._index.take(want, self.loop.clock())
            return Taken([(key, self._records[key.encode()][0]) for key in keys], next_in_s)

        return Step(self.loop, lambda: [answer(want) for want in wants])

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout_s: float, level: int = 0) -> Step:
        def page() -> list[Indexed]:
            entries = self._index.listed(prefix, after, limit)
            return [Indexed(*each[:3], self._records[each.key.encode()][0]) for each in entries]

        return Step(self.loop, page)

    def queue_sizes(self, prefix: str, timeout_s: float) -> Step:
        return Step(self.loop, lambda: self._index.sizes(prefix))

    def subscribe(self, on_wake: Subscriber, on_message: Subscriber | None = None) -> Callable[[], object]:
        receiver = on_message or (lambda _: None)
        self._woken.append(on_wake)
        self._subscribers.append(receiver)

        def unsubscribe() -> None:
            self._woken.remove(on_wake)
            self._subscribers.remove(receiver)

        return unsubscribe

    def losses(self, timeout_s: float) -> Step:
        return Step(self.loop, tuple)

    async def lease_history(self, name: bytes, timeout_s: float, wait: Wait) -> list[Any]:
        return []

    def _watch(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError("mark this test as needing watches")

    newest_event = events = record_feed = _watch

    def _publish(self, callbacks: list[Callable[[str], object]], text: str) -> None:
        for callback in callbacks if text else ():
            self.loop.post(callback, text)

    def ready(self, timeout_s: float) -> Step:
        return Step(self.loop, lambda: True)

    async def facts(self, timeout_s: float, wait: Wait) -> BackendFacts:
        await wait(self.ready(timeout_s))
        return BackendFacts(self.loop.wall())


def plain() -> Coordinator:
    return Coordinator(PlainBackend())
