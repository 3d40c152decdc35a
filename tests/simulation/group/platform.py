"""Random sequences of what platforms do, with the product's timings. No event waits for the group to heal."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from typing import get_args

from tenure.cluster.config import REPLACE_AFTER_S
from tenure.health.check import find_problems
from tenure.runtime.errors import CoordinationError
from tests.simulation.group.clients import LEASE, Client
from tests.simulation.group.controller import TICK_S, Controller, Pod, Release, Storage
from tests.simulation.group.promise import Case
from tests.simulation.group.recovery import recover
from tests.simulation.group.world import World

CLIENT_PAUSE_S = 2.5
PATIENCE_S = 6.0
"""How long an operator watches a group without a leader."""
RETURN_S = 30.0
ROLLOUT_S = 150.0
SLOW_WORK_S = 12.0
SHORT_GRACE_S = 10.0


class Events:
    """Each public method begins one event. The controller carries it out while the next ones happen."""

    def __init__(self, world: World, controller: Controller) -> None:
        self._world = world
        self._rng = world.rng
        self._controller = controller

    def _pods(self, count: int = 1) -> list[Pod]:
        pods = self._controller.staying
        return self._rng.sample(pods, min(count, len(pods)))

    async def scale(self) -> None:
        voters = self._world.config.voters
        self._controller.replicas = self._rng.choice([0, 1, 1, 1, 2, 2, 3, voters, voters + 1, voters + 3])
        self._world.note("replicas", self._controller.replicas)

    async def evict(self) -> None:
        for pod in self._pods(self._rng.choice([1, 2, 2, self._world.config.voters - 1])):
            self._controller.delete(pod)
            await self._world.sleep(0.0, self._rng.choice([0.05, 2.0]))

    async def slow_shutdown(self) -> None:
        for pod in self._pods():
            self._controller.delete(pod, SLOW_WORK_S, self._rng.choice([SHORT_GRACE_S, 30.0]))

    async def delete_all(self) -> None:
        spread_s = self._rng.choice([0.0, 0.0, 1.0])
        for pod in self._controller.staying:
            self._controller.delete(pod, SLOW_WORK_S if self._rng.random() < 0.2 else None)
            await self._world.sleep(0.0, spread_s)

    async def rollout(self) -> None:
        self._controller.surge = not self._controller.has_volumes and self._rng.random() < 0.6
        self._controller.release = Release()

    async def rollback(self) -> None:
        self._try(Release())

    async def crashing_release(self) -> None:
        self._try(self._rng.choice([Release("crashes before joining"), Release("crashes after joining")]))

    def _try(self, release: Release) -> None:
        controller = self._controller
        previous = controller.release if controller.release.kind == "good" else Release()
        controller.release = release

        def roll_back() -> None:
            if controller.release is release:
                controller.release = previous

        self._world.loop.call_later(self._rng.uniform(0.5, 5.0), roll_back)

    async def crash(self) -> None:
        if self._controller.pods:
            self._controller.crash(self._rng.choice(self._controller.pods))

    async def pause(self) -> None:
        """Freeze a process, as a long garbage collection or a live migration does."""
        for pod in self._pods():
            pod.machine.host.pause()
            self._world.loop.call_later(self._rng.uniform(0.5, 4.0), pod.machine.host.resume)

    async def lose_machine(self) -> None:
        for pod in self._pods():
            self._controller.lose(pod)

    async def reboot(self) -> None:
        self._controller.reboot()

    async def partial_answers(self) -> None:
        """From now on, each answer of discovery lacks a random address if there are more than three."""

        def answer(asker: object) -> list[str]:
            names = self._world.names()
            return self._rng.sample(names, len(names) - (len(names) > 3))

        self._world.answer = answer


async def _run_clients(world: World) -> None:
    """A client never changes to an unrelated group, so each empty group gets new ones."""
    await world.reaches(lambda: world.checks.groups, float("inf"), poll_s=0.5)
    while True:
        count = world.counts["empty group"]
        tasks = [world.spawn(client.work(CLIENT_PAUSE_S)) for client in world.clients]
        while world.counts["empty group"] == count:
            await world.sleep(0.5)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for client in world.clients:
            client.host.crash()
        world.clients = [Client(world, client.host.name + "+") for client in world.clients]


def _new_admin(world: World) -> Client:
    world.admin.host.crash()
    world.admin = Client(world, "admin", role="admin")
    return world.admin


async def _advice(world: World) -> str:
    return " ".join(problem.message for problem in await find_problems(_new_admin(world).aio))


def _require_command(world: World, advice: str, command: str) -> None:
    """Check that the health check names this command, and no other that changes the group."""
    named = set(re.findall(r"tenure (recover|members \w+|snapshot restore)", advice))
    world.require(named == {command}, f"the health check does not name just 'tenure {command}'\n{advice}")


async def _recover(world: World, case: Case) -> None:
    """The group may do better than promised, and return by itself while the operator is at work."""
    advice = await _advice(world)
    if world.leader() is None:
        _require_command(world, advice, "recover")
        world.checks.majority_destroyed(world.nodes(world.machines))
        recycled = world.counts["recycled"]
        try:
            await recover(world)
            world.note(f"needed a command: {case.value}")
        except CoordinationError as error:
            has_leader = await world.reaches(world.leader, 1.0)
            # The command refuses while a replica is between two processes. The operator then runs it again.
            was_disturbed = world.counts["recycled"] > recycled
            world.require(has_leader or was_disturbed, f"the command did not help: {error}")


async def _begin(world: World) -> Controller:
    rng = world.rng
    storage = rng.choice(get_args(Storage))
    first = rng.choices([Release(), Release("without tenure"), Release("single")], [8, 1, 1])[0]
    replicas = world.config.voters + rng.choice([0, 0, 1])
    world.config = replace(world.config, replace_after_s=REPLACE_AFTER_S)
    if storage == "ephemeral":
        world.config = replace(world.config, ephemeral=True, data_dir=None)
    world.note(f"storage: {storage}")
    world.note(f"first release: {first.kind}")
    controller = Controller(world, storage, first, 1 if first.kind == "single" else replicas)
    world.spawn(controller.run())
    world.spawn(_run_clients(world))
    await world.expect("the first release starts", controller.is_done, RETURN_S)
    if first.kind != "good":
        controller.release = Release()
        controller.replicas = replicas
    if first.kind == "single":
        (only,) = controller.pods
        await world.sleep(5.0)
        world.require(not only.terminating, "the rollout stopped the only member of a static group")
        _require_command(world, await _advice(world), "members resize")
        await world.admin.aio.members.resize(world.config.voters, timeout=10.0)
        # If it restarted without its data, this replica would form a group of its own, as single=True asks.
        await world.expect("the rollout continues", lambda: only.terminating, RETURN_S)
    if first.kind != "without tenure" or rng.random() < 0.5:
        await world.expect("the first group forms", lambda: controller.promise.case is Case.RUNNING, RETURN_S)
        if rng.random() < 0.25:
            world.note("cluster_id")
            world.config = replace(world.config, cluster_id=world.checks.groups[0])
        await world.sleep(0.0, 2.5)
    return controller


async def _converge(world: World, controller: Controller) -> None:
    """Wait until the platform is done and the group works. An operator only acts outside the promise."""
    promise = controller.promise

    def works() -> bool:
        return controller.is_done() and promise.case is Case.RUNNING and world.leader() is not None

    def is_down() -> bool:
        waited_s = world.loop.time() - max(promise.led_at, controller.acted_at)
        return waited_s > PATIENCE_S and controller.pods == controller.staying

    # The rest of a rollout can stop a group again, for example if it has only one replica.
    for _ in range(5):
        await world.expect("the rollout ends", lambda: works() or is_down(), ROLLOUT_S)
        if works():
            return
        case = promise.case
        if case is not Case.RUNNING and promise.is_forgotten() and not world.config.cluster_id:
            case = Case.NO_DATA
            controller.replicas = max(controller.replicas, world.config.voters)
        if case.is_promised:
            waited_s = PATIENCE_S if case is Case.DATA_RETURNS else 0.0
            await world.expect(f"there is a leader, because {case.value}", world.leader, RETURN_S - waited_s)
        else:
            await _recover(world, case)
        await world.sleep(2 * TICK_S)
    world.require(works(), "the group keeps losing its leader")


async def _check_service(world: World) -> None:
    lease = await _new_admin(world).aio.acquire(LEASE, lease_time=1.0, wait_time=RETURN_S, timeout=RETURN_S)
    assert lease is not None, "no lease was granted"
    with world.checks.holding(lease):
        await world.expect("there is a leader", world.leader, RETURN_S)
        world.checks.check_records(*world.nodes([world.leading_machine()]))
    await world.sleep(0.0)


async def random_operations(world: World) -> None:
    rng = world.rng
    controller = await _begin(world)
    events = Events(world, controller)
    weights = {
        events.scale: 5, events.evict: 5, events.rollout: 2, events.rollback: 1, events.crashing_release: 1,
        events.slow_shutdown: 1, events.delete_all: 1.5, events.crash: 2, events.lose_machine: 1.5, events.reboot: 1.5,
        events.partial_answers: 1, events.pause: 1.5,
    }  # fmt: skip
    for event in rng.choices(list(weights), list(weights.values()), k=rng.randint(2, 5)):
        world.note(f"event: {event.__name__}")
        await event()
        await world.sleep(TICK_S, rng.choices([0.2, 1.5, 7.0, 2 * REPLACE_AFTER_S], [30, 50, 19, 1])[0])
    controller.replicas = controller.replicas or world.config.voters
    await _converge(world, controller)
    controller.replicas = max(controller.replicas, world.config.voters)
    await _converge(world, controller)
    await world.settle(ROLLOUT_S)
    await _check_service(world)
