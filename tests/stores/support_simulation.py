"""Several processes and one store in virtual time. The processes run the real rules, tasks and timers.

Messages get lost or come late, processes stand still or are cut off, and their clocks run up to 0.5 % fast or slow.
An operator revokes leases. Each world has one more fault: see ``FAULTS``.
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any
from unittest import mock

from tenure.core.arguments import AcquireSpec
from tenure.core.errors import CoordinationError, FencedError, Unavailable, VersionConflictError
from tenure.core.held_leases import HeldLeases
from tenure.core.promises import Promises
from tenure.core.values import Outcome
from tenure.stores import FIRST_EPOCH, Document, Seen, lookup
from tenure.stores.holding import DefaultTimeout, Holding, StoreLease
from tenure.stores.rules.documents import Documents, Rule, Scan, decode
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.records import RecordWrite, record_in
from tenure.stores.rules.sweep import sweep
from tenure.stores.runner import StoreLoop, Task
from tenure.stores.store import Read, Swap
from tests.history import checker
from tests.history.calls import read_calls, read_holds
from tests.history.record_checker import check_records
from tests.history.recorder import Recorder

FAULTS = ("store's clock", "client's clock", "store forgets", "sweep")
START = 1_800_000_000.0
GRACE_S = 2.0
LENGTH_S = 25.0
# By name, the ``max_leaders`` that callers choose from.
NAMES = {"one": (1,), "group": (1, 2, 2, 3)}
# These limits are smaller than in the product, so that a short history reaches them.
SHRUNK = {"names.EVENTS_KEPT": 1, "sweep.IDLE_S": 1.5, "leases.CONFIRM_S": 0.7, "documents.READING_S": 0.7}

Program = Generator[Any, Any, None]
"""Yields seconds to sleep or a task to wait for, and gets the task's value or error."""


@dataclass
class Timer:
    work: Callable[[], object]
    cancelled: bool = False

    def cancel(self) -> None:
        self.cancelled = True


