"""What a holder knows of its lease: until when it certainly holds, and why it is over.

Any thread may look at a lease. Every look reads the clock again. Deadlines only grow, and reading one is reading one
float. A lease that is lost stays lost, whatever reply comes late.
"""

from __future__ import annotations

import asyncio
from _thread import allocate_lock
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final, Literal, Protocol

from tenure.core.errors import LossReason
from tenure.core.limits import CLOCK_DRIFT
from tenure.core.runtime.env import Timer
from tenure.core.runtime.forks import this_process

Confidence = Literal["held", "uncertain", "lost"]

TIMED_OUT: Final = frozenset((LossReason.EXPIRED, LossReason.UNREACHABLE, LossReason.PAUSED))
"""The reasons of leases whose time has passed."""

# The cluster rounds times down to milliseconds, so a lease may end up to 1 ms early. The rest lets the holder's timer fire late, and the
# holder still learn of the loss before another caller gets the name.
MARGIN_S: Final = 0.01
WARN_AT: Final = 0.8
RENEW_AT: Final = 1 / 3
# A lease that is not renewed at half of its time is overdue.
UNCERTAIN_BELOW: Final = 0.5


def local_deadline(base: float, remaining_ms: int) -> float:
    """Until when the receiver of a reply may count on its lease, by its own clock.

    Args:
        base: when the receiver sent the last frame that the raft leader had read before it made the reply.
        remaining_ms: the remaining time that the reply states.
    """
    return base + remaining_ms * (1 - CLOCK_DRIFT) / 1000 - MARGIN_S


def counted_from(deadline: float, lease_ms: int) -> float:
    """The moment at which a full lease must begin to end at ``deadline``. The inverse of ``local_deadline``."""
    return deadline + MARGIN_S - lease_ms * (1 - CLOCK_DRIFT) / 1000


class LeaseSession(Protocol):
    """The session that renews a lease, together with others of the same lease time."""

    @property
    def deadline(self) -> float: ...
    @property
    def renewed_at(self) -> float: ...
    @property
    def ended(self) -> bool: ...
    @property
    def renewing(self) -> bool:
        """Whether the session will live on: a lease or an acquisition needs it."""

    def attach(self, lease: LeaseState) -> None: ...
    def watch(self, lease: LeaseState) -> None: ...
    def detach(self, lease: LeaseState) -> None: ...


class LeaseOwner(Protocol):
    """What a lease needs from the client that holds it. Any thread may call."""

    @property
    def clock(self) -> Callable[[], float]: ...
    @property
    def guard(self) -> AbstractContextManager[object]: ...
    def expired(self, lease: LeaseState) -> None:
        """A look at the clock found that the lease is over."""


class LeaseState:
    """One granted lease. ``Lease`` and ``AsyncLease`` are views of it.

    Attributes:
        own_deadline: from the lease's own grant and extensions.
        longest_ms: the longest time that was ever requested, whether or not it was granted.
        session: the session that renews the lease. Its deadline counts too.
        free_early: see ``Coordinator.acquire``.
        cut_off: its work was interrupted or cancelled, whatever outcome the release names.
        granted_ms: how much of the lease time the holder may count on after each renewal. A store may grant less than all.
        runs_until: the lease's end, if the deadline lies before it and moves there with each confirmation.
        renew: renews or confirms the lease alone, if no session does. It is called every ``renew_every_s`` seconds.
        renewed_at: when the lease itself was last granted or extended.
        reason: why the lease is over. Empty while it is not.
        detail: what was known when it ended: see ``LostEvent.detail``.
        told: it ended against the holder's will, so ``lost`` is set.
        given_back: the holder has released it, or was never reached.
        handle: a weak reference to the caller's handle, whose callback warns if the caller drops a lease that is still renewed.
    """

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
        self.cut_off = False
        self.own_deadline = 0.0
        self.session: LeaseSession | None = None
        self.renewed_at = owner.clock()
        self.renew: Callable[[], object] | None = None
        self.reason: LossReason | Literal[""] = ""
        self.detail = ""
        self.told = False
        self.given_back = False
        self.warned = False
        self.warnings = 0
        self.timer: Timer | None = None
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
        """Move the lease's own deadline, if that makes it later. Any thread may call."""
        with self.owner.guard:
            if deadline > self.own_deadline:
                self.own_deadline = deadline

    def _ended(self) -> bool:
        if not self.reason and this_process() is not self.process:
            # Without the guard, which a thread of the parent may have held during the fork.
            self.told, self.reason = True, LossReason.PROCESS_FORKED
        return bool(self.reason)

    def over(self) -> bool:
        """Whether the lease is over for its holder. Looks at the clock."""
        if self._ended():
            return True
        now = self.owner.clock()
        if now < self.own_deadline or now < self.deadline():
            return False
        self.owner.expired(self)
        return True

    def spent(self) -> bool:
        """Whether the client may forget the lease. When a client closes, it keeps the lease until its time is over, because work may
        still be ending.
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
        """End the lease against its holder's will, once. Any thread may call. Returns False if it was over before."""
        with self.owner.guard:
            if self.reason:
                return False
            # In this order: a thread that reads the reason without the guard must also see whether it is a loss.
            self.told, self.detail = True, detail
            self.reason = reason
            return True

    def give_back(self, how: LossReason = LossReason.RELEASED) -> LossReason | Literal[""] | None:
        """The holder releases or exports the lease, once. Any thread may call.

        Returns why the lease was over before, empty if it was not, or None if the holder has let go of it already.
        """
        self.over()
        with self.owner.guard:
            if self.given_back:
                return None
            self.given_back, self.handle = True, None
            reason = self.reason
            if not reason:
                self.reason = how
            return reason

    def take_callbacks(self) -> list[Callable[[], object]]:
        """For the client, once the lease is over: the callbacks of ``LostEvent`` to run."""
        with self.owner.guard:
            callbacks, self.callbacks = self.callbacks, None
        return [] if callbacks is None else list(callbacks.values())


