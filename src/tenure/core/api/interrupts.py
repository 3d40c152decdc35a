"""Keeps an exception from a signal handler, such as ``KeyboardInterrupt``, from leaving a lease renewed for ever.

Such an exception can arrive at any call, so code that owns a lease wraps acquiring and releasing it in one ``try``::

    guard = LeaseGuard()
    try:
        lease = coordinator.acquire(name, lease_time=guard.attach_to(lease_time))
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

    def attach_to(self, lease_time: float) -> float:
        """Return an equal ``lease_time``, with which ``acquire`` gives its lease to this guard.

        The guard travels in an argument, so an application's wrapper of ``acquire`` passes it on, under any name and on
        any thread. It covers every call that is given this value. A parameter of its own would do the same, but would
        be part of the public signature.
        """
        guarded = _GuardedTime(lease_time)
        guarded.guard = self
        return guarded

    def keep_only(self, lease: LeaseBase) -> None:
        """Guard the lease that ``acquire`` has returned. A wrapper may have acquired it with another ``lease_time``."""
        self._leases = [lease]

    def release(self, outcome: Outcome) -> None:
        """Release whatever is still held, in the background. Idempotent and thread-safe."""
        release_all_soon(self._leases, outcome)


class _GuardedTime(float):
    guard: LeaseGuard

    def __reduce__(self) -> tuple[type[float], tuple[float]]:
        # A wrapper may copy or pickle its arguments, which is not possible with a lease.
        return float, (float(self),)


def detach_guard(lease_time: object) -> tuple[object, LeaseGuard | None]:
    """Return the plain ``lease_time``, and the guard that is attached to it, if any."""
    if isinstance(lease_time, _GuardedTime):
        return float(lease_time), lease_time.guard
    return lease_time, None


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
