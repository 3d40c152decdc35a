"""Requests that read and write records.

The lease table, not the client, decides whether a writer is fenced. A write uses the same id for all its retries, so it
is applied at most once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tenure.cluster.client import replies
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, OperationRequest
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.backend import Write
from tenure.core.values import Record
from tenure.runtime.errors import CoordinationError, fenced_error, version_error


class WriteRequest(OperationRequest):
    """Writes or deletes one record.

    A retry also sends the highest token or version that this client had seen before the write. The cluster remembers
    only recent writes, and uses this number to check that the first attempt would still be among them.
    """

    def __init__(self, dispatcher: Dispatcher, operation: Operation[Any], timeout_s: float) -> None:
        super().__init__(dispatcher, operation, timeout_s)
        # Both put and delete frames end with the writer's lease name, its token and the expected version.
        self._writer = operation.frame[-3:]
        # The write will get a version higher than any token or version that the cluster has issued so far.
        self._known = max(dispatcher.newest_number, self._writer[1], self._writer[2] or 0)

    def operation(self, now: float) -> Sequence[Any]:
        return (*super().operation(now), self._known if self.unknown else None)

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            note_number(self._dispatcher, reply)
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
        failure_info = self._dispatcher.failure_of(self)
        self.finish(None, replies.write_timed_out(self.about, self._timeout_s, failure_info, applied_unknown=unknown))
        return None


def note_number(dispatcher: Dispatcher, reply: Reply) -> None:
    dispatcher.newest_number = max(dispatcher.newest_number, replies.number(reply, 1))


def read(dispatcher: Dispatcher, key: bytes) -> Operation[Record | None]:
    def record(reply: Reply) -> Record | None:
        note_number(dispatcher, reply)
        if len(reply) == 2:
            return None
        if type(reply[4]) is not bytes:
            raise ValueError("malformed record")
        return Record(reply[4], replies.number(reply, 2), replies.number(reply, 3) or None)

    return Operation(f"get {key.decode()!r}", (int(Op.RECORD_GET), key), record)


def write(dispatcher: Dispatcher, wanted: Write) -> Operation[Record | bool]:
    key, value, lease, expected_version = wanted[:4]

    def result(reply: Reply) -> Record | bool:
        version = replies.number(reply, 1)
        return version > 0 if value is None else Record(value, version, replies.number(reply, 2) or None)

    values: tuple[Any, ...]
    if value is None:
        action = "delete"
        code = Op.RECORD_DELETE
        values = ()
    elif wanted.position is None:
        action = "put"
        code = Op.RECORD_PUT
        values = (value,)
    else:
        queue, time, level, wakes = wanted.position
        action = "put"
        code = Op.RECORD_PUT_INDEXED
        values = (value, queue.encode(), time, level, wakes.encode())
    frame = (
        int(code),
        dispatcher.new_id(),
        key,
        *values,
        *((b"", 0) if lease is None else lease.key),
        expected_version,
    )
    return Operation(f"{action} {key.decode()!r}", frame, result, changes=True, request=WriteRequest)
