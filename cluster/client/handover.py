"""Hands a lease over to another process: ``Lease.export`` and ``Coordinator.resume``.

A lease is owned by an acquisition id. Exporting transfers the lease to a new id that appears only in the returned
string, and resuming transfers it to an id of the resuming process. The Raft log orders these transfers, so each
exported string can be used only once and at most one process holds the lease at any time.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tenure.cluster.client import replies
from tenure.cluster.client.lease_requests import AbandonRequest, renew_without_session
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
    """The contents of an exported lease. ``acq_id`` is a secret, because it is enough to take over the lease."""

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
        """Parse an exported lease. Raises UsageError, whose message omits the string because it is a secret."""
        try:
            if isinstance(text, str) and text.startswith(PREFIX):
                found = cls(*unpack(base64.b64decode(text.removeprefix(PREFIX).rstrip(), b"-_", validate=True)))
                if tuple(map(type, found)) == (bytes, bytes, int, int, bytes, int, bool, bool):
                    found.name.decode("ascii")
                    return found
        except (ValueError, TypeError):
            pass
        raise UsageError("the value is not an exported lease", "pass the complete string that lease.export() returned")


class HandOverRequest(CallerRequest):
    """Transfers a lease to the acquisition id ``new_id``.

    If the call times out or is interrupted, the client abandons the lease in the background.
    """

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
        failure_info = self._dispatcher.failure_of(self)
        self.finish(
            None, replies.timed_out(self.about, self._timeout_s, failure_info, applied_unknown=unknown, undone=True)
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
    """Implements ``Lease.export``. The result is the exported string."""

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
        if lease.over() or lease.mark_released(LossReason.EXPORTED) != "":
            self._lost(lease.reason or LossReason.RELEASED)
            return
        # From this point on, this process no longer considers itself the holder.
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
    """Implements ``Coordinator.resume``. The result is the lease."""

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
            # Query the lease's state to find out whether it has ended or another process has resumed it.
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
            renew_without_session(dispatcher, held, lease)
        held.add(lease, None)
        if isinstance(self.waiter, TaskWaiter):
            self.waiter.gone = self._undelivered
        if not self.finish(lease):
            self.give_up()

    def _undelivered(self) -> None:
        """Abandon the lease because the caller's event loop closed before it received the result.

        This may be called from the I/O thread of another client.
        """
        self._dispatcher.post(self.give_up)

    def undo(self) -> None:
        if self._state is not None:
            self._state.mark_released()
            self._held.remove(self._state)
        super().undo()
