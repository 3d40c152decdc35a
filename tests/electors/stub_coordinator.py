"""A stub coordinator that does everything on the calling thread, so that a test controls the order of events."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from tenure.core.api.interrupts import detach_guard
from tenure.core.values import Outcome
from tenure.electors.results import LeaseLost
from tenure.runtime.errors import LeaseLostError, LossReason


class StubLost:
    reason = LossReason.EXPIRED
    detail = "last renewed 1.0 s ago"

    def __init__(self) -> None:
        self._set = False
        self._callbacks: list[Callable[[], object]] = []

    def is_set(self) -> bool:
        return self._set

    def on_set(self, callback: Callable[[], object]) -> Callable[[], None]:
        if self._set:
            callback()
        self._callbacks.append(callback)
        return lambda: self._callbacks.remove(callback)

    def set(self) -> None:
        self._set = True
        for callback in list(self._callbacks):
            callback()

    @property
    def watched(self) -> int:
        return len(self._callbacks)


def lost_run(value: Any, cause: BaseException | None, token: int) -> LeaseLost[Any]:
    """Return the result that an elector gives when it loses a ``StubLease``."""
    return LeaseLost(value, cause, token, StubLost.reason, StubLost.detail)


class StubBackend:
    """Has the parts that electors use to report a name. There is no I/O thread, so nothing is published."""

    loop = SimpleNamespace(forked=False, closing=False, clock=lambda: 0.0, entropy=bytes, post=lambda *work: None)


class StubLease:
    """A stub for ``Lease``, and the base class of the asyncio stub."""

    def __init__(self, owner: StubCoordinator, name: str, token: int, node_id: str) -> None:
        self._owner = owner
        self.name = name
        self.token = token
        self.slot = 0
        self.node_id = node_id
        self.lost = StubLost()
        self.warnings = 0
        self._backend = owner.backend
        self._state = SimpleNamespace(interrupted=False, choice="")

    def check(self) -> None:
        if self.lost.is_set():
            raise LeaseLostError(f"the lease on {self.name!r} was lost")

    def _release_soon(self, outcome: Outcome = Outcome.COMPLETED) -> None:
        self._owner.record_release(self, outcome)

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> Any:
        self._owner.record_release(self, outcome)
        if self._owner.release_error is not None:
            raise self._owner.release_error
        return True


class StubAsyncLease(StubLease):
    def _for_threads(self) -> StubLease:
        return self

    def _begin_release(self, outcome: Outcome = Outcome.COMPLETED) -> asyncio.Future[bool]:
        self._owner.record_release(self, outcome)
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._owner.release_error is not None:
            future.set_exception(self._owner.release_error)
        elif self._owner.hold_releases:
            self._owner.releasing.append(future)
        else:
            future.set_result(True)
        return future


class StubAio:
    def __init__(self, owner: StubCoordinator) -> None:
        self._owner = owner

    async def acquire(self, name: str, **options: Any) -> StubAsyncLease | None:
        await asyncio.sleep(0)
        lease: StubAsyncLease | None = self._owner.grant(StubAsyncLease, name, options)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            # Like a real coordinator, release the lease if the call was cancelled after the grant.
            if lease is not None:
                self._owner.record_release(lease, Outcome.NOT_STARTED)
            raise
        return lease

    async def state(self, name: str, *, timeout: float = 5.0, consistent: bool = False) -> SimpleNamespace:
        await asyncio.sleep(0)
        return self._owner.state(name, timeout=timeout)


class StubCoordinator:
    """A coordinator that grants any lease that is not currently held.

    Attributes:
        outcomes: the outcome that each lease was released with, by token.
        acquired: the options passed to each ``acquire`` call.
        grant_lost_leases: whether new leases are already lost when they are granted.
        release_error: an exception that every release raises after taking effect.
        state_error: an exception that every call to ``state`` raises.
        hold_releases: whether asyncio releases stay pending until ``finish_releases`` is called.
    """

    def __init__(self) -> None:
        self.backend = StubBackend()
        self._tokens = itertools.count(1)
        self.held: dict[str, StubLease] = {}
        self.outcomes: dict[int, Outcome] = {}
        self.acquired: list[dict[str, Any]] = []
        self.grant_lost_leases = False
        self.release_error: Exception | None = None
        self.state_error: Exception | None = None
        self.hold_releases = False
        self.releasing: list[asyncio.Future[bool]] = []

    @property
    def aio(self) -> Any:
        return StubAio(self)

    @property
    def blocking(self) -> StubCoordinator:
        return self

    def monotonic(self) -> float:
        return 0.0

    def acquire(self, name: str, **options: Any) -> StubLease | None:
        lease: StubLease | None = self.grant(StubLease, name, options)
        return lease

    def state(self, name: str, *, timeout: float = 5.0, consistent: bool = False) -> SimpleNamespace:
        if self.state_error is not None:
            raise self.state_error
        holder = self.held.get(name)
        return SimpleNamespace(leader=None if holder is None else SimpleNamespace(node_id=holder.node_id))

    def grant(self, kind: type[Any], name: str, options: dict[str, Any]) -> Any:
        _, guard = detach_guard(options.get("lease_time"))
        self.acquired.append(options)
        if name in self.held:
            return None
        lease = kind(self, name, next(self._tokens), options["node_id"] or "fake")
        if self.grant_lost_leases:
            lease.lost.set()
        if guard is not None:
            guard.add(lease)
        self.held[name] = lease
        return lease

    def record_release(self, lease: StubLease, outcome: Outcome) -> None:
        if lease.token not in self.outcomes:
            self.outcomes[lease.token] = outcome
            if self.held.get(lease.name) is lease:
                del self.held[lease.name]

    def finish_releases(self) -> None:
        for future in self.releasing:
            future.set_result(True)

    def lose(self, name: str) -> None:
        """Mark the lease as lost and free its name."""
        self.held.pop(name).lost.set()
