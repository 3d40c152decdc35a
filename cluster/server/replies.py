"""Encodes the replies that the server generates without the lease table, and frames all replies."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tenure.cluster.protocol.codec import frame, pack, unpack_stream
from tenure.cluster.protocol.codes import Status


def encode(status: Status, *fields: Any) -> bytes:
    return pack([int(status), *fields])


OK = encode(Status.OK)
CLOSING = encode(Status.CLOSING)
CANCELLED = encode(Status.CANCELLED)
UNSURE = encode(Status.UNSURE)
WRONG_EPOCH = encode(Status.WRONG_EPOCH)
_OVERLOADED = encode(Status.OVERLOADED, "")[:2]


def not_leader(leader: str | None, epoch: int) -> bytes:
    return encode(Status.NOT_LEADER, leader or "", epoch)


def overloaded(limit: str) -> bytes:
    return encode(Status.OVERLOADED, limit)


def is_overloaded(reply: bytes) -> bool:
    return reply.startswith(_OVERLOADED)


def bad_request(text: str) -> bytes:
    return encode(Status.BAD_REQUEST, text)


def refused(text: str, hint: str, *, again: bool) -> bytes:
    """Encode a REFUSED reply. ``again`` means that retrying the same request may succeed."""
    return encode(Status.REFUSED, text, hint, again)


def admin_required(action: str) -> bytes:
    return refused(f"{action} requires the admin role", "connect with the admin role", again=False)


def framed(rid: int, reply: bytes, heard: int = 0) -> bytes:
    """Frame a reply. ``heard``, the id of the last request received, is only included if it differs from ``rid``."""
    if heard and heard != rid:
        return frame(b"\x93" + pack(rid) + reply + pack(heard))
    return frame(b"\x92" + pack(rid) + reply)


def push(*values: Any) -> bytes:
    return frame(pack([0, list(values)]))


def events_of(data: bytes) -> Iterator[list[Any]]:
    """Decode the events of one batch. Each event is ``[kind, name, slot, token, node_id, detail]``."""
    return unpack_stream(data)
