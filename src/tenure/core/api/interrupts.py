"""Keeps an exception from a signal handler, such as ``KeyboardInterrupt``, from leaving a lease renewed for ever.

Such an exception can arrive at any call, so code that owns a lease wraps acquiring and releasing it in one ``try``::

    guard = LeaseGuard()
    try:
        lease = coordinator.acquire(name, _guard=guard)
        ...
        lease.release()
    except BaseException:
        guard.release(outcome)
        raise

This module covers the two moments that a ``try`` cannot: just after ``acquire`` has returned, and just before
``__exit__`` begins.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

from tenure.core.api.lease import LeaseBase, release_all_soon
from tenure.core.values import Outcome
from tenure.runtime import logs

logger = logs.Logger(__name__)


class LeaseGuard:
    """Receives a lease before ``acquire`` returns it, because the caller may never get to store the result."""

    def __init__(self) -> None:
        self._leases: list[LeaseBase] = []

    def add(self, lease: LeaseBase) -> None:
        self._leases.append(lease)

    def release(self, outcome: Outcome) -> None:
        """Release whatever is still held, in the background. Idempotent and thread-safe."""
        release_all_soon(self._leases, outcome)


def if_never_exited(context_manager: object, name: str, abandon: Callable[[], object]) -> Callable[[], object]:
    """Call ``abandon`` if the context manager is garbage-collected. Returns a function that calls this off."""
    finalizer = weakref.finalize(context_manager, _never_exited, name, abandon)
    # At exit, a daemon thread may still be inside its block.
    finalizer.atexit = False
    return finalizer.detach


def _never_exited(name: str, abandon: Callable[[], object]) -> None:
    logger.warning(
        "lease.garbage_collected name=%s hint=its with block never exited, so the lease is released now", name
    )
    abandon()
