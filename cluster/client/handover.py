"""Handing a lease over to another process: ``Lease.export`` and ``Coordinator.resume``.

An acquisition id owns a lease. An export gives the lease to a new id, which stands only in the returned text. Whoever resumes the lease
gives it to an id of its own. The log orders these steps, so each text works once, and at most one process holds the lease at any time.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tenure.cluster.client import replies
from tenure.cluster.client.lease_requests import AbandonRequest, renew_alone
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import CallerRequest
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.rows import lease_rows
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.operations import ID_BYTES
from tenure.core.errors import LossReason, UsageError, lost_error
from tenure.core.held_leases import HeldLeases
from tenure.core.lease_state import LeaseSession, LeaseState, local_deadline
from tenure.core.runtime.waiters import TaskWaiter

PREFIX: Final = "tenure1."


class ExportedLease(NamedTuple):
    """What the text of an exported lease says. ``acq_id`` is a secret: who knows it can take the lease."""

    name: bytes
    acq_id: bytes
    token: int
    slot: int
    node_id: bytes
    lease_ms: int
    auto_extend: bool
    free_early: bool

    def encode(self) -> str:
        return PREFIX + base64.urlsafe_b64encode(pack(self)).decode("ascii")

    @classmethod
    def read(cls, text: object) -> ExportedLease:
        """Raises UsageError, which does not show the text."""
        try:
            if isinstance(text, str) and text.startswith(PREFIX):
                found = cls(*unpack(base64.b64decode(text.removeprefix(PREFIX).rstrip(), b"-_", validate=True)))
                if tuple(map(type, found)) == (bytes, bytes, int, int, bytes, int, bool, bool):
                    found.name.decode("ascii")
                    return found
        except (ValueError, TypeError):
            pass
        raise UsageError("this text is no exported lease", "give the whole text that lease.export() returned")


class HandOverRequest(CallerRequest):
    """Gives a lease to the acquisition id ``new_id``. If the caller does not learn that it worked, the client undoes it."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        held: HeldLeases,
        lease: ExportedLease,
        new_id: bytes,
        lease_ms: int,
        timeout_s: float,
    ) -> None:
        super().__init__(dispatcher, timeout_s)
        self._held = held
        self._lease = lease
        self._new_id = new_id
        self._lease_ms = lease_ms

    def operation(self, now: float) -> Sequence[Any]:
        lease = self._lease
        return (int(Op.HAND_OVER), lease.acq_id, lease.name, lease.token, self._new_id, self._lease_ms)

    def on_deadline(self, unknown: bool) -> float | None:
        trouble = self._dispatcher.trouble_of(self)
        self.finish(
            None, replies.unanswered(self.about, self._timeout_s, trouble, applied_unknown=unknown, undone=True)
        )
        self.undo()
        return None

    def give_up(self) -> None:
        super().give_up()
        self.undo()

    def undo(self) -> None:
        self._abandon(self._new_id, None)

    def _abandon(self, acq_id: bytes, session: LeaseSession | None) -> None:
        dispatcher = self._dispatcher
        request = AbandonRequest(dispatcher, acq_id, [self._lease.name], self._lease_ms, session)
        dispatcher.submit_background(request, dispatcher.expiry(self._lease_ms))

    def _lost(self, reason: LossReason) -> None:
        self.finish(None, lost_error(self._lease.name.decode("ascii"), self._lease.token, reason, ""))


class ExportRequest(HandOverRequest):
    """``Lease.export``. The caller gets the text."""

    def __init__(
        self, dispatcher: Dispatcher, held: HeldLeases, lease: LeaseState, lease_ms: int, timeout_s: float
    ) -> None:
        own = ExportedLease(
            lease.name,
            lease.acq_id,
            lease.token,
            lease.slot,
            lease.node_id,
            lease.lease_ms,
            lease.auto_extend,
            lease.free_early,
        )
        super().__init__(dispatcher, held, own, dispatcher.entropy(ID_BYTES), lease_ms, timeout_s)
        self._state = lease

    @property
    def about(self) -> str:
        return f"export {self._state.shown!r}"

    def begin(self) -> None:
        lease = self._state
        if lease.over() or lease.give_back(LossReason.EXPORTED) != "":
            self._lost(lease.reason or LossReason.RELEASED)
            return
        # From here on this process does not believe that it holds the lease.
        self._held.remove(lease)
        super().begin()

    def on_reply(self, reply: Reply, base: float) -> None:
        status = reply[0]
        if status == Status.OK:
            self.finish(self._lease._replace(acq_id=self._new_id).encode())
            return
        if status in (Status.NOT_HELD, Status.REVOKED):
            self._lost(LossReason.REVOKED if status == Status.REVOKED else LossReason.NOT_HELD)
        else:
            self.finish(None, replies.refusal(reply, self.about))
        self.undo()

    def undo(self) -> None:
        if self._state.reason == LossReason.EXPORTED:
            self._abandon(self._lease.acq_id, self._state.session)
            super().undo()


class ResumeRequest(HandOverRequest):
    """``Coordinator.resume``. The caller gets the lease."""

    def __init__(self, dispatcher: Dispatcher, held: HeldLeases, lease: ExportedLease, timeout_s: float) -> None:
        super().__init__(
            dispatcher, held, lease, dispatcher.new_id(anonymous=not lease.free_early), lease.lease_ms, timeout_s
        )
        self._state: LeaseState | None = None
        self._refused = False

    @property
    def about(self) -> str:
        return f"resume {self._lease.name.decode('ascii')!r}"

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.STATE), self._lease.name, False) if self._refused else super().operation(now)

    def on_reply(self, reply: Reply, base: float) -> None:
        status = reply[0]
        if self._refused and status == Status.OK:
            taken = any(row.token == self._lease.token and row.live for row in lease_rows(reply[2]))
            self._lost(LossReason.EXPORTED if taken else LossReason.NOT_HELD)
        elif status == Status.OK:
            self._resumed(local_deadline(base, replies.number(reply, 1)))
        elif status == Status.NOT_HELD:
            # Ask whether the lease is over, or another process has it.
            self._refused = True
            self._dispatcher.submit(self, self.deadline)
        elif status == Status.REVOKED:
            self._lost(LossReason.REVOKED)
            self._abandon(self._lease.acq_id, None)
        else:
            self.finish(None, replies.refusal(reply, self.about))

    def _resumed(self, deadline: float) -> None:
        dispatcher, held, exported = self._dispatcher, self._held, self._lease
        if deadline <= dispatcher.clock():
            self.on_deadline(True)
            return
        name, _, token, slot, node_id, lease_ms, auto_extend, free_early = exported
        lease = self._state = LeaseState(held, name, self._new_id, token, slot, node_id, lease_ms, auto_extend)
        lease.own_deadline, lease.free_early = deadline, free_early
        if auto_extend:
            renew_alone(dispatcher, held, lease)
        held.add(lease, None)
        if isinstance(self.waiter, TaskWaiter):
            self.waiter.gone = self._undelivered
        if not self.finish(lease):
            self.give_up()

    def _undelivered(self) -> None:
        """The caller's event loop was closed before the lease arrived there. Another client's I/O thread may call this."""
        self._dispatcher.post(self.give_up)

    def undo(self) -> None:
        if self._state is not None:
            self._state.give_back()
            self._held.remove(self._state)
        super().undo()
