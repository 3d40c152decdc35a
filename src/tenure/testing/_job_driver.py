"""Runs a job in the test's own thread, by a clock that the test moves, with crashes where the test wants them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Coroutine, Iterator
from typing import Any, Final, Literal, TypeVar

from tenure.core.arguments import Seconds
from tenure.core.errors import UsageError
from tenure.core.limits import WAIT_MAX_S
from tenure.core.runtime.steps import without_loop
from tenure.jobs.client import Client
from tenure.jobs.decorators import AsyncJob, Job, definition_of
from tenure.jobs.definition import seconds
from tenure.jobs.status import RunState
from tenure.jobs.values import RunId
from tenure.jobs.worker.inline import InlineWorker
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
            raise UsageError(f"when={when!r} is not known", 'pass "before", "after" or "end"')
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
    """One ``Crash`` for each place that your test's runs pass, and a last one that does not happen. Pass each to a new ``JobDriver``."""
    for skip in itertools.count():
        yield (crash := Crash(skip=skip))
        if crash.happened is None:
            return


class JobDriver:
    """Works on a job's runs in this thread, as a started job would. Use it in a ``with``.

    The driver has a copy of the job on a ``FakeCoordinator``: the job's own if it is one, else a new one. So you can test the job that your
    application defines, without its servers. An asyncio job runs on a loop of the driver, so call the driver from a plain test.

    Args:
        crash: ends one attempt as a kill would. The driver then continues as the next worker.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     job = tenure.job(coordinator, "mail")(lambda run: run.step("send", lambda key: None))
    ...     with JobDriver(job, Crash("after", "send")) as driver:
    ...         driver.run("a").state
    'in_doubt'
    """

    def __init__(self, job: Job | AsyncJob, crash: Crash | None = None) -> None:
        if not isinstance(job, (Job, AsyncJob)):
            raise UsageError(f"the job is {type(job).__name__}", "pass a function that is decorated with tenure.job")
        original = definition_of(job)
        own = original.storage.coordinator.blocking
        with contextlib.ExitStack() as stack:
            self.coordinator = own if isinstance(own, FakeCoordinator) else stack.enter_context(FakeCoordinator())
            self._loop = (
                None if isinstance(job, Job) else stack.enter_context(contextlib.closing(asyncio.new_event_loop()))
            )
            self._job = original.copy(self.coordinator if self._loop is None else self.coordinator.aio)
            # Items run one at a time and without waiting, so that a test is quick and repeatable.
            self._job.item_concurrency, self._job.item_rate, self._job.slow_down_s = 1, None, 0.0
            if crash is not None:
                self._job.probe = crash._reach
            self._client, self._worker = Client(self._job), InlineWorker(self._job)
            stack.callback(self._worker.stop)
            self._do(self._worker.start())
            self._stack = stack.pop_all()

    def run(self, id: RunId, *args: object) -> RunState:
        """Submit a run, work until nothing is ready, and return the run's state."""
        self._do(self._client.submit(id, args))
        self.advance(0)
        return self.coordinator.jobs.run(self._job.name, id)

    def advance(self, duration: Seconds) -> None:
        """Let time pass. Each scheduled time gets its run, and each waiting run continues when it is due. 0: only do what is ready."""
        clock = self.coordinator.clock
        end = clock.now() + seconds(duration)
        while True:
            try:
                next_at = self._do(self._worker.work())
            except _Crashed:
                # Its leases are being released.
                clock.advance(0)
                continue
            if (left := end - clock.now()) < 0.0005:
                return
            clock.advance(min(left, WAIT_MAX_S, max(0.001, next_at - self._job.storage.now())))

    def _do(self, steps: Coroutine[Any, Any, T]) -> T:
        return without_loop(steps) if self._loop is None else self._loop.run_until_complete(steps)

    def __enter__(self) -> JobDriver:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._stack.close()
