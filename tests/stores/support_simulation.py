"""Several processes and one store in virtual time. The processes run the real rules, tasks and timers.

Messages get lost or come late, processes stand still or are cut off, and their clocks run up to 0.5 % fast or slow.
Each world has one more fault: see ``FAULTS``.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from tenure.core.arguments import AcquireSpec
from tenure.core.errors import CoordinationError, FencedError, Unavailable, VersionConflictError
from tenure.core.held_leases import HeldLeases
from tenure.core.promises import Promises
from tenure.core.values import Outcome
from tenure.stores import FIRST_EPOCH, Document, Seen, lookup
from tenure.stores.holding import DefaultTimeout, Holding, StoreLease
from tenure.stores.rules.documents import Documents, Read, Rule, Swap, decode
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.records import RecordWrite, record_in
from tenure.stores.runner import StoreLoop, Task
from tests.history import checker
from tests.history.calls import read_calls, read_holds
from tests.history.record_checker import check_records
from tests.history.recorder import Recorder

FAULTS = ("store's clock", "client's clock", "store forgets")
START = 1_800_000_000.0
GRACE_S = 2.0
LENGTH_S = 25.0
# By name, the ``max_leaders`` that callers choose from.
NAMES = {"one": (1,), "group": (1, 2, 2, 3)}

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
        for process in self.processes:
            process.follow(process.program())
        for _ in range(8):
            self.at(self.random.uniform(0, LENGTH_S), self._disturb)
        while self._queue and self.now < LENGTH_S:
            self.now, _, timer = heapq.heappop(self._queue)
            if not timer.cancelled:
                timer.work()
        return self._judge()

    def _disturb(self) -> None:
        draw, process = self.random, self.random.choice(self.processes)
        if draw.random() < 0.6:
            setattr(draw.choice(self.processes), draw.choice(("frozen_until", "cut_off_until")), self.now + draw.uniform(0.5, 6))
        if self.fault == "store's clock":
            self.store_ahead = draw.choice((-3600, -5, 5, 3600))
        elif self.fault == "client's clock":
            process.wall_ahead = draw.choice((-3600, -5, 5, 3600))
        elif draw.random() < 0.4:
            self.documents, self.epoch = dict(draw.choice([{}, *self.earlier[-8:]])), f"epoch {self.now}"

    def _delay_s(self) -> float:
        return self.random.uniform(0.5, 5) if self.random.random() < 0.03 else self.random.uniform(0.001, 0.03)

    def send(self, process: Process, request: Read | Swap, answer: Callable[[Any], object]) -> None:
        def arrive() -> None:
            result = self._seen(request.key) if isinstance(request, Read) else self._swap(*request)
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
        assert new is not None
        self.earlier.append(dict(self.documents))
        self.documents[key] = new
        if key.startswith("r/") and (body := decode(key, self._seen(key))).get("version") != decode(key, before).get("version"):
            self.landed.append((self.now, body["by"]))
        return True, self._seen(key)

    def _judge(self) -> list[str]:
        events = self.history.events
        calls, wrong = read_calls(events), []
        for name in NAMES:
            holds, twice = read_holds({number: call for number, call in calls.items() if call.names == [name]}, events)
            ordered = [holds[token] for token in sorted(holds)]
            wrong += twice + checker.tokens_rise(ordered) + checker.exclusive(ordered) + checker.handles_keep(ordered)
            if name == "one" and self.fault != "store forgets":
                wrong += check_records(calls.values())
                late = [(at, token) for at, token in self.landed for hold in ordered if hold.token > token and hold.told < at]
                wrong += [f"a write under token {token} landed at {at:.4f}, after its successor had begun" for at, token in late]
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

    def program(self) -> Program:
        draw, history = self.random, self.world.history
        while True:
            name = draw.choice(("one", "one", "group"))
            most, lease_ms, wait_ms = draw.choice(NAMES[name]), draw.choice((1000, 1000, 8000)), draw.choice((0, 3000))
            spec = AcquireSpec((name.encode(),), lease_ms, wait_ms, most, draw.choice((0, 0, 500)), draw.random() < 0.6, b"", b"p", True)
            number = history.call(self.name, "acquire", [name], max_leaders=most)
            task = self.holding.acquire(spec, self.holding.timeout_s)
            got = yield task
            if isinstance(got, list):
                history.returned(number, "ok", grants=[[name, got[0].slot, got[0].token]])
                self._look(got[0])
                yield from self._work(got[0])
            yield draw.uniform(0.0, 0.5)

    def _look(self, lease: StoreLease) -> None:
        """As a thread of the application would, also while the I/O thread stands still."""
        left = 0.0 if lease.reason else lease.deadline() - self.clock()
        self.world.history.look(self.name, lease.token, left > 0, left)
        if left > 0:
            self.world.at(min(0.2, max(left - 0.001, 0.002)), functools.partial(self._look, lease))

    def _work(self, lease: StoreLease) -> Program:
        draw = self.random
        for _ in range(draw.randint(0, 3)):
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
        number = history.call(self.name, "put", ["key"], value=(write.value or b"").decode(), expected=expected, token=lease.token)
        task = Task(self.loop, "put", lambda _: write.run(self.rules), self.holding.timeout_s)
        task.ended = lambda _: write.end()
        written = yield task
        if not isinstance(written, CoordinationError):
            history.returned(number, "ok", version=written.version)
        elif isinstance(written, (FencedError, VersionConflictError, Unavailable)):
            history.returned(number, "fail")
