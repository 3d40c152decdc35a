"""Records: small replicated values, and who may write them.

The log decides whether a writer is fenced, never the client. A write keeps one id in every retry, so it is applied once at most.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final, TypeVar

from tenure.cluster.client import arguments, replies
from tenure.cluster.client.client import AsyncVerbs, Client, Verbs, awaited
from tenure.cluster.client.dispatcher import Dispatcher
from tenure.cluster.client.lease import AsyncLease, Handle, Lease
from tenure.cluster.client.operations import Operation, VerbRequest
from tenure.cluster.client.record_watch import AsyncRecordWatch, RecordFilter, RecordListing, RecordWatch
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.values import Record
from tenure.cluster.errors import CoordinationError, LossReason, UsageError
from tenure.cluster.protocol.codes import Op, Status

T = TypeVar("T")

_NO_LEASE: Final = (b"", 0)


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
            return replies.fenced(self.about, reply[1].decode("ascii"), name.decode("ascii"), token)
        if status == Status.VERSION_DIFFERS:
            return replies.version_differs(self.about, expected, replies.number(reply, 1))
        if status == Status.FORGOTTEN:
            return replies.forgotten(self.about)
        return replies.refusal(reply, self.about)

    def on_deadline(self, unknown: bool) -> float | None:
        trouble = self._dispatcher.trouble_of(self)
        self.finish(None, replies.unwritten(self.about, self._timeout_s, trouble, applied_unknown=unknown))
        return None


def _note_number(dispatcher: Dispatcher, reply: Reply) -> None:
    dispatcher.newest_number = max(dispatcher.newest_number, replies.number(reply, 1))


def _write(
    client: Client,
    verb: str,
    code: Op,
    key: object,
    values: tuple[bytes, ...],
    lease: object,
    expected_version: object,
    read: Callable[[Reply], T],
) -> Operation[T]:
    checked = arguments.name(key, "key")
    frame = (int(code), client.dispatcher.new_id(), checked, *values, *_writer(lease), arguments.expected_version(expected_version))
    return Operation(f"{verb} {key!r}", frame, read, changes=True, request=WriteRequest)


def _writer(lease: object) -> tuple[bytes, int]:
    """The name and token that a write carries."""
    if lease is None:
        return _NO_LEASE
    if not isinstance(lease, Handle):
        raise UsageError(f"lease must be one lease or None, not {type(lease).__name__}", "give what acquire() returned")
    if lease._state.reason == LossReason.EXPORTED:
        # The token is live, but another process may have it.
        lease.check()
    return lease.name.encode("ascii"), lease.token


class Records(Verbs):
    """Small values that all nodes keep, and that check who writes them: markers, checkpoints, idempotency keys. ``coordinator.records``.

    The first write with a lease binds a key to the lease's name. From then on only a live holder of that name can write or delete the
    record. A deleted record is bound to no name.

    A key follows the rules of names: 1 to 255 characters of ``A-Z a-z 0-9 _ - : . /``, beginning with a letter or digit. Keys and names
    are separate: the same text may be both. A value has 0 to 65,536 bytes.
    """

    def get(self, key: str, *, timeout: arguments.Seconds | None = None) -> Record | None:
        """The record, or None if there is none. Linearizable: it reflects every write that was answered before this call.

        Args:
            key: the record's key.
            timeout: seconds. None: the coordinator's.

        Raises:
            UsageError, Unavailable, ProtocolError. Nothing was changed.
        """
        client = self._client

        def read(reply: Reply) -> Record | None:
            _note_number(client.dispatcher, reply)
            if len(reply) == 2:
                return None
            if type(reply[4]) is not bytes:
                raise ValueError("not a record")
            return Record(reply[4], replies.number(reply, 2), replies.number(reply, 3) or None)

        return self._ask(Operation(f"get {key!r}", (int(Op.RECORD_GET), arguments.name(key, "key")), read), timeout)

    def put(
        self,
        key: str,
        value: bytes,
        *,
        lease: Lease | AsyncLease | None = None,
        expected_version: int | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> Record:
        """Write a whole record.

        Args:
            key: the record's key.
            value: 0 to 65,536 bytes.
            lease: the lease under which you write. The raft log checks its token. None works only for a record that is bound to no name.
            expected_version: write only if the record has this version. 0: only if it does not exist. None: in any case.
            timeout: seconds to find out what happened. None: the coordinator's.

        Returns:
            The record as written. Its version is larger than every earlier version and token, also of other keys.

        Raises:
            FencedError: the record is bound to another name, or the lease's token is no longer live. Nothing was changed.
            VersionConflictError: the record has another version. Nothing was changed.
            Unavailable: the record was not written, or a limit of the cluster is reached.
            Indeterminate: no answer in time. The record may have been written, or may be written in a moment. The client does not try
                again.
            UsageError: a bad argument, or a closed coordinator. Nothing was sent.
        """
        data = arguments.record_value(value)

        def read(reply: Reply) -> Record:
            return Record(data, replies.number(reply, 1), replies.number(reply, 2) or None)

        return self._ask(_write(self._client, "put", Op.RECORD_PUT, key, (data,), lease, expected_version, read), timeout)

    def delete(
        self,
        key: str,
        *,
        lease: Lease | AsyncLease | None = None,
        expected_version: int | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> bool:
        """Delete a record. Arguments and errors as in ``put``.

        Returns:
            Whether the record existed.
        """

        def read(reply: Reply) -> bool:
            return replies.number(reply, 1) > 0

        return self._ask(_write(self._client, "delete", Op.RECORD_DELETE, key, (), lease, expected_version, read), timeout)


    def list(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> Iterator[tuple[str, Record]]:
        """Iterate over ``(key, record)`` of all records whose keys begin with ``prefix``, in no particular order.

        A record that exists all the time is listed once. You see every write that was answered before this call, and perhaps later ones:
        each page of up to 1,000 records is a snapshot of its own. ``timeout`` is for each page. Errors as in ``get``.
        """
        listing, timeout_s = RecordListing(arguments.prefix(prefix)), self._client.timeout(timeout)
        self._client.check_open("list")
        return self._list(listing, timeout_s)

    def _list(self, listing: RecordListing, timeout_s: float) -> Iterator[tuple[str, Record]]:
        given = RecordFilter()
        while not listing.done:
            yield from given.new(listing.take(self._client.ask(listing.next_page(), timeout_s)))

    def watch(self, prefix: str = "") -> RecordWatch:
        """Follow all records whose keys begin with ``prefix``: first those that exist, then each change.

        Iterate over the returned watch, and close it. Raises UsageError for a bad ``prefix`` or a closed coordinator.
        """
        self._client.check_open("watch")
        return RecordWatch(self._client, arguments.prefix(prefix))


class AsyncRecords(AsyncVerbs):
    """``Records`` for tasks: ``records`` of an ``AsyncCoordinator``.

    If you cancel a write, it may or may not have happened. The client does not try again.
    """

    get = awaited(Records.get)
    put = awaited(Records.put)
    delete = awaited(Records.delete)

    def list(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> AsyncIterator[tuple[str, Record]]:
        """See ``Records.list``; for ``async for``."""
        listing, timeout_s = RecordListing(arguments.prefix(prefix)), self._client.timeout(timeout)
        self._client.check_open("list")
        return self._list(listing, timeout_s)

    async def _list(self, listing: RecordListing, timeout_s: float) -> AsyncIterator[tuple[str, Record]]:
        given = RecordFilter()
        while not listing.done:
            for item in given.new(listing.take(await self._client.ask_async(listing.next_page(), timeout_s))):
                yield item

    def watch(self, prefix: str = "") -> AsyncRecordWatch:
        """See ``Records.watch``: ``async for key, record in coordinator.records.watch("config/")``."""
        self._client.check_open("watch")
        return AsyncRecordWatch(self._client, arguments.prefix(prefix))
