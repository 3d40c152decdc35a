"""Short sequences with the product's timings, each of which needs one rule. The seed varies their details."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from tenure.cluster.config import REPLACE_AFTER_S
from tenure.cluster.protocol.status import NodeStatus
from tenure.core.limits import DRAIN_TIMEOUT_S
from tenure.runtime.address import Address
from tests.simulation.group.machine import Machine
from tests.simulation.group.recovery import recover
from tests.simulation.group.world import World


async def form(world: World, zones: str = "xyz", spares: int = 0) -> None:
    """Start a voter in each of these zones, and write a record."""
    world.config = replace(world.config, voters=len(zones), replace_after_s=REPLACE_AFTER_S)
    world.target = {len(zones)}
    for zone in zones:
        world.add(zone=zone)
    await world.settle()
    for _ in range(spares):
        world.add()
    await world.admin.aio.records.put("first", b"")
    await world.sleep(2.1, 3.0)


async def _evict(world: World, machine: Machine, after_s: float = 0.0, work_s: float = 0.0) -> None:
    await world.sleep(after_s)
    closing = world.spawn(machine.close(work_s))
    await world.expect(f"{machine} finishes closing", closing.done, work_s + DRAIN_TIMEOUT_S - 1.0)
    world.destroy(machine)


async def evict_together(world: World, machines: Iterable[Machine]) -> None:
    await asyncio.gather(*(_evict(world, machine) for machine in machines))


async def goes_on(world: World) -> None:
    # A leader takes up to two election timeouts to notice that it has lost its majority.
    await world.sleep(2.5 * world.config.election_timeout_s)
    await world.expect("the group goes on", world.leader, 10.0)
    world.require(await world.admin.aio.records.get("first", timeout=10.0), "the record is lost")


async def _grows_back(world: World) -> None:
    while len(world.machines) < world.config.voters:
        world.add()
    await world.settle()


# Leaving.


async def crash_then_close(world: World) -> None:
    await form(world, spares=world.rng.randint(0, 1))
    crashing, closing = world.rng.sample(world.voters(), 2)
    world.destroy(crashing)
    await _evict(world, closing, world.rng.uniform(0.05, 2.0))
    await goes_on(world)


async def silent_failure_then_close(world: World) -> None:
    await form(world)
    failing, closing = (each for each in world.voters() if each is not world.leading_machine())
    world.network.absent.add(failing.host.name)
    world.destroy(failing)
    await _evict(world, closing, 0.05)
    await goes_on(world)


async def scale_to_one_and_back(world: World) -> None:
    """The leader and a follower close in either order, perhaps just as the leadership is transferred."""
    await form(world)
    leader = world.leading_machine()
    follower = world.rng.choice([each for each in world.voters() if each is not leader])
    first, second = world.rng.sample([leader, follower], 2)
    await asyncio.gather(_evict(world, first), _evict(world, second, world.rng.uniform(0.0, 3.5)))
    await goes_on(world)
    await _grows_back(world)


async def restart_keeps_the_vote(world: World) -> None:
    await form(world)
    machine = world.rng.choice(world.machines)
    await machine.close(work_s=7.0)
    machine.start()
    await world.settle()
    world.require(len(world.checks.history) == 1, "the members changed although a majority stayed")


async def five_to_three_and_crash_at_once(world: World) -> None:
    await form(world, "xxyyz")
    await evict_together(world, world.rng.sample(world.machines, 2))
    world.destroy(world.rng.choice(world.machines))
    await goes_on(world)


async def five_to_three_then_crash(world: World) -> None:
    await form(world, "xxyyz")
    for machine in world.rng.sample(world.machines, 2):
        world.destroy(machine)
    await world.sleep(REPLACE_AFTER_S + 5.0)
    world.destroy(world.rng.choice(world.machines))
    await goes_on(world)


async def slow_spare(world: World) -> None:
    """Two voters close, and the only spare does not catch up."""
    await form(world, spares=1)
    (spare,) = world.spares()
    spare.host.disk_stalled = True
    await evict_together(world, world.rng.sample(world.voters(), 2))
    await goes_on(world)


async def last_replica_is_paused(world: World) -> None:
    await form(world)
    stays, *others = world.rng.sample(world.machines, 3)
    stays.host.pause()
    world.loop.call_later(6.0, stays.host.resume)
    await evict_together(world, others)
    await goes_on(world)


async def leader_is_paused_while_only_a_spare_stays(world: World) -> None:
    await form(world, spares=1)
    leader = world.leading_machine()
    world.loop.call_later(0.5, leader.host.pause)
    world.loop.call_later(4.5, leader.host.resume)
    await evict_together(world, world.voters())
    await goes_on(world)


async def last_spare_is_paused_while_the_leader_changes(world: World) -> None:
    await form(world, spares=1)
    leader = world.leading_machine()
    (spare,) = world.spares()
    spare.host.pause()
    world.loop.call_later(6.0, spare.host.resume)
    await asyncio.gather(*(_evict(world, each, 0.0 if each is leader else 1.5) for each in world.voters()))
    await goes_on(world)


async def release_crashes_beside_one_replica(world: World) -> None:
    await form(world)
    await evict_together(world, world.machines[1:])
    new = world.add()
    await world.sleep(2.0, 8.0)
    world.destroy(new)
    await goes_on(world)


async def ephemeral_workers_are_recycled_together(world: World) -> None:
    world.config = replace(world.config, ephemeral=True, data_dir=None)
    await form(world)
    await asyncio.gather(*(machine.recycle() for machine in world.machines))
    await goes_on(world)


async def _keep_recycling(world: World, seconds: float) -> None:
    """Give each replica a new process well within ``replace_after``, as gunicorn's ``--max-requests`` may."""
    until = world.loop.time() + seconds
    while world.loop.time() < until:
        for machine in list(world.machines):
            await world.sleep(1.0, 3.0)
            await machine.recycle()


