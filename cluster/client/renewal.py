"""Renewal: one session for each lease time, renewed by one request, however many leases hang on it.

A session is renewed from a third of its lease time on, while a lease or a waiting acquisition needs it. An idle
session is left to expire. Its deadline moves only with replies whose count of revoked leases is the known one. Another count means that a
lease has left the session. Then every lease is checked by itself, and the new deadline counts for those that are still there.

A blocked caller's thread may put its own acquisition and lease into an open session, and take them out. It does so first, and then
looks whether the session has ended or begun a check. The I/O thread does both in the other order, so one of the two sees the other.
Everything else runs on the I/O thread, timers too.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final, Protocol

from tenure.cluster.client import replies
from tenure.cluster.client.lease_requests import AbandonRequest, CheckRequest
from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.arguments import AcquireSpec
from tenure.core.errors import CoordinationError, LossReason
from tenure.core.held_leases import HeldLeases
from tenure.core.lease_state import RENEW_AT, TIMED_OUT, LeaseState, counted_from, local_deadline
from tenure.core.runtime.env import Timer

logger = logging.getLogger(__name__)

RENEW_SPREAD: Final = 0.1
RETRY_SHARE: Final = 0.05


class Joiner(Protocol):
    """An acquisition of an auto-extended lease."""

    spec: AcquireSpec
    limit: float
    unknown: bool
    reached: str

    @property
    def about(self) -> str: ...
    def joined(self, session: Session) -> None:
        """The session is open."""

    def fail(self, error: CoordinationError) -> None: ...
    def on_deadline(self, unknown: bool) -> float | None: ...


class OpenSessionRequest(Request):
    """Opens a session. If the reply is lost, the cluster's session expires by itself, so nothing is undone."""

    changes = False

    def __init__(self, session: Session) -> None:
        self._session = session

    def operation(self, now: float) -> Sequence[int | bytes]:
        return (int(Op.SESSION_OPEN), self._session.lease_ms, b"")

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            self._session.opened(replies.number(reply, 1), base, replies.number(reply, 2))
        else:
            self._session.refused(reply)

    def on_malformed(self) -> None:
        self._session.refused([int(Status.INVALID), 0])

    def on_deadline(self, unknown: bool) -> float | None:
        return self._session.late()


class RenewSessionRequest(Request):
    """Renews one session."""

    urgent = True

    def __init__(self, session: Session) -> None:
        self._session = session

    def operation(self, now: float) -> Sequence[int]:
        return (int(Op.SESSION_RENEW), self._session.id)

    def on_reply(self, reply: Reply, base: float) -> None:
        self._session.renewed(reply, base)

    def on_malformed(self) -> None:
        self._session.renewal_failed()

    def on_deadline(self, unknown: bool) -> float | None:
        self._session.renewal_failed()
        return None


