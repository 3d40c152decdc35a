"""In-process fencing, which rejects writes from a lease holder that has been replaced.

A lease cannot stop a process that was paused just before a write. A fencing token can, if the resource rejects tokens
older than the newest one it has seen. Source: M. Kleppmann, "How to do distributed locking" (2016).
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.limits import TOKEN_MAX
from tenure.runtime.errors import FencedError, UsageError

RESOURCES_MAX: Final = 100_000
TOKEN_HEADER: Final = "Tenure-Token"
NAME_HEADER: Final = "Tenure-Name"
SLOT_HEADER: Final = "Tenure-Slot"


class _Resource:
    """The largest token seen for one resource, and the lock that makes checking and writing atomic."""

    __slots__ = ("largest", "lock")

    def __init__(self) -> None:
        self.largest = 0
        # The lock is reentrant, so that code inside ``guard`` can call ``check``.
        self.lock = threading.RLock()


class FencingGate:
    """Remembers the largest fencing token for each resource, and rejects smaller ones. Thread-safe.

    Use it in a single process through which all writes pass. It only compares tokens, so a former holder is not
    rejected until its successor has written. The tokens are kept in memory and lost when the process exits; use
    ``coordinator.records`` or ``fenced_sql`` if they must persist.

    Protect each resource with a single lease name that has one holder at a time. Tokens of different names are not
    comparable, and in a leader group only the newest leader would be able to write.

    Each resource uses about 250 bytes. Resources are never evicted automatically, because that would let a former
    holder write again.

    Args:
        resources_max: the maximum number of resources to track, at least 1. Further resources are rejected.

    Raises:
        UsageError: ``resources_max`` is invalid.

    >>> gate = FencingGate()
    >>> gate.check("stock", 7)
    >>> gate.check("stock", 9)
    >>> gate.check("stock", 7)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    tenure.errors.FencedError: 'stock' rejected token 7 because it has already seen token 9; ...
    """

    def __init__(self, *, resources_max: int = RESOURCES_MAX) -> None:
        if isinstance(resources_max, bool) or not isinstance(resources_max, int) or resources_max < 1:
            raise UsageError(f"resources_max={resources_max!r} is not valid", "pass an integer of at least 1")
        self._resources_max = resources_max
        self._guard = threading.Lock()
        self._resources: dict[str, _Resource] = {}

    def check(self, resource: str, token: int) -> None:
        """Accept a write with ``token``, and reject smaller tokens from now on.

        A newer holder could still write between this check and your write. Use ``guard`` to prevent that.

        Args:
            resource: any non-empty string.
            token: the writer's ``lease.token``. The same token may be checked repeatedly.

        Raises:
            FencedError: the resource has already seen a larger token. Nothing was changed.
            UsageError: an argument is invalid, or the gate has too many resources. Nothing was changed.
        """
        with self.guard(resource, token):
            pass

    @contextmanager
    def guard(self, resource: str, token: int) -> Iterator[None]:
        """Like ``check``, but also lock the resource against other threads during the ``with`` block.

        Do not ``await`` inside the block, because the lock does not exclude other tasks on the same thread.
        """
        if not isinstance(resource, str) or not resource:
            raise UsageError(f"resource {resource!r} is not valid", "pass a non-empty string that names the resource")
        if isinstance(token, bool) or not isinstance(token, int) or not 1 <= token <= TOKEN_MAX:
            raise UsageError(f"token {token!r} is not a fencing token", "pass lease.token, which is a positive integer")
        while True:
            entry = self._entry(resource)
            with entry.lock:
                if self._resources.get(resource) is not entry:
                    # ``forget`` removed the entry while this thread was waiting for its lock, so retry with the new
                    # entry.
                    continue
                if token < entry.largest:
                    raise FencedError(
                        f"{resource!r} rejected token {token} because it has already seen token {entry.largest}",
                        "stop this work, because another holder has taken over",
                    )
                entry.largest = token
                yield
                return

    def largest(self, resource: str) -> int | None:
        """Return the largest token that ``resource`` has seen, or None if the resource is unknown."""
        entry = self._resources.get(resource)
        return entry.largest if entry is not None else None

    def forget(self, resource: str) -> None:
        """Stop tracking a resource that will not be written again. Afterwards, even stale tokens are accepted."""
        with self._guard:
            self._resources.pop(resource, None)

    def __len__(self) -> int:
        """Return the number of resources."""
        return len(self._resources)

    def _entry(self, resource: str) -> _Resource:
        with self._guard:
            entry = self._resources.get(resource)
            if entry is None:
                if len(self._resources) >= self._resources_max:
                    raise UsageError(
                        f"cannot track {resource!r}: this gate is at its limit of {self._resources_max} resources",
                        "call forget() for resources that are no longer written, or increase resources_max",
                    )
                entry = self._resources.setdefault(resource, _Resource())
            return entry


def fencing_headers(lease: Lease | AsyncLease) -> dict[str, str]:
    """Return the lease's name, slot and token as HTTP headers, for a service that checks the token.

    Returns:
        A dict with the string headers ``Tenure-Name``, ``Tenure-Slot`` and ``Tenure-Token``.

    Raises:
        LeaseLostError: the lease has already ended.

    >>> import tenure
    >>> with tenure.local() as coordinator, coordinator.acquire("stock") as lease:
    ...     headers = fencing_headers(lease)
    >>> headers["Tenure-Name"], headers["Tenure-Slot"], int(headers["Tenure-Token"]) == lease.token
    ('stock', '0', True)
    """
    lease.check()
    return {NAME_HEADER: lease.name, SLOT_HEADER: str(lease.slot), TOKEN_HEADER: str(lease.token)}
