"""The state of one simulated run: its nodes, clients and history, and the checks at the end."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tenure.cluster.config import NodeConfig
from tenure.cluster.storage import Durability
from tenure.runtime.address import Address
from tenure.runtime.errors import CoordinationError
from tests.simulation.cluster.checks import Observer
from tests.simulation.cluster.group_settings import GroupSettings
from tests.simulation.cluster.model_table import fresh_table
from tests.simulation.cluster.node import SimNode, restarted
from tests.simulation.cluster.work import NAMES, WORKS
from tests.simulation.cluster.worker import Worker
from tests.simulation.history.recorder import Recorder
from tests.simulation.violation import Violation
from tests.simulation.virtual.host import Host
from tests.simulation.virtual.world import SimWorld

if TYPE_CHECKING:
    from tests.simulation.cluster.faults_membership import Change

PORT = 7001
SETTLE_S = 30.0
CLOSE_S = 5.0


class World(SimWorld):
    """All nodes, clients and recorded results of one seed."""

    def __init__(
        self,
        rng: random.Random,
        settings: GroupSettings,
        workers: int = 3,
        durability: Durability = "fsync",
        work: str = "all",
    ) -> None:
        super().__init__(rng)
        self.settings = settings
        self.works = WORKS[work]
        self.observer = Observer(self.loop.time, fresh_table())
        self.history = Recorder(self.loop.time)
        self.counts: Counter[str] = Counter()
        self.failure: Violation | None = None
        self._restarts: list[asyncio.Task[None]] = []
        self._addresses = [f"n{number}:{PORT}" for number in range(1, settings.nodes + 1)]
        self.nodes = [self._node(address, tuple(self._addresses), durability) for address in self._addresses]
        self._worker_count = workers
        self.workers: list[Worker] = []
        self._durability = durability
        self.changing = False
        self.replaced = 0
        self.removed: list[SimNode] = []
        self.open_changes: list[Change] = []

    @property
    def whole(self) -> bool:
        """Whether a node can safely be wiped, because all nodes are full members and no change is pending."""
        return not self.changing and all(node.member for node in self.nodes)

    def newcomer(self) -> SimNode:
        """Create a node that is configured with the current members, without starting it."""
        number = len(self.nodes) + len(self.removed) + 1
        return self._node(f"n{number}:{PORT}", tuple(f"{node.name}:{PORT}" for node in self.nodes), self._durability)

    def _node(self, address: str, peers: tuple[str, ...], durability: Durability) -> SimNode:
        config = NodeConfig(
            listen=Address.parse(address), peers=peers, data_dir="data", durability=durability, insecure=True
        )
        return SimNode(self, self.host(address.partition(":")[0]), config)

    def fail(self, violation: Violation) -> None:
        """Record a violation. Only the first one is kept."""
        self.failure = self.failure or violation

    def restart(self, node: SimNode) -> None:
        self._restarts.append(self.loop.create_task(restarted(node)))

    async def begin(self) -> None:
        for node in self.nodes:
            await node.start()
        for number in range(self._worker_count):
            self.workers.append(Worker(self, self.host(f"w{number + 1}"), self._addresses))
        self.observer.clients.extend(self.workers)

    def hosts(self) -> list[Host]:
        return [node.host for node in (*self.nodes, *self.removed)] + [worker.host for worker in self.workers]

    def leader(self) -> SimNode | None:
        """Return the node that serves requests. If a deposed leader still does too, return the one with the higher
        term.
        """
        serving = [node for node in self.nodes if node.node is not None and node.node.server.batcher.serving]
        return max(serving, key=lambda node: node.raft.term, default=None)

    async def catch_up(self) -> None:
        """Check that the group elects a leader and all nodes catch up soon after the last fault."""
        index = self.observer.last_index
        await self._wait_until_applied(lambda: index)

    async def settle(self) -> None:
        """Check that all nodes reach the same state.

        Followers learn of a commit with the next message, so they are always behind while a short lease is renewed.
        """
        for worker in self.workers:
            for lease in worker.kept.values():
                with suppress(CoordinationError):
                    await lease.release()
        await self._wait_until_applied(lambda: self.observer.last_index)
        for node in self.nodes:
            assert node.node is not None
            server = node.node.server
            self.observer.agrees(node.name, server.table.snapshot(), server.events)

    async def _wait_until_applied(self, index: Callable[[], int]) -> None:
        until = self.loop.time() + SETTLE_S
        while not self._has_applied(index()):
            self.raise_failure()
            if self.loop.time() >= until:
                raise Violation(f"the nodes do not agree {SETTLE_S:g} s after the last fault: {self._where()}")
            await asyncio.sleep(0.1)

    def _has_applied(self, index: int) -> bool:
        if self.leader() is None:
            return False
        return all(node.up and node.member and node.raft.status().applied_index >= index for node in self.nodes)

    def _where(self) -> dict[str, Any]:
        fields = ("role", "term", "leader", "commit_index", "applied_index", "last_index", "member")
        return {
            node.name: {field: getattr(node.node.raft.status(), field) for field in fields}
            if node.node is not None
            else "down"
            for node in self.nodes
        }

    async def check_liveness(self) -> None:
        """Check liveness: a client that waits long enough must be able to acquire every lease."""
        for name in NAMES:
            try:
                lease = await self.workers[0].coordinator.aio.acquire(
                    name, lease_time=1.0, wait_time=10.0, timeout=10.0
                )
            except CoordinationError as error:
                raise Violation(f"{name!r} could not be acquired after all work ended: {error}") from error
            if lease is None:
                raise Violation(f"{name!r} could not be acquired within 10 s after all work ended")
            await lease.release()

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def close(self) -> None:
        for host in self.hosts():
            host.crash()
        pending = asyncio.all_tasks(self.loop)
        for task in pending:
            task.cancel()
        if pending:
            # Use a timeout, because a task that awaits a reply from a crashed process would never finish.
            self.loop.run_until_complete(asyncio.wait(pending, timeout=CLOSE_S))
        self.loop.close()