async def _leaders_status(world: World) -> NodeStatus:
    await world.expect("there is a leader", world.leader, 10.0)
    leader = world.leader()
    assert leader is not None
    return leader.server.add_details(leader.server.status())


async def voter_dies_while_workers_are_recycled(world: World) -> None:
    await form(world, spares=1)
    dead = world.rng.choice(world.voters())
    world.destroy(dead)
    await _keep_recycling(world, REPLACE_AFTER_S + 10.0)
    world.require(dead.address not in world.checks.committed.names, "the dead voter was not replaced")
    await world.settle()


async def voter_restarts_while_workers_are_recycled(world: World) -> None:
    await form(world, spares=1)
    await _keep_recycling(world, REPLACE_AFTER_S)
    changes = len(world.checks.history)
    away, *others = world.voters()
    away.crash()
    for machine in others:
        await machine.recycle()
        await world.sleep(REPLACE_AFTER_S / 5)
    away.start()
    await world.settle()
    world.require(len(world.checks.history) == changes, "a voter was replaced before replace_after")


async def alarms_outlast_recycled_workers(world: World) -> None:
    """The health check reports a problem once one of these durations is long enough."""
    await form(world)
    dead = world.rng.choice(world.voters())
    world.destroy(dead)
    await _keep_recycling(world, 30.0)
    status = await _leaders_status(world)
    world.require(status.silent_ms[dead.address] > 25_000, "the silence was counted from a new process")
    world.require(status.members_age_ms > 25_000, "the age of the member list was counted from a new process")
    world.destroy(world.machines[0])
    await _keep_recycling(world, 30.0)
    await world.sleep(1.0)
    (node,) = world.nodes(world.machines)
    world.require(node.raft.leaderless_s() > 25.0, "the time without a leader was counted from a new process")


async def idle_ephemeral_leader_is_recycled_with_busy_followers(world: World) -> None:
    world.config = replace(world.config, ephemeral=True, data_dir=None)
    await form(world)
    leader = world.leading_machine()
    await asyncio.gather(*(each.recycle(0.0 if each is leader else DRAIN_TIMEOUT_S + 2.0) for each in world.machines))
    await goes_on(world)


async def only_a_recycling_ephemeral_spare_stays(world: World) -> None:
    world.config = replace(world.config, ephemeral=True, data_dir=None)
    await form(world, spares=1)
    await asyncio.gather(world.spares()[0].recycle(2.0), evict_together(world, world.voters()))
    await goes_on(world)


def reboot_at_new_addresses(world: World) -> None:
    for machine in world.machines:
        machine.crash(power=True)
        machine.move(world.new_name())
        machine.start()


async def eviction_during_a_move(world: World) -> None:
    await form(world)
    reboot_at_new_addresses(world)
    await _evict(world, world.rng.choice(world.machines), 1.5)
    await goes_on(world)


