"""Records: small shared values, and who may write them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tenure.core import arguments
from tenure.core.backend import Steps, Write
from tenure.core.errors import FencedError, LossReason, UsageError, fenced_error, version_error
from tenure.core.lease import AsyncLease, Lease, LeaseBase
from tenure.core.lease_state import LeaseState
from tenure.core.values import Record
from tenure.core.verbs import AsyncVerbs, Verbs, awaited, iterated
from tenure.core.watch import AsyncRecordWatch, RecordWatch


def _write(
    verbs: Verbs, key: object, value: bytes | None, lease: object, expected_version: object, timeout: object
) -> Any:
    verb = "delete" if value is None else "put"
    backend, timeout_s = verbs._open(verb, timeout)
    write = Write(arguments.name(key, "key"), value, _writer(lease), arguments.expected_version(expected_version))

    def conditional(expected: int) -> Steps[Any]:
        try:
            return (yield backend.write_record(write, timeout_s))
        except FencedError as error:
            if not error._foreign:
                raise
            # Backends look at the name first. If its holder has also changed the version, the writer has lost a race.
            found = yield backend.read_record(write.key, timeout_s)
            if (version := found.version if found else 0) != expected:
                raise version_error(f"{verb} {write.key.decode()!r}", expected, version) from None
            raise

    expected = write.expected_version
    return verbs._follow(conditional(expected)) if expected else verbs._run(backend.write_record(write, timeout_s))


def _writer(lease: object) -> LeaseState | None:
    if lease is None:
        return None
    if not isinstance(lease, LeaseBase):
        raise UsageError(f"lease must be one lease or None, not {type(lease).__name__}", "give what acquire() returned")
    if lease._state.over() and lease._state.reason in (LossReason.EXPORTED, LossReason.PROCESS_FORKED):
        # The token is live, but another process has it.
        lease.check()
    if (granted := lease._fencing()) is None:
        raise fenced_error("the write", "", lease.name, lease.token)
    return granted._state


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
        backend, timeout_s = self._open("get", timeout)
        return self._run(backend.read_record(arguments.name(key, "key"), timeout_s))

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
            lease: the lease under which you write. The backend checks its token. None works only for a record that is bound to no name.
            expected_version: write only if the record has this version. 0: only if it does not exist. None: in any case.
            timeout: seconds to find out what happened. None: the coordinator's.

        Returns:
            The record as written. Its version is larger than the key's earlier ones.

        Raises:
            FencedError: the record is bound to another name, or the lease's token is no longer live. Nothing was changed.
            VersionConflictError: the record has another version. Nothing was changed.
            Unavailable: the record was not written, or a limit of the cluster is reached.
            Indeterminate: no answer in time. The record may have been written, or may be written in a moment. The client does not try
                again.
            UsageError: a bad argument, or a closed coordinator. Nothing was sent.
        """
        written: Record = _write(self, key, arguments.record_value(value), lease, expected_version, timeout)
        return written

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
        existed: bool = _write(self, key, None, lease, expected_version, timeout)
        return existed

    def list(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> Iterator[tuple[str, Record]]:
        """Iterate over ``(key, record)`` of all records whose keys begin with ``prefix``, in no particular order.

        A record that exists all the time is listed once. You see every write that was answered before this call, and perhaps later ones:
        each page of up to 1,000 records is a snapshot of its own. ``timeout`` is for each page. Errors as in ``get``.
        """
        checked, (backend, timeout_s) = arguments.prefix(prefix), self._open("list", timeout)
        return self._list(lambda cursor: backend.records(checked, cursor, timeout_s))

    def watch(self, prefix: str = "") -> RecordWatch:
        """Follow all records whose keys begin with ``prefix``: first those that exist, then each change.

        Iterate over the returned watch, and close it. Raises UsageError for a bad ``prefix`` or a closed coordinator.
        """
        backend, _ = self._open("watch", None)
        return RecordWatch(backend, backend.record_feed(arguments.prefix(prefix)))


class AsyncRecords(AsyncVerbs):
    """``Records`` for tasks: ``records`` of an ``AsyncCoordinator``.

    If you cancel a write, it may or may not have happened. The client does not try again.
    """

    get = awaited(Records.get)
    put = awaited(Records.put)
    delete = awaited(Records.delete)
    list = iterated(Records.list)

    def watch(self, prefix: str = "") -> AsyncRecordWatch:
        """See ``Records.watch``: ``async for key, record in coordinator.records.watch("config/")``."""
        backend, _ = self._open("watch", None)
        return AsyncRecordWatch(backend, backend.record_feed(arguments.prefix(prefix)))
