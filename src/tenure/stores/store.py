"""The wall between the rules of leases and a store: read, compare-and-swap and list documents.

Knows: keys, bytes and versions. Must not know: leases, or what a document means.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, NamedTuple

from tenure.core.errors import UsageError
from tenure.core.promises import Promises

DOCUMENT_MAX_BYTES: Final = 200 * 1024
KEY_MAX_BYTES: Final = 260
FIRST_EPOCH: Final = "first:"
"""An epoch that starts with this text says that the store has forgotten nothing since it was created. No grace period is needed."""


class Seen(NamedTuple):
    """What a store holds under one key.

    Attributes:
        value: None if the key is absent.
        version: None if the key is absent. Otherwise anything that can be compared with ``==``, and never comes back for another value.
        now: the store's wall clock during the call, in seconds since 1970. ``read`` must give it; ``swap`` and ``scan`` may give None.
        epoch: changes whenever the store may have forgotten a write. Read it in the same step as the value. Empty: the store cannot tell.
    """

    value: bytes | None
    version: object | None
    now: float | None
    epoch: str = ""


class Document(NamedTuple):
    """What to write under a key.

    Attributes:
        id: 16 random hex digits, new for each write. A store without versions can use it as one.
        value: JSON in ASCII, at most 200 KiB.
        token: the newest fencing token in the document, or 0.
        wake: if it is not empty, pass it to all listeners after the write. It has no spaces.
        holder: who holds the name, for the store's own tools. It may be empty.
    """

    id: str
    value: bytes
    token: int = 0
    wake: str = ""
    holder: str = ""


class Store(ABC):
    """One process's way to the documents of one namespace.

    Methods block, and up to four threads call them at once. Each must end within about ``timeout`` seconds, and must not retry a write.
    A key has 1 to 260 characters of ``A-Z a-z 0-9 _ - : . /``, and its case matters.

    Raise ``UsageError`` or ``AuthenticationError`` if asking again cannot help, and ``Unavailable`` if nothing was sent.
    Any other error means "it may have happened". tenure removes the URL's password from every message.

    Args:
        url: as the user gave it, without tenure's own parameters. Check it here, but do no I/O.
        namespace: 1 to 40 characters of ``a-z 0-9 _ -``. Two namespaces share no key.

    Attributes:
        clock_step: by how many seconds ``Seen.now`` may be rounded down. It is 1.0 for the ``Date`` header of HTTP.
        reuses_versions: a deleted key starts its versions again. Then tenure never deletes a key.
    """

    clock_step: float = 0.0
    reuses_versions: bool = False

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
        """

    @abstractmethod
    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        """Return some keys that start with ``prefix``, in any order, and the cursor for the next call.

        The first cursor is None, and so is the one after the end. A key that exists all the time must come at least once.
        """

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
