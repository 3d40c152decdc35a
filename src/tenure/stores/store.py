"""The interface that a database adapter implements: read, compare-and-swap and list documents.

An adapter deals only with keys, bytes and versions. The lease logic is in ``tenure.stores.rules``, so an adapter never
has to interpret a document.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from tenure.core.backend import Outbox
from tenure.core.index import INDEXED_PREFIX, Position, QueueSize, Want
from tenure.core.limits import CLOCK_DRIFT
from tenure.core.promises import Promises
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import Unavailable, UsageError
from tenure.stores.index import ScannedIndex

DOCUMENT_MAX_BYTES: Final = 200 * 1024
KEY_MAX_BYTES: Final = 260
MAX_CONNECTIONS: Final = 5
BATCH_MAX_REQUESTS: Final = 64
SCAN_KEPT_S: Final = 60.0
"""A store without an index forgets a scan that it has neither continued nor used for this long."""
LISTINGS_KEPT: Final = 16
"""How many concurrent listings such a store can continue without scanning again."""
SCAN_MARK: Final = "scanned"
"""The key of the document that exists for as long as no job record has been written. See ``_ScanMark``."""
MARK_CHECK_S: Final = 0.5
"""A writer that has removed that document, or found none, need not look again for this long."""
MARKED_FROM: Final = 100
"""Fewer job records than this are scanned for every call."""
RESCANNED_PER_S: Final = 25
"""Without any writes, a scan is repeated so rarely that it reads this many records a second on average."""
RESCAN_MAX_S: Final = 300.0
"""It is repeated at the latest this long after it has ended, which is half the default ``late_after`` of a job."""
RECORDS: Final = "r/"
"""Prefix for the keys of records."""
FIRST_EPOCH: Final = "first:"
"""Prefix for the epoch of a newly created store. Such a store cannot have lost writes, so it needs no grace period."""
WAITING_LIST: Final = "#waiting"
"""Takes the place of the key when ``Store.listen`` reports that this client was woken from a waiting list."""

Durability = Literal["none", "flushed", "replicated"]
"""Which failures an acknowledged write is guaranteed to survive: none, a crash, or both a crash and a failover."""

ClockSource = Literal["database", "gateway", "caller"]
"""Whose clock ``Seen.now`` is: one that all clients share, that of whichever server a client talks to, or its own."""


class Seen(NamedTuple):
    """The state of one key, as returned by the store.

    Attributes:
        value: the document, or None if the key does not exist.
        version: None if the key does not exist. Otherwise any value that supports ``==`` and is never reused for
            different contents of the key.
        now: the store's clock during the call, as a Unix timestamp. It is required for ``read``, while ``swap`` and
            ``scan`` may return None.
        epoch: a string that changes whenever the store may have lost a write, for example in a failover. Read it
            atomically with the value. Leave it empty if the store cannot detect such events.
        blocked: True if the swap was rejected because a transaction fenced with one of the tokens in
            ``Document.fences`` is still open.
    """

    value: bytes | None
    version: object | None
    now: float | None
    epoch: str = ""
    blocked: bool = False


class Document(NamedTuple):
    """A value to write to a key, with hints for the adapter.

    Attributes:
        id: 16 random hex digits, unique to this write. A store that has no versions of its own can use it as the
            version.
        value: ASCII-encoded JSON of at most 200 KiB.
        token: the newest fencing token in the document, or 0.
        wake: a notification payload without spaces. If it is not empty, send it to all listeners after the write.
        holder: the node id of the current lease holder, for display in the store's own tools. It may be empty.
        durable: False if tenure can tolerate losing this write in a crash, so the store need not wait for the disk.
        fences: the fencing tokens of former holders. While a transaction fenced with one of them is open, reject the
            swap and set ``Seen.blocked``. This is always empty unless the store sets ``fences_transactions``.
        position: the document's place in the ordered index from now on, or None if it has none. Only a store that
            overrides ``take`` needs it, and only one that sets ``keeps_waiting_lists`` needs ``position.wakes``.
    """

    id: str
    value: bytes
    token: int = 0
    wake: str = ""
    holder: str = ""
    durable: bool = True
    fences: tuple[int, ...] = ()
    position: Position | None = None


class Read(NamedTuple):
    """The arguments of ``Store.read``, as part of a batch."""

    key: str


class Swap(NamedTuple):
    """The arguments of ``Store.swap``, as part of a batch."""

    key: str
    version: object | None
    new: Document | None


Answer = Seen | tuple[bool, Seen] | Exception
"""The result of one request in a batch: the value that ``read`` or ``swap`` would return, or the error it
would raise.
"""


class Reserved(NamedTuple):
    """The answer to one ``Want`` in ``Store.take``.

    Attributes:
        documents: the reserved documents by key, ordered by time.
        next_in_s: how long it is until the next unreserved document that the ``Want`` could take is due. This is the
            document's time minus the latest due time of its queue, divided by a million. It is 0 if one is due already,
            and infinite if there is none.
    """

    documents: dict[str, Seen]
    next_in_s: float = math.inf


class Listed(NamedTuple):
    """A document in the result of ``Store.indexed``."""

    queue: str
    time: int
    key: str
    seen: Seen


class EpochInfo(NamedTuple):
    """Details of the event, such as a crash or a failover, that started an epoch.

    Times are Unix timestamps from the store's clock.

    Attributes:
        epoch: the epoch that is described.
        began: when the event happened, or None if unknown. An estimate may be too late, but must never be earlier than
            the last write of the previous epoch.
        last_write: the time of the newest write to the namespace that survived the event, or None if unknown. An
            estimate may be too early, but must never be too late. If ``Store.durability`` is not ``"none"``, it must
            also be no earlier than the ``Seen.now`` of any surviving swap among the examined keys.
        examined_to: the last key that was examined to compute ``last_write``, or None if all keys were examined.
        database: an identifier that changes when the data is emptied or copied logically, for example by restoring a
            dump. It is empty if unknown.
        timeline: an identifier that changes when a standby is promoted or a backup is recovered, but not on a restart.
            It is empty if unknown.
    """

    epoch: str
    began: float | None = None
    last_write: float | None = None
    database: str = ""
    timeline: str = ""
    examined_to: str | None = None


class Store(ABC):
    """Base class for store adapters. An instance gives one process access to the documents of one namespace.

    Methods are blocking and are called from several threads concurrently. Each must return within about ``timeout``
    seconds, and must not retry a write. Keys are case-sensitive and consist of 1 to 260 characters from ``A-Z a-z 0-9 _
    - : . /``.

    Raise ``UsageError`` or ``AuthenticationError`` if retrying cannot help, and ``Unavailable`` if the request was not
    sent. After any other exception, tenure assumes that the request may have been applied. tenure removes the URL's
    password from all error messages.

    Args:
        url: the user's URL, without the parameters that tenure handles itself. Validate it in the constructor, but do
            not perform any I/O there.
        namespace: 1 to 40 characters from ``a-z 0-9 _ -``. Different namespaces must not share keys.

    Attributes:
        clock_step: the resolution of ``Seen.now`` in seconds, if the time is rounded down. For example, it is 1.0 for
            an HTTP ``Date`` header.
        clock_source: ``"gateway"`` if ``Seen.now`` comes from an agent, router or cluster member that may run on the
            caller's machine, and ``"caller"`` if all clients run on one machine and read its clock. The store's clock
            is then no check on the caller's, so tenure trusts it less. Set it in ``open`` at the latest.
        reuses_versions: True if a key's versions start over after the key is deleted. tenure then deletes only job
            records, and keeps all other documents.
        scans_in_order: True if ``scan`` returns keys in ascending byte order, both within and across pages.
        delivers_wake: True if ``listen`` delivers ``Document.wake`` unchanged, for every key.
        keeps_waiting_lists: True if the adapter honors ``Position.wakes``, ``Want.name`` and ``Want.wait``. Each
            instance is one client. It also needs ``delivers_wake``. Without waiting lists, a new run wakes every
            process if ``delivers_wake`` is set, and otherwise only the process that wrote it.
        batches: True if the adapter implements ``many``.
        fences_transactions: True if the adapter honors ``Document.fences`` and implements ``end_transactions``.
        durability: which failures an acknowledged write survives. Set it in ``open`` and ``refresh``. Any value other
            than ``"none"`` lets tenure conclude that a crash or failover lost no writes, provided that
            ``describe_epoch`` reports ``last_write``, ``database`` and ``timeline``.
        used: the fraction of the store's capacity that is in use, if it has a limit at which it rejects writes. Set it
            in ``open`` and ``refresh``. The health check reports a store that is nearly full.
        refuses_runs: if the server's settings would lose submitted runs, as a cache's do, what the user has to change.
            Set it in ``open`` and ``refresh``. ``submit`` then raises ``UsageError`` with this advice.
        max_connections: the user's connection limit, which tenure sets before ``open``. tenure never makes more
            concurrent calls than this, including ``listen``. If your client library has its own pool, pass the limit to
            it.
    """

    # Set by the ``StoreLoop`` whose writes delete ``SCAN_MARK``. Nobody else may rely on that document.
    _has_invalidator = False

    clock_step: float = 0.0
    clock_source: ClockSource = "database"
    reuses_versions: bool = False
    scans_in_order: bool = False
    delivers_wake: bool = False
    keeps_waiting_lists: bool = False
    batches: bool = False
    fences_transactions: bool = False
    durability: Durability = "none"
    used: float = 0.0
    refuses_runs: str = ""
    max_connections: int = MAX_CONNECTIONS

    def __init__(self, url: str, namespace: str) -> None:
        self.namespace = namespace
        self.__scanner = _IndexScanner()

    @abstractmethod
    def open(self, timeout: float) -> Promises:
        """Connect, create any missing tables, and return the store's guarantees.

        Several processes may call this concurrently, and tenure calls it again after an error. In the result, set
        ``store``, ``loss``, ``records``, ``wakes``, ``fence_in_transaction`` and ``warnings``. tenure fills in the
        other fields.
        """

    @abstractmethod
    def read(self, key: str, timeout: float) -> Seen:
        """Return the current state of a key. The result must reflect every swap that completed before this call."""

    @abstractmethod
    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        """Atomically replace a key's document with ``new`` if the key is still at ``version``.

        A ``version`` of None means that the key must not exist. A ``new`` of None deletes the key, and is always passed
        with a version. Deletions do not have to survive a crash.

        Return whether the swap succeeded, and the resulting state of the key. After a successful swap, return ``new``
        and its version instead of reading the key again, because a read could return a later write.
        """

    @abstractmethod
    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        """Return one page of the documents whose keys start with ``prefix``, and the cursor for the next page.

        The cursor is None on the first call. Return None as the cursor after the last page. Keys may be returned in any
        order, but a key that exists throughout the scan must be returned at least once.
        """

    def many(self, requests: Sequence[Read | Swap], timeout: float) -> list[Answer]:
        """Send 1 to 64 requests in one round trip, and return their results in the same order.

        tenure calls this instead of ``read`` and ``swap`` if ``batches`` is set.

        A batch is not atomic: each request has its own version check and its own result. A key appears in at most one
        swap, and a read of the same key may return the document from before or after that swap. A request that cannot
        proceed must not block the others, so return an ``Unavailable`` instance as its result. If this method raises,
        the error applies to every request in the batch.
        """
        raise UsageError(f"{type(self).__name__} does not support batches", "implement many(), or set batches = False")

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        """Reserve the first due documents for each ``Want``, and return the answers in the same order.

        A reservation hides a document from ``take`` for a second, or until the document is written. It is only a hint:
        it changes no version, and it may be lost.

        By default, ``take``, ``indexed`` and ``queue_sizes`` scan all job records, and other processes do not see the
        reservations. If a scan needs more than half of ``timeout``, they answer from the previous one. They also do
        so if there are many records, and tenure has not written any since. For large volumes, index
        ``Document.position`` in ``swap`` and override all three.
        """
        with self.__scanner.updated(self, timeout) as (index, found):
            answers = [index.take(want, boot_clock()) for want in wants]
        return [Reserved({key: found[key] for key in keys}, next_in_s) for keys, next_in_s in answers]

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        """List the documents of the queues whose names start with ``prefix``, ordered by queue, time and key.

        Start after the given queue, time and key, whose queue never sorts before ``prefix``. Include reserved
        documents, and return fewer than ``limit`` only at the end.
        """
        with self.__scanner.updated(self, timeout, after) as (index, found):
            entries = index.listed(prefix, after, limit)
            if len(entries) == limit:
                self.__scanner.page_ends.append(entries[-1][:3])
        return [Listed(each.queue, each.time, each.key, found[each.key]) for each in entries]

    def _indexed_up_to(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int, timeout: float
    ) -> list[Listed]:
        """Like ``indexed``, but an adapter may leave out documents whose position has a higher level."""
        return self.indexed(prefix, after, limit, timeout)

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        """Return the size of each queue that is not empty and whose name starts with ``prefix``."""
        with self.__scanner.updated(self, timeout) as (index, _):
            return index.sizes(prefix)

    def refresh(self, timeout: float) -> Promises | None:
        """Return the store's current guarantees, as ``open`` would, or None if they never change.

        tenure calls this every few seconds while the store is in use.
        """
        return None

    def describe_epoch(self, timeout: float) -> EpochInfo | None:
        """Return details of the event that started the current epoch, or None if none are available.

        tenure calls this when it sees a new epoch.
        """
        return None

    def outbox(self) -> Outbox | None:
        """Return the outbox through which the application's transactions submit runs, or None if there is none.

        This must not perform any I/O. Only PostgreSQL has an outbox.
        """
        return None

    def end_transactions(self, key: str, tokens: tuple[int, ...], timeout: float) -> None:
        """Abort the open transactions that were fenced with one of these tokens, whose leases have expired."""
        return

    def trim(self) -> None:
        """Close all idle connections except one. tenure calls this after a period of high load."""
        return

    def listen(self, woken: Callable[[str, str], None]) -> None:
        """Deliver notifications until ``close`` is called, or raise if the connection fails.

        Call ``woken("", "")`` once as soon as the subscription is active. After that, call ``woken(key,
        document.wake)`` for every write whose ``wake`` is not empty, or ``woken(key, "")`` if the store cannot deliver
        the payload. If the store keeps waiting lists, call ``woken(WAITING_LIST, name)`` when this client is woken from
        the list ``name``. It is safe to lose notifications.

        tenure calls this on a dedicated thread, and only if ``open`` returned ``wakes="push"``.
        """
        raise UsageError(
            f"{type(self).__name__} does not support notifications",
            'implement listen(), or return wakes="poll" from open()',
        )

    def clear(self, timeout: float) -> None:
        """Delete everything in the namespace, which is no longer in use.

        Extend this method if the adapter stores anything besides the documents.
        """
        found, cursor = self.scan("", None, timeout)
        while cursor is not None:
            more, cursor = self.scan("", cursor, timeout)
            found.update(more)
        for key, seen in found.items():
            self.swap(key, seen.version, None, timeout)

    def setup(self) -> str:
        """Return the setup commands, such as SQL, for an administrator to run if tenure's account lacks the privileges.

        ``tenure init --print`` prints them.
        """
        return ""

    @abstractmethod
    def close(self) -> None:
        """Close all connections, and make ``listen`` return within a second.

        This must be idempotent, and must not wait for calls that are in flight.
        """


class _ScanMark:
    """Tells whether a job record has been written since a scan, with one read however many records there are.

    A reader creates the document ``SCAN_MARK`` with a random value, and ``ScanInvalidator`` deletes it after a write.
    A writer can die in between, so a scan is still repeated from time to time.
    """

    def __init__(self) -> None:
        self._mark: tuple[bytes, str] | None = None
        self._first_seen = 0.0

    def current(self, store: Store, timeout: float) -> tuple[bytes, str] | None:
        """Return a value that changes after any write from now on, or None if there is none yet."""
        until = boot_clock() + timeout
        seen = store.read(SCAN_MARK, timeout)
        if seen.value is None and (left_s := until - boot_clock()) > 0:
            id = os.urandom(8).hex()
            # A store that is full, or an account that may only read, has to do without.
            with contextlib.suppress(Exception):
                _, seen = store.swap(SCAN_MARK, None, Document(id, f'{{"id":"{id}"}}'.encode(), durable=False), left_s)
        mark = None if seen.value is None else (seen.value, seen.epoch)
        if mark != self._mark:
            self._mark = mark
            self._first_seen = boot_clock()
        # Until then, a writer may rely on a check from before the mark was created.
        is_known_to_writers = boot_clock() - self._first_seen > MARK_CHECK_S * (1 + CLOCK_DRIFT)
        return mark if is_known_to_writers else None


class _IndexScanner:
    """The index of a store that has none. A slow scan is spread over several calls, which get the previous result.

    An old result only delays work, because every change to a listed record is a conditional write.

    Attributes:
        page_ends: the places at which recent listings continue.
    """

    def __init__(self) -> None:
        self.page_ends: deque[tuple[str, int, str]] = deque(maxlen=LISTINGS_KEPT)
        self._index = ScannedIndex()
        self._lock = threading.Lock()
        self._complete: dict[str, Seen] | None = None
        self._partial: dict[str, Seen] = {}
        self._cursor: object | None = None
        self._used_at = -math.inf
        self._mark = _ScanMark()
        # The marks from before the scan that is in progress, and from before the complete one.
        self._partial_mark: object | None = None
        self._complete_mark: object | None = None
        self._rescan_at = -math.inf

    @contextlib.contextmanager
    def updated(
        self, store: Store, timeout: float, after: tuple[str, int, str] | None = None
    ) -> Iterator[tuple[ScannedIndex, dict[str, Seen]]]:
        """Provide the index and its documents. A listing that continues at ``after`` needs no new scan."""
        began = boot_clock()
        if not self._lock.acquire(timeout=timeout):
            raise Unavailable("timed out waiting for another scan of the job records")
        try:
            if began - self._used_at > SCAN_KEPT_S:
                self._complete = None
                self._partial = {}
                self._cursor = None
            if after is not None and after in self.page_ends and self._complete is not None:
                self.page_ends.remove(after)
                self._used_at = began
                current = None
            else:
                current = self._scan_if_changed(store, began, timeout)
            if self._complete is None:
                raise Unavailable(
                    f"this store has no index, and the scan of its job records has only reached {len(self._partial)}",
                    "try again, keep fewer runs, or use PostgreSQL or Redis",
                )
            yield self._index, self._complete if current is None else current
        finally:
            self._lock.release()

    def _scan_if_changed(self, store: Store, began: float, timeout: float) -> dict[str, Seen] | None:
        may_reuse = store._has_invalidator and len(self._complete or ()) >= MARKED_FROM
        left_s = began + timeout - boot_clock()
        mark = self._mark.current(store, left_s / 2) if may_reuse and left_s > 0 else None
        if mark is None or mark != self._complete_mark or began >= self._rescan_at:
            return self._scan(store, began, timeout, mark)
        self._partial = {}
        self._cursor = None
        self._used_at = began
        return None

    def _scan(self, store: Store, began: float, timeout: float, mark: object | None) -> dict[str, Seen] | None:
        """Scan for up to half of the timeout. Return the documents if all of them were read in this call."""
        is_current = False
        while (left_s := began + timeout - boot_clock()) > 0:
            if self._cursor is None:
                is_current = True
                self._partial_mark = mark
            page, self._cursor = store.scan(RECORDS + INDEXED_PREFIX, self._cursor, left_s)
            self._partial.update(page)
            self._used_at = boot_clock()
            if self._cursor is None:
                found = self._finish()
                if is_current:
                    return found
            if self._used_at - began >= timeout / 2:
                break
        return None

    def _finish(self) -> dict[str, Seen]:
        found, self._partial, self._complete = self._partial, {}, None
        if len({seen.epoch for seen in found.values()}) > 1:
            raise Unavailable("the store crashed, failed over or was restored during the call")
        self._index.update({key: seen.value or b"" for key, seen in found.items()})
        self._complete_mark = self._partial_mark
        self._rescan_at = boot_clock() + min(len(found) / RESCANNED_PER_S, RESCAN_MAX_S)
        # Later calls must not report this scan's time and epoch as the current ones.
        self._complete = {key: Seen(seen.value, seen.version, None) for key, seen in found.items()}
        return found
