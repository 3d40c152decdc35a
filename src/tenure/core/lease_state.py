"""The holder's view of a lease: its deadline on the local clock and, once it has ended, the reason.

Any thread may inspect a lease, and every check reads the clock. Reading a deadline needs no lock, because it is a
single float that only increases. A lost lease stays lost, even if a successful renewal response arrives later.
"""

from __future__ import annotations

import asyncio
from _thread import allocate_lock
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final, Literal, Protocol

from tenure.core.limits import CLOCK_DRIFT
from tenure.core.values import Outcome
from tenure.runtime.env import Timer
from tenure.runtime.errors import LossReason
from tenure.runtime.forks import this_process
from tenure.runtime.handoffs import wake_loop
from tenure.runtime.threads import call_user_code

Confidence = Literal["held", "uncertain", "lost"]

TIMED_OUT: Final = frozenset((LossReason.EXPIRED, LossReason.UNREACHABLE, LossReason.PAUSED))
"""The loss reasons that mean that the lease expired."""

# A safety margin on the holder's deadline. 1 ms covers the backend's rounding to milliseconds. The rest allows the
# holder's timer to fire late and still report the loss before another client acquires the lease.
MARGIN_S: Final = 0.01
WARN_AT: Final = 0.8
RENEW_AT: Final = 1 / 3
# A renewal counts as overdue when less than this fraction of the lease time is left.
UNCERTAIN_BELOW: Final = 0.5


def local_deadline(base: float, remaining_ms: int) -> float:
    """Convert the remaining lease time in a response into a conservative deadline on the local clock.

    Args:
        base: when the client sent the last message that the backend had read before it responded.
        remaining_ms: the remaining lease time according to the response.
    """
    return base + remaining_ms * (1 - CLOCK_DRIFT) / 1000 - MARGIN_S


def counted_from(deadline: float, lease_ms: int) -> float:
    """Return the start time of a full-length lease that ends at ``deadline``. The inverse of ``local_deadline``."""
    return deadline + MARGIN_S - lease_ms * (1 - CLOCK_DRIFT) / 1000


class LeaseSession(Protocol):
    """A session, which renews all of a process's leases that have the same lease time with a single request."""

    @property
    def deadline(self) -> float: ...
    @property
    def renewed_at(self) -> float: ...
    @property
    def ended(self) -> bool: ...
    @property
    def renewing(self) -> bool:
        """Whether the session is still being renewed, because a lease or a pending ``acquire`` uses it."""

    def attach(self, lease: LeaseState) -> None: ...
    def watch(self, lease: LeaseState) -> None: ...
    def detach(self, lease: LeaseState) -> None: ...


class LeaseOwner(Protocol):
    """The interface through which a lease reaches the client that holds it. All members are thread-safe."""

    @property
    def clock(self) -> Callable[[], float]: ...
    @property
    def guard(self) -> AbstractContextManager[object]: ...
    def expired(self, lease: LeaseState) -> None:
        """Called when a check finds that the lease's deadline has passed."""


