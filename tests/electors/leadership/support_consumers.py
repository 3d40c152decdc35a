"""Consumers of a queue as people write them, and what their own record says about a change of leader.

They run in simulated time. Their threads are greenlets, which have no current task and cannot be cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import tenure
from tenure.electors.reports.step_downs import request_step_down
from tests.electors.leadership.support import NAME
from tests.electors.leadership.support_simulated import Service
from tests.simulation.elections.threads import Threads, simulated_threads

# In "wait_for", a few workers share a batch, and handle each message under ``asyncio.wait_for``.
Style = Literal["sequential", "gather", "return_exceptions", "TaskGroup", "wait_for", "pool"]
# In a "blocking" consumer, the leader's function is a plain ``def``.
Handler = Literal["coroutine", "to_thread", "blocking"]
# The first three have a ``pause``. A call handles one batch, or goes on until the queue is empty, which it never is.
Loop = Literal["one_batch", "drains", "drains_until_stop", "checks_stop", "ignores_stop"]
Handover = Literal["shutdown", "step_down"]
# In "left_behind", the outage first fails another task in the function's ``gather``, which leaves the loop running.
Loss = Literal["outage", "freeze", "left_behind"]

SHORT_S = 1
LONG_S = 15
FETCH_S = 0.5
BATCH_SIZE = 12
# Fewer than a batch needs, so some handlers begin while others are in the middle of their work.
POOL_SIZE = 8
WORKERS = 6
WARM_UP_S = 12
# Longer than the lease time.
OUTAGE_S = 15
# Longer than it takes to report a function that does not stop.
PATIENCE_S = 120


@dataclass(frozen=True)
class Consumer:
    """How a consumer is written. Each message takes up to ``step_s``.

    One that ``catches_all`` goes on after any exception. With "wait_for", it gives up the message that has raised.
    """

    style: Style
    handler: Handler
    loop: Loop
    catches_all: bool
    timeout: int | None
    step_s: int

    @property
    def pause(self) -> int | None:
        return None if self.loop in ("checks_stop", "ignores_stop") else 1

    @property
    def takes_stop(self) -> bool:
        return self.loop not in ("one_batch", "drains")

    @property
    def checks_stop(self) -> bool:
        return self.loop in ("drains_until_stop", "checks_stop")

    @property
    def never_returns(self) -> bool:
        return self.loop in ("drains", "ignores_stop")

    def __str__(self) -> str:
        catch_all, timeout = "catch_all" * self.catches_all, "timeout" * bool(self.timeout)
        step = "long" if self.step_s == LONG_S else "short"
        return "-".join(filter(None, (self.style, self.handler, self.loop, catch_all, timeout, step)))


@dataclass
class Queue:
    """An endless backlog, which delivers each message again until it is acknowledged."""

    sent: set[int] = field(default_factory=set)
    acknowledged: set[int] = field(default_factory=set)

    def fetch(self, count: int) -> list[int]:
        waiting = (each for each in itertools.count() if each not in self.acknowledged)
        return list(itertools.islice(waiting, count))

    def acknowledge(self, batch: list[int], results: list[Any]) -> None:
        self.acknowledged.update(
            message for message, result in zip(batch, results, strict=True) if not isinstance(result, Exception)
        )


class Executor:
    """Like ``ThreadPoolExecutor``, but each job gets a copy of the context, which its heartbeats need."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._jobs: deque[tuple[Future[None], Callable[[], None]]] = deque()
        self._busy = 0

    def submit(self, function: Callable[[int], None], message: int) -> Future[None]:
        future: Future[None] = Future()
        self._jobs.append((future, partial(contextvars.copy_context().run, function, message)))
        if self._busy < POOL_SIZE:
            self._busy += 1
            self._threads.start(self._work)
        return future

    def _work(self) -> None:
        while self._jobs:
            future, job = self._jobs.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job())
                except (Exception, asyncio.CancelledError) as error:
                    future.set_exception(error)
        self._busy -= 1


