"""Runs a job in the test's own thread, by a clock that the test moves, with crashes where the test wants them."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import math
import threading
from collections.abc import Coroutine, Iterator
from dataclasses import replace
from typing import Any, Final, Literal, TypeVar

from tenure.core.arguments import Seconds
from tenure.core.errors import UsageError
from tenure.core.jobs.ledger import Ledger
from tenure.core.jobs.runs import RunState
from tenure.core.limits import WAIT_MAX_S
from tenure.core.runtime.steps import without_loop
from tenure.jobs.decorator import AsyncJob, Job
from tenure.jobs.options import seconds
from tenure.testing._fake_coordinator import FakeCoordinator

T = TypeVar("T")
PLACES: Final = ("before", "after", "end")


class _Crashed(BaseException):
    """Stands for a kill: the job writes nothing after it."""


class Crash:
    """One crash of a run, for a ``JobDriver``.

    Args:
        when: ``"before"`` a step's call, ``"after"`` it but before its result is written, or at the ``"end"`` of the function. None: any.
        step: only at the step with this name.
        skip: let so many of those places pass first.

    Attributes:
        happened: where the run has crashed, such as ``"after charge"``. None: it has not.
    """

    def __init__(
        self, when: Literal["before", "after", "end"] | None = None, step: str | None = None, *, skip: int = 0
    ) -> None:
        if when is not None and when not in PLACES:
            raise UsageError(f"when={when!r} is not known", 'give "before", "after" or "end"')
        self._when, self._step, self._left = when, step, skip
        self.happened: str | None = None

    def _reach(self, when: str, step: str) -> None:
        if self.happened is None and self._when in (None, when) and self._step in (None, step):
            self._left -= 1
            if self._left < 0:
                self.happened = f"{when} {step}".strip()
                raise _Crashed

    def __repr__(self) -> str:
        return f"<Crash {self.happened or 'that has not happened'}>"


def every_crash() -> Iterator[Crash]:
    """One ``Crash`` for each place that your test's runs pass, and a last one that does not happen. Give each to a new ``JobDriver``."""
    for skip in itertools.count():
        yield (crash := Crash(skip=skip))
        if crash.happened is None:
            return


class JobDriver:
    """Works on a job's runs in this thread, as a started job would. Use it in a ``with``.

    The driver has a copy of the job on a ``FakeCoordinator``: the job's own if it is one, else a new one. So you can test the job that your
    application defines, without its servers. An asyncio job runs on a loop of the driver, so call the driver from a plain test.

    Args:
        crash: ends one try as a kill would. The driver then goes on as the next process.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     job = tenure.job(coordinator, "mail")(lambda run: run.step("send", lambda key: None))
    ...     with JobDriver(job, Crash("after", "send")) as driver:
    ...         driver.run("a").state
    'in_doubt'
    """

    def __init__(self, job: Job | AsyncJob, crash: Crash | None = None) -> None:
        if not isinstance(job, (Job, AsyncJob)):
            raise UsageError(f"the job is {type(job).__name__}", "give what tenure.job has made of your function")
        own = job._ledger.coordinator.blocking
        with contextlib.ExitStack() as stack:
            self.coordinator = own if isinstance(own, FakeCoordinator) else stack.enter_context(FakeCoordinator())
            self._loop = (
                None if isinstance(job, Job) else stack.enter_context(contextlib.closing(asyncio.new_event_loop()))
            )
            ledger = Ledger(self.coordinator if self._loop is None else self.coordinator.aio, job.name)
            definition = replace(job._job, ledger=ledger, stopping=threading.Event())
            if crash is not None:
                definition.probe = crash._reach
            self._job = type(job)(definition, copy.copy(job._plan), ())
            if self._job._times is not None:
                self._job._times.begin()
            self._do(self._job._follow_times())
            self._stack = stack.pop_all()

    def run(self, id: str, *args: object) -> RunState:
        """Submit a run, work until nothing is ready, and return the run's state."""
        run = self._job._new_run(id, args)
        self._do(self._job._submit(run))
        self.advance(0)
        return self._do(self._job._state_of(run))

    def advance(self, duration: Seconds) -> None:
        """Let time pass. Each of the job's times gets its run, and each waiting run goes on when it is due. 0: only do what is ready."""
        job, clock = self._job, self.coordinator.clock
        end = clock.now() + seconds(duration)
        while True:
            try:
                self._do(self._work())
            except _Crashed:
                # Its leases are being released.
                clock.advance(0)
                continue
            if (left := end - clock.now()) < 0.0005:
                return
            now = job._ledger.now()
            to_next_time = math.inf if job._plan is None else job._plan.left_ms(round(now * 1000)) / 1000
            clock.advance(min(left, WAIT_MAX_S, max(0.001, min(job._finder.next_at - now, to_next_time))))

    async def _work(self) -> None:
        job, ledger, before = self._job, self._job._ledger, None
        while True:
            await job._follow_times()
            await job._finder.look(now=True)
            found = {key: record async for key, record in ledger.rows(ledger.records.list(ledger.prefix("open")))}
            if found == before:
                break
            before = found
            while await job._work_on_next():
                pass
        if job._sweep_is_due():
            await job._sweep()

    def _do(self, steps: Coroutine[Any, Any, T]) -> T:
        return without_loop(steps) if self._loop is None else self._loop.run_until_complete(steps)

    def __enter__(self) -> JobDriver:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._stack.close()
