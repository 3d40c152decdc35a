"""Parses replies, and converts rejections and timeouts into the exceptions that callers see."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from tenure.cluster.protocol.codes import LimitCode, Status
from tenure.runtime.address import REDIS_SOCKET_HINT
from tenure.runtime.errors import CoordinationError, Indeterminate, ProtocolError, Unavailable, UsageError

Reply = list[Any]

# These statuses are not final, so the client retries the operation.
RETRYABLE = frozenset(
    (Status.WRONG_EPOCH, Status.NOT_LEADER, Status.OVERLOADED, Status.STALE_EPOCH, Status.CLOSING, Status.UNSURE)
)

_REFUSED_HINT = (
    "check the addresses, the secret (TENURE_SECRET_FILE, secret= or --secret-file), the certificates and both sides' "
    "releases"
)
# Specific hints for server limits where the default advice, to send fewer concurrent requests, would not help.
_LIMIT_HINTS = {
    "SESSIONS_PER_CONNECTION_MAX": (
        "use fewer distinct lease times with auto_extend, because each one keeps a session open until it expires"
    ),
}
_INVALID_HINT = "check that the client and the nodes run compatible versions of tenure"


Grant = tuple[int, int, int, bool]
"""The token, the slot, the remaining time in milliseconds, and whether the lease is revoked."""


class MalformedReplyError(ValueError):
    """A reply violates the protocol."""


class FailureInfo(NamedTuple):
    """The reason why a request got no final reply.

    Attributes:
        text: a readable description of what went wrong at each address.
        kind: the exception type, if all nodes rejected this client with the same type.
        reached: the name of the limit that made the Raft leader reject the request, or empty.
    """

    text: str
    kind: type[CoordinationError] | None = None
    reached: str = ""


def _non_negative(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise MalformedReplyError("expected a non-negative integer")
    return value


def malformed(about: str) -> ProtocolError:
    return ProtocolError(f"{about}: the node sent a malformed reply", _INVALID_HINT, applied="unknown")


def grants(reply: Reply, count: int, *, many: bool) -> list[Grant]:
    """Return the grants in an OK reply. Raises MalformedReplyError if the reply is malformed."""
    rows = reply[1] if many else [reply[1:]]
    if type(rows) is not list or len(rows) != count:
        raise MalformedReplyError("the number of grants differs from the number of names")
    found = []
    for row in rows:
        if type(row) is not list or len(row) < 4:
            raise MalformedReplyError("malformed grant")
        found.append((_non_negative(row[0]), _non_negative(row[1]), _non_negative(row[2]), bool(row[3])))
    return found


def number(reply: Reply, at: int) -> int:
    """Return the non-negative integer at index ``at``. Raises MalformedReplyError if there is none."""
    if len(reply) <= at:
        raise MalformedReplyError("the reply is too short")
    return _non_negative(reply[at])


def _answered(error: CoordinationError) -> CoordinationError:
    """Mark an error as returned by the Raft group, so that it is not mistaken for an outage."""
    error.answered = True
    return error


def refusal(reply: Reply, about: str) -> CoordinationError:
    """Return the exception for a final rejection. The operation was not applied."""
    status = reply[0]
    detail = reply[1] if len(reply) > 1 else ""
    if status == Status.NOT_YET:
        wait_s = detail / 1000 if isinstance(detail, int) else 0.0
        text = (
            f"{about}: no leases are granted yet, because the cluster was restored and earlier holders may still be "
            "running"
        )
        return _answered(Unavailable(text, f"try again in {wait_s:.1f} s"))
    if status == Status.LIMIT:
        limit = next((limit.name for limit in LimitCode if limit == detail), detail)
        hint = "release leases or delete records first, or split the load across several clusters"
        return _answered(Unavailable(f"{about}: the cluster has reached its limit {limit}", hint))
    if status == Status.REFUSED and len(reply) >= 4 and isinstance(detail, str) and isinstance(reply[2], str):
        return (Unavailable if reply[3] else UsageError)(f"{about}: {detail}", reply[2])
    if status == Status.BAD_REQUEST:
        return ProtocolError(f"{about}: the node rejected the request: {detail}", _INVALID_HINT)
    if status == Status.INVALID:
        return ProtocolError(f"{about}: the cluster rejected argument {detail} as invalid", _INVALID_HINT)
    return malformed(about)


def timed_out(
    about: str, timeout_s: float, failure_info: FailureInfo, *, applied_unknown: bool, undone: bool
) -> CoordinationError:
    """Return the exception for an operation that timed out.

    Args:
        about: a short description of the operation.
        timeout_s: how long the client tried, in seconds.
        failure_info: why there was no final reply.
        applied_unknown: the operation was sent and may have been applied.
        undone: the client is undoing the operation in the background.
    """
    why = f" ({failure_info.text})" if failure_info.text else ""
    if applied_unknown:
        hint = (
            "the client is undoing it in the background; try again"
            if undone
            else "try again; it is safe to repeat the same call"
        )
        waited_s = round(timeout_s, 3)
        text = f"{about}: no reply within {waited_s:g} s, so the operation may or may not have been applied{why}"
        error = Indeterminate(text, hint)
        return _answered(error) if failure_info.reached else error
    if failure_info.kind is not None:
        return failure_info.kind(f"{about}: the nodes refused the connection{why}", _REFUSED_HINT)
    if failure_info.reached:
        hint = _LIMIT_HINTS.get(failure_info.reached, "send fewer concurrent requests, or try again later")
        text = (
            f"{about}: the request was rejected for {round(timeout_s, 3):g} s "
            f"because the limit {failure_info.reached} is reached"
        )
        return _answered(Unavailable(text, f"the operation was not applied; {hint}"))
    return Unavailable(
        f"{about}: no Raft leader with a majority responded within {round(timeout_s, 3):g} s{why}",
        "the operation was not applied; check that a majority of the nodes is running and reachable "
        "(all nodes, when the group starts for the first time)",
    )


_READ_RECORD_HINT = "read the record to find out; passing expected_version makes it safe to repeat a write"


def forgotten(about: str) -> Indeterminate:
    return Indeterminate(
        f"{about}: the write may or may not have been applied; its reply was lost, and the cluster has processed "
        "too many writes since then to remember it",
        _READ_RECORD_HINT,
    )


def write_timed_out(
    about: str, timeout_s: float, failure_info: FailureInfo, *, applied_unknown: bool
) -> CoordinationError:
    """Return the exception for a record write that timed out."""
    error = timed_out(about, timeout_s, failure_info, applied_unknown=applied_unknown, undone=False)
    return Indeterminate(error.detail, _READ_RECORD_HINT) if isinstance(error, Indeterminate) else error


def unreachable(endpoints: Sequence[str], timeout_s: float, failure_info: FailureInfo) -> CoordinationError:
    """Return the exception for a failed initial connection."""
    hint = "check the addresses, and that the nodes are running" if failure_info.kind is None else _REFUSED_HINT
    if any(each.startswith("unix://") for each in endpoints):
        # This is how redis-py writes a socket.
        hint = f"{REDIS_SOCKET_HINT}; for a Raft node, {hint}"
    if failure_info.kind is not None:
        return failure_info.kind(f"no node accepted this client ({failure_info.text})", hint)
    return Unavailable(
        f"no node could be reached within {round(timeout_s, 3):g} s ({failure_info.text or ', '.join(endpoints)})", hint
    )