class World:
    """The store, the network and the history of one seed."""

    def __init__(self, seed: int, fault: str) -> None:
        self.random = random.Random(seed)
        self.now = self.store_ahead = 0.0
        self.epoch = FIRST_EPOCH
        self.documents: dict[str, Document] = {}
        self.earlier: list[dict[str, Document]] = [{}]
        self.history = Recorder(lambda: self.now)
        # When a record was written, and under which token.
        self.landed: list[tuple[float, int]] = []
        # By token, when a forced revocation was first written. Its holder may work on until it hears of that.
        self.forced: dict[int, float] = {}
        self.force = self.random.random() < 0.5
        self.told: set[int] = set()
        self.wrong: list[str] = []
        self.fault = fault
        self._queue: list[tuple[float, int, Timer]] = []
        self._order = itertools.count()
        self.processes = [Process(self, f"p{number}") for number in range(3)]

    def at(self, delay_s: float, work: Callable[[], object]) -> Timer:
        timer = Timer(work)
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), timer))
        return timer

    def run(self) -> list[str]:
        """Returns what is wrong."""
        for process in (*self.processes, self.processes[0]):
            process.follow(process.program())
        self.processes[1].follow(self.processes[1].operator())
        for _ in range(8):
            self.at(self.random.uniform(0, LENGTH_S), self._disturb)
        with contextlib.ExitStack() as stack:
            for limit, value in SHRUNK.items():
                if self.fault == "sweep" or limit == "names.EVENTS_KEPT":
                    stack.enter_context(mock.patch(f"tenure.stores.rules.{limit}", value))
            while self._queue and self.now < LENGTH_S:
                self.now, _, timer = heapq.heappop(self._queue)
                if not timer.cancelled:
                    timer.work()
        return self._judge()

    def _disturb(self) -> None:
        draw, process = self.random, self.random.choice(self.processes)
        if draw.random() < 0.6:
            setattr(
                draw.choice(self.processes),
                draw.choice(("frozen_until", "cut_off_until")),
                self.now + draw.uniform(0.5, 6),
            )
        if self.fault == "store's clock":
            self.store_ahead = draw.choice((-3600, -5, 5, 3600))
        elif self.fault == "client's clock":
            process.wall_ahead = draw.choice((-3600, -5, 5, 3600))
        elif self.fault == "store forgets" and draw.random() < 0.4:
            self.forget()

    def forget(self) -> None:
        """The store loses all writes, the last ones, or none."""
        left = self.random.choice([{}, self.random.choice(self.earlier[-8:]), self.documents])
        self.documents, self.epoch = dict(left), f"epoch {self.now}"

    def _delay_s(self) -> float:
        return self.random.uniform(0.5, 5) if self.random.random() < 0.03 else self.random.uniform(0.001, 0.03)

    def send(self, process: Process, request: Read | Swap | Scan, answer: Callable[[Any], object]) -> None:
        def arrive() -> None:
            result: object
            if isinstance(request, Scan):
                result = {key: self._seen(key) for key in self.documents if key.startswith(request.prefix)}, None
            else:
                result = self._seen(request.key) if isinstance(request, Read) else self._swap(*request)
            if self.fault == "sweep" and self.random.random() < 0.03:
                process.frozen_until = self.now + self.random.uniform(3, 8)
            if self.random.random() > 0.02:
                process.call_later(self._delay_s(), answer, result)

        if self.now >= process.cut_off_until and self.random.random() > 0.02:
            self.at(self._delay_s(), arrive)

    def _seen(self, key: str) -> Seen:
        found, now = self.documents.get(key), START + self.now + self.store_ahead
        return Seen(None, None, now, self.epoch) if found is None else Seen(found.value, found.id, now, self.epoch)

    def _swap(self, key: str, version: object, new: Document | None) -> tuple[bool, Seen]:
        before = self._seen(key)
        if before.version != version:
            return False, before
        self.earlier.append(dict(self.documents))
        if new is None:
            del self.documents[key]
        else:
            self.documents[key] = new
            self._watch(decode(key, before), decode(key, self._seen(key)))
        return True, self._seen(key)

    def _watch(self, before: dict[str, Any], body: dict[str, Any]) -> None:
        if body.get("version") != before.get("version"):
            self.landed.append((self.now, body["by"]))
        holders = {each["token"]: each["slot"] for each in body.get("holders", ())}
        if body.get("revocations") != before.get("revocations"):
            for each in before.get("holders", ()):
                if each["token"] not in holders and self.force:
                    self.forced.setdefault(each["token"], self.now)
        slots = [slot for token, slot in holders.items() if token in self.told]
        if len(slots) > len(set(slots)):
            self.wrong.append(f"at {self.now:.4f} the store confirmed two holders of one slot: {holders}")

    def _judge(self) -> list[str]:
        events = self.history.events
        calls, wrong = read_calls(events), self.wrong
        for name in NAMES:
            holds, twice = read_holds({number: call for number, call in calls.items() if call.names == [name]}, events)
            ordered = [holds[token] for token in sorted(holds)]
            for hold in ordered:
                hold.held_at = min(hold.held_at, self.forced.get(hold.token, hold.held_at))
            wrong += twice + checker.tokens_rise(ordered) + checker.exclusive(ordered) + checker.handles_keep(ordered)
            if name == "one" and self.fault != "store forgets":
                wrong += check_records(calls.values())
                late = [
                    (at, token)
                    for at, token in self.landed
                    for hold in ordered
                    if hold.token > token and hold.told < at
                ]
                wrong += [
                    f"a write under token {token} landed at {at:.4f}, after its successor had begun"
                    for at, token in late
                ]
        return wrong

    @property
    def grants(self) -> int:
        return sum("grants" in event for event in self.history.events)


class Loop(StoreLoop):
    process: Process

    def send(self, task: Task[Any], request: Any, timeout_s: float) -> None:
        self.process.world.send(self.process, request, functools.partial(self._answered, task, request))


@dataclass
class Waiter:
    go_on: Callable[[Any], object]
    reads = False

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        assert error is None or isinstance(error, CoordinationError), error
        self.go_on(error or value)
        return True