class LeaseState:
    """The mutable state of one lease, shared by its ``Lease`` and ``AsyncLease`` handles.

    Attributes:
        own_deadline: the deadline from the lease's own grant and extensions, not counting its session.
        longest_ms: the longest lease time ever requested, whether or not it was granted.
        session: the session that renews the lease. The later of the two deadlines applies.
        free_early: see ``Coordinator.acquire``.
        interrupted: whether the work was interrupted or cancelled, regardless of the outcome passed to ``release``.
        granted_ms: how long the holder can rely on the lease after each renewal. On a store, this may be less than the
            lease time.
        runs_until: the time at which the lease really expires, or 0 if that is the same as the local deadline. The two
            differ if the holder may only rely on the lease for a short time after each confirmation from the backend.
        renew: renews or confirms a lease that has no session. It is called every ``renew_every_s`` seconds.
        renewed_at: when the lease itself was last granted or extended.
        reason: why the lease ended, or an empty string while it is held.
        detail: diagnostics about the loss. See ``LostEvent.detail``.
        was_lost: whether the lease was lost rather than released, in which case ``lost`` is set.
        released_by_holder: whether the lease was released, or was never delivered to the application.
        choice: why a strategy chose this holder, or an empty string.
        previous: log fields that say who held the lease before and how that ended, or an empty string.
        on_release: called once with the outcome, by the thread that releases the lease.
        handle: a weak reference to the application's handle, used to warn if it is garbage-collected while the lease is
            being renewed.
    """

    # Without slots, CPython gives an object with about 30 attributes a larger and slower dictionary.
    __slots__ = (
        "__weakref__", "acq_id", "auto_extend", "callbacks", "choice", "detail", "free_early", "granted_ms", "handle",
        "interrupted", "key", "lease_ms", "longest_ms", "name", "node_id", "on_release", "own_deadline", "owner",
        "previous", "process", "reason", "released_by_holder", "renew", "renew_every_s", "renewed_at", "runs_until",
        "session", "slot", "timer", "token", "warned", "warnings", "was_lost",
    )  # fmt: skip

    def __init__(
        self,
        owner: LeaseOwner,
        name: bytes,
        acq_id: bytes,
        token: int,
        slot: int,
        node_id: bytes,
        lease_ms: int,
        auto_extend: bool,
    ) -> None:
        self.owner = owner
        self.process = this_process()
        self.name = name
        self.acq_id = acq_id
        self.token = token
        self.key = (name, token)
        self.slot = slot
        self.node_id = node_id
        self.lease_ms = self.longest_ms = self.granted_ms = lease_ms
        self.runs_until = 0.0
        self.renew_every_s = lease_ms / 1000 * RENEW_AT
        self.auto_extend = auto_extend
        self.free_early = True
        self.interrupted = False
        self.own_deadline = 0.0
        self.session: LeaseSession | None = None
        self.renewed_at = owner.clock()
        self.renew: Callable[[], object] | None = None
        self.reason: LossReason | Literal[""] = ""
        self.detail = ""
        self.was_lost = False
        self.released_by_holder = False
        self.warned = False
        self.warnings = 0
        self.timer: Timer | None = None
        self.choice = ""
        self.previous = ""
        self.on_release: Callable[[Outcome], object] | None = None
        self.handle: object = None
        self.callbacks: dict[object, Callable[[], object]] | None = None

    @property
    def shown(self) -> str:
        return self.name.decode("ascii")

    def deadline(self) -> float:
        session = self.session
        own = self.own_deadline
        return own if session is None else max(own, session.deadline)

    def prolong(self, deadline: float) -> None:
        """Move the lease's own deadline forward, but never backward. Thread-safe."""
        with self.owner.guard:
            if deadline > self.own_deadline:
                self.own_deadline = deadline

    def _ended(self) -> bool:
        if not self.reason and this_process() is not self.process:
            # Do not take the lock, because a thread in the parent may have been holding it during the fork.
            self.was_lost = True
            self.reason = LossReason.PROCESS_FORKED
        return bool(self.reason)

    def over(self) -> bool:
        """Return whether the lease has ended, marking it as expired if its deadline has passed."""
        if self._ended():
            return True
        now = self.owner.clock()
        if now < self.own_deadline or now < self.deadline():
            return False
        self.owner.expired(self)
        return True

    def can_forget(self) -> bool:
        """Return whether the client can stop tracking the lease.

        A closing client keeps its leases until they expire, because their work may still be finishing.
        """
        return self.owner.clock() >= self.deadline() if self.reason == LossReason.CLOSING else self.over()

    def remaining(self) -> float:
        if self._ended():
            return 0.0
        return max(0.0, self.deadline() - self.owner.clock())

    def confidence(self) -> Confidence:
        if self.over():
            return "lost"
        if self.auto_extend and self.remaining() < UNCERTAIN_BELOW * self.granted_ms / 1000:
            return "uncertain"
        return "held"

    def end(self, reason: LossReason, detail: str = "") -> bool:
        """Mark the lease as lost, and return False if it had already ended. Thread-safe."""
        with self.owner.guard:
            if self.reason:
                return False
            # Set ``reason`` last, so that a thread that reads it without the lock also sees the other two fields.
            self.was_lost = True
            self.detail = detail
            self.reason = reason
            return True

    def mark_released(self) -> LossReason | Literal[""] | None:
        """Mark the lease as released. Thread-safe.

        Returns None if this was already done. Otherwise returns the reason why the lease had already ended, or an empty
        string if it was still held.
        """
        self.over()
        with self.owner.guard:
            if self.released_by_holder:
                return None
            self.released_by_holder = True
            self.handle = None
            reason = self.reason
            if not reason:
                self.reason = LossReason.RELEASED
            return reason

    def take_callbacks(self) -> list[Callable[[], object]]:
        """Remove and return the callbacks registered through ``LostEvent``, to be run now that the lease has ended."""
        with self.owner.guard:
            callbacks, self.callbacks = self.callbacks, None
        return [] if callbacks is None else list(callbacks.values())