async def resize_outlasts_new_addresses(world: World) -> None:
    await form(world, spares=2)
    world.target = {5}
    await world.admin.aio.members.resize(5)
    await world.settle()
    reboot_at_new_addresses(world)
    await world.settle()


async def stop_all(world: World) -> None:
    """All replicas stop within three seconds, and any majority can start the group again."""
    await form(world)
    machines = list(world.machines)
    await asyncio.gather(*(_evict(world, each, world.rng.uniform(0.0, 3.0)) for each in machines))
    world.require(len(world.checks.history) == 1, "the members changed although all replicas were stopping")
    world.machines = world.rng.sample(machines, 2)
    for machine in world.machines:
        machine.start()
    await goes_on(world)


async def _replace_all(world: World, work_s: list[float], start_s: float) -> None:
    """The new replicas either take the group over, or form an empty one."""
    world.checks.groups_allowed = 1
    for _ in range(world.config.voters):
        world.loop.call_later(start_s, world.add)
    await asyncio.gather(*(_evict(world, each, work_s=work_s.pop()) for each in world.machines))
    await world.sleep(start_s)
    await world.settle()


async def delete_all_with_a_slow_one(world: World) -> None:
    await form(world)
    await _replace_all(world, [0.0, 0.0, 12.0], world.rng.uniform(0.2, 3.0))


async def newcomer_after_the_permission(world: World) -> None:
    """The followers have just stopped, and their leader has not yet noticed that it has no majority."""
    await form(world)
    leader = world.leading_machine()
    followers = [each for each in world.machines if each is not leader]
    world.spawn(leader.close(work_s=12.0))
    await evict_together(world, followers)
    new = world.add()
    await world.sleep(2.0)
    world.require(not new.saved.cluster_id, "a replica joined a group that had ended")


async def newcomer_just_after_the_majority_crashed(world: World) -> None:
    await form(world)
    leader = world.leading_machine()
    for machine in [each for each in world.machines if each is not leader]:
        world.destroy(machine)
    new = world.add()
    await world.sleep(2.0)
    world.require(not new.saved.cluster_id, "a replica joined a group that had ended")


async def only_a_spare_that_was_catching_up_survives(world: World) -> None:
    await form(world, spares=1)
    (spare,) = world.spares()
    voters = world.voters()
    (node,) = world.nodes([spare])
    world.spawn(voters[0].close())
    await world.reaches(lambda: node.server.table.record(b"first"), 10.0, poll_s=0.0005)
    for machine in voters:
        world.destroy(machine)
    await world.sleep(3.0)
    world.require(not spare.saved.joined, "the spare had already caught up")
    await recover(world)
    await goes_on(world)


async def ephemeral_group_loses_its_majority(world: World) -> None:
    world.config = replace(world.config, ephemeral=True, data_dir=None)
    await form(world)
    for machine in world.machines[1:]:
        world.destroy(machine)
    await world.sleep(2.0)
    await recover(world)
    world.add()
    world.add()
    await world.settle()
    await goes_on(world)


async def old_majority_returns_after_a_recovery(world: World) -> None:
    """A StatefulSet grows again with its old volumes, and the address of the third voter stays silent."""
    await form(world, spares=1)
    silent, *returning = world.voters()
    world.network.absent.add(silent.host.name)
    for machine in (silent, *returning):
        world.destroy(machine)
    await recover(world)
    world.machines += returning
    for machine in returning:
        machine.start()
    has_led = await world.reaches(lambda: any(node.raft.is_leader for node in world.nodes(returning)), 3.0)
    world.require(not has_led, "the old group elected a leader beside its successor")
    await world.settle()


async def permission_of_an_earlier_leader(world: World) -> None:
    """All close, and the followers still work when the leader stops. The one that they elect accepts a newcomer."""
    await form(world)
    leader = world.leading_machine()
    closing = [world.spawn(_evict(world, each, work_s=2.3)) for each in world.machines if each is not leader]
    await leader.close()
    world.destroy(leader)
    world.network.absent.add(leader.host.name)
    await world.expect("the followers elect a leader", world.leader, 2.0)
    world.add()
    await asyncio.wait(closing)
    await goes_on(world)


async def followers_outlast_their_leader(world: World) -> None:
    """All close, and the followers elect another leader while they work. They still stop before their timeout."""
    await form(world)
    leader = world.leading_machine()
    closing = [world.spawn(_evict(world, each, work_s=2.3)) for each in world.machines if each is not leader]
    await leader.close()
    await world.expect("the followers elect a leader", world.leader, 2.0)
    await asyncio.gather(*closing)
    world.require(len(world.checks.history) == 1, "the members changed although all replicas were stopping")


