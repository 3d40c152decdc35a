"""Keeps an exception from a signal handler, such as ``KeyboardInterrupt``, from leaving a lease renewed for ever.

Such an exception can arrive at any call, so code that owns a lease wraps acquiring and releasing it in one ``try``::

    guard = LeaseGuard(name)
    try:
        with guard:
            lease = guard.keep(coordinator.acquire(name))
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
from contextvars import ContextVar
from typing import Final, TypeVar

from tenure.core.api.lease import LeaseBase, release_all_soon
from tenure.core.values import Outcome
from tenure.runtime import logs

logger = logs.Logger(__name__)

L = TypeVar("L")

# The reference is weak, because a task or timer that starts inside the block keeps a copy of the context. That copy
# must not keep the lease alive, and with it a coordinator that the application no longer uses.
_entered: Final[ContextVar[weakref.ref[LeaseGuard] | None]] = ContextVar("tenure_lease_guard", default=None)


class LeaseGuard:
    """Receives a lease before ``acquire`` returns it, because the caller may never get to store the result.

    Inside ``with guard``, ``acquire`` finds the guard in a context variable. It therefore works through an
    application's own wrapper of ``acquire``, and needs no parameter. The block must contain nothing but that call.

    The guard receives only a lease on ``name`` in that way. A wrapper or a signal handler may acquire other leases
    during the call, and those must not be released under their holders if the call fails.
    """

    def __init__(self, name: str = "") -> None:
        self.name = name
        self._leases: list[LeaseBase] = []
        self._outer: weakref.ref[LeaseGuard] | None = None
        # The context variable alone is not enough, because a task that starts inside the block keeps a copy of it.
        self.is_receiving = False

    def __enter__(self) -> None:
        self._outer = _entered.get()
        self.is_receiving = True
        _entered.set(weakref.ref(self))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.is_receiving = False
        # The garbage collector can close a coroutine in another context, which may have a guard of its own.
        if _entered_guard() is self:
            _entered.set(self._outer)

    def add(self, lease: LeaseBase) -> None:
        self._leases.append(lease)

    def keep(self, result: L) -> L:
        """Guard only the lease that ``acquire`` returned, and return it.

        A wrapper of ``acquire`` may have acquired it under another name, or on another thread.
        """
        if result is None:
            self._leases = []
        elif isinstance(result, LeaseBase):
            self._leases = [result]
        return result

    def release(self, outcome: Outcome) -> None:
        """Release whatever is still held, in the background. Idempotent and thread-safe."""
        # An interrupt can keep ``__exit__`` from running.
        self.is_receiving = False
        release_all_soon(self._leases, outcome)


def _entered_guard() -> LeaseGuard | None:
    reference = _entered.get()
    return None if reference is None else reference()


def receiving_guard(name: str) -> LeaseGuard | None:
    """Return the guard for ``name`` in whose ``with`` block the caller runs, if there is one."""
    guard = _entered_guard()
    if guard is not None and guard.is_receiving and guard.name == name:
        return guard
    return None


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
