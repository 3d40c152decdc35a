"""The verbs as data: what each one sends, and how its reply becomes a value."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from tenure.cluster.client import replies
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.rows import cluster_status, group_state, lease_page, member_infos, records_share
from tenure.cluster.client.watch_events import position
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import LEASES_PAGE_MAX
from tenure.core.backend import Page
from tenure.core.errors import UsageError, closing_error
from tenure.core.runtime.address import Address
from tenure.core.values import LeaderGroupState, LeaseInfo

T = TypeVar("T")


class CallerRequest(Request):
    """A request that a caller waits for, for at most ``timeout_s`` seconds."""

    def __init__(self, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s

    @property
    def about(self) -> str:
        """The verb and its object, for error messages."""
        raise AssertionError("a request that nobody asked for")

    def begin(self) -> None:
        """On the I/O thread, as the first step."""
        self._dispatcher.submit(self, self._dispatcher.clock() + self._timeout_s)

    def give_up(self) -> None:
        """On the I/O thread: the caller was interrupted. Does nothing after the result."""
        self._dispatcher.withdraw(self)

    def on_malformed(self) -> None:
        self.finish(None, replies.malformed(self.about))

    def on_deadline(self, unknown: bool) -> float | None:
        trouble = self._dispatcher.trouble_of(self)
        self.finish(
            None, replies.unanswered(self.about, self._timeout_s, trouble, applied_unknown=unknown, undone=False)
        )
        return None

    def on_stopped(self) -> None:
        self.finish(None, closing_error(self.about, applied_unknown=self.unknown))


class VerbRequest(CallerRequest):
    """Carries one operation."""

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


@dataclass(slots=True)
class Operation(Generic[T]):
    """One verb with its checked arguments.

    Attributes:
        about: the verb and its object, for error messages.
        frame: what is sent.
        read: makes the value out of an OK reply. Raises ValueError or IndexError if the reply is malformed.
        changes: it may change something in the cluster.
        anywhere: any node can answer it.
        request: what carries it.
    """

    about: str
    frame: tuple[Any, ...]
    read: Callable[[Reply], T]
    changes: bool = False
    anywhere: bool = False
    request: type[VerbRequest] = VerbRequest


def nothing(reply: Reply) -> None:
    """An OK says it all."""


STATUS: Final = Operation("status", (int(Op.STATUS),), cluster_status, anywhere=True)
READY: Final = Operation("ready", STATUS.frame, lambda reply: cluster_status(reply).has_quorum, anywhere=True)
RECORDS_USED: Final = Operation("records_used", STATUS.frame, lambda reply: records_share(dict(reply[1])))
MEMBERS: Final = Operation("members", (int(Op.MEMBERS),), member_infos)


def state(name: bytes, consistent: bool, wall: Callable[[], float]) -> Operation[LeaderGroupState]:
    shown = name.decode()
    return Operation(
        f"state of {shown!r}", (int(Op.STATE), name, consistent), lambda reply: group_state(shown, reply, wall())
    )


def revoke(name: bytes, slot: int | None, token: int | None, force: bool) -> Operation[int]:
    frame = (int(Op.REVOKE), name, slot, force) if token is None else (int(Op.REVOKE_TOKEN), name, token, force)
    return Operation(f"revoke {name.decode()!r}", frame, lambda reply: replies.number(reply, 1), changes=True)


def newest_event(watch_id: bytes) -> Operation[int]:
    """A watch that asks only for the number of the newest event."""
    return Operation("watch", (int(Op.WATCH), watch_id, b"", None, False), position)


def member(value: object) -> str:
    """A node's id: its advertised address in canonical form."""
    if not isinstance(value, str):
        raise UsageError(f"a node is named by its address, a str, not {type(value).__name__}", "give host:port")
    return str(Address.parse(value, what="node"))


def change_members(node_id: object, add: bool, change_id: bytes) -> Operation[None]:
    """``change_id`` stays the same in every retry, so that the change is made once."""
    verb, code = ("add", Op.MEMBER_ADD) if add else ("remove", Op.MEMBER_REMOVE)
    address = member(node_id)
    return Operation(f"members {verb} {address}", (int(code), address, change_id), nothing, changes=True)


def transfer(to: object) -> Operation[None]:
    address = "" if to is None else member(to)
    return Operation(f"transfer {address}".rstrip(), (int(Op.TRANSFER), address), nothing, changes=True)


def leases(prefix: bytes, after: tuple[bytes, int]) -> Operation[Page[LeaseInfo]]:
    """A page of live leases, by name and slot. Every raft leader can go on after the last name."""

    def read(reply: Reply) -> Page[LeaseInfo]:
        rows, more, waiting = lease_page(reply)
        last = (rows[-1].name.encode("ascii"), rows[-1].slot) if rows else after
        # A generator, so that the caller's thread decodes the metadata.
        return (row.info(*waiting.get(row.name, ())) for row in rows if row.live), last if more else None

    return Operation("leases", (int(Op.LEASES), prefix, *after, LEASES_PAGE_MAX), read)
