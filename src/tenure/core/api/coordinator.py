"""The coordinator's leases and records, on which jobs, electors and recipes are built.

The public classes in ``tenure._coordinator`` add the features above this layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from tenure.core import arguments
from tenure.core.api.base import ApiBase, AsyncApi, Backends, BlockingApi, async_listing, async_method
from tenure.core.api.interrupts import LeaseGuard, detach_guard
from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.api.lease_set import AsyncLeaseSet, LeaseSet
from tenure.core.api.members import AsyncGroupMembers, GroupMembers
from tenure.core.api.records import AsyncRecords, Records
from tenure.core.api.watch import AsyncWatch, LeaseFeed, Watch
from tenure.core.arguments import AcquireSpec
from tenure.core.backend import Backend, group_of
from tenure.core.limits import is_listed
from tenure.core.promises import Promises
from tenure.core.shutdown import CLOSE_LIMIT_S
from tenure.core.values import ClusterStatus, LeaderGroupState, LeaderState, LeaseInfo, LeasePeriod
from tenure.runtime.errors import UsageError

Self = TypeVar("Self", bound="BaseCoordinator")
AsyncSelf = TypeVar("AsyncSelf", bound="AsyncBaseCoordinator")
W = TypeVar("W", Watch, AsyncWatch)


class BaseCoordinator(BlockingApi):
    """Every method of ``Coordinator`` that needs only a backend."""

    def __init__(
        self, backend: Backend | None, open_backend: Callable[[], Backend] | None = None, node_id: str | None = None
    ) -> None:
        super().__init__(Backends(backend, open_backend, node_id))

    @property
    def node_id(self) -> str:
        """The default display name for this coordinator's leases."""
        return self._backends.node_id

    @property
    def closed(self) -> bool:
        """Whether ``close`` has been called. A closed coordinator rejects new calls."""
        return self._backends.closed

    @property
    def promises(self) -> Promises:
        """The guarantees and features of this coordinator's backend."""
        return self._backend.promises

    def monotonic(self) -> float:
        """Return the clock used for lease deadlines, in seconds. Thread-safe, and still works after ``close``."""
        return self._backends.clock()

    @property
    def aio(self) -> AsyncBaseCoordinator:
        return AsyncBaseCoordinator(self)

    @property
    def blocking(self: Self) -> Self:
        """Return ``self``. Both coordinator classes have ``aio`` and ``blocking``, so your code can accept either."""
        return self

    @property
    def records(self) -> Records:
        """A key-value store for small values, whose writes can be protected by a lease."""
        return Records(self._backends)

    def acquire(
        self,
        name: str,
        *,
        lease_time: arguments.Seconds = arguments.DEFAULT_LEASE_TIME,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool | None = None,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> Lease | None:
        """Acquire a lease on ``name``. Returns None if it is not granted within ``wait_time``.

        Leases are not reentrant: every call competes with all others, even within one process. On a backend with
        ``promises.fair_queue``, waiting clients are served in order of arrival, without polling.

        Args:
            name: the key of the lease: 1 to 255 characters of ``A-Z a-z 0-9 _ - : . /``, beginning with a letter or
                digit.
            lease_time: how long the lease lasts without a renewal, in seconds (0.1 to 7 days).
            wait_time: how long to wait for the lease, in seconds (0 to 30 days). With 0, only one attempt is made.
            max_leaders: how many holders may share the name (1 to 1024), each in its own slot. If clients pass
                different values, the smallest applies.
            min_lease_time: seconds, 0 to ``lease_time``. Even if you release the lease earlier, it cannot be acquired
                again until this long after it was granted.
            auto_extend: renew the lease in the background until it is released or lost. By default, it is renewed
                unless you pass ``lease_time``.
            metadata: a JSON-serializable mapping of at most 4096 bytes, which ``leases`` reports.
            node_id: the holder's display name. Defaults to the coordinator's node id.
            free_early: if False, the lease is left to expire, instead of being freed immediately, when it is
                released as ``CANCELLED`` or ``LOST``.
            timeout: seconds to wait for the backend's response, on top of ``wait_time``. Defaults to the coordinator's
                timeout.

        Raises:
            UsageError: an argument is invalid, or the coordinator is closed. Nothing was sent.
            Unavailable: the request timed out, and the lease was definitely not granted.
            Indeterminate: the request timed out. If the lease was granted, the client releases it in the background.
            ProtocolError: the server uses an incompatible protocol.
        """
        backend, timeout_s = self._open("acquire", timeout)
        plain_time, guard = detach_guard(lease_time)
        spec = arguments.acquire_spec(
            (arguments.name(name),), plain_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, backend.node_id, free_early,
        )  # fmt: skip
        return self._acquire(spec, timeout_s, guard)

    def _acquire(self, spec: AcquireSpec, timeout_s: float, guard: LeaseGuard | None) -> Lease | None:
        """``acquire`` for arguments that have been validated."""
        backend = self._backend
        request = backend.acquire(spec, timeout_s)
        try:
            granted = backend.run(request)
            if granted is None:
                return None
            lease = Lease(backend, granted[0])
            if guard is not None:
                guard.add(lease)
            return lease
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    def acquire_all(
        self,
        names: Iterable[str],
        *,
        lease_time: arguments.Seconds = arguments.DEFAULT_LEASE_TIME,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool | None = None,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> LeaseSet | None:
        """Atomically acquire leases on all of ``names``, or return None without acquiring any.

        Pass 1 to 64 distinct names, in any order; the order cannot cause a deadlock. While this call waits for one of
        the names, later requests for the others may have to wait too. The other arguments are as in ``acquire``.
        """
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, backend.node_id, free_early,
        )  # fmt: skip
        request = backend.acquire(spec, timeout_s)
        try:
            leases = backend.run(request)
            return None if leases is None else LeaseSet(Lease(backend, lease) for lease in leases)
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    def state(self, name: str, *, consistent: bool = False, timeout: arguments.Seconds | None = None) -> LeaderState:
        """Return a snapshot of who holds ``name``.

        Use it for monitoring only, and never to decide whether to run, because it may already be out of date.

        Args:
            name: the lease name.
            consistent: reflect every change that was acknowledged before this call. On a Raft group this may cost a
                round of replication.
            timeout: seconds. Defaults to the coordinator's timeout.

        Raises:
            UsageError: an argument is invalid, or the coordinator is closed.
            Unavailable: the backend did not respond in time.
            ProtocolError: the server uses an incompatible protocol.
        """
        return self._complete(_leader_state(self, name, consistent, timeout))

    def group_state(
        self, name: str, *, consistent: bool = False, timeout: arguments.Seconds | None = None
    ) -> LeaderGroupState:
        """Return all holders of ``name``, ordered by slot. The arguments and errors are as in ``state``."""
        backend, timeout_s = self._open("state", timeout)
        return self._run(backend.state(arguments.name(name), arguments.flag(consistent, "consistent"), timeout_s))

    def leases(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> Iterator[LeaseInfo]:
        """Iterate over the active leases whose names begin with ``prefix``, sorted by name and slot.

        Leases are fetched in pages of up to 1,000, and ``timeout`` applies to each page. Each page is a separate
        snapshot, so changes made during the iteration may or may not appear. On a Raft group, the first listing after a
        minute without one has to sort all leases, which takes a few seconds for a million.
        Names that begin with ``tenure.candidate/`` are reserved, and shorter prefixes do not list or watch them.

        Raises the same errors as ``state``. Invalid arguments raise immediately, not on the first iteration.
        """
        checked = arguments.prefix(prefix)
        (backend, timeout_s) = self._open("leases", timeout)
        return self._list(
            lambda cursor: backend.leases(checked, cursor, timeout_s), lambda lease: is_listed(lease.name, checked)
        )

    def lease_history(self, name: str, *, timeout: arguments.Seconds | None = None) -> list[LeasePeriod]:
        """Return the recent holders of ``name``, newest first, as far back as the backend has kept events.

        ``timeout`` applies to each page of events. Raises the same errors as ``state``.
        """
        requests = self._requests("lease_history", timeout)
        return self._complete(requests.backend.lease_history(arguments.name(name), requests.timeout_s, requests.wait))

    def ready(self, *, timeout: arguments.Seconds | None = None) -> bool:
        """Return whether the backend can currently grant leases, according to the server this client is connected to.

        It is False during the wait after a recovery. After ``join``, it waits up to 4 seconds for a Raft leader, and
        then returns False. For the readiness probe of a replica, use ``rollout_ready``.

        Raises the same errors as ``state``.
        """
        backend, timeout_s = self._open("ready", timeout)
        return self._run(backend.ready(timeout_s))

    def rollout_ready(self) -> bool:
        """Return whether the platform may stop the next replica. Use this for the readiness probe after ``join``.

        It becomes True when this replica has taken its place in the Raft group, or has found that there is no group to
        protect, or has waited for ``replace_after`` for the group that its disk knows. It then stays True, so an outage
        of the group takes no web traffic away. Without an embedded node, it is always True. It sends no request, and
        never raises.

        With an embedded node, the coordinator of a web framework's integration also waits for the migrations.
        """
        return self._backends.rollout_ready()

    def status(self, *, timeout: arguments.Seconds | None = None) -> ClusterStatus:
        """Return the connected node's view of the Raft group, even if it has no leader. Errors are as in ``state``."""
        backend, timeout_s = self._open("status", timeout)
        return self._run(group_of(backend, "status").status(timeout_s))

    def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        extended: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> Watch:
        """Watch for events on leases whose names begin with ``prefix``.

        Iterate over the returned watch, and close it when you are done. It delivers every event that occurs after this
        call returns. The backend only keeps recent events, so if you consume them too slowly or resume too late, you
        receive a ``WatchGap`` in place of the ones you missed.

        Args:
            prefix: the default, an empty string, matches every name.
            after: resume after the event with this sequence number, which may come from another process. By default
                only new events are delivered.
            extended: also report calls of ``Lease.extend``. Renewals by ``auto_extend`` are never reported.
            timeout: seconds to wait for the watch's starting position. Defaults to the coordinator's timeout. It does
                not apply to the iteration.

        Raises:
            UsageError: an argument is invalid, or the coordinator is closed.
            Unavailable: the backend did not respond in time.
            ProtocolError: the server uses an incompatible protocol.
        """
        return self._complete(_open_watch(self, Watch, prefix, after, extended, timeout))

    def revoke(
        self,
        name: str,
        slot: int | None = None,
        *,
        token: int | None = None,
        force: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> int:
        """Revoke another process's lease. Requires the admin role.

        The holder is notified and can no longer extend the lease. The name becomes available when the holder releases
        the lease or it expires.

        Args:
            name: the lease name.
            slot: the slot to revoke. By default all slots are revoked.
            token: revoke only the lease with this fencing token, instead of a ``slot``. The check is atomic, so a later
                holder is never affected.
            force: free the name immediately. The holder may still be running, so two holders may overlap.
            timeout: seconds. Defaults to the coordinator's timeout.

        Returns:
            The number of leases that were revoked.

        Raises:
            UsageError: an argument is invalid, or the client does not have the admin role.
            Unavailable: nothing was revoked.
            Indeterminate: the request timed out, and the lease may have been revoked.
        """
        backend, timeout_s = self._open("revoke", timeout)
        slot_and_token = arguments.slot(slot), arguments.token(token, slot)
        return self._run(
            backend.revoke(arguments.name(name), *slot_and_token, arguments.flag(force, "force"), timeout_s)
        )

    @property
    def members(self) -> GroupMembers:
        """Lists and changes the members of the Raft group."""
        return GroupMembers(self._backends)

    def transfer_leadership(self, to: str | None = None, *, timeout: arguments.Seconds | None = None) -> None:
        """Make another member the Raft leader. Requires the admin role, and does not affect leases.

        Args:
            to: the node id of the new Raft leader. Defaults to the member with the longest log.
            timeout: seconds. Defaults to the coordinator's timeout.

        Raises:
            UsageError: ``to`` is not a member, or the client does not have the admin role.
            Unavailable: the other member did not take over.
            Indeterminate: the request timed out, and the other member may have taken over.
        """
        backend, timeout_s = self._open("transfer_leadership", timeout)
        return self._run(group_of(backend, "transfer_leadership").transfer_leadership(to, timeout_s))

    def close(self, *, limit: arguments.Seconds | None = None) -> None:
        """Close the coordinator, without releasing leases whose work is still running. Closing twice is harmless.

        First, any jobs that are still running are closed, and their current runs get up to 30 seconds to finish. Then
        the ``lost`` event of every held lease is set, and the holders get up to 5 seconds to finish and release their
        leases. Any leases that remain are left to expire. Calls that are waiting for a lease raise ``Unavailable``. If
        the call is interrupted or cancelled, closing continues in the background without waiting for jobs.

        If this process runs a Raft node that the other nodes need for their quorum, the node keeps running until they
        have finished their work. A voter of a managed group hands its vote to a spare. Both take at most the
        ``drain_timeout`` passed to ``join``, and ``limit=0`` skips them.

        Args:
            limit: the total time for runs and lease holders to finish, in seconds (0 to 1 day), instead of the 30 and 5
                seconds above. A quarter of it, or at most 5 seconds, is reserved for the lease holders. If several
                threads call this method, the earliest deadline applies.

        Raises:
            UsageError: ``limit`` is invalid, or the method was called on the coordinator's I/O thread.
        """
        limit_s = None if limit is None else arguments.limit_s(limit, "limit")
        if backend := self._backends.close():
            backend.loop.check_blocking()
            backend.shutdown.close(limit_s)

    def __enter__(self: Self) -> Self:
        self._backends.check_open("with")
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()

    def _begin_closing(self) -> None:
        """Let an embedded node hand over its vote while ``serve`` is closing the other services."""
        self._backends.announce_close()

    def _close_soon(self, limit_s: float) -> None:
        if backend := self._backends.close():
            backend.shutdown.close_soon(limit_s)

    def __repr__(self) -> str:
        return f"<Coordinator {self.node_id} {'closed' if self.closed else 'open'}>"


class AsyncBaseCoordinator(AsyncApi):
    """The asyncio version of ``BaseCoordinator``."""

    def __init__(self, blocking: BaseCoordinator) -> None:
        super().__init__(blocking._backends)
        self._blocking = blocking

    @property
    def blocking(self) -> BaseCoordinator:
        return self._blocking

    @property
    def aio(self: AsyncSelf) -> AsyncSelf:
        """Return ``self``. Both coordinator classes have ``aio`` and ``blocking``, so your code can accept either."""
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

    async def rollout_ready(self) -> bool:
        """See ``Coordinator.rollout_ready``."""
        return self._backends.rollout_ready()

    async def acquire(
        self,
        name: str,
        *,
        lease_time: arguments.Seconds = arguments.DEFAULT_LEASE_TIME,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool | None = None,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLease | None:
        """See ``Coordinator.acquire``."""
        backend, timeout_s = self._open("acquire", timeout)
        plain_time, guard = detach_guard(lease_time)
        spec = arguments.acquire_spec(
            (arguments.name(name),), plain_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, backend.node_id, free_early,
        )  # fmt: skip
        return await self._acquire(spec, timeout_s, guard)

    async def _acquire(self, spec: AcquireSpec, timeout_s: float, guard: LeaseGuard | None) -> AsyncLease | None:
        backend = self._backend
        request = backend.acquire(spec, timeout_s)
        try:
            granted = await backend.run_async(request)
            if granted is None:
                return None
            lease = AsyncLease(backend, granted[0])
            if guard is not None:
                guard.add(lease)
            return lease
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    async def acquire_all(
        self,
        names: Iterable[str],
        *,
        lease_time: arguments.Seconds = arguments.DEFAULT_LEASE_TIME,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool | None = None,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        free_early: bool = True,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLeaseSet | None:
        """See ``Coordinator.acquire_all``."""
        backend, timeout_s = self._open("acquire", timeout)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, backend.node_id, free_early,
        )  # fmt: skip
        request = backend.acquire(spec, timeout_s)
        try:
            leases = await backend.run_async(request)
            return None if leases is None else AsyncLeaseSet(AsyncLease(backend, lease) for lease in leases)
        except BaseException:
            backend.loop.post(request.give_up)
            raise

    state = async_method(BaseCoordinator.state)
    group_state = async_method(BaseCoordinator.group_state)
    status = async_method(BaseCoordinator.status)
    revoke = async_method(BaseCoordinator.revoke)
    transfer_leadership = async_method(BaseCoordinator.transfer_leadership)
    lease_history = async_method(BaseCoordinator.lease_history)
    ready = async_method(BaseCoordinator.ready)
    leases = async_listing(BaseCoordinator.leases)

    async def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        extended: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncWatch:
        """See ``Coordinator.watch``: ``async for event in await coordinator.aio.watch()``."""
        return await _open_watch(self, AsyncWatch, prefix, after, extended, timeout)

    @property
    def members(self) -> AsyncGroupMembers:
        """See ``Coordinator.members``."""
        return AsyncGroupMembers(self._backends)

    async def close(self, *, limit: arguments.Seconds | None = None) -> None:
        """See ``Coordinator.close``."""
        limit_s = None if limit is None else arguments.limit_s(limit, "limit")
        if backend := self._backends.close():
            await backend.shutdown.close_async(limit_s)

    def _begin_closing(self) -> None:
        self._blocking._begin_closing()

    async def __aenter__(self: AsyncSelf) -> AsyncSelf:
        self._backends.check_open("async with")
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._blocking._close_soon(CLOSE_LIMIT_S)
        else:
            await self.close()


AnyCoordinator = BaseCoordinator | AsyncBaseCoordinator


def check_coordinator(coordinator: object) -> None:
    if not hasattr(coordinator, "blocking"):
        raise UsageError(
            f"the first argument must be a coordinator, got {type(coordinator).__name__}",
            "pass the result of tenure.connect, tenure.join or tenure.local",
        )


async def _leader_state(api: ApiBase, name: str, consistent: object, timeout: object) -> LeaderState:
    requests = api._requests("state", timeout)
    group = await requests.state(arguments.name(name), consistent=arguments.flag(consistent, "consistent"))
    leader = group.leaders[0] if group.leaders else None
    return LeaderState(name, name, "held" if leader else "free", leader, group.waiters, group.waiting)


async def _open_watch(
    api: ApiBase, kind: type[W], prefix: object, after: object, extended: object, timeout: object
) -> W:
    checked, after_sequence, include_extended = arguments.watch_spec(prefix, after, extended)
    requests = api._requests("watch", timeout)
    backend = requests.backend
    if after_sequence is None:
        after_sequence = await requests.wait(backend.newest_event(requests.timeout_s))
    return kind(backend, LeaseFeed(backend, checked, after_sequence, include_extended))
