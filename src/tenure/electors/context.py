"""The leases that the running code works under.

Child tasks see the leases of their parent. A thread sees them only if you copy the context into it. A lease in the context may be
lost by now: ask the lease itself.
"""

from __future__ import annotations

from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass

from tenure.core.arguments import Seconds
from tenure.core.errors import LeaseLostError, NotLeaderError, UsageError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.values import ExtendOutcome

AnyLease = Lease | AsyncLease


@dataclass(frozen=True, eq=False)
class NoLease:
    """Takes the place of a lease while code runs without one, because ``failure_mode="run_anyway"`` let it run in an outage."""

    name: str


# The innermost lease is the last. A tuple, so that a child's change does not show in its parent.
leases: ContextVar[tuple[AnyLease | NoLease, ...]] = ContextVar("tenure_leases", default=())


def current_lease(name: str | None = None) -> AnyLease | None:
    """Return the lease that this code runs under.

    Args:
        name: the stored name of the lease (a tenant's begins with ``tenant:``); None for the innermost lease.

    Returns:
        The lease, which may be lost by now. None outside of an elector's action, and in a run without a lease.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     tenure.LeaderElector(coordinator).run_if_leader("report", lambda: tenure.current_lease().name)
    'report'
    """
    found = _innermost(name)
    return None if isinstance(found, NoLease) else found


def runs_unled(name: str | None = None) -> bool:
    """Return True if this code runs without a lease, because ``failure_mode="run_anyway"`` let it run in an outage.

    Args:
        name: as in ``current_lease``.
    """
    return isinstance(_innermost(name), NoLease)


def _innermost(name: str | None) -> AnyLease | NoLease | None:
    for entry in reversed(leases.get()):
        if name is None or entry.name == name:
            return entry
    return None


def assert_leader(name: str | None = None, *, verify: bool = False) -> AnyLease:
    """Return the lease that this code runs under, or raise if there is none or it is lost.

    Args:
        name: as in ``current_lease``.
        verify: ask the raft group as well. This costs a round trip, and holds for a moment between call and return. Blocking code
            only: asyncio actions await ``tenure.aio.assert_leader``.

    Raises:
        NotLeaderError: no lease on ``name``, or it is lost.
        Unavailable: with ``verify``: no raft leader with a majority answered in time.
        UsageError: with ``verify``: called in an asyncio action.
    """
    lease = _required(name)
    try:
        lease.check()
        if verify:
            for_blocking(lease, "tenure.aio.assert_leader").verify()
    except LeaseLostError as error:
        raise NotLeaderError(error.detail, error.hint) from error
    return lease


async def assert_leader_async(name: str | None = None, *, verify: bool = False) -> AnyLease:
    """Return the lease that this asyncio action runs under, or raise: ``tenure.assert_leader`` to await."""
    lease = _required(name)
    try:
        lease.check()
        if verify:
            await for_tasks(lease, "tenure.assert_leader").verify()
    except LeaseLostError as error:
        raise NotLeaderError(error.detail, error.hint) from error
    return lease


def _required(name: str | None) -> AnyLease:
    lease = _innermost(name)
    if isinstance(lease, NoLease):
        raise NotLeaderError(
            f"this code runs without a lease on {lease.name!r}: the cluster was unavailable, and failure_mode let it run anyway",
            'use failure_mode "raise" or "skip" for code that needs a lease',
        )
    if lease is None:
        wanted = "any name" if name is None else repr(name)
        raise NotLeaderError(f"this code does not run under a lease on {wanted}", "call it from an elector's action")
    return lease


def for_blocking(lease: AnyLease, instead: str) -> Lease:
    """Return the lease if blocking code may wait for it. Raises UsageError in an asyncio action."""
    if not isinstance(lease, Lease):
        raise UsageError(f"{lease.name!r} is led by an asyncio action", f"await {instead} there")
    return lease


def for_tasks(lease: AnyLease, instead: str) -> AsyncLease:
    """Return the lease if a task may await it. Raises UsageError in blocking code."""
    if not isinstance(lease, AsyncLease):
        raise UsageError(f"{lease.name!r} is led by blocking code", f"use {instead} there")
    return lease


def push(lease: AnyLease | NoLease) -> None:
    """Make ``lease`` the innermost one of this context."""
    leases.set((*leases.get(), lease))


def remove(lease: AnyLease | NoLease) -> None:
    """Undo ``push``. Not by a reset token: a generator may be closed in another context than the one it began in."""
    leases.set(tuple([other for other in leases.get() if other is not lease]))


def under_blocking_lease(lease: AsyncLease) -> Context:
    """Return the context for code in a thread that works under ``lease``. Call it in the child task of the run."""
    remove(lease)
    push(lease.for_threads())
    return copy_context()


def extend_lease(lease_time: Seconds, name: str | None = None) -> ExtendOutcome:
    """Extend the lease that this code runs under to ``lease_time`` from now. A longer remaining time stays.

    Blocking code only: asyncio actions await ``tenure.aio.extend_lease``.

    Args:
        lease_time: seconds, 0.1 to 7 days.
        name: as in ``current_lease``.

    Returns:
        ``Extended``, ``NotHeld`` or ``Unknown``, as ``Lease.extend``.

    Raises:
        NotLeaderError: no lease on ``name``, or it is lost.
        UsageError: a bad ``lease_time``, or called in an asyncio action.
    """
    return for_blocking(assert_leader(name), "tenure.aio.extend_lease").extend(lease_time)


async def extend_lease_async(lease_time: Seconds, name: str | None = None) -> ExtendOutcome:
    """Extend the lease that this asyncio action runs under: ``tenure.electors.extend_lease`` to await."""
    return await for_tasks(await assert_leader_async(name), "tenure.electors.extend_lease").extend(lease_time)
