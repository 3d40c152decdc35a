"""The verbs: what an application asks of its backend, for threads and for tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from tenure.core import arguments
from tenure.core.backend import CLOSE_LIMIT_S, Backend, Steps
from tenure.core.candidate_verbs import AsyncCandidateVerbs, CandidateVerbs
from tenure.core.lease import AsyncLease, Lease
from tenure.core.lease_set import AsyncLeaseSet, LeaseSet
from tenure.core.members import AsyncGroupMembers, GroupMembers
from tenure.core.promises import Promises
from tenure.core.records import AsyncRecords, Records
from tenure.core.values import ClusterStatus, LeaderGroupState, LeaderState, LeaseInfo, LeasePeriod
from tenure.core.verbs import Backends, VerbsBase, awaited, iterated
from tenure.core.watch import AsyncWatch, LeaseFeed, Watch

if TYPE_CHECKING:
    from tenure.jobs.admin import AsyncJobs, Jobs

Self = TypeVar("Self", bound="Coordinator")
W = TypeVar("W", Watch, AsyncWatch)


class Coordinator(CandidateVerbs):
    """Acquires leases and shows who holds them. Share one per process: it is safe between threads, event loops and tasks.

    ``connect``, ``join`` and ``local`` make one. Use it in a ``with`` block, or call ``close``. If your program forgets to close a
    coordinator of ``connect`` or ``local``, it ends by itself once it holds nothing. A coordinator of ``join`` does not: it is a node.

    In a forked child it becomes a client of its own, with a new connection and none of the parent's leases. A coordinator of ``local``
    raises ``UsageError`` there.
    """

    def __init__(
        self, backend: Backend | None, open_backend: Callable[[], Backend] | None = None, node_id: str | None = None
    ) -> None:
        super().__init__(Backends(backend, open_backend, node_id))

    @property
    def closed(self) -> bool:
        """Whether ``close`` has begun. A closed coordinator accepts no new calls."""
        return self._backends.closed

    @property
    def promises(self) -> Promises:
        """What holds on this coordinator's backend, and what it can do."""
        return self._backend.promises

    def monotonic(self) -> float:
        """Seconds on the clock by which this coordinator counts its leases. From any thread, also after ``close``."""
        return self._backends.clock()

    @property
    def aio(self) -> AsyncCoordinator:
        """The same coordinator with verbs that you await, for any event loop."""
        return AsyncCoordinator(self)

    @property
    def blocking(self) -> Coordinator:
        """This coordinator. Every coordinator has ``aio`` and ``blocking``, so code can take either kind."""
        return self

    @property
    def records(self) -> Records:
        """Small replicated values that check who writes them."""
        return Records(self._backends)

    @property
    def jobs(self) -> Jobs:
        """The jobs and schedules of all processes: see what ran when, pause one, resolve a doubt."""
        # The one import that goes upward. It is made on first use, so a program without jobs does not load them.
        from tenure.jobs.admin import Jobs

        return Jobs(self)

    def acquire(
        self,
        name: str,
        *,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> Lease | None:
        """Get a lease on ``name``, or None if it is not granted within ``wait_time``.

        Callers are served in the order in which they came, without polling. Every call competes with all others, also within one process.

        Args:
            name: 1 to 255 characters of ``A-Z a-z 0-9 _ - : . /``, beginning with a letter or digit.
            lease_time: seconds, 0.1 to 7 days, counted from the grant.
            wait_time: seconds, 0 to 30 days. 0 makes exactly one attempt.
            max_leaders: 1 to 1024 holders at once, one per slot. If callers give different numbers, the smallest counts.
            min_lease_time: seconds, 0 to ``lease_time``. After an early release the name stays occupied until this long after the grant.
            auto_extend: renew the lease in the background until it is released or lost.
            metadata: a mapping that can be written as JSON, at most 4096 bytes. ``leases`` shows it.
            node_id: the name that people see for the holder. None: the coordinator's.
            free_early: with False, the lease runs out if this process dies, or if you release it as ``CANCELLED`` or ``LOST``.
            timeout: seconds to find out what happened, in addition to ``wait_time``. None: the coordinator's.

        Raises:
            UsageError: a bad argument, or a closed coordinator. Nothing was sent.
            Unavailable: no answer in time. The lease was certainly not granted.
            Indeterminate: no answer in time. The lease may have been granted; the client undoes that in the background.
            ProtocolError: the other side does not speak this protocol.
        """
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, backend.node_id,
            free_early,
        )  # fmt: skip
        request = backend.acquire(spec, timeout_s)
        try:
            leases = backend.run(request)
            # Made inside the ``try``: Ctrl-C may come until the very return.
            return None if leases is None else Lease(backend, leases[0])
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    def resume(self, text: str, *, timeout: arguments.Seconds | None = None) -> Lease:
        """Go on with a lease that another process, or an earlier run of this one, has exported.

        The lease has the same token, slot, lease time, ``auto_extend`` and ``free_early``. Each text works once.

        Args:
            text: what ``Lease.export`` returned.
            timeout: seconds. None: the coordinator's.

        Raises:
            LeaseLostError: the ``reason`` is ``LossReason.EXPORTED`` if another process has resumed the lease. Otherwise the lease is over,
                and you can acquire the name again.
            UsageError: the text cannot be read, or a closed coordinator. Nothing was sent.
            Unavailable: it did not happen, and the text still works.
            Indeterminate: no answer in time. If the lease was resumed, the client frees its name.
        """
        backend, timeout_s = self._open("resume", timeout)
        request = backend.resume(text, timeout_s)
        try:
            return Lease(backend, backend.run(request))
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    def acquire_all(
        self,
        names: Iterable[str],
        *,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> LeaseSet | None:
        """Get leases on all of ``names`` in one step, or on none. 1 to 64 different names; its other arguments as in ``acquire``.

        The order of ``names`` cannot cause a deadlock. While the call waits for one name, later callers for the others may have to wait.
        """
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, backend.node_id,
            free_early,
        )  # fmt: skip
        request = backend.acquire_all(spec, timeout_s)
        try:
            leases = backend.run(request)
            return None if leases is None else LeaseSet(Lease(backend, lease) for lease in leases)
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    def state(self, name: str, *, consistent: bool = False, timeout: arguments.Seconds | None = None) -> LeaderState:
        """Who leads ``name``: a snapshot for people. Never decide by it whether to run.

        Args:
            name: as in ``acquire``.
            consistent: see every change that was acknowledged before this call. This may cost a round through the raft log.
            timeout: seconds. None: the coordinator's.

        Raises:
            UsageError, Unavailable, ProtocolError. Nothing was changed.
        """
        return self._follow(_leader_of(self, name, consistent, timeout))

    def group_state(
        self, name: str, *, consistent: bool = False, timeout: arguments.Seconds | None = None
    ) -> LeaderGroupState:
        """All leaders of ``name``, by slot. Arguments and errors as in ``state``."""
        backend, timeout_s = self._open("state", timeout)
        return self._run(backend.state(arguments.name(name), arguments.flag(consistent, "consistent"), timeout_s))

    def leases(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> Iterator[LeaseInfo]:
        """Iterate over all live leases whose names begin with ``prefix``, sorted by name and slot.

        The leases come in pages of up to 1,000. Each page is a snapshot of its own: you may or may not see changes that happen meanwhile.
        If nobody has listed for a minute, the raft leader sorts all its leases first. That takes a few seconds for a million.
        ``timeout`` is for each page. Errors as in ``state``; a bad argument raises at once, not at the first step.
        """
        checked, (backend, timeout_s) = arguments.prefix(prefix), self._open("leases", timeout)
        return self._list(lambda cursor: backend.leases(checked, cursor, timeout_s))

    def lease_history(self, name: str, *, timeout: arguments.Seconds | None = None) -> list[LeasePeriod]:
        """Who held ``name``, the newest first, as far back as the raft leader knows. ``timeout`` is for each page. Raises as ``state``."""
        backend, timeout_s = self._open("lease_history", timeout)
        return self._follow(backend.lease_history(arguments.name(name), timeout_s))

    def ready(self, *, timeout: arguments.Seconds | None = None) -> bool:
        """Whether leases can be granted now, as far as the nearest server knows. For readiness probes. Errors as in ``state``."""
        backend, timeout_s = self._open("ready", timeout)
        return self._run(backend.ready(timeout_s))

    def history_began(self, number: int) -> float:
        """Since when the backend remembered everything as it gave out this token or version, in seconds since 1970.

        That is when it was set up, or restored from a backup. If two numbers give different results, writes between them may be lost.
        """
        return self._backend.history_began_ms(number) / 1000

    def status(self, *, timeout: arguments.Seconds | None = None) -> ClusterStatus:
        """The raft group as the nearest node sees it, even without a raft leader. Errors as in ``state``."""
        backend, timeout_s = self._open("status", timeout)
        return self._run(backend.status(timeout_s))

    def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        extended: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> Watch:
        """Watch what happens to leases whose names begin with ``prefix``. Iterate over the returned watch, and close it.

        You miss no event after this call returns, and none between two steps. If you take events too slowly, or come back late, the nodes
        may have forgotten some of them. Then you get a ``WatchGap`` in their place.

        Args:
            prefix: an empty one matches every name.
            after: the number of the last event that this process or another one has seen. None: only events from now on.
            extended: also report leases that were extended by hand. Renewals by ``auto_extend`` are no events.
            timeout: seconds to find out where the watch begins. None: the coordinator's. The steps have no timeout.

        Raises:
            UsageError, Unavailable, ProtocolError. Nothing was changed.
        """
        return self._follow(_watching(self, Watch, prefix, after, extended, timeout))

    def revoke(
        self,
        name: str,
        slot: int | None = None,
        *,
        token: int | None = None,
        force: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> int:
        """End a lease as an operator. Needs the admin role.

        The holder learns of it and can no longer extend the lease. The name is free when the holder releases it, or at its deadline.

        Args:
            name: as in ``acquire``.
            slot: the slot to revoke. None: all slots.
            token: instead of ``slot``, revoke only the lease with this token. That is checked in the same step, so no successor is hit.
            force: free the name at once. The holder may still be running, so two holders may work at the same time.
            timeout: seconds. None: the coordinator's.

        Returns:
            How many leases this call ended.

        Raises:
            UsageError: a bad argument, or not the admin role.
            Unavailable: nothing was revoked.
            Indeterminate: no answer in time; the lease may have been revoked.
        """
        backend, timeout_s = self._open("revoke", timeout)
        which = arguments.slot(slot), arguments.token(token, slot)
        return self._run(backend.revoke(arguments.name(name), *which, arguments.flag(force, "force"), timeout_s))

    @property
    def members(self) -> GroupMembers:
        """The members of the raft group: ``list``, ``add``, ``remove``."""
        return GroupMembers(self._backends)

    def transfer_leadership(self, to: str | None = None, *, timeout: arguments.Seconds | None = None) -> None:
        """Let another member lead the raft group. Needs the admin role. Leases are not affected.

        Args:
            to: the node id of the new raft leader. None: the member with the longest log.
            timeout: seconds. None: the coordinator's.

        Raises:
            UsageError: not a member, or not the admin role.
            Unavailable: the other member did not take over.
            Indeterminate: no answer in time; it may have taken over.
        """
        backend, timeout_s = self._open("transfer_leadership", timeout)
        return self._run(backend.transfer_leadership(to, timeout_s))

    def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> None:
        """Close the coordinator. Idempotent. It never releases a lease while work runs under it.

        Holders learn that the coordinator closes: ``lost`` of their leases is set. They keep their leases while their work ends, for at
        most ``limit`` seconds (0 to 1 day). Leases that are not released by then run out by themselves. Calls that wait for a grant get
        ``Unavailable``. If several threads close the coordinator, the first limit to pass counts for all. If this call is interrupted or
        cancelled, the coordinator closes without it.

        If this process is a Raft node that the others need for their quorum, it then keeps the node running while they finish their
        work, for at most the ``drain_timeout`` of ``join``. ``limit=0`` skips that wait.

        Raises:
            UsageError: a bad ``limit``, or called on the coordinator's I/O thread.
        """
        limit_s = arguments.limit_s(limit, "limit")
        if backend := self._backends.close():
            backend.check_blocking()
            backend.close(limit_s)

    def __enter__(self: Self) -> Self:
        self._backends.check_open("with")
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()

    def _close_soon(self, limit_s: float) -> None:
        if backend := self._backends.close():
            backend.shutdown.begin_and_end(limit_s)

    def __repr__(self) -> str:
        return f"<Coordinator {self.node_id} {'closed' if self.closed else 'open'}>"


class AsyncCoordinator(AsyncCandidateVerbs):
    """A coordinator whose verbs you await. ``tenure.aio`` opens one, and ``aio`` of every ``Coordinator`` is one.

    You may use it from several event loops. A cancelled verb leaves nothing behind: what it was granted, or will be, is given back.

    >>> import asyncio, tenure
    >>> async def main() -> str:
    ...     async with tenure.aio.local() as coordinator:
    ...         async with await coordinator.acquire("nightly-report") as lease:
    ...             return lease.name
    >>> asyncio.run(main())
    'nightly-report'
    """

    def __init__(self, blocking: Coordinator) -> None:
        super().__init__(blocking._backends)
        self._blocking = blocking

    @property
    def blocking(self) -> Coordinator:
        """The same coordinator with blocking verbs, for threads."""
        return self._blocking

    @property
    def aio(self) -> AsyncCoordinator:
        """This coordinator. Every coordinator has ``aio`` and ``blocking``, so code can take either kind."""
        return self

    @property
    def node_id(self) -> str:
        """See ``Coordinator.node_id``."""
        return self._blocking.node_id

    @property
    def closed(self) -> bool:
        """See ``Coordinator.closed``."""
        return self._blocking.closed

    @property
    def promises(self) -> Promises:
        """See ``Coordinator.promises``."""
        return self._blocking.promises

    @property
    def records(self) -> AsyncRecords:
        """See ``Coordinator.records``."""
        return AsyncRecords(self._backends)

    @property
    def jobs(self) -> AsyncJobs:
        """See ``Coordinator.jobs``."""
        from tenure.jobs.admin import AsyncJobs

        return AsyncJobs(self)

    async def acquire(
        self,
        name: str,
        *,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLease | None:
        """See ``Coordinator.acquire``."""
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, backend.node_id,
            free_early,
        )  # fmt: skip
        request = backend.acquire(spec, timeout_s)
        try:
            leases = await backend.run_async(request)
            return None if leases is None else AsyncLease(backend, leases[0])
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    async def resume(self, text: str, *, timeout: arguments.Seconds | None = None) -> AsyncLease:
        """See ``Coordinator.resume``."""
        backend, timeout_s = self._open("resume", timeout)
        request = backend.resume(text, timeout_s)
        try:
            return AsyncLease(backend, await backend.run_async(request))
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    async def acquire_all(
        self,
        names: Iterable[str],
        *,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLeaseSet | None:
        """See ``Coordinator.acquire_all``."""
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, backend.node_id,
            free_early,
        )  # fmt: skip
        request = backend.acquire_all(spec, timeout_s)
        try:
            leases = await backend.run_async(request)
            return None if leases is None else AsyncLeaseSet(AsyncLease(backend, lease) for lease in leases)
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    state = awaited(Coordinator.state)
    group_state = awaited(Coordinator.group_state)
    status = awaited(Coordinator.status)
    revoke = awaited(Coordinator.revoke)
    transfer_leadership = awaited(Coordinator.transfer_leadership)
    lease_history = awaited(Coordinator.lease_history)
    ready = awaited(Coordinator.ready)
    leases = iterated(Coordinator.leases)

    async def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        extended: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncWatch:
        """See ``Coordinator.watch``: ``async for event in await coordinator.aio.watch()``."""
        return await self._follow(_watching(self, AsyncWatch, prefix, after, extended, timeout))

    @property
    def members(self) -> AsyncGroupMembers:
        """See ``Coordinator.members``."""
        return AsyncGroupMembers(self._backends)

    async def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> None:
        """See ``Coordinator.close``."""
        limit_s = arguments.limit_s(limit, "limit")
        if backend := self._backends.close():
            await backend.close_async(limit_s)

    async def __aenter__(self) -> AsyncCoordinator:
        self._backends.check_open("async with")
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._blocking._close_soon(CLOSE_LIMIT_S)
        else:
            await self.close()


def _leader_of(verbs: VerbsBase, name: str, consistent: object, timeout: object) -> Steps[LeaderState]:
    backend, timeout_s = verbs._open("state", timeout)
    group: LeaderGroupState = yield backend.state(
        arguments.name(name), arguments.flag(consistent, "consistent"), timeout_s
    )
    leader = group.leaders[0] if group.leaders else None
    return LeaderState(name, name, "held" if leader else "free", leader, group.waiters, group.waiting)


def _watching(
    verbs: VerbsBase, kind: type[W], prefix: object, after: object, extended: object, timeout: object
) -> Steps[W]:
    checked, seen, wanted = arguments.watch_spec(prefix, after, extended)
    backend, timeout_s = verbs._open("watch", timeout)
    position: int = (yield backend.newest_event(timeout_s)) if seen is None else seen
    return kind(backend, LeaseFeed(backend, checked, position, wanted))
