"""Reads and writes of records.

The log decides whether a writer is fenced, never the client. A write keeps one id in every retry, so it is applied once at most.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tenure.cluster.client import replies
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, VerbRequest
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.backend import Write
from tenure.core.errors import CoordinationError, fenced_error, version_error
from tenure.core.values import Record


class WriteRequest(VerbRequest):
    """One write. A retry also carries ``known``, the newest number that this client had seen before the write."""

    def __init__(self, dispatcher: Dispatcher, operation: Operation[Any], timeout_s: float) -> None:
        super().__init__(dispatcher, operation, timeout_s)
        # Both kinds of writes end with the writer's name, its token, and the version that it expects.
        self._writer = operation.frame[-3:]
        # The write gets a larger version than every number that the cluster gave out before.
        self._known = max(dispatcher.newest_number, self._writer[1], self._writer[2] or 0)

    def operation(self, now: float) -> Sequence[Any]:
        return (*super().operation(now), self._known if self.unknown else None)

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            _note_number(self._dispatcher, reply)
            super().on_reply(reply, base)
        else:
            self.finish(None, self._refusal(reply))

    def _refusal(self, reply: Reply) -> CoordinationError:
        status = reply[0]
        name, token, expected = self._writer
        if status == Status.FENCED and type(reply[1]) is bytes:
            return fenced_error(self.about, reply[1].decode("ascii"), name.decode("ascii"), token, expected)
        if status == Status.VERSION_DIFFERS:
            return version_error(self.about, expected, replies.number(reply, 1))
        if status == Status.FORGOTTEN:
            return replies.forgotten(self.about)
        return replies.refusal(reply, self.about)

    def on_deadline(self, unknown: bool) -> float | None:
        trouble = self._dispatcher.trouble_of(self)
        self.finish(None, replies.unwritten(self.about, self._timeout_s, trouble, applied_unknown=unknown))
        return None


def _note_number(dispatcher: Dispatcher, reply: Reply) -> None:
    dispatcher.newest_number = max(dispatcher.newest_number, replies.number(reply, 1))


def read(dispatcher: Dispatcher, key: bytes) -> Operation[Record | None]:
    def record(reply: Reply) -> Record | None:
        _note_number(dispatcher, reply)
        if len(reply) == 2:
            return None
        if type(reply[4]) is not bytes:
            raise ValueError("not a record")
        return Record(reply[4], replies.number(reply, 2), replies.number(reply, 3) or None)

    return Operation(f"get {key.decode()!r}", (int(Op.RECORD_GET), key), record)


def write(dispatcher: Dispatcher, wanted: Write) -> Operation[Record | bool]:
    key, value, lease, expected_version = wanted[:4]

    def result(reply: Reply) -> Record | bool:
        version = replies.number(reply, 1)
        return version > 0 if value is None else Record(value, version, replies.number(reply, 2) or None)

    verb, code, values = ("delete", Op.RECORD_DELETE, ()) if value is None else ("put", Op.RECORD_PUT, (value,))
    frame = (
        int(code),
        dispatcher.new_id(),
        key,
        *values,
        *((b"", 0) if lease is None else lease.key),
        expected_version,
    )
    return Operation(f"{verb} {key.decode()!r}", frame, result, changes=True, request=WriteRequest)
