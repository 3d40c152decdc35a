"""A workload in which clients are killed while they hold or request leases, and another process reports their exit."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tenure._connect_raft import raft_of
from tenure.cluster.client.witness import ClientEndedRequest, NodeEndedRequest
from tenure.cluster.protocol.codes import Status
from tenure.runtime.errors import CoordinationError
from tests.simulation.cluster.kinds import Work
from tests.simulation.cluster.worker import Worker
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tenure.cluster.replica.node import Node
    from tests.simulation.cluster.node import SimNode
    from tests.simulation.cluster.world import World

NAMES = ("nightly", "report", "poll")
LEASE_S = 5.0
REPORT_S = 60.0
LAST_REQUEST_S = 0.0001


class DoomedWorker(Worker):
    """A client process that will be killed.

    Attributes:
        silent_at: when its connections break, which is at the latest when it dies.
        died_at: when it is killed.
        over_at: when its last child process exits. Until then, the children still rely on its leases.
    """

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, world.host(f"m{number}"), list(world._addresses))
        self.client_id: bytes = raft_of(self.coordinator)._id
        rng = self.rng
        self.silent_at = world.loop.time() + rng.expovariate(1 / rng.choice([0.005, 0.5]))
        self.died_at = self.silent_at + (rng.expovariate(1 / 0.3) if rng.random() < 0.3 else 0.0)
        self.over_at = self.died_at + LAST_REQUEST_S + (rng.expovariate(1 / 0.5) if rng.random() < 0.3 else 0.0)

    def may_be_reported_at(self) -> float:
        """Return the earliest time to report the exit, which is when the process and all its children are gone."""
        return self.over_at

    def trusted_leases(self, lease: bytes) -> list[tuple[int, int, float]]:
        return super().trusted_leases(lease) if self.world.loop.time() < self.over_at else []

    async def live(self) -> None:
        loop, network, nodes = self.world.loop, self.world.network, self.world.nodes
        work = [asyncio.ensure_future(self._hold())]
        await asyncio.sleep(self.silent_at - loop.time())
        if self.died_at > self.silent_at:
            for node in nodes:
                network.reset(self.name, node.name)
        await asyncio.sleep(self.died_at - loop.time())
        if self.rng.random() < 0.5:
            # Send one last request, which arrives after the process has died.
            for node in nodes:
                network.slow(self.name, node.name, 0.1)
            work.append(asyncio.ensure_future(self._hold()))
            await asyncio.sleep(LAST_REQUEST_S)
        for task in work:
            task.cancel()
        network.process_died(self.host)
        self.host.crash()
        await asyncio.sleep(self.over_at - loop.time())

    async def _hold(self) -> None:
        """Acquire the leases one by one, with a lease time much longer than this process will live."""
        arguments: dict[str, Any] = {
            "lease_time": LEASE_S,
            "wait_time": self.rng.choice([0.0, LEASE_S]),
            "timeout": 2.0,
        }
        arguments["auto_extend"] = self.rng.random() < 0.5
        for name in self.rng.sample(NAMES, len(NAMES)):
            with suppress(CoordinationError):
                await self.acquire([name], arguments)


class Report(ClientEndedRequest):
    def __init__(self, client_id: bytes, done: asyncio.Future[bool]) -> None:
        super().__init__(client_id)
        self._done = done

    def on_reply(self, reply: list[Any], base: float) -> None:
        self._done.set_result(reply[0] == Status.OK)

    def on_deadline(self, unknown: bool) -> float | None:
        self._done.set_result(False)
        return None


async def kill_and_report(worker: Worker) -> None:
    """Start a process that is killed after a while, and report its exit."""
    world, loop = worker.world, worker.world.loop
    world.counts["deaths"] += 1
    doomed = DoomedWorker(world, world.counts["deaths"])
    world.observer.clients.append(doomed)
    life = asyncio.ensure_future(doomed.live())
    await asyncio.sleep(doomed.may_be_reported_at() - loop.time())
    await asyncio.sleep(worker.rng.choice([0.0, worker.rng.expovariate(1 / 0.1)]))
    await worker.host.awake()
    await _report(worker, doomed)
    await life
    world.observer.clients.remove(doomed)


async def _report(worker: Worker, doomed: DoomedWorker) -> None:
    observer, dispatcher = worker.world.observer, raft_of(worker.coordinator).dispatcher
    done = asyncio.get_running_loop().create_future()
    dispatcher.submit_background(Report(doomed.client_id, done), dispatcher.clock() + REPORT_S)
    if await done:
        worker.world.counts["deaths reported"] += 1
        left = observer.end_client(doomed.client_id)
        if left:
            worker.world.fail(Violation(f"the exit of {doomed.name} was recorded, but it still holds {left}"))


def has_ended(node: SimNode, process: Node) -> bool:
    """Return whether a node's process has exited, which is the only case in which it may be reported."""
    return node.node is not process


async def watch_nodes(worker: Worker) -> None:
    """Report each node process that exits, immediately and again later when the Raft leader may have changed."""
    world, dispatcher = worker.world, raft_of(worker.coordinator).dispatcher
    watched = {node: node.node for node in world.nodes if node.node is not None}

    def report(boot_key: bytes) -> None:
        world.counts["node deaths reported"] += 1
        dispatcher.submit_background(NodeEndedRequest(boot_key), dispatcher.clock() + LEASE_S)

    for _ in range(50):
        await asyncio.sleep(0.03)
        await worker.host.awake()
        for node, process in list(watched.items()):
            if has_ended(node, process):
                del watched[node]
                for delay_s in (0.0, *(worker.rng.expovariate(1 / 3.0) for _ in range(5))):
                    dispatcher.call_later(delay_s, report, process.net.boot_key)


WORK: tuple[Work, ...] = (Work("outlive", 1.0, kill_and_report), Work("watch nodes", 0.5, watch_nodes))