class LostEvent:
    """Set when a lease ends against its holder's will: it expired, was revoked, was not renewed, or its coordinator closes.

    A release does not set it, but ends every wait, with False. Threads use ``wait``, tasks use ``wait_async``, as many as you like.
    ``is_set`` looks at the clock, so it is right even while the I/O thread cannot run.
    """

    __slots__ = ("_lease",)

    def __init__(self, lease: LeaseState) -> None:
        self._lease = lease

    @property
    def reason(self) -> LossReason | None:
        """Why the lease was lost; None while it is not."""
        return self._lease.reason or None if self.is_set() else None

    @property
    def detail(self) -> str:
        """What was known when the lease was lost: its last renewal, and the state of the connection. Empty while it is not lost.

        For example ``last renewed 9.9 s ago; 127.0.0.1:7103: Connection refused``.
        """
        return self._lease.detail if self.is_set() else ""

    def is_set(self) -> bool:
        return self._lease.over() and self._lease.told

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the lease is lost.

        Args:
            timeout: seconds. None: until the lease is lost or released.

        Returns:
            True if the lease is lost. False if the timeout passed, or if the holder released the lease, so that it cannot be lost any
                more.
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
                # At most until the lease's deadline, so that this thread learns of the loss without the I/O thread.
                end = self._lease.deadline() if until is None else min(until, self._lease.deadline())
                lock.acquire(timeout=min(max(0.0, end - now) + 0.001, 3600.0))
        finally:
            cancel()
        return self._lease.told

    async def wait_async(self) -> bool:
        """``wait`` for a task. Cancelling the task leaves nothing behind."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()

        def tell() -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(settle)

        def settle() -> None:
            if not future.done():
                future.set_result(None)

        cancel = self._add(tell)
        try:
            if not self._lease.over():
                await future
        finally:
            cancel()
        return self._lease.told

    def on_set(self, callback: Callable[[], object]) -> Callable[[], None]:
        """Call ``callback`` once when the lease is lost. It runs on the client's I/O thread, so it must be quick and must not raise.

        If the lease is lost already, ``callback`` runs at once. After a release it never runs.

        Returns:
            A function that removes the callback.
        """

        def call() -> None:
            if self._lease.told:
                callback()

        return self._add(call)

    def _add(self, callback: Callable[[], object]) -> Callable[[], None]:
        lease = self._lease
        if lease._ended():
            callback()
            return lambda: None
        key = object()
        with lease.owner.guard:
            late = lease.reason != ""
            if not late:
                if lease.callbacks is None:
                    lease.callbacks = {}
                lease.callbacks[key] = callback
        if late:
            callback()

        def cancel() -> None:
            with lease.owner.guard:
                if lease.callbacks is not None:
                    lease.callbacks.pop(key, None)

        return cancel
