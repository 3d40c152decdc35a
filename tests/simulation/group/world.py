"""The state of one simulated run: its machines, its DNS server and its clients."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from dataclasses import replace
from typing import Any

from tenure.cluster.config import NodeConfig
from tenure.cluster.replica.manager import PASS_OVER_S
from tenure.cluster.replica.node import Node
from tenure.core.limits import DRAIN_TIMEOUT_S
from tenure.runtime.address import Address
from tests.simulation.group.checks import Checks
from tests.simulation.group.clients import DISCOVER, Client
from tests.simulation.group.machine import Machine
from tests.simulation.violation import Violation
from tests.simulation.virtual.disk import Crash
from tests.simulation.virtual.host import Host
from tests.simulation.virtual.world import SimWorld

logger = logging.getLogger(__name__)

POLL_S = 0.05
SETTLE_S = 20.0
"""How long the group may take to become whole after the last fault."""
QUIET_S = 1.0
"""The members must stay the same for this much longer than ``replace_after``."""


class World(SimWorld):
    """Everything that one seed runs.

    Attributes:
        machines: those that exist, whether or not they are running.
        target: the numbers of voters that the group may want. There are several after a resize with no reply.
        answer: returns the host names that discovery gives to a replica's host, or raises OSError.
    """

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self.config = NodeConfig(
            listen=Address.parse("0.0.0.0:7101"), discover=DISCOVER, data_dir="data", insecure=True,
            voters=rng.choice([3, 3, 3, 3, 5]), replace_after_s=rng.choice([1.0, 2.0]),
        )  # fmt: skip
        self.drain_s = DRAIN_TIMEOUT_S
        self.target = {self.config.voters}
        self.counts: Counter[str] = Counter()
        self.checks = Checks(self)
        self.machines: list[Machine] = []
        self.clients = [Client(self, "client1"), Client(self, "client2")]
        self.admin = Client(self, "admin", role="admin")
        self.answer: Callable[[Host], list[str]] = lambda asker: self.names()
        self.network.resolve = lambda asker, name: self.answer(asker) if asker.disks else self.names()
        self.loop.set_exception_handler(self._uncaught)
        self._numbers = itertools.count(1)

    def _uncaught(self, loop: object, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, Violation):
            self.checks.failure = self.checks.failure or error
        elif not isinstance(error, Crash):
            logger.error("%s", context["message"], exc_info=error)
            self.checks.unsafe(f"{context['message']}: {error!r}")

    def note(self, what: str, *details: object) -> None:
        self.counts[what] += 1
        logger.info("======== %s %s", what, " ".join(map(str, details)))

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._uncaught(self.loop, {"message": "a task failed", "exception": task.exception()})

        task = self.loop.create_task(work)
        task.add_done_callback(ended)
        return task

    # Machines.

    def new_name(self) -> str:
        # The order of the addresses must not follow the age of the machines.
        return f"{self.rng.choice('abcdefgh')}{next(self._numbers)}"

    def add(self, name: str = "", *, start: bool = True, **settings: Any) -> Machine:
        config = replace(self.config, **{"zone": self.rng.choice("xyz"), **settings})
        machine = Machine(self, name or self.new_name(), config)
        self.machines.append(machine)
        if start:
            machine.start()
        return machine

    def destroy(self, machine: Machine) -> None:
        machine.crash()
        self.note("destroy", machine)
        self.machines.remove(machine)

    def names(self) -> list[str]:
        return [machine.host.name for machine in self.machines]

    def voters(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.address in self.checks.committed.names]

    def spares(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.address not in self.checks.committed.names]

    def nodes(self, machines: Collection[Machine]) -> list[Node]:
        return [each.replica.node for each in machines if each.replica is not None and each.replica.node is not None]

    def leader(self) -> Node | None:
        serving = [node for node in self.nodes(self.machines) if node.server.batcher.serving]
        return max(serving, key=lambda node: node.raft.term, default=None)

    def leading_machine(self) -> Machine:
        leader = self.leader()
        return next(machine for machine in self.machines if self.nodes([machine]) == [leader])

    # Waiting.

    async def sleep(self, shortest_s: float, longest_s: float = 0.0) -> None:
        await asyncio.sleep(self.rng.uniform(shortest_s, max(shortest_s, longest_s)))
        if self.checks.failure is not None:
            raise self.checks.failure

    async def reaches(self, condition: Callable[[], object], within_s: float, poll_s: float = POLL_S) -> bool:
        until = self.loop.time() + within_s
        while not condition():
            if self.loop.time() >= until:
                return False
            await self.sleep(poll_s)
        return True

    async def expect(self, what: str, condition: Callable[[], object], within_s: float) -> None:
        if not await self.reaches(condition, within_s):
            raise Violation(f"liveness: expected within {within_s:g} s that {what}\n{self._describe()}")

    def require(self, condition: object, otherwise: str) -> None:
        """Check a rule of the policy, which a profile can only do when it knows what else has happened."""
        if not condition:
            raise Violation(f"policy: {otherwise}\n{self._describe()}")

    def _describe(self) -> str:
        lines = [f"at {self.loop.time():.2f} s, the members are {self.checks.committed}"]
        for machine in self.machines:
            replica, saved = machine.replica, machine.saved
            lines.append(
                f"{machine}: group={saved.cluster_id.hex()[:6]} joined={saved.joined} as={saved.address} "
                f"{saved.data_state}, {'down' if replica is None else replica.problem() or 'ready'}"
            )
        return "\n".join(lines)

    def voting(self) -> tuple[str, ...]:
        """Return the members that count toward the leader's majority now."""
        rows = [] if (leader := self.leader()) is None else leader.raft.status().members
        return tuple(row.node_id for row in rows if row.voter and row.connected)

    def is_whole(self) -> bool:
        """Return whether the group has its number of voters, and all of them are running and voting."""
        members = self.checks.committed
        return members.voters in self.target and len(members.names) == members.voters and self.voting() == members.names

    def _is_settled(self) -> bool:
        return (
            all(machine.is_ready and [machine.saved.cluster_id] == self.checks.groups[-1:] for machine in self.machines)
            and self.is_whole()
            and not any(machine.saved.joined for machine in self.spares())
            and not any(machine.replica is None or machine.replica.problem() for machine in self.machines)
        )

    def _is_spread(self) -> bool:
        zones = Counter(voter.config.zone for voter in self.voters())
        return all(max(zones.values()) - zones[spare.config.zone] < 2 for spare in self.spares())

    async def settle(self, within_s: float = SETTLE_S) -> None:
        await self.expect("the group is whole and every replica is ready", self._is_settled, within_s)

    async def form(self, spares: int) -> None:
        """Start a group without any faults, and then its clients. No vote has to move for its zone."""
        for zone in "xyzxy"[: self.config.voters]:
            self.add(zone=zone)
        await self.settle(10.0)
        self.start_clients()
        for _ in range(spares):
            self.add()
            await self.sleep(0.01, 0.1)
        await self.settle(5.0)

    def start_clients(self) -> None:
        for client in self.clients:
            self.spawn(client.work())

    async def finish(self) -> None:
        """End all faults, and check that the group recovers, serves its clients, and then stays as it is."""
        self.note("repair")
        self.network.heal()
        self.answer = lambda asker: self.names()
        while len(self.machines) < max(self.target):
            self.add()
        for machine in self.machines:
            machine.drive.trigger, machine.drive.crash_at = "", 0
            machine.start()
        await self.settle()
        # A spare that has failed is passed over, even if its zone needs a voter.
        within_s = PASS_OVER_S + SETTLE_S
        await self.expect("the group is whole and spread", lambda: self._is_settled() and self._is_spread(), within_s)
        changes, grants = len(self.checks.history), self.counts["grants"]
        await self.sleep(self.config.replace_after_s + QUIET_S)
        await self.expect("a lease is granted", lambda: self.counts["grants"] > grants, SETTLE_S)
        self.require(len(self.checks.history) == changes, "the members changed after the group had settled")
        await self.settle(0.0)
        leader = self.leader()
        assert leader is not None
        self.checks.check_records(leader)
        await self.sleep(0.0)

    def close(self) -> None:
        self.loop.set_exception_handler(lambda loop, context: None)
        for host in [each.host for each in self.machines] + [each.host for each in (*self.clients, self.admin)]:
            host.life += 1
        if pending := asyncio.all_tasks(self.loop):
            for task in pending:
                task.cancel()
            self.loop.run_until_complete(asyncio.wait(pending, timeout=1.0))
        self.loop.close()