def exception_of(future: Future[None]) -> BaseException | None:
    """Like ``future.exception()``, whose wait is not simulated."""
    done = threading.Event()
    future.add_done_callback(lambda _: done.set())
    done.wait()
    return future.exception()


class ConsumerProcess:
    """A process that runs the consumer as a leader.

    Attributes:
        active_at: the times at which a handler began or finished its message.
        sent_at: the times at which a handler finished its message.
        fetched_at: when it last got a batch.
        calls: how many of its loops are running.
        has_other_task: the function runs its loop in a ``gather``, beside a task that fails in an outage.
    """

    def __init__(self, service: Service, consumer: Consumer, queue: Queue) -> None:
        self.process, self._coordinator = service.connect(f"host-{len(service.processes)}")
        self.threads = Threads(self.process)
        self.active_at: list[float] = []
        self.sent_at: list[float] = []
        self.has_other_task = False
        self.fetched_at = 0.0
        self.calls = 0
        self._consumer = consumer
        self._queue = queue
        self._timeline = service.timeline
        self._executor = Executor(self.threads)
        self._leader: Any = None

    def start(self) -> None:
        consumer = self._consumer
        options: dict[str, Any] = {"pause": consumer.pause, "timeout": consumer.timeout}
        work: Any = self._consume_blocking if consumer.handler == "blocking" else self._run
        function = work if consumer.takes_stop else partial(work, None)
        if consumer.handler == "blocking":
            self._leader = tenure.leader(self._coordinator, NAME, **options)(function)
            self.threads.start(self._leader.start)
        else:
            self._leader = tenure.aio.leader(self._coordinator, NAME, **options)(function)
            self.process.call_soon(self._leader.start)

    def close(self) -> None:
        if self._consumer.handler == "blocking":
            self.threads.start(self._leader.close)
        else:
            self.process.spawn(self._leader.close())

    # What both kinds of function have in common.

    def _rounds(self, stop: Any) -> Iterator[None]:
        if self._consumer.loop == "one_batch":
            yield
            return
        while not (self._consumer.checks_stop and stop.is_set()):
            yield

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        self.calls += 1
        try:
            yield
        finally:
            self.calls -= 1

    def _catch_all(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.suppress(Exception) if self._consumer.catches_all else contextlib.nullcontext()

    def _fetch(self) -> list[int]:
        self.fetched_at = self._timeline.now
        return self._queue.fetch(1 if self._consumer.style == "sequential" else BATCH_SIZE)

    def _begin(self, message: int) -> float:
        """Return how long the message takes."""
        tenure.heartbeat()
        self.active_at.append(self._timeline.now)
        return self._consumer.step_s * (1 - message % 4 / 20)

    def _finish(self, message: int) -> None:
        self._queue.sent.add(message)
        self.sent_at.append(self._timeline.now)
        self.active_at.append(self._timeline.now)

    def _handle_blocking(self, message: int) -> None:
        self.threads.sleep(self._begin(message))
        self._finish(message)

    # The blocking function.

    def _consume_blocking(self, stop: threading.Event | None) -> None:
        with self._counted():
            for _ in self._rounds(stop):
                with self._catch_all():
                    self.threads.sleep(FETCH_S)
                    batch = self._fetch()
                    self._queue.acknowledge(batch, self._handle_batch_blocking(batch))

    def _handle_batch_blocking(self, batch: list[int]) -> list[Any]:
        if self._consumer.style == "pool":
            futures = [self._executor.submit(self._handle_blocking, each) for each in batch]
            return [exception_of(each) for each in futures]
        return list(map(self._handle_blocking, batch))

    # The coroutine function.

    async def _run(self, stop: tenure.aio.StopEvent | None) -> None:
        if self.has_other_task:
            loop = asyncio.create_task(self._consume(stop))
            await asyncio.gather(loop, self._fail_in_outage(loop))
        else:
            await self._consume(stop)

    async def _fail_in_outage(self, loop: asyncio.Task[None]) -> None:
        while not loop.done():
            if self._timeline.now < self.process.cut_off_until:
                raise ConnectionError("the database does not answer")
            await asyncio.sleep(0.1)

    async def _consume(self, stop: tenure.aio.StopEvent | None) -> None:
        with self._counted():
            for _ in self._rounds(stop):
                with self._catch_all():
                    await asyncio.sleep(FETCH_S)
                    batch = self._fetch()
                    self._queue.acknowledge(batch, await self._handle_batch(batch))

    async def _handle_batch(self, batch: list[int]) -> list[Any]:
        style = self._consumer.style
        if style == "sequential":
            for each in batch:
                await self._handle(each)
        elif style == "wait_for":
            messages = iter(batch)
            await asyncio.gather(*(self._handle_each(messages) for _ in range(WORKERS)))
        elif sys.version_info >= (3, 11) and style == "TaskGroup":
            async with asyncio.TaskGroup() as group:
                for each in batch:
                    group.create_task(self._handle(each))
        else:
            return await asyncio.gather(*map(self._handle, batch), return_exceptions=style == "return_exceptions")
        return [None] * len(batch)

    async def _handle_each(self, messages: Iterator[int]) -> None:
        for message in messages:
            with self._catch_all():
                await asyncio.wait_for(self._handle(message), 60)
            self._queue.acknowledged.add(message)

    async def _handle(self, message: int) -> None:
        if self._consumer.handler == "to_thread":
            await asyncio.wrap_future(self._executor.submit(self._handle_blocking, message))
        else:
            await asyncio.sleep(self._begin(message))
            self._finish(message)


@dataclass(frozen=True)
class Outcome:
    """What became of a change of leader.

    Attributes:
        unsent: how many messages were acknowledged and never sent.
        overlaps: the old leader began or finished a message after the new one had begun.
        late_writes: how many messages the old leader finished after the new one had begun.
        moved_after_s: when the new leader began its first message, or None if it never did.
        still_runs: the old leader's loop has not ended.
        problems: the kinds that the health check has reported.
    """

    unsent: int
    overlaps: bool
    late_writes: int
    moved_after_s: float | None
    still_runs: bool
    problems: set[str]


def play(consumer: Consumer, change: Handover | Loss, after_s: float = 0.2) -> Outcome:
    """Let the consumer work for a while, and begin the change ``after_s`` into a batch."""
    service, queue = Service(), Queue()
    old, new = ConsumerProcess(service, consumer, queue), ConsumerProcess(service, consumer, queue)
    old.has_other_task = change == "left_behind"
    with contextlib.ExitStack() as stack:
        if consumer.handler == "blocking":
            stack.enter_context(simulated_threads({each.process: each.threads for each in (old, new)}))
        stack.callback(service.close)
        for each in (old, new):
            stack.callback(each.threads.dispose)
            each.start()
            service.wait(1)
        while old.fetched_at < WARM_UP_S:
            service.wait(0.1)
        service.wait(after_s)
        assert queue.acknowledged
        assert not new.active_at

        began_at = service.timeline.now
        if change == "shutdown":
            old.close()
        elif change == "step_down":
            service.do(request_step_down(service.coordinator, NAME))
        elif change == "freeze":
            old.process.freeze(OUTAGE_S)
        else:
            old.process.cut_off_until = began_at + OUTAGE_S

        problems: set[str] = set()
        while not problems and service.timeline.now < began_at + PATIENCE_S:
            service.wait(5)
            problems.update(service.problems())
            if new.active_at and not old.calls:
                break
        # Handlers that were left behind get the time to finish.
        service.wait(consumer.step_s + 1)
        assert not service.timeline.crashes
        return Outcome(
            unsent=len(queue.acknowledged - queue.sent),
            overlaps=bool(new.active_at) and old.active_at[-1] > new.active_at[0],
            late_writes=sum(each > new.active_at[0] for each in old.sent_at) if new.active_at else 0,
            moved_after_s=new.active_at[0] - began_at if new.active_at else None,
            still_runs=old.calls > 0,
            problems=problems | set(service.problems()),
        )