async def last_one_evicted(world: World) -> None:
    await form(world)
    await evict_together(world, world.machines[1:])
    await _replace_all(world, [0.0], world.rng.uniform(0.0, 3.0))


# Finding the group, and spreading it.


async def eight_of_ten_are_listed(world: World) -> None:
    world.answer = lambda asker: world.rng.sample(world.names(), 8)
    for _ in range(10):
        world.add()
    await world.settle(30.0)


async def zone_fails_after_growth(world: World) -> None:
    await form(world, "aab")
    for zone in "bcc":
        world.add(zone=zone)
    await world.sleep(REPLACE_AFTER_S - 1.0)
    world.require(len(world.checks.history) == 1, "a vote moved to a spare that had just started")
    await world.sleep(6.0)
    world.require(len(world.checks.history) <= 3, "more than one vote moved")
    for machine in [each for each in world.machines if each.config.zone == "a"]:
        world.destroy(machine)
    await goes_on(world)


async def two_groups(world: World) -> None:
    await form(world)
    first = world.names()
    world.checks.groups_allowed = 1
    world.answer = lambda asker: [name for name in world.names() if (name in first) == (asker.name in first)]
    second = [world.add() for _ in range(3)]
    await world.expect("a second group forms", lambda: all(each.is_ready for each in second), 10.0)
    world.answer = lambda asker: world.names()
    both = list(world.machines)
    new = world.add()

    def reporting() -> int:
        return sum(each.sees_second_group for each in both)

    await world.expect("every replica reports the other group", lambda: reporting() == len(both), 20.0)
    world.require(not await world.reaches(lambda: reporting() < len(both), 20.0), "a replica stopped reporting it")
    world.require(not new.saved.cluster_id and not new.is_rollout_ready, "a new replica chose one of two groups")
    for machine in second:
        world.destroy(machine)
    await world.expect("the problem ends", lambda: new.is_ready and not reporting(), 120.0)


# Readiness for a rollout.


async def stays_unready(world: World, machine: Machine, although: str) -> None:
    await world.sleep(6.0)
    world.require(not machine.is_rollout_ready, f"a replica was ready for the rollout although {although}")


async def silent_address_may_hide_a_group(world: World) -> None:
    world.network.absent.add(world.add(start=False).host.name)
    new = world.add()
    await stays_unready(world, new, "an address timed out")
    world.network.absent.clear()
    await world.expect("it is ready once the address refuses", lambda: new.is_rollout_ready, 10.0)


async def unlisted_replica_is_not_ready(world: World) -> None:
    world.answer = lambda asker: ["other"]
    await stays_unready(world, world.add(), "discovery did not list it")


async def cluster_id_names_a_missing_group(world: World) -> None:
    await stays_unready(world, world.add(cluster_id=b"i" * 16), "its group was missing")


async def static_group_grows(world: World) -> None:
    only = world.add("only", discover=None, single=True, listen=Address.parse("only:7101"))
    await world.admin.aio.records.put("first", b"", timeout=10.0)
    new = world.add()
    await stays_unready(world, new, "the group was static")
    await world.admin.aio.members.resize(world.config.voters)
    await world.expect("the new replica becomes ready", lambda: new.is_rollout_ready, 10.0)
    await _evict(world, only)
    await goes_on(world)


async def static_member_returns_after_all_its_peers_were_replaced(world: World) -> None:
    peers = ("a:7101", "b:7101", "c:7101")
    absent, *others = (world.add(each[0], discover=None, peers=peers, listen=Address.parse(each)) for each in peers)
    await world.admin.aio.records.put("first", b"", timeout=10.0)
    await _evict(world, absent, 1.0)
    await world.admin.aio.members.resize(world.config.voters, timeout=10.0)
    for _ in range(world.config.voters):
        world.add()
    await world.settle()
    await evict_together(world, others)
    world.machines.append(absent)
    absent.start()
    await world.settle()


async def group_without_a_leader(world: World) -> None:
    await form(world)
    survivor, *others = world.machines
    for machine in others:
        world.destroy(machine)
    await world.sleep(3.0)
    new = world.add()
    await stays_unready(world, new, "the group had no leader")
    world.require(not new.saved.cluster_id, "a replica stored the id of a group without a leader")
    world.require(survivor.is_rollout_ready, "a replica lost its readiness")
