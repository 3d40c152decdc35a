"""The list of a supervisor's processes. Each holds one slot of a lease, whose metadata says how it is doing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Final, NamedTuple

from tenure.core import arguments
from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.core.limits import MAX_LEADERS_MAX
from tenure.core.values import LeasePeriod, Outcome
from tenure.electors.candidates.replicas import replica_of
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.records import backend_time, process_list_lease
from tenure.recipes.supervision.placement import Participant, checksum

# Each process reads all members in each refresh, so a member names at most this many failing keys.
FAILING_KEYS_MAX: Final = 64


class Predecessors(NamedTuple):
    """What the history of the list says about earlier processes. The times are on the coordinator's monotonic clock.

    Attributes:
        expired_here, expired_anywhere: when a lease in the list expired instead of being released, in this replica and
            in any. Such a process has crashed.
        failing_here: when a process of this replica left the list while its calls were failing.
    """

    expired_here: list[float]
    expired_anywhere: list[float]
    failing_here: list[float]


class ProcessList:
    """The list as one process sees it, and that process's own entry.

    Attributes:
        id: identifies this process in the list, since node ids need not be unique.
        members: the result of the last ``read``, by id.
        origins: the functions that those members call. See ``SupervisorSettings``.
    """

    def __init__(self, coordinator: AsyncBaseCoordinator, name: str, options: ElectionOptions, origin: str) -> None:
        self.id = coordinator._backend.loop.entropy(8).hex()
        self.members: dict[str, Participant] = {}
        self.origins: set[str] = set()
        self._origin = origin
        self.lease_s = arguments.lease_ms(options.lease_time) / 1000
        self._coordinator = coordinator
        self._name = process_list_lease(name)
        self._node_id = options.node_id if isinstance(options.node_id, str) else coordinator.node_id
        self.replica = replica_of(coordinator._backend, self._node_id)
        self._lease: AsyncLease | None = None
        self._published: dict[str, object] = {}

    async def publish(self, *, is_backing_off: bool, failing: Iterable[str]) -> None:
        """Join the list, or change what the others see of this process.

        The metadata of a lease cannot be changed, so a change acquires a new lease and then releases the old one.
        """
        metadata = {"member": self.id, "replica": self.replica, "aside": is_backing_off, "origin": self._origin}
        metadata["failing"] = " ".join(sorted(map(checksum, failing)))
        if self._lease is not None and self._lease.remaining() and metadata == self._published:
            return
        lease = await self._coordinator.acquire(
            self._name,
            lease_time=self.lease_s,
            max_leaders=MAX_LEADERS_MAX,
            auto_extend=True,
            metadata=metadata,
            node_id=self._node_id,
        )
        if self._lease is not None:
            self._lease._release_soon()
        self._lease = lease
        self._published = metadata
        if lease is not None:
            # No work runs under this lease, so release it as soon as the coordinator starts closing.
            lease.lost.on_set(partial(lease._release_soon, self._outcome))

    def leave(self) -> None:
        """Leave the list until the next ``publish``. Thread-safe."""
        if (lease := self._lease) is not None:
            lease._release_soon(self._outcome)

    @property
    def _outcome(self) -> Outcome:
        """How the process leaves. The history keeps this, unlike the metadata."""
        return Outcome.FAILED if self._published.get("aside") or self._published.get("failing") else Outcome.COMPLETED

    async def read(self) -> None:
        holders = (await self._coordinator.group_state(self._name)).leaders
        self.origins = {str(holder.metadata.get("origin", self._origin)) for holder in holders}
        self.members = {}
        for holder in sorted(holders, key=lambda each: each.token):
            said = holder.metadata
            failing = frozenset(str(said.get("failing", "")).split())
            member = Participant(holder.node_id, str(said.get("replica")), bool(said.get("aside")), failing)
            self.members[str(said.get("member", holder.token))] = member

    async def read_predecessors(self) -> Predecessors:
        backend = self._coordinator._backend
        history = await self._coordinator.lease_history(self._name)
        backend_now = await backend_time(self._coordinator._requests("lease_history"))
        offset = self._coordinator.blocking.monotonic() - backend_now
        by_node_id = defaultdict[str, list[LeasePeriod]](list)
        for period in sorted(history, key=lambda each: each.token):
            by_node_id[period.node_id].append(period)
        here: list[float] = []
        anywhere: list[float] = []
        for node_id, periods in by_node_id.items():
            # For another node id, only its last lease counts. If it has taken a lease since an expiry, it may only
            # have lost its connection to the backend, which cannot be told apart from a restart. For this process's
            # own node id there is no such doubt, because this process has only just started. Earlier leases with that
            # id belong to its predecessors, since a restarted container usually has the same host name and process id.
            crashes = _since_orderly_exit(periods) if node_id == self._node_id else periods[-1:]
            expiries = [each.until.timestamp() + offset for each in crashes if each.end == "expired" and each.until]
            anywhere += expiries
            if replica_of(backend, node_id) == self.replica:
                here += expiries
        failing = [
            each.until.timestamp() + offset
            for each in history
            if each.reason == Outcome.FAILED.name.lower()
            and each.until
            and replica_of(backend, each.node_id) == self.replica
        ]
        return Predecessors(here, anywhere, failing)

    def others(self) -> list[Participant]:
        return [member for member_id, member in self.members.items() if member_id != self.id]


def _since_orderly_exit(periods: Sequence[LeasePeriod]) -> Sequence[LeasePeriod]:
    """Return the periods of one node id, oldest first, that began after its last orderly exit."""
    start = 0
    for index, (period, successor) in enumerate(zip_longest(periods, periods[1:])):
        # A release is no exit if the next lease had already begun. That is how ``publish`` changes the metadata.
        was_replaced = successor and successor.since and period.until and successor.since <= period.until
        if period.end == "released" and not was_replaced:
            start = index + 1
    return periods[start:]
