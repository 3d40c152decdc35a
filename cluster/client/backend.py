"""The Raft implementation of ``Backend``. It wires up the client's components and builds each call's request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from tenure.cluster.client import index_requests, operations, record_requests
from tenure.cluster.client.acquire import AcquireRequest
from tenure.cluster.client.facts import DiscoveryCall, facts_of, group_facts
from tenure.cluster.client.group_discovery import DiscoveredGroup
from tenure.cluster.client.group_info import GroupInfoCache
from tenure.cluster.client.lease_requests import ExtendRequest, ReleaseRequest, VerifyRequest
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.operations import Operation
from tenure.cluster.client.renewal import Sessions
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.watches.lease_history import HistoryListing
from tenure.cluster.client.watches.record_watch import RecordFeed, RecordListing
from tenure.cluster.client.watches.watch_requests import LeaseChange, lease_events
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codes import Push
from tenure.core import arguments
from tenure.core.arguments import AcquireSpec
from tenure.core.backend import TIMEOUT_S, Backend, EventPage, Grants, Loss, Page, Subscriber, Wait, Write
from tenure.core.facts import BackendFacts
from tenure.core.group_admin import GroupAdmin
from tenure.core.held_leases import HeldLeases
from tenure.core.index import NUMBER_MAX, Indexed, QueueSize, Taken, Want
from tenure.core.lease_state import LeaseSession, LeaseState
from tenure.core.limits import NODE_ID_MAX_BYTES
from tenure.core.promises import Promises
from tenure.core.shutdown import Shutdown
from tenure.core.values import (
    ClusterStatus,
    ExtendOutcome,
    LeaderGroupState,
    LeaseInfo,
    LeasePeriod,
    MemberInfo,
    Outcome,
    Record,
)
from tenure.runtime.call_loop import Call
from tenure.runtime.env import default_node_id
from tenure.runtime.errors import CoordinationError, LossReason, Unavailable
from tenure.runtime.io_thread import IoThread

T = TypeVar("T")

PROMISES: Final = Promises(
    "raft", fair_queue=True, global_order=True,
    raft_group=True, loss="noticed", wakes="push",
)  # fmt: skip


class _RaftLeases(HeldLeases, LinkListener):
    """The leases that this client holds, kept up to date with revocations and cluster changes."""

    _loop: Dispatcher

    def add(self, lease: LeaseState, session: LeaseSession | None, previous: str = "") -> None:
        self._loop.newest_number = max(self._loop.newest_number, lease.token)
        super().add(lease, session, previous)

    def pushed(self, push: list[Any]) -> None:
        if push[0] == Push.REVOKED and len(push) >= 4 and type(push[1]) is bytes and type(push[3]) is int:
            self.revoked(push[1], push[3])

    def cluster_changed(self) -> None:
        for lease in list(self.leases.values()):
            self.lose(lease, LossReason.CLUSTER_CHANGED)


class _RaftAdmin(GroupAdmin):
    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    def _request(self, operation: Operation[T], timeout_s: float) -> Call[T]:
        return operation.request(self._dispatcher, operation, timeout_s)

    def status(self, timeout_s: float) -> Call[ClusterStatus]:
        return self._request(operations.STATUS, timeout_s)

    def members(self, timeout_s: float) -> Call[tuple[MemberInfo, ...]]:
        return self._request(operations.MEMBERS, timeout_s)

    def change_members(self, node_id: object, add: bool, timeout_s: float) -> Call[None]:
        return self._request(operations.change_members(node_id, add, self._dispatcher.new_id()), timeout_s)

    def resize(self, voters: object, timeout_s: float) -> Call[None]:
        return self._request(operations.resize(voters), timeout_s)

    def transfer_leadership(self, to: object, timeout_s: float) -> Call[None]:
        return self._request(operations.transfer(to), timeout_s)

    def records_used(self, timeout_s: float) -> Call[float]:
        return self._request(operations.RECORDS_USED, timeout_s)


class RaftBackend(Backend):
    """A client of a Raft group. Only the process that created it may use it.

    Args:
        connector: opens connections to the nodes.
        store: the backend name that ``promises`` reports.
        timeout: the default timeout of each operation in seconds, from 0.001 to 1 day.
        node_id: the label that identifies this lease holder in listings and logs. Defaults to ``hostname:pid``.
        io: the I/O thread to run on, which is stopped when the client closes. Defaults to a new thread.
        env: an alternative to ``io``: the environment of an existing event loop that outlives this client.
        at_close: called on the event loop once the client has stopped sending requests.
        role: ``"client"``, or ``"admin"`` to allow administrative operations.

    Raises:
        UsageError: ``timeout`` or ``node_id`` is invalid.
    """

    group: GroupAdmin
    limits_records = True
    dispatcher_class = Dispatcher

    def __init__(
        self,
        connector: Connector,
        *,
        store: str = PROMISES.store,
        timeout: arguments.Seconds = TIMEOUT_S,
        node_id: str | None = None,
        io: IoThread[RealEnv] | None = None,
        env: Env | None = None,
        at_close: Callable[[], object] | None = None,
        role: str = "client",
        shutdown: Callable[..., Shutdown] = Shutdown,
    ) -> None:
        timeout_s = arguments.timeout_s(timeout)
        if node_id is not None:
            arguments.node_id(node_id)
        if env is None:
            io = io if io is not None else IoThread("tenure-io", RealEnv)
            env = io.env
        shown = node_id if node_id is not None else default_node_id()
        self.promises = replace(PROMISES, store=store)
        self._env = env
        self._connector = connector
        self._role = role
        dispatcher = self.dispatcher = self.dispatcher_class(
            env, connector, Hello(role, shown[:NODE_ID_MAX_BYTES], env.entropy(16))
        )
        held = _RaftLeases(dispatcher)
        self.group = _RaftAdmin(dispatcher)
        self.sessions = Sessions(dispatcher, held)
        self._group_info = GroupInfoCache(dispatcher)
        self._wakes = index_requests.WakeListener(dispatcher)
        dispatcher.held = held.leases
        dispatcher.subscribers = self._wakes.subscribers
        dispatcher.listeners = (self.sessions, held, self._group_info, self._wakes)
        super().__init__(
            dispatcher, held, timeout_s=timeout_s, node_id=shown, io=io, at_close=at_close, shutdown=shutdown
        )

    def request(self, operation: Operation[T], timeout_s: float) -> Call[T]:
        """Return a call that executes ``operation``."""
        return operation.request(self.dispatcher, operation, timeout_s)

    # Lease operations.

    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        return AcquireRequest(self.sessions, spec, timeout_s)

    def extend(self, lease: LeaseState, lease_ms: int) -> Call[ExtendOutcome]:
        return ExtendRequest(self.dispatcher, self.held, lease, lease_ms, self.timeout_s)

    def verify(self, lease: LeaseState) -> Call[None]:
        return VerifyRequest(self.dispatcher, self.held, lease, self.timeout_s)

    def release(self, lease: LeaseState, until: float, outcome: Outcome) -> Call[bool]:
        return ReleaseRequest(self.dispatcher, self.held, lease, until, outcome, self.timeout_s)

    def state(self, name: bytes, consistent: bool, timeout_s: float) -> Call[LeaderGroupState]:
        return self.request(operations.state(name, consistent, self.dispatcher.wall), timeout_s)

    def leases(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[LeaseInfo]]:
        return self.request(operations.leases(prefix, cursor or (b"", 0)), timeout_s)

    def revoke(self, name: bytes, slot: int | None, token: int | None, force: bool, timeout_s: float) -> Call[int]:
        return self.request(operations.revoke(name, slot, token, force), timeout_s)

    # Operations on key-value records.

    def read_record(self, key: bytes, timeout_s: float) -> Call[Record | None]:
        return self.request(record_requests.read(self.dispatcher, key), timeout_s)

    def write_record(self, write: Write, timeout_s: float) -> Call[Any]:
        return self.request(record_requests.write(self.dispatcher, write), timeout_s)

    def records(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[tuple[str, Record]]]:
        listing: RecordListing = cursor or RecordListing(prefix)
        page = listing.next_page()

        def read(reply: Reply) -> Page[tuple[str, Record]]:
            return listing.take_new(page.read(reply)), None if listing.done else listing

        return self.request(Operation(page.about, page.frame, read), timeout_s)

    # The ordered index of records.

    def take(self, wants: Sequence[Want], timeout_s: float) -> Call[list[Taken]]:
        return self.request(index_requests.take(self.dispatcher, wants), timeout_s)

    def indexed(
        self, prefix: str, after: tuple[str, int, str], limit: int, timeout_s: float, level: int = NUMBER_MAX
    ) -> Call[list[Indexed]]:
        # The protocol has no argument for the level. A group keeps the details of only a limited number of runs.
        return index_requests.IndexedRequest(self.dispatcher, prefix, after, limit, timeout_s)

    def queue_sizes(self, prefix: str, timeout_s: float) -> Call[dict[str, QueueSize]]:
        return index_requests.QueueSizesRequest(self.dispatcher, prefix, timeout_s)

    def subscribe(self, on_wake: Subscriber, on_message: Subscriber | None = None) -> Callable[[], object]:
        return self._wakes.subscribe(on_wake)

    def is_woken_remotely(self) -> bool:
        return self.dispatcher.link.leading

    # Information about the group that the job engine reads.

    def drain_period(self) -> tuple[float, float]:
        return self._group_info.drain_period

    def server_wall(self) -> float | None:
        # A local node runs in this process, so there is no separate server clock.
        return None if self.promises.store == "local" else self._group_info.wall()

    def known_losses(self) -> tuple[Loss, ...] | None:
        return () if self.promises.store == "local" else self._group_info.losses

    def losses(self, timeout_s: float) -> Call[tuple[Loss, ...]]:
        return self._group_info.fetch(timeout_s)

    # Watching for changes.

    def newest_event(self, timeout_s: float) -> Call[int]:
        return self.request(operations.newest_event(self.dispatcher.new_id()), timeout_s)

    def events(self, prefix: bytes, after: int, extended: bool) -> Call[EventPage]:
        return lease_events(self.dispatcher, prefix, after, extended)

    def lease_changed(self, name: bytes, after: int | None, until: float) -> Call[int | None]:
        return LeaseChange(self.dispatcher, name, after, until)

    def record_feed(self, prefix: bytes) -> RecordFeed:
        return RecordFeed(self.dispatcher, prefix)

    async def lease_history(self, name: bytes, timeout_s: float, wait: Wait) -> list[LeasePeriod]:
        listing = HistoryListing(name, self.dispatcher.wall)
        listing.newest = await wait(self.newest_event(timeout_s))
        while not listing.done:
            listing.take(await wait(self.request(listing.next_page(), timeout_s)))
        return listing.finish(await wait(self.request(listing.holders(), timeout_s)))

    # Health.

    def ready(self, timeout_s: float) -> Call[bool]:
        return self.request(operations.READY, timeout_s)

    async def facts(self, timeout_s: float, wait: Wait) -> BackendFacts:
        if self.promises.store == "local":
            # A test coordinator's clock stands still, so a request would not time out during a simulated outage.
            if outage := self._connector.problem():
                raise Unavailable(outage, "wait until it ends")
            return facts_of(await wait(self.request(operations.LEADER_STATUS, timeout_s)))
        try:
            leader = await wait(self.request(operations.LEADER_STATUS, min(timeout_s, operations.ELECTION_WAIT_S)))
        except CoordinationError:
            discovered: DiscoveredGroup | None = await wait(
                DiscoveryCall(self._env, self.dispatcher, self._connector, self._role, None)
            )
            if discovered is None or discovered.group.has_quorum:
                raise
            return facts_of(discovered.group, group_facts(discovered, None))
        nodes: DiscoveredGroup = await wait(
            DiscoveryCall(self._env, self.dispatcher, self._connector, self._role, leader)
        )
        return facts_of(leader, group_facts(nodes, leader))