class Session:
    """One session, from its opening to its end.

    Attributes:
        id: the cluster's number for the session. 0 until it is open.
        deadline: until when the session certainly lives, by this process's clock.
        leases: the live leases that hang on it.
        waiting: the acquisitions that will join it and wait in line.
        asking: all acquisitions under way that may be granted on it.
        renewed_at: when the last successful renewal was sent.
        revoked: how many leases were revoked, as of the last check of all leases, or of the check under way.
        ended: no lease may join any more.
    """

    def __init__(self, sessions: Sessions, lease_ms: int) -> None:
        self._sessions = sessions
        self._dispatcher = sessions.dispatcher
        self._held = sessions.held
        self.lease_ms = lease_ms
        self.id = 0
        self.deadline = 0.0
        self.leases: dict[LeaseState, None] = {}
        self.waiting: set[Joiner] = set()
        self.asking: set[Joiner] = set()
        self.ended = False
        # Expired leases that the holder has not released, each with the time at which it would have ended without the session.
        self._lost: dict[LeaseState, float] = {}
        self.renewed_at = 0.0
        self.revoked = 0
        self._checked_revoked = 0
        self._joining: list[Joiner] = []
        self._open: OpenSessionRequest | None = None
        self._renewal: RenewSessionRequest | None = None
        self._timer: Timer | None = None
        self._loss_timer: Timer | None = None
        self._loss_at = 0.0
        self._checks = 0
        self._next_deadline = 0.0
        self._all_checked = True

    @property
    def renewing(self) -> bool:
        """Whether the session will live on: a lease hangs on it, or an acquisition may soon be granted on it."""
        return bool(self.leases or self.waiting or self.asking) and not self.ended

    @property
    def run_out(self) -> bool:
        """Whether the session is idle and has expired, as far as this client knows."""
        return self.id != 0 and self.deadline <= self._dispatcher.clock() and not self.renewing

    # Opening.

    def join(self, acquisition: Joiner) -> None:
        if self.id:
            acquisition.joined(self)
            return
        self._joining.append(acquisition)
        if self._open is None:
            self._open = OpenSessionRequest(self)
            self._dispatcher.submit(self._open, acquisition.limit)
        elif acquisition.limit < self._open.deadline:
            self._dispatcher.extend(self._open, acquisition.limit)

    def admits(self, acquisition: Joiner) -> bool:
        """``join`` for a caller's thread. Returns False unless the session is open and lives."""
        self.asking.add(acquisition)
        if self._dispatcher.clock() < self.deadline and not self.ended:
            return True
        self.asking.discard(acquisition)
        return False

    def leave(self, acquisition: Joiner) -> None:
        if acquisition in self._joining:
            self._joining.remove(acquisition)

    def opened(self, number: int, base: float, remaining_ms: int) -> None:
        self._open = None
        self.id = number
        self.renewed_at = base
        self.deadline = local_deadline(base, remaining_ms)
        logger.info("session.opened session=%d lease_ms=%d", number, self.lease_ms)
        joining, self._joining = self._joining, []
        for acquisition in joining:
            acquisition.joined(self)

    def refused(self, reply: Reply) -> None:
        self._open = None
        self.ended = True
        self._sessions.forget(self)
        joining, self._joining = self._joining, []
        for acquisition in joining:
            acquisition.fail(replies.refusal(reply, acquisition.about))

    def late(self) -> float | None:
        """Some acquisitions are out of time. Returns the deadline of the next one, or None if nobody waits for the session any more."""
        now = self._dispatcher.clock()
        late = [acquisition for acquisition in self._joining if acquisition.limit <= now]
        self._joining = [acquisition for acquisition in self._joining if acquisition.limit > now]
        for acquisition in late:
            if self._open is not None:
                # The limit that refused the session also stopped the acquisition.
                acquisition.reached = self._open.reached
            acquisition.on_deadline(acquisition.unknown)
        if self._joining:
            return min(acquisition.limit for acquisition in self._joining)
        self._open = None
        self.ended = True
        self._sessions.forget(self)
        return None

    # Leases come and go.

    def attach(self, lease: LeaseState) -> None:
        """From any thread. ``watch`` must follow."""
        if not self.leases:
            # The grant also renewed the session. That may have been a while ago. Not in ``watch``: by then the lease may be extended.
            self.renewed_at = max(self.renewed_at, counted_from(lease.own_deadline, self.lease_ms))
        lease.session = self
        self.leases[lease] = None

    def watch(self, lease: LeaseState) -> None:
        """Set the timers that an attached lease needs."""
        self._arm_renewal()
        if self._loss_timer is not None and lease.deadline() < self._loss_at:
            # The timer was set for leases that were extended beyond the session's own deadline.
            self._loss_timer.cancel()
            self._loss_timer = None
        self._arm_loss()

    def detach(self, lease: LeaseState) -> None:
        """From any thread."""
        if self.leases.pop(lease, lease) is lease:
            return
        if lease.reason in TIMED_OUT:
            self._lost[lease] = self._dispatcher.expiry(lease.longest_ms)
        self.rest_if_idle()

    def stand_in_line(self, acquisition: Joiner) -> None:
        self.waiting.add(acquisition)
        self._arm_renewal()

    def step_out(self, acquisition: Joiner) -> None:
        """The acquisition was granted or given up. A lease that it got is attached before this. From any thread."""
        self.waiting.discard(acquisition)
        self.asking.discard(acquisition)
        self.rest_if_idle()

    def rest_if_idle(self) -> None:
        """A caller's thread leaves this to the next beat. To wake the I/O thread would send its next request that way, too."""
        if not self._dispatcher.on_thread:
            self._dispatcher.ensure_beat()
        elif not self.leases and not self.waiting:
            self._rest()

    def _rest(self) -> None:
        """Nothing needs the session: stop its timers and its renewal."""
        for timer in (self._timer, self._loss_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._loss_timer = None
        if self._renewal is not None:
            self._dispatcher.withdraw(self._renewal)
            self._renewal = None

    def end(self, reason: LossReason) -> None:
        """End the session, and with it all its leases. A session that is not open yet goes on: the next raft leader will open it."""
        if self.ended or not self.id:
            return
        self.ended = True
        self._sessions.forget(self)
        if self.leases:
            logger.warning("session.ended session=%d leases=%d reason=%s", self.id, len(self.leases), reason)
        for lease in list(self.leases):
            self._held.lose(lease, reason)
        self._rest()

    # Renewing.

    def _arm_renewal(self, *, pause_s: float | None = None) -> None:
        if self._timer is not None or self._renewal is not None or self.ended or not (self.leases or self.waiting):
            return
        if pause_s is None:
            lease_s = self.lease_ms / 1000
            spread = 1 + RENEW_SPREAD * self._dispatcher.random.random()
            pause_s = self.renewed_at + lease_s * RENEW_AT * spread - self._dispatcher.clock()
        self._timer = self._dispatcher.call_later(max(0.0, pause_s), self._renew)

    def _renew(self) -> None:
        self._timer = None
        self._renewal = RenewSessionRequest(self)
        # The dispatcher repeats the request, across connections and raft leaders, until no lease is left to be saved.
        self._dispatcher.submit(
            self._renewal, max(self._horizon(), self._dispatcher.clock() + self.lease_ms / 1000 * RETRY_SHARE)
        )

    def _horizon(self) -> float:
        return max([self.deadline, *(lease.own_deadline for lease in list(self.leases))])

    def renewed(self, reply: Reply, base: float) -> None:
        self._renewal = None
        status = reply[0]
        if status == Status.SESSION_ENDED:
            self.end(LossReason.SESSION_ENDED)
        elif status != Status.OK:
            logger.warning("session.renewal_refused session=%d answer=%s", self.id, status)
            self.renewal_failed()
        else:
            deadline = local_deadline(base, replies.number(reply, 1))
            revoked = replies.number(reply, 2)
            self.renewed_at = base
            if revoked == self._checked_revoked:
                self.deadline = max(self.deadline, deadline)
                self._arm_loss()
            else:
                self._recheck(deadline, revoked)
            self._free_lost()
            self._arm_renewal()

    def _free_lost(self) -> None:
        """Free expired leases, which live on in the cluster with the session. Their work may still be ending, so each gets the time that
        it would have had without the session.
        """
        now = self._dispatcher.clock()
        for lease in [lease for lease, until in list(self._lost.items()) if until <= now]:
            del self._lost[lease]
            if not lease.given_back:
                abandon = AbandonRequest(self._dispatcher, lease.acq_id, [lease.name], lease.lease_ms, self)
                self._dispatcher.submit_background(abandon, self._dispatcher.expiry(lease.longest_ms))

    def renewal_failed(self) -> None:
        """There was no reply, or a strange one. Try again soon, while there is something to save."""
        self._renewal = None
        self._arm_renewal(pause_s=self.lease_ms / 1000 * RETRY_SHARE)

    def _recheck(self, deadline: float, revoked: int) -> None:
        if self._checks:
            # The checks under way store the older count, so the next renewal finds a difference again.
            return
        self._next_deadline, self.revoked, self._all_checked = deadline, revoked, True
        leases = list(self.leases)
        self._checks = len(leases)
        if not leases:
            self.revoked = self._checked_revoked
        for lease in leases:
            self._dispatcher.submit(CheckRequest(lease, self._checked), max(lease.deadline(), self._dispatcher.clock()))

    def _checked(self, lease: LeaseState, status: str, deadline: float) -> None:
        if status == "held":
            lease.prolong(deadline)
        elif status == "unknown":
            self._all_checked = False
        else:
            self._held.lose(lease, LossReason(status))
        self._checks -= 1
        if self._checks:
            return
        if self._all_checked and not self.ended:
            self._checked_revoked = self.revoked
            self.deadline = max(self.deadline, self._next_deadline)
            self._arm_loss()
        else:
            self.revoked = self._checked_revoked

    # The end of time.

    def _arm_loss(self) -> None:
        if self._loss_timer is None and self.leases:
            self._loss_at = self._loss_due()
            self._loss_timer = self._dispatcher.call_later(
                max(0.0, self._loss_at - self._dispatcher.clock()), self._look
            )

    def _loss_due(self) -> float:
        """The earliest time at which a lease can be over. While the session lives, that is its deadline, without a look at each lease."""
        now = self._dispatcher.clock()
        if self.deadline > now:
            return self.deadline
        return min((lease.own_deadline for lease in list(self.leases)), default=now)

    def _look(self) -> None:
        self._loss_timer = None
        if self._dispatcher.clock() >= self.deadline:
            for lease in list(self.leases):
                if lease.spent():
                    self._held.lose(lease, LossReason.EXPIRED)
        self._arm_loss()

    def look_now(self) -> None:
        """The clock has jumped, so timers may be late."""
        if self._loss_timer is not None:
            self._loss_timer.cancel()
        self._look()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._arm_renewal()


class Sessions(LinkListener):
    """The sessions of one client, by lease time."""

    def __init__(self, dispatcher: Dispatcher, held: HeldLeases) -> None:
        self.dispatcher = dispatcher
        self.held = held
        self._by_lease_ms: dict[int, Session] = {}

    def join(self, acquisition: Joiner) -> None:
        """Give the acquisition a session of its lease time. Open one if there is none."""
        lease_ms = acquisition.spec.lease_ms
        session = self.of(acquisition)
        if session is not None:
            # A retry is no reason to keep the session that the acquisition used before.
            session.asking.discard(acquisition)
        if session is None or session.run_out:
            for idle in self.all():
                if idle.run_out:
                    # The cluster may still know it, but a new session costs no more than a refusal.
                    idle.end(LossReason.SESSION_ENDED)
            session = self._by_lease_ms[lease_ms] = Session(self, lease_ms)
        session.join(acquisition)

    def of(self, acquisition: Joiner) -> Session | None:
        """The session for the acquisition's lease time. From any thread."""
        return self._by_lease_ms.get(acquisition.spec.lease_ms)

    def leave(self, acquisition: Joiner) -> None:
        session = self.of(acquisition)
        if session is not None:
            session.leave(acquisition)

    def forget(self, session: Session) -> None:
        if self._by_lease_ms.get(session.lease_ms) is session:
            del self._by_lease_ms[session.lease_ms]

    def all(self) -> list[Session]:
        return list(self._by_lease_ms.values())

    def end_all(self, reason: LossReason) -> None:
        for session in self.all():
            session.end(reason)

    def stopping(self) -> None:
        self.end_all(LossReason.CLOSING)

    def catch_up(self) -> None:
        for session in self.all():
            session.rest_if_idle()

    def time_jumped(self) -> None:
        for session in self.all():
            session.look_now()

    def cluster_changed(self) -> None:
        self.end_all(LossReason.CLUSTER_CHANGED)
