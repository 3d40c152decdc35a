"""The wall between the rules of leases and a store: read, compare-and-swap and list documents.

Knows: keys, bytes and versions. Must not know: leases, or what a document means.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Final, Literal, NamedTuple

from tenure.core.backend import Outbox
from tenure.core.errors import UsageError
from tenure.core.promises import Promises

DOCUMENT_MAX_BYTES: Final = 200 * 1024
KEY_MAX_BYTES: Final = 260
MAX_CONNECTIONS: Final = 5
BATCH_MAX_REQUESTS: Final = 64
FIRST_EPOCH: Final = "first:"
"""An epoch that starts with this text says that the store has forgotten nothing since it was created. No grace period is needed."""

Durability = Literal["none", "flushed", "replicated"]
"""What a confirmed write survives: nothing for certain, a crash, or also the promotion of a standby."""


class Seen(NamedTuple):
    """What a store holds under one key.

    Attributes:
        value: None if the key is absent.
        version: None if the key is absent. Otherwise anything that can be compared with ``==``, and never comes back for another value.
        now: the store's wall clock during the call, in seconds since 1970. ``read`` must give it; ``swap`` and ``scan`` may give None.
        epoch: changes whenever the store may have forgotten a write. Read it in the same step as the value. Empty: the store cannot tell.
        blocked: the swap was refused because a transaction that is fenced with one of ``Document.fences`` is still open.
    """

    value: bytes | None
    version: object | None
    now: float | None
    epoch: str = ""
    blocked: bool = False


class Document(NamedTuple):
    """What to write under a key.

    Attributes:
        id: 16 random hex digits, new for each write. A store without versions can use it as one.
        value: JSON in ASCII, at most 200 KiB.
        token: the newest fencing token in the document, or 0.
        wake: if it is not empty, pass it to all listeners after the write. It has no spaces.
        holder: who holds the name, for the store's own tools. It may be empty.
        durable: False if tenure can tolerate losing this write in a crash, so the store need not wait for its disk.
        fences: tokens of former holders. Refuse the swap with ``Seen.blocked`` while a transaction that is fenced with one of them is
            open. This is always empty unless the store has ``fences_transactions``.
    """

    id: str
    value: bytes
    token: int = 0
    wake: str = ""
    holder: str = ""
    durable: bool = True
    fences: tuple[int, ...] = ()


class Read(NamedTuple):
    """The arguments of ``Store.read``, as part of a batch."""

    key: str


class Swap(NamedTuple):
    """The arguments of ``Store.swap``, as part of a batch."""

    key: str
    version: object | None
    new: Document | None


Answer = Seen | tuple[bool, Seen] | Exception
"""The outcome of one request in a batch: what ``read`` or ``swap`` would have returned or raised."""


class EpochInfo(NamedTuple):
    """What a store knows about the event that started an epoch. Times are by the store's clock, in seconds since 1970.

    Attributes:
        epoch: the epoch that these facts describe.
        began: when the event happened, or None if that is unknown. It may be too late, but it must never be earlier than the last
            write of the previous epoch.
        last_write: the time of the namespace's newest write from before the event that still exists, or None if that is unknown.
            It may be too early, but it must never be too late.
        examined_to: if ``last_write`` considers only the first keys, the last of them. Where trust is possible, as ``Store.durability``
            describes, ``last_write`` must not be before the ``Seen.now`` of a swap whose document it has considered.
        database: identifies the data. It changes when the data is emptied or copied logically, as by restoring a dump. Empty: unknown.
        timeline: changes when a standby is promoted or a backup is recovered, but not at a restart. Empty: unknown.
    """

    epoch: str
    began: float | None = None
    last_write: float | None = None
    database: str = ""
    timeline: str = ""
    examined_to: str | None = None


class Store(ABC):
    """One process's way to the documents of one namespace.

    Methods block, and several threads call them concurrently.
    Each must end within about ``timeout`` seconds, and must not retry a write.
    A key has 1 to 260 characters of ``A-Z a-z 0-9 _ - : . /``, and its case matters.

    Raise ``UsageError`` or ``AuthenticationError`` if asking again cannot help, and ``Unavailable`` if nothing was sent.
    Any other error means "it may have happened". tenure removes the URL's password from every message.

    Args:
        url: as the user gave it, without tenure's own parameters. Check it here, but do no I/O.
        namespace: 1 to 40 characters of ``a-z 0-9 _ -``. Two namespaces share no key.

    Attributes:
        clock_step: by how many seconds ``Seen.now`` may be rounded down. It is 1.0 for the ``Date`` header of HTTP.
        reuses_versions: a deleted key starts its versions again. Then tenure deletes only the records of its job engine.
        scans_in_order: ``scan`` returns the keys in ascending order of their bytes, within a page and from page to page.
        delivers_wake: ``listen`` passes on ``Document.wake`` unchanged, for every key.
        between_processes: False if the documents live inside one process.
        batches: the store implements ``many``.
        fences_transactions: the store honours ``Document.fences`` and implements ``end_transactions``.
        durability: set it in ``open`` and ``refresh``. With anything but ``"none"``, tenure may trust that a new epoch has lost nothing,
            provided that ``describe_epoch`` reports ``last_write``, ``database`` and ``timeline``.
        max_connections: the user's limit, which tenure sets before ``open``. tenure never has more calls in progress than this,
            ``listen`` included. Pass it on if your client library has a pool of its own.
    """

    clock_step: float = 0.0
    reuses_versions: bool = False
    scans_in_order: bool = False
    delivers_wake: bool = False
    between_processes: bool = True
    batches: bool = False
    fences_transactions: bool = False
    durability: Durability = "none"
    max_connections: int = MAX_CONNECTIONS

    def __init__(self, url: str, namespace: str) -> None:
        self.namespace = namespace

    @abstractmethod
    def open(self, timeout: float) -> Promises:
        """Connect, and create what is missing. Many processes may do that at once. After an error, tenure calls this again.

        Fill in ``store``, ``loss``, ``records``, ``wakes``, ``fence_in_transaction`` and ``warnings``. tenure fills in the rest.
        """

    @abstractmethod
    def read(self, key: str, timeout: float) -> Seen:
        """Return what is there. It must reflect every swap that was answered before this call."""

    @abstractmethod
    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        """Write ``new`` in one atomic step, if the key has this version. Return whether it had, and what is there afterwards.

        After a swap that happened, return ``new`` with its own version. Do not read the key again: that may show a later write.
        ``version`` None: the key must be absent. ``new`` None deletes the key, and always comes with a version.
        A deletion need not survive a crash.
        """

    @abstractmethod
    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        """Return some keys that start with ``prefix``, in any order, and the cursor for the next call.

        The first cursor is None, and so is the one after the end. A key that exists all the time must come at least once.
        """

    def many(self, requests: Sequence[Read | Swap], timeout: float) -> list[Answer]:
        """Send 1 to 64 requests in one round trip, and return their answers in the same order.

        A batch is not atomic: each request has its own version check and its own answer. A key occurs in at most one swap, and a read
        of that key may see the document before or after it. One request that cannot proceed must not hold up the others, so return
        ``Unavailable`` as its answer. If this method raises, the error applies to every request.

        tenure calls this instead of ``read`` and ``swap`` if ``batches`` is set.
        """
        raise UsageError(f"{type(self).__name__} does not support batches", "implement many(), or set batches = False")

    def refresh(self, timeout: float) -> Promises | None:
        """Return what ``open`` would promise now, or None if that never changes. tenure calls this every few seconds while it is in use."""
        return None

    def describe_epoch(self, timeout: float) -> EpochInfo | None:
        """Return what is known about the current epoch, or None if nothing is. tenure calls this when it sees a new epoch."""
        return None

    def outbox(self) -> Outbox | None:
        """Return the table through which the user's own transactions submit runs, without any I/O. Only PostgreSQL has one."""
        return None

    def end_transactions(self, key: str, tokens: tuple[int, ...], timeout: float) -> None:
        """Abort the open transactions that are fenced with one of these tokens, because their leases have expired."""
        return

    def trim(self) -> None:
        """Close all idle connections but one. tenure calls this when a busy period has ended."""
        return

    def listen(self, woken: Callable[[str, str], None]) -> None:
        """Call ``woken(key, document.wake)`` for writes that have a ``wake``. Block until ``close``, or raise if the connection fails.

        tenure calls this on a thread of its own, and only if ``open`` promised ``wakes="push"``. Messages may be lost.
        Call ``woken("", "")`` once, as soon as you listen. If you cannot tell whom a write wakes, call ``woken(key, "")``.
        """
        raise UsageError(f"{type(self).__name__} cannot listen", 'promise wakes="poll"')

    def clear(self, timeout: float) -> None:
        """Delete all that this namespace holds. Nobody uses it any more. Extend this if you keep more than the documents."""
        found, cursor = self.scan("", None, timeout)
        while cursor is not None:
            more, cursor = self.scan("", cursor, timeout)
            found.update(more)
        for key, seen in found.items():
            self.swap(key, seen.version, None, timeout)

    def setup(self) -> str:
        """Return what an administrator must apply if the account may not create it, such as SQL. ``tenure init --print`` shows it."""
        return ""

    @abstractmethod
    def close(self) -> None:
        """Close all connections, and let ``listen`` return within a second. Do not wait for calls that are under way. Idempotent."""
