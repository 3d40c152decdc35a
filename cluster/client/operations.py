"""Describes simple operations as data: the frame to send, and the function that parses the reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, TypeVar

from tenure.cluster.client import replies
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.rows import cluster_status, group_state, lease_page, member_infos, records_share
from tenure.cluster.client.watches.watch_events import position
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import LEASES_PAGE_MAX, VOTER_COUNTS
from tenure.cluster.protocol.maps import from_map
from tenure.cluster.protocol.status import NodeStatus
from tenure.core.backend import Page
from tenure.core.limits import ELECTION_TIMEOUT_S
from tenure.core.values import LeaderGroupState, LeaseInfo
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError, closing_error

T = TypeVar("T")


class CallerRequest(Request):
    """A request that a caller waits for, with a timeout of ``timeout_s`` seconds."""

    def __init__(self, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s

    @property
    def about(self) -> str:
        """A short description for error messages, such as ``release 'nightly-report'``."""
        raise NotImplementedError

    def begin(self) -> None:
        """Submit the request. Runs on the I/O thread."""
        self._dispatcher.submit(self, self._dispatcher.clock() + self._timeout_s)

    def give_up(self) -> None:
        """Withdraw the request because the caller was interrupted. Does nothing if it has already finished."""
        self._dispatcher.withdraw(self)

    def on_malformed(self) -> None:
        self.finish(None, replies.malformed(self.about))

    def on_deadline(self, unknown: bool) -> float | None:
        failure_info = self._dispatcher.failure_of(self)
        self.finish(
            None, replies.timed_out(self.about, self._timeout_s, failure_info, applied_unknown=unknown, undone=False)
        )
        return None

    def on_stopped(self) -> None:
        self.finish(None, closing_error(self.about, applied_unknown=self.unknown))


class OperationRequest(CallerRequest):
    """A request that executes one ``Operation``."""

    def __init__(self, dispatcher: Dispatcher, operation: Operation[Any], timeout_s: float) -> None:
        super().__init__(dispatcher, timeout_s)
        self._operation = operation
        self.changes = operation.changes
        self.anywhere = operation.anywhere

    @property
    def about(self) -> str:
        return self._operation.about

    def operation(self, now: float) -> Sequence[Any]:
        return self._operation.frame

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            self.finish(self._operation.read(reply))
        else:
            self.finish(None, replies.refusal(reply, self.about))


class _FalseWithoutReply(OperationRequest):
    def on_deadline(self, unknown: bool) -> float | None:
        self.finish(False)
        return None


@dataclass(slots=True)
class Operation(Generic[T]):
    """One operation with its validated arguments.

    Attributes:
        about: a short description of the operation, for error messages.
        frame: the operation code and arguments to send.
        read: converts an OK reply to the result. Raises ValueError or IndexError if the reply is malformed.
        changes: the operation may modify the cluster's state.
        anywhere: any node can serve the operation, not only the leader.
        request: the request class that executes the operation.
    """

    about: str
    frame: tuple[Any, ...]
    read: Callable[[Reply], T]
    changes: bool = False
    anywhere: bool = False
    request: type[OperationRequest] = OperationRequest


def nothing(reply: Reply) -> None:
    """Ignore the reply. This is the ``read`` function of operations that have no result."""


def _status(reply: Reply) -> NodeStatus:
    return from_map(NodeStatus, reply[1])


def _records_used(reply: Reply) -> float:
    status = _status(reply)
    return records_share(status.records, status.record_bytes)


def _grants_leases(reply: Reply) -> bool:
    status = _status(reply)
    return status.has_quorum and not status.grants_in_ms


STATUS: Final = Operation("status", (int(Op.STATUS),), lambda reply: cluster_status(_status(reply)), anywhere=True)
READY: Final = Operation("ready", STATUS.frame, _grants_leases, anywhere=True)
# A replica asks the leader, because its own node may be a spare, or may not be running.
LEADER_READY: Final = replace(READY, anywhere=False, request=_FalseWithoutReply)
# This allows for a second round after a split vote.
ELECTION_WAIT_S: Final = 4 * ELECTION_TIMEOUT_S
RECORDS_USED: Final = Operation("records_used", STATUS.frame, _records_used)
MEMBERS: Final = Operation("members", (int(Op.REPLICAS),), lambda reply: member_infos(_status(reply)))
LEADER_STATUS: Final = Operation("status", MEMBERS.frame, _status)


def state(name: bytes, consistent: bool, wall: Callable[[], float]) -> Operation[LeaderGroupState]:
    shown = name.decode()
    return Operation(
        f"state of {shown!r}", (int(Op.STATE), name, consistent), lambda reply: group_state(shown, reply, wall())
    )


def revoke(name: bytes, slot: int | None, token: int | None, force: bool) -> Operation[int]:
    frame = (int(Op.REVOKE), name, slot, force) if token is None else (int(Op.REVOKE_TOKEN), name, token, force)
    return Operation(f"revoke {name.decode()!r}", frame, lambda reply: replies.number(reply, 1), changes=True)


def newest_event(watch_id: bytes) -> Operation[int]:
    """Return the operation that fetches the sequence number of the latest event."""
    return Operation("watch", (int(Op.WATCH), watch_id, b"", None, False), position)


def member(value: object) -> str:
    """Validate a node id, which is the node's advertised address, and return its canonical form."""
    if not isinstance(value, str):
        raise UsageError(
            f"a node's address must be a string, not {type(value).__name__}", "pass the address as host:port"
        )
    return str(Address.parse(value, what="node"))


def change_members(node_id: object, add: bool, change_id: bytes) -> Operation[None]:
    """Return the operation that adds or removes a member. ``change_id`` makes retries idempotent."""
    action, code = ("add", Op.MEMBER_ADD) if add else ("remove", Op.MEMBER_REMOVE)
    address = member(node_id)
    return Operation(f"members {action} {address}", (int(code), address, change_id), nothing, changes=True)


def resize(voters: object) -> Operation[None]:
    return Operation(f"members resize {voters}", (int(Op.RESIZE), voter_count(voters)), nothing, changes=True)


def voter_count(voters: object) -> int:
    if type(voters) is not int or voters not in VOTER_COUNTS:
        raise UsageError(
            f"voters must be 3, 5 or 7, got {voters!r}", "3 voters tolerate one failure, and 5 tolerate two"
        )
    return voters


def transfer(to: object) -> Operation[None]:
    address = "" if to is None else member(to)
    return Operation(f"transfer {address}".rstrip(), (int(Op.TRANSFER), address), nothing, changes=True)


def leases(prefix: bytes, after: tuple[bytes, int]) -> Operation[Page[LeaseInfo]]:
    """Return the operation that fetches one page of active leases, ordered by name and slot.

    The cursor is the last name and slot, so the listing can continue after a leader change.
    """

    def read(reply: Reply) -> Page[LeaseInfo]:
        rows, more, waiting = lease_page(reply)
        last = (rows[-1].name.encode("ascii"), rows[-1].slot) if rows else after
        # Return a generator, so that the metadata is decoded on the calling thread instead of the I/O thread.
        return (row.info(*waiting.get(row.name, ())) for row in rows if row.live), last if more else None

    return Operation("leases", (int(Op.LEASES), prefix, *after, LEASES_PAGE_MAX), read)
