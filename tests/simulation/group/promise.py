"""Decides from what the platform did whether the group has to work without a command.

1. While a ready replica keeps running, the group keeps its data and has a leader. A minority of the voters may crash,
   but none while fewer than three are running.
2. After all replicas have stopped, the group returns with its last voters: all of them at any addresses, or a majority
   at their own.
3. If no data returns, an empty group forms, unless ``cluster_id`` is set.

The logs only say who the voters are. No replica is asked for its opinion.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from math import inf

from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World

LEADERLESS_MAX_S = 10.0
SIMULTANEOUS_S = 0.1
"""A voter that exits this soon after a crash had its permission before it, and so does not count as running."""
RESUME_S = 1.0
"""Long enough for a leader without a majority to step down."""


class Case(Enum):
    RUNNING = "a ready replica kept running"
    DATA_RETURNS = "all stopped, and the last voters returned"
    NO_DATA = "no replica had data"
    NO_READY_REPLICA = "only replicas that were not ready kept running"
    MAJORITY_CRASHED = "a crash left no majority of the voters"
    CRASH_AMONG_FEW = "a voter crashed while fewer than three were running"
    VOTERS_MISSING = "all stopped, and too few of the last voters returned"
    NO_DATA_FOR_ID = "no replica had data, and cluster_id is set"

    @property
    def is_promised(self) -> bool:
        return self in (Case.RUNNING, Case.DATA_RETURNS, Case.NO_DATA)


def _is_majority(addresses: Collection[str], members: Collection[str]) -> bool:
    return sum(member in addresses for member in members) > len(members) // 2


class Promise:
    """Follows one run. Whenever the group works again after an interruption, the first rule applies again.

    Attributes:
        ready: the machines that have passed the readiness probe, and were not told to stop since.
    """

    def __init__(self, world: World, has_volumes: bool) -> None:
        self._world = world
        self._has_volumes = has_volumes
        self.ready: set[Machine] = set()
        self._deleted: set[Machine] = set()
        self._voted_as: dict[str, Machine] = {}
        self._case = Case.NO_DATA
        self._crashed = ""
        self._crashed_at = self._changed_at = -inf
        self.led_at = 0.0

    @property
    def case(self) -> Case:
        if self._case is Case.DATA_RETURNS and not self._voters_returned():
            return Case.VOTERS_MISSING
        if self._case is Case.NO_DATA and self._world.config.cluster_id:
            return Case.NO_DATA_FOR_ID
        return self._case

    def is_forgotten(self) -> bool:
        """Return whether no pod knows of any group."""
        return not any(each.saved.cluster_id in self._world.checks.groups for each in self._world.machines)

    def _enter(self, case: Case) -> None:
        if case is not self._case:
            self._world.note("promise", case.name)
        self._case = case
        self._changed_at = self._world.loop.time()

    def _voting(self) -> dict[str, Machine]:
        machines = [each for each in self._world.machines if each.is_running and each.can_vote]
        current = (b"", *self._world.checks.groups[-1:])
        voting = {each.address: each for each in machines if each.saved.cluster_id in current}
        self._voted_as.update(voting)
        return voting

    def _voters_returned(self) -> bool:
        back = {address: each for address, each in self._voted_as.items() if each.is_running}
        in_place = [address for address, each in back.items() if each.address == address]
        lists = self._world.checks.member_lists()
        return all(back.keys() >= set(members) or _is_majority(in_place, members) for members in lists)

    def check(self) -> None:
        """Call this often."""
        world = self._world
        now = world.loop.time()
        voting = self._voting()
        # The first leader of an empty group serves for a moment before that group has an id.
        if (leader := world.leader()) is not None and leader.server.table.cluster_id in world.checks.groups:
            self.led_at = now
        if self._case is Case.RUNNING:
            world.require(now - self.led_at < LEADERLESS_MAX_S, f"there is no leader although {self._case.value}")
        elif self.led_at == now and now - self._changed_at > RESUME_S and self.ready:
            staying = [address for address, each in voting.items() if each not in self._deleted]
            if all(_is_majority(staying, members) for members in world.checks.member_lists()):
                world.counts[f"resumed after {self._case.name}"] += 1
                self._enter(Case.RUNNING)
        world.checks.groups_allowed = int(self._case is not Case.RUNNING and self.is_forgotten())

    def deleting(self, machine: Machine) -> None:
        self._deleted.add(machine)
        self._stopping(machine)

    def crashing(self, machine: Machine) -> None:
        if machine.address in self._voting():
            self._crashed = machine.address
            self._crashed_at = self._world.loop.time()
            self._judge_crash()
        self._stopping(machine)

    def removed(self, machine: Machine) -> None:
        self._deleted.discard(machine)
        if self._case is Case.RUNNING and self._world.loop.time() - self._crashed_at < SIMULTANEOUS_S:
            self._judge_crash()

    def _judge_crash(self) -> None:
        others = self._voting().keys() - {self._crashed}
        for members in self._world.checks.member_lists():
            if self._crashed in members and len(others.intersection(members)) < 2:
                self._enter(Case.CRASH_AMONG_FEW)
            elif self._crashed in members and not _is_majority(others, members):
                self._enter(Case.MAJORITY_CRASHED)

    def _stopping(self, machine: Machine) -> None:
        world = self._world
        was_ready = machine in self.ready
        self.ready.discard(machine)
        staying = [each for each in world.machines if each not in self._deleted]
        if not any(each.is_running for each in staying if each is not machine):
            disks = [] if world.config.ephemeral else world.machines if self._has_volumes else staying
            has_data = any(each.saved.cluster_id or each.saved.joined for each in disks)
            self._enter(Case.DATA_RETURNS if has_data else Case.NO_DATA)
        elif was_ready and not self.ready and world.checks.groups:
            self._enter(Case.NO_READY_REPLICA)
