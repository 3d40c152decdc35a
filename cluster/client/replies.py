"""What replies mean to a caller. All exceptions of the client begin here."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from tenure.cluster.protocol.codes import LimitCode, Status
from tenure.core.errors import CoordinationError, Indeterminate, ProtocolError, Unavailable, UsageError

Reply = list[Any]

# These replies settle nothing: the client sends the same operation again.
ASK_AGAIN = frozenset(
    (Status.WRONG_EPOCH, Status.NOT_LEADER, Status.OVERLOADED, Status.STALE_EPOCH, Status.CLOSING, Status.UNSURE)
)

_REFUSED_HINT = (
    "check the secret (secret= or --secret-file) and the addresses, and that both sides run compatible releases"
)
# Hints for limits of the raft leader that need another remedy than asking for less at once.
_REACHED_HINTS = {
    "SESSIONS_PER_CONNECTION_MAX": "use fewer lease times with auto_extend: each has a session of its own, until it runs out",
}
_INVALID_HINT = "the two sides may be of different versions"


Grant = tuple[int, int, int, bool]
"""Token, slot, remaining milliseconds, and whether the lease is revoked."""


class MalformedReplyError(ValueError):
    """A reply does not follow the protocol."""


class Trouble(NamedTuple):
    """Why no reply came, for each address.

    Attributes:
        text: what went wrong, for people.
        kind: the type of error, if all nodes refused this client for the same reason.
        reached: the limit for which the raft leader refused the request, or empty.
    """

    text: str
    kind: type[CoordinationError] | None = None
    reached: str = ""


def _whole(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise MalformedReplyError("not a whole number")
    return value


def malformed(about: str) -> ProtocolError:
    return ProtocolError(f"{about}: the answer is not one of this protocol", _INVALID_HINT, applied="unknown")


def grants(reply: Reply, count: int, *, many: bool) -> list[Grant]:
    """The leases of an OK reply. Raises MalformedReplyError if it is malformed."""
    rows = reply[1] if many else [reply[1:]]
    if type(rows) is not list or len(rows) != count:
        raise MalformedReplyError("not as many grants as names")
    found = []
    for row in rows:
        if type(row) is not list or len(row) < 4:
            raise MalformedReplyError("not a grant")
        found.append((_whole(row[0]), _whole(row[1]), _whole(row[2]), bool(row[3])))
    return found


def number(reply: Reply, at: int) -> int:
    """One whole number of a reply. Raises MalformedReplyError if there is none."""
    if len(reply) <= at:
        raise MalformedReplyError("the answer is too short")
    return _whole(reply[at])


def _answered(error: CoordinationError) -> CoordinationError:
    """Mark an error that is no outage, although it has the same type: the raft group replied."""
    error.answered = True
    return error


def refusal(reply: Reply, about: str) -> CoordinationError:
    """The error for a reply that refuses for good. The operation was not applied."""
    status = reply[0]
    detail = reply[1] if len(reply) > 1 else ""
    if status == Status.NOT_YET:
        wait_s = detail / 1000 if isinstance(detail, int) else 0.0
        text = f"{about}: nothing is granted yet, holders from before the restore may still run"
        return _answered(Unavailable(text, f"grants begin in {wait_s:.1f} s"))
    if status == Status.LIMIT:
        limit = next((limit.name for limit in LimitCode if limit == detail), detail)
        hint = "release or delete something first, or use several clusters"
        return _answered(Unavailable(f"{about}: the cluster is at its limit {limit}", hint))
    if status == Status.REFUSED and len(reply) >= 4 and isinstance(detail, str) and isinstance(reply[2], str):
        return (Unavailable if reply[3] else UsageError)(f"{about}: {detail}", reply[2])
    if status == Status.BAD_REQUEST:
        if isinstance(detail, str) and "admin" in detail:
            return UsageError(f"{about}: {detail}", "connect with the admin role")
        return ProtocolError(f"{about}: the node refused the request: {detail}", _INVALID_HINT)
    if status == Status.INVALID:
        return ProtocolError(f"{about}: the cluster refused argument {detail}", _INVALID_HINT)
    return malformed(about)


def unanswered(
    about: str, timeout_s: float, trouble: Trouble, *, applied_unknown: bool, undone: bool
) -> CoordinationError:
    """The error for an operation whose time is over.

    Args:
        about: the verb and the name.
        timeout_s: for how long the client tried.
        trouble: why there was no reply.
        applied_unknown: the operation was sent and may have been applied.
        undone: the client undoes it in the background.
    """
    why = f" ({trouble.text})" if trouble.text else ""
    if applied_unknown:
        hint = (
            "the client is undoing it in the background; try again" if undone else "try again: the same call settles it"
        )
        error = Indeterminate(f"{about}: it may have happened, no answer came within {timeout_s:g} s{why}", hint)
        return _answered(error) if trouble.reached else error
    if trouble.kind is not None:
        return trouble.kind(f"{about}: refused{why}", _REFUSED_HINT)
    if trouble.reached:
        hint = _REACHED_HINTS.get(trouble.reached, "send fewer requests at once, or try later")
        text = f"{about}: refused for {timeout_s:g} s: {trouble.reached} is reached"
        return _answered(Unavailable(text, f"it did not happen; {hint}"))
    return Unavailable(
        f"{about}: no raft leader with a majority answered within {timeout_s:g} s{why}",
        "it did not happen; check that a majority of the nodes runs and can be reached (at the very first start, all of them)",
    )


_READ_IT = "read the record to see; a version that you expect makes a second write harmless"


def forgotten(about: str) -> Indeterminate:
    return Indeterminate(
        f"{about}: it may have happened, and so many writes followed that the cluster does not remember", _READ_IT
    )


def unwritten(about: str, timeout_s: float, trouble: Trouble, *, applied_unknown: bool) -> CoordinationError:
    """The error for a write of a record whose time is over."""
    error = unanswered(about, timeout_s, trouble, applied_unknown=applied_unknown, undone=False)
    return Indeterminate(error.detail, _READ_IT) if isinstance(error, Indeterminate) else error


def unreachable(endpoints: Sequence[str], timeout_s: float, trouble: Trouble) -> CoordinationError:
    """The error for a first contact that failed."""
    if trouble.kind is not None:
        return trouble.kind(f"no node accepted this client ({trouble.text})", _REFUSED_HINT)
    return Unavailable(
        f"no node could be reached within {timeout_s:g} s ({trouble.text or ', '.join(endpoints)})",
        "check the addresses, and that the nodes run",
    )