class Process:
    """One process: its clocks and timers, and the program that it runs."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name, self.random = world, name, world.random
        self.rate = self.random.uniform(0.995, 1.005)
        self.wall_ahead = self.frozen_until = self.cut_off_until = 0.0
        self.loop = loop = Loop(self, lookup.find("memory:"))  # type: ignore[arg-type]
        loop.process, loop.promises = self, Promises("simulation")
        self.documents = Documents(self.clock, self.wall, self.entropy, 0.0, True)
        self.rules = LeaseRules(self.documents, Grace(self.documents, GRACE_S))
        self.holding = Holding(loop, HeldLeases(loop), self.rules, DefaultTimeout(self.random.choice((1.0, 5.0))))
        loop.listeners = (self.holding.held,)

    def clock(self) -> float:
        return 1000 + self.world.now * self.rate

    def wall(self) -> float:
        return START + self.world.now + self.wall_ahead

    def entropy(self, size: int) -> bytes:
        return self.random.randbytes(size)

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> Timer:
        def due() -> None:
            if self.world.now < self.frozen_until:
                self.world.at(self.frozen_until - self.world.now, due)
            elif not timer.cancelled:
                fn(*args)

        timer = self.world.at(delay_s / self.rate + 1e-6, due)
        return timer

    def call_from_thread(self, fn: Callable[..., object], *args: object) -> None:
        self.call_later(0.0, fn, *args)

    def follow(self, program: Program, value: Any = None) -> None:
        step = program.send(value)
        if isinstance(step, float):
            self.call_later(step, self.follow, program)
        else:
            self.loop.start(step, Waiter(functools.partial(self.call_later, 0.0, self.follow, program)))

    def operator(self) -> Program:
        draw, world = self.random, self.world
        while True:
            yield draw.uniform(0.0, 1.0 if world.fault == "sweep" else 6.0)
            if world.fault == "sweep":
                yield Task(self.loop, "sweep", lambda _: sweep(self.rules), 1.0)
            else:
                if world.fault == "store forgets" and draw.random() < 0.3:
                    # The revoked holder may hear of nothing until the store has failed over.
                    draw.choice(world.processes).cut_off_until = world.now + 0.9
                    world.at(0.8, world.forget)
                yield self._revocation(draw.choice(list(NAMES)))

    def _revocation(self, name: str) -> Task[int]:
        revocation = self.documents.new_id()
        return Task(
            self.loop, "revoke", lambda _: self.rules.revoke(name, None, None, self.world.force, revocation), 1.0
        )

    def program(self) -> Program:
        draw, history, sweeps = self.random, self.world.history, self.world.fault == "sweep"
        while True:
            names = draw.choice((["one"], ["one"], ["one"], ["group"], ["group"], ["one", "group"]))
            most, lease_ms = draw.choice(NAMES[names[0]]), draw.choice((1000, 1000, 8000))
            wait_ms, min_ms = draw.choice((0, 20_000 if sweeps else 3000)), draw.choice((0, 0, 500))
            spec = AcquireSpec(
                tuple(map(str.encode, names)), lease_ms, wait_ms, most, min_ms, draw.random() < 0.6, b"", b"p", True
            )
            numbers = [history.call(self.name, "acquire", [name], max_leaders=most) for name in names]
            got = yield self.holding.acquire(spec, self.holding.timeout_s)
            if isinstance(got, list):
                for number, lease in zip(numbers, got, strict=True):
                    history.returned(number, "ok", grants=[[lease.shown, lease.slot, lease.token]])
                    self.world.told.add(lease.token)
                    self._look(lease)
                for lease in got:
                    yield from self._work(lease, draw.randint(0, 1 if sweeps else 3))
            yield draw.uniform(0.0, 4.0 if sweeps else 0.5)

    def _look(self, lease: StoreLease) -> None:
        """As a thread of the application would, also while the I/O thread stands still."""
        left = 0.0 if lease.reason else lease.deadline() - self.clock()
        self.world.history.look(self.name, lease.token, left > 0, left)
        if left > 0:
            self.world.at(min(0.2, max(left - 0.001, 0.002)), functools.partial(self._look, lease))

    def _work(self, lease: StoreLease, actions: int) -> Program:
        draw = self.random
        for _ in range(actions):
            yield draw.uniform(0.0, 1.5)
            if draw.random() < 0.2:
                yield self.holding.extend(lease, draw.choice((500, 4000)))
            elif lease.shown == "one":
                yield from self._write(lease)
        lease.give_back()
        if draw.random() < 0.15:
            # As if it had died.
            self.holding.held.remove(lease)
        else:
            yield self.holding.release(lease, Outcome.COMPLETED)

    def _write(self, lease: StoreLease) -> Program:
        def read(task: Task[Any]) -> Rule[Any]:
            return record_in(decode("r/key", (yield from self.documents.read("r/key"))))

        history, expected = self.world.history, None
        if self.random.random() < 0.3:
            number = history.call(self.name, "get", ["key"])
            found = yield Task(self.loop, "get", read, 1.0)
            if not isinstance(found, CoordinationError):
                expected = found.version if found else 0
                history.returned(number, "ok", version=expected, value=found and found.value.decode())
        write = RecordWrite("key", self.documents.new_id().encode(), lease.hold, expected, self.documents.new_id())
        number = history.call(
            self.name, "put", ["key"], value=(write.value or b"").decode(), expected=expected, token=lease.token
        )
        task = Task(self.loop, "put", lambda _: write.run(self.rules), self.holding.timeout_s)
        task.ended = lambda _: write.end()
        written = yield task
        if not isinstance(written, CoordinationError):
            history.returned(number, "ok", version=written.version)
        elif isinstance(written, (FencedError, VersionConflictError, Unavailable)):
            history.returned(number, "fail")
