"""The leases that this process holds: their timers, and what ends them.

A caller may look at its lease from any thread. Everything else runs on the I/O thread.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from tenure.core.errors import LossReason
from tenure.core.lease_state import WARN_AT, LeaseSession, LeaseState
from tenure.core.runtime.call_loop import CallLoop, LoopListener

logger = logging.getLogger(__name__)

Key = tuple[bytes, int]

REVOKED_KEPT: Final = 256
# A lease that lives longer gets its timer a moment later, if it still lives then.
LATE_TIMER_MIN_S: Final = 1.5


class HeldLeases(LoopListener):
    """All leases of one backend.

    Attributes:
        guard: held while the state of a lease changes, never longer.
        leases: by name and token. Two names may have the same token.
    """

    def __init__(self, loop: CallLoop) -> None:
        self._loop = loop
        self.clock = loop.clock
        self.guard = threading.RLock()
        self.leases: dict[Key, LeaseState] = {}
        # Those without a timer yet.
        self._new: dict[Key, LeaseState] = {}
        # The latest revocations. A grant may still be in the hands of its caller's thread.
        self._revoked: deque[Key] = deque(maxlen=REVOKED_KEPT)

    def expired(self, lease: LeaseState) -> None:
        """A caller saw that the lease is over. From any thread: the caller knows at once, everybody else soon."""
        if lease.end(self._why_expired(lease), self._known(lease)) and not self._loop.post(self._after_loss, lease):
            # Without an I/O thread there are no timers left, but other threads may wait for the loss.
            self._notify(lease)

    def add(self, lease: LeaseState, session: LeaseSession | None, previous: str = "") -> None:
        """Keep a lease that is about to be handed to its caller. From any thread. ``previous`` is for the log."""
        loop = self._loop
        self.leases[lease.key] = lease
        if logger.isEnabledFor(logging.INFO):
            logger.info("lease.granted name=%s slot=%d token=%d%s", lease.shown, lease.slot, lease.token, previous)
        if lease.reason or lease.key in self._revoked:
            loop.run_or_post(self.lose, lease, LossReason.REVOKED)
            return
        if session is not None and not session.ended:
            session.attach(lease)
        if (lease.session is not None and loop.on_thread) or lease.own_deadline - self.clock() < LATE_TIMER_MIN_S:
            loop.run_or_post(self._arm_new, lease)
        else:
            # Most leases are released before they need a timer.
            self._new[lease.key] = lease
            loop.ensure_beat()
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
            # Its holder has released it meanwhile, and saw no timer.
            self._disarm(lease)

    def _disarm(self, lease: LeaseState) -> None:
        if lease.timer is not None:
            lease.timer.cancel()
            lease.timer = None

    def remove(self, lease: LeaseState) -> None:
        """Forget a lease: no timer and no renewal for it any more. From any thread."""
        if self.leases.get(lease.key) is lease:
            self.leases.pop(lease.key, None)
            self._new.pop(lease.key, None)
        if lease.timer is not None:
            self._loop.run_or_post(self._disarm, lease)
        if lease.session is not None:
            lease.session.detach(lease)
        self._notify(lease)

    def lose(self, lease: LeaseState, reason: LossReason) -> None:
        """End a lease against its holder's will."""
        if not lease.reason:
            lease.end(reason, self._known(lease))
        self._after_loss(lease)

    def _why_expired(self, lease: LeaseState) -> LossReason:
        if not lease.auto_extend and not lease.runs_until:
            return LossReason.EXPIRED
        if self._loop.stood_still_s():
            return LossReason.PAUSED
        return LossReason.UNREACHABLE if self._loop.error() else LossReason.EXPIRED

    def _known(self, lease: LeaseState) -> str:
        """What this process knows now about the renewals of a lease."""
        session = lease.session
        renewed_at = lease.renewed_at if session is None else max(lease.renewed_at, session.renewed_at)
        facts = [
            f"last renewed {self.clock() - renewed_at:.1f} s ago"
            + ("" if lease.auto_extend else ", without auto_extend")
        ]
        if stood_still_s := self._loop.stood_still_s():
            facts.append(f"this process stood still for {stood_still_s:.1f} s")
        elif error := self._loop.error():
            facts.append(error)
        return "; ".join(facts)

    def _after_loss(self, lease: LeaseState) -> None:
        if self.leases.get(lease.key) is lease and lease.told:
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
        # An ended lease takes no new callbacks.
        if lease.callbacks is not None:
            for callback in lease.take_callbacks():
                _call(callback)

    # Leases without a session have a timer of their own.

    def _arm(self, lease: LeaseState) -> None:
        """Set the timer for the warning near the lease's end, or for the end."""
        now, deadline = self.clock(), lease.own_deadline
        warn_at = max(deadline, lease.runs_until) - lease.lease_ms / 1000 * (1 - WARN_AT)
        if not lease.auto_extend and not lease.warned:
            if now >= warn_at:
                lease.warned = True
                lease.warnings += 1
                logger.warning(
                    "lease.nearly_over name=%s token=%d remaining_s=%.3f hint=it is not auto-extended",
                    lease.shown, lease.token, deadline - now,
                )  # fmt: skip
            else:
                deadline = min(deadline, warn_at)
        if lease.renew is not None:
            deadline = min(deadline, now + lease.renew_every_s)
        lease.timer = self._loop.call_later(max(0.0, deadline - now), self._look, lease)

    def _look(self, lease: LeaseState) -> None:
        lease.timer = None
        if lease.spent():
            self._after_loss(lease)
        else:
            if lease.renew is not None:
                lease.renew()
            self._arm(lease)

    # Called by the backend.

    def revoked(self, name: bytes, token: int) -> None:
        # First, since a caller's thread may ``add`` the lease right after the look.
        self._revoked.append((name, token))
        lease = self.leases.get((name, token))
        if lease is not None:
            self.lose(lease, LossReason.REVOKED)

    def time_jumped(self) -> None:
        for lease in list(self.leases.values()):
            if lease.timer is not None:
                lease.timer.cancel()
                self._look(lease)

    # The end of the backend.

    def announce_close(self) -> None:
        """Set ``lost`` for every holder. The leases stay renewed while their work ends."""
        for lease in list(self.leases.values()):
            if lease.end(LossReason.CLOSING, self._known(lease)):
                logger.warning("lease.closing name=%s token=%d", lease.shown, lease.token)
                self._notify(lease)

    def remove_ended(self) -> None:
        """Forget the leases whose time is over."""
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
        # Also SystemExit: it would end the I/O thread, and every other lease with it.
        logger.exception("lease.callback_raised callback=%r", callback)
