"""A run in the hands of one process: its record, its leases, and how a try ends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo
from inspect import isawaitable
from typing import Any

from tenure.core.errors import CoordinationError
from tenure.core.jobs.ledger import Ledger
from tenure.core.jobs.runs import ERROR_MAX_CHARACTERS, RunRecord, State
from tenure.core.jobs.schedules import Control, control_key
from tenure.core.runtime.forks import ending_children
from tenure.electors.callables import check_returned
from tenure.electors.context import AnyLease
from tenure.jobs.options import JobOptions, seconds


class Halt(BaseException):
    """Ends this try of a run or an item, past the function's ``except Exception``.

    Attributes:
        state: what the run becomes.
        wake: when to go on. None: after the backoff if it is waiting, else never by itself.
    """

    def __init__(self, state: State, why: str | None = None, wake: float | None = None) -> None:
        super().__init__(why)
        self.state, self.why, self.wake = state, why and why[:ERROR_MAX_CHARACTERS], wake

    @classmethod
    def after(cls, error: BaseException) -> Halt:
        """Try again later."""
        halt = cls("waiting", f"{type(error).__name__}: {error}")
        halt.__cause__ = error
        return halt


class Gone(BaseException):
    """This process cannot write the run's record any more. Whoever takes the lease next goes on."""


class NeverRan(Halt):
    """A blocking job got a coroutine or a generator from the user's function. Its body has not run."""


@dataclass
class Definition:
    """What ``job`` was given, checked.

    Attributes:
        shared: the names that each run holds besides its own.
        stopping: set when no further run or item may begin.
        probe: called before and after each step's call, and when the function has returned. ``tenure.testing`` crashes a run here.
    """

    ledger: Ledger
    function: Callable[..., object]
    each: Callable[..., Any] | None
    shared: tuple[str, ...]
    version: int
    options: JobOptions
    zone: tzinfo
    stopping: threading.Event = field(default_factory=threading.Event)
    probe: Callable[[str, str], object] = lambda when, step: None

    @property
    def poll(self) -> float:
        least: float = self.ledger.coordinator.promises.poll_interval
        return max(seconds(self.options.poll), least)

    async def call(self, function: Callable[..., Any], *args: object) -> Any:
        """Call one of the user's functions, and await its result in an asyncio job."""
        try:
            with ending_children():
                value = function(*args)
            if not self.ledger.blocks:
                return await value if isinstance(value, Awaitable) else value
        except asyncio.CancelledError as error:
            # Python 3.10 cannot tell whose cancellation it is. There the try ends as by a kill.
            if not self.ledger.blocks and getattr(asyncio.current_task(), "cancelling", lambda: 1)():
                raise
            raise RuntimeError("the function ended in the CancelledError of another task") from error
        if isawaitable(value):
            check_returned(function, value)
            raise NeverRan("failed", "a function of a blocking job returned an awaitable: use tenure.aio.job")
        return value

    async def paused(self, run: RunRecord | None = None) -> bool:
        """Whether operators want this process to leave ``run``, or the whole job, alone."""
        name = self.ledger.name
        control = Control.read(name, await self.ledger.get(control_key(name)))
        requested = run is not None and run.despite == control.pauses
        return self.version < control.below or (control.paused and not requested)


class Claim:
    """A run whose leases this process holds. ``leases`` begins with the run's own."""

    def __init__(self, job: Definition, leases: Sequence[AnyLease], run: RunRecord, version: int) -> None:
        self.job, self.ledger, self.leases, self.lease, self.run = job, job.ledger, leases, leases[0], run
        self._key, self._version = job.ledger.key("open", run.id), version
        self._looked = self._clock()
        self._paused = False

    def _clock(self) -> float:
        now: float = self.ledger.coordinator.blocking.monotonic()
        return now

    def check(self) -> None:
        """Raises Gone if a lease is over."""
        try:
            for lease in self.leases:
                lease.check()
        except CoordinationError as error:
            raise Gone(error) from error

    async def save(self) -> None:
        """Write the record. Raises Gone unless that is confirmed."""
        try:
            self._version = (await self.ledger.write(self._key, self.run, self.lease, self._version)).version
        except CoordinationError as error:
            raise Gone(error) from error

    async def look(self) -> bool:
        """Return whether the job is paused. Raises Gone if the run was cancelled. It asks at most once in ``poll`` seconds."""
        if self._clock() - self._looked >= self.job.poll:
            try:
                if await self.ledger.ended(self.run):
                    raise Gone("it was cancelled, or a successor has finished it")
                self._paused = await self.job.paused(self.run)
            except CoordinationError as error:
                raise Gone(error) from error
            self._looked = self._clock()
        return self._paused
