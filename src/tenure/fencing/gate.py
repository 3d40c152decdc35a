"""Fencing: a resource refuses the writes of a holder that another one has succeeded.

A lease cannot stop a process that was paused just before it writes. The token can, if the resource refuses tokens that are older
than
the newest it has seen. Source: M. Kleppmann, "How to do distributed locking" (2016).
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tenure.core.errors import FencedError, UsageError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import TOKEN_MAX

RESOURCES_MAX: Final = 100_000
TOKEN_HEADER: Final = "Tenure-Token"
NAME_HEADER: Final = "Tenure-Name"
SLOT_HEADER: Final = "Tenure-Slot"


class _Resource:
    """The largest token of one resource, and the lock for comparing and writing."""

    __slots__ = ("largest", "lock")

    def __init__(self) -> None:
        self.largest = 0
        # Reentrant: the body of a ``guard`` may check again.
        self.lock = threading.RLock()


class FencingGate:
    """Remembers the largest token for each resource, and refuses smaller ones. For all threads of one process.

    Put it into the one process that all writes go through. It compares tokens only: a stale writer is refused once its successor
    has written. It forgets everything when its process ends. ``coordinator.records`` and ``fenced_sql`` do not.

    Protect each resource by one name with one leader at a time. Tokens of different names cannot be compared, and of a leader group
    only the newest leader could write.

    A resource takes about 250 bytes. Nothing is forgotten by itself, since that would let a stale writer in.

    Args:
        resources_max: the largest number of resources, at least 1. Further ones are refused.

    Raises:
        UsageError: a bad ``resources_max``.

    >>> gate = FencingGate()
    >>> gate.check("stock", 7)
    >>> gate.check("stock", 9)
    >>> gate.check("stock", 7)
    Traceback (most recent call last):
    ...
    tenure.core.errors.FencedError: 'stock' refuses token 7: token 9 was here. stop this work: another holder has taken over
    """

    def __init__(self, *, resources_max: int = RESOURCES_MAX) -> None:
        if isinstance(resources_max, bool) or not isinstance(resources_max, int) or resources_max < 1:
            raise UsageError(
                f"resources_max={resources_max!r} resources is not valid", "give a whole number, at least 1"
            )
        self._resources_max = resources_max
        self._guard = threading.Lock()
        self._resources: dict[str, _Resource] = {}

    def check(self, resource: str, token: int) -> None:
        """Admit a write with ``token``, and refuse smaller tokens from now on.

        A successor may write between this check and your write. If that matters, use ``guard``.

        Args:
            resource: any text but the empty one.
            token: the writer's ``lease.token``. You may check the same token again.

        Raises:
            FencedError: the resource has seen a larger token. Nothing was changed.
            UsageError: a bad argument, or too many resources. Nothing was changed.
        """
        with self.guard(resource, token):
            pass

    @contextmanager
    def guard(self, resource: str, token: int) -> Iterator[None]:
        """Do the same as ``check``, and let no other thread write this resource during the ``with`` block.

        Do not ``await`` in the block: tasks of one event loop share a thread. Arguments and errors are those of ``check``.
        """
        if not isinstance(resource, str) or not resource:
            raise UsageError(f"resource {resource!r} is not valid", "give a text that says what is written")
        if isinstance(token, bool) or not isinstance(token, int) or not 1 <= token <= TOKEN_MAX:
            raise UsageError(f"token {token!r} is not a fencing token", "give lease.token, a whole number above 0")
        while True:
            entry = self._entry(resource)
            with entry.lock:
                if self._resources.get(resource) is not entry:
                    # The resource was forgotten meanwhile, and the next writer gets another lock.
                    continue
                if token < entry.largest:
                    raise FencedError(
                        f"{resource!r} refuses token {token}: token {entry.largest} was here",
                        "stop this work: another holder has taken over",
                    )
                entry.largest = token
                yield
                return

    def largest(self, resource: str) -> int | None:
        """Return the largest token that ``resource`` has seen; None without one."""
        entry = self._resources.get(resource)
        return entry.largest if entry is not None else None

    def forget(self, resource: str) -> None:
        """Forget a resource that nobody will write again. A stale writer would be admitted."""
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
                        f"{resource!r} is one resource too many: this gate may know {self._resources_max}",
                        "forget() resources that nobody writes any more, or give a larger resources_max",
                    )
                entry = self._resources.setdefault(resource, _Resource())
            return entry


def fencing_headers(lease: Lease | AsyncLease) -> dict[str, str]:
    """Return the lease's name, slot and token as HTTP headers, for a service that checks the token.

    Returns:
        ``Tenure-Name``, ``Tenure-Slot`` and ``Tenure-Token``, all text.

    Raises:
        LeaseLostError: the lease is over, so the service would refuse.

    >>> import tenure
    >>> with tenure.local() as coordinator, coordinator.acquire("stock") as lease:
    ...     headers = fencing_headers(lease)
    >>> headers["Tenure-Name"], headers["Tenure-Slot"], int(headers["Tenure-Token"]) == lease.token
    ('stock', '0', True)
    """
    lease.check()
    return {NAME_HEADER: lease.name, SLOT_HEADER: str(lease.slot), TOKEN_HEADER: str(lease.token)}
