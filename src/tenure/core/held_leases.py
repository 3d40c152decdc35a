"""Tracks the leases that this process holds, and runs the timers that detect their expiry.

Leases may be inspected from any thread. Unless noted otherwise, the methods here run on the I/O thread.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from tenure.core.lease_state import TIMED_OUT, WARN_AT, LeaseSession, LeaseState
from tenure.core.limits import is_listed
from tenure.runtime import logs
from tenure.runtime.call_loop import CallLoop, LoopListener
from tenure.runtime.errors import LossReason

logger = logs.Logger(__name__)

Key = tuple[bytes, int]

RECENT_REVOCATIONS_MAX: Final = 256
# If a new lease has more than this many seconds left, its expiry timer is set later, because most leases are released
# before they need one.
DEFER_TIMER_ABOVE_S: Final = 1.5


class HeldLeases(LoopListener):
    """The leases that this process holds on one backend.

    Attributes:
        guard: a lock that is held briefly while the state of a lease changes.
        leases: the leases by name and token. Tokens alone are not unique across names.
    """

    def __init__(self, loop: CallLoop) -> None:
        self._loop = loop
        self.clock = loop.clock
        self.guard = threading.RLock()
        self.leases: dict[Key, LeaseState] = {}
        # Leases whose timer has not been set yet.
        self._new: dict[Key, LeaseState] = {}
        # Recent revocations. One can arrive before the acquiring thread has added its lease.
        self._revoked: deque[Key] = deque(maxlen=RECENT_REVOCATIONS_MAX)

    def expired(self, lease: LeaseState) -> None:
        """Mark a lease as expired. Thread-safe: the state changes immediately, and callbacks run on the I/O thread."""
        if not self._end(lease, self._why_expired(lease)):
            return
        if not self._loop.post(self._after_loss, lease):
            # The I/O thread has stopped, but other threads may still be waiting on ``lease.lost``.
            self._notify(lease)

    def add(self, lease: LeaseState, session: LeaseSession | None, previous: str = "") -> None:
        """Start tracking a newly granted lease. Thread-safe. For ``previous``, see ``LeaseState``."""
        loop = self._loop
        self.leases[lease.key] = lease
        lease.previous = previous
        if logger.isEnabledFor(logging.DEBUG) and is_listed(lease.shown):
            logger.debug("lease.granted name=%s slot=%d token=%d%s", lease.shown, lease.slot, lease.token, previous)
        if lease.reason or lease.key in self._revoked:
            loop.run_or_post(self.lose, lease, LossReason.REVOKED)
            return
        if session is not None and not session.ended:
            session.attach(lease)
        is_cheap_to_watch = lease.session is not None and loop.on_thread
        expires_soon = lease.own_deadline - self.clock() < DEFER_TIMER_ABOVE_S
        if is_cheap_to_watch or expires_soon:
            loop.run_or_post(self._arm_new, lease)
        else:
            # Most leases are released before they need a timer.
            self._new[lease.key] = lease
            loop.schedule_catch_up()
        if loop.closing:
            loop.post(self.announce_close)

    def catch_up(self) -> None:
        for key in list(self._new):
            lease = self._new.pop(key, None)
            if lease is not None:
                self._arm_new(lease)

    def _arm_new(self, lease: LeaseState) -> None:
        if lease.session is not None:
            lease.session.watch(lease)
            return
        self._arm(lease)
        if lease.key not in self.leases:
            # Another thread released the lease before the timer was set, so it could not cancel the timer.
            self._disarm(lease)

    def _disarm(self, lease: LeaseState) -> None:
        if lease.timer is not None:
            lease.timer.cancel()
            lease.timer = None

    def remove(self, lease: LeaseState) -> None:
        """Stop tracking and renewing a lease. Thread-safe."""
        if self.leases.get(lease.key) is lease:
            self.leases.pop(lease.key, None)
            self._new.pop(lease.key, None)
        if lease.timer is not None:
            self._loop.run_or_post(self._disarm, lease)
        if lease.session is not None:
            lease.session.detach(lease)
        self._notify(lease)

    def lose(self, lease: LeaseState, reason: LossReason) -> None:
        """Mark a lease as lost, notify its holder and stop tracking it."""
        if not lease.reason:
            self._end(lease, reason)
        self._after_loss(lease)

    def _why_expired(self, lease: LeaseState) -> LossReason:
        if not lease.auto_extend and not lease.runs_until:
            return LossReason.EXPIRED
        if self._loop.paused_s():
            return LossReason.PAUSED
        return LossReason.UNREACHABLE if self._loop.error() else LossReason.EXPIRED

    def _end(self, lease: LeaseState, reason: LossReason) -> bool:
        return lease.end(reason, self._loss_detail(lease, reason))

    def _loss_detail(self, lease: LeaseState, reason: LossReason) -> str:
        """Describe the last renewal and any connection problem, for ``LostEvent.detail``."""
        session = lease.session
        renewed_at = lease.renewed_at if session is None else max(lease.renewed_at, session.renewed_at)
        details = [
            f"last renewed {self.clock() - renewed_at:.1f} s ago"
            + ("" if lease.auto_extend else ", without auto_extend")
        ]
        if paused_s := self._loop.paused_s():
            details.append(f"this process was paused for {paused_s:.1f} s")
        elif error := self._loop.error():
            details.append(error)
        was_renewed_late = lease.auto_extend and (reason in TIMED_OUT or reason is LossReason.SESSION_ENDED)
        if was_renewed_late and (advice := self._loop.overload()):
            details.append(advice)
        return "; ".join(details)

    def _after_loss(self, lease: LeaseState) -> None:
        if self.leases.get(lease.key) is lease and lease.was_lost:
            logger.warning(
                "lease.lost name=%s slot=%d token=%d lease_time=%g reason=%s: %s",
                lease.shown,
                lease.slot,
                lease.token,
                lease.lease_ms / 1000,
                lease.reason,
                lease.detail,
            )
        self.remove(lease)

    def _notify(self, lease: LeaseState) -> None:
        # No lock is needed for this check, because callbacks cannot be added once the lease has ended.
        if lease.callbacks is not None:
            for callback in lease.take_callbacks():
                _call(callback)

    # Timers for leases that are not renewed by a session.

    def _arm(self, lease: LeaseState) -> None:
        """Set the lease's timer for its next renewal, its expiry warning or its expiry, whichever comes first."""
        now = self.clock()
        deadline = lease.own_deadline
        warn_at = max(deadline, lease.runs_until) - lease.lease_ms / 1000 * (1 - WARN_AT)
        if not lease.auto_extend and not lease.warned:
            if now >= warn_at:
                lease.warned = True
                lease.warnings += 1
                logger.warning(
                    "lease.expiring name=%s token=%d remaining_s=%.3f hint=to have it renewed, pass auto_extend=True",
                    lease.shown, lease.token, deadline - now,
                )  # fmt: skip
            else:
                deadline = min(deadline, warn_at)
        if lease.renew is not None:
            deadline = min(deadline, now + lease.renew_every_s)
        lease.timer = self._loop.call_later(max(0.0, deadline - now), self._on_timer, lease)

    def _on_timer(self, lease: LeaseState) -> None:
        lease.timer = None
        if lease.can_forget():
            self._after_loss(lease)
        else:
            if lease.renew is not None:
                lease.renew()
            self._arm(lease)

    # The backend calls these methods when it detects a revocation or a pause.

    def revoked(self, name: bytes, token: int) -> None:
        # Record the revocation first, because another thread may ``add`` the lease right after the lookup below.
        self._revoked.append((name, token))
        lease = self.leases.get((name, token))
        if lease is not None:
            self.lose(lease, LossReason.REVOKED)

    def time_jumped(self) -> None:
        for lease in list(self.leases.values()):
            if lease.timer is not None:
                lease.timer.cancel()
                self._on_timer(lease)

    # Methods that are called while the coordinator is closing.

    def announce_close(self) -> None:
        """Set the ``lost`` event of every lease. Renewals continue while the holders finish their work."""
        for lease in list(self.leases.values()):
            if self._end(lease, LossReason.CLOSING):
                logger.warning("lease.closing name=%s token=%d", lease.shown, lease.token)
                self._notify(lease)

    def remove_ended(self) -> None:
        """Stop tracking the leases that have expired."""
        now = self.clock()
        for lease in list(self.leases.values()):
            if now >= lease.deadline():
                self.remove(lease)

    def remove_all(self) -> None:
        for lease in list(self.leases.values()):
            self.remove(lease)


def _call(callback: Callable[[], object]) -> None:
    try:
        callback()
    except BaseException:
        # Catch SystemExit too, because it would stop the I/O thread and with it the renewal of all other leases.
        logger.exception("lease.callback_failed callback=%r", callback)


def log_revocation(name: str, slot: int | None, token: int | None, force: bool, by: str) -> None:
    """Log a revocation where it is carried out. A forced one is a warning, because two holders may overlap."""
    level = logging.WARNING if force else logging.INFO
    logger.log(level, "lease.revoke_requested name=%s slot=%s token=%s force=%s by=%s", name, slot, token, force, by)