class LostEvent:
    """An event that is set when a lease is lost: it expired, it was revoked, or its coordinator is closing.

    Any number of threads can ``wait`` for it, and tasks can use ``wait_async``. Releasing the lease does not set the
    event, but makes all waits return False. ``is_set`` reads the clock, so it is accurate even if the I/O thread is
    blocked.
    """

    __slots__ = ("_lease",)

    def __init__(self, lease: LeaseState) -> None:
        self._lease = lease

    @property
    def reason(self) -> LossReason | None:
        """Why the lease was lost, or None if it has not been lost."""
        if self.is_set() and self._lease.reason:
            return self._lease.reason
        return None

    @property
    def detail(self) -> str:
        """The time since the last renewal and any connection error, or an empty string if the lease was not lost.

        For example: ``last renewed 9.9 s ago; 127.0.0.1:7103: Connection refused``.
        """
        return self._lease.detail if self.is_set() else ""

    def is_set(self) -> bool:
        return self._lease.over() and self._lease.was_lost

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the lease is lost.

        Args:
            timeout: seconds. By default, wait until the lease is lost or released.

        Returns:
            True if the lease was lost, or False if the timeout expired or the lease was released.
        """
        clock = self._lease.owner.clock
        until = None if timeout is None else clock() + timeout
        lock = allocate_lock()
        lock.acquire()
        cancel = self._add(lock.release)
        try:
            while not self._lease.over():
                now = clock()
                if until is not None and now >= until:
                    return False
                # Wake up at the lease's deadline at the latest, so that this thread detects expiry even if the I/O
                # thread is stuck.
                end = self._lease.deadline() if until is None else min(until, self._lease.deadline())
                lock.acquire(timeout=min(max(0.0, end - now) + 0.001, 3600.0))
        finally:
            cancel()
        return self._lease.was_lost

    async def wait_async(self) -> bool:
        """The asyncio version of ``wait``, without a timeout. It is safe to cancel."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not loop.is_closed():
                wake_loop(loop, settle)

        def settle() -> None:
            if not future.done():
                future.set_result(None)

        cancel = self._add(wake)
        try:
            if not self._lease.over():
                await future
        finally:
            cancel()
        return self._lease.was_lost

    def on_set(self, callback: Callable[[], object]) -> Callable[[], None]:
        """Register a callback to run once when the lease is lost.

        The callback runs on the client's I/O thread, so it must return quickly and must not raise. It runs immediately
        if the lease is already lost, and never runs if the lease is released.

        Returns:
            A function that unregisters the callback.
        """

        def call() -> None:
            if self._lease.was_lost:
                call_user_code(callback)

        return self._add(call)

    def _add(self, callback: Callable[[], object]) -> Callable[[], None]:
        lease = self._lease
        if lease._ended():
            callback()
            return lambda: None
        key = object()
        with lease.owner.guard:
            already_ended = lease.reason != ""
            if not already_ended:
                if lease.callbacks is None:
                    lease.callbacks = {}
                lease.callbacks[key] = callback
        if already_ended:
            callback()

        def cancel() -> None:
            with lease.owner.guard:
                if lease.callbacks is not None:
                    lease.callbacks.pop(key, None)

        return cancel
