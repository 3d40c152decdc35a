"""Multi-step faults that each create a situation that random faults would rarely produce."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tenure.core.limits import ELECTION_TIMEOUT_S
from tests.simulation.cluster.kinds import Count, Fault
from tests.simulation.cluster.node import SimNode, restarted
from tests.simulation.cluster.work import NAMES
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

STEP_DOWN_S = 4.25 * ELECTION_TIMEOUT_S
"""Two of the longest election timeouts, and a heartbeat."""


async def find_leader(world: World, within_s: float) -> SimNode | None:
    until = world.loop.time() + within_s
    while world.loop.time() < until:
        leader = world.leader()
        if leader is not None:
            return leader
        await asyncio.sleep(0.02)
    return None


async def _hand_to(world: World, target: SimNode) -> bool:
    """Try to make ``target`` the Raft leader, and return whether that worked."""
    for _ in range(5):
        leader = await find_leader(world, 1.0)
        if leader is target:
            return True
        if leader is not None and leader.node is not None:
            leader.node.raft._transfer.start(f"{target.name}:7001")
        await asyncio.sleep(0.2)
    return world.leader() is target


async def sleeping_requests(world: World, count: Count) -> None:
    """Hold back a client's requests until the node has lost the Raft leadership and regained it."""
    first = await find_leader(world, 1.0)
    if first is None:
        return
    worker = world.rng.choice(world.workers).name
    count("sleeping requests", first)
    world.network.cut(worker, first.name)
    await asyncio.sleep(world.rng.uniform(0.1, 0.6))
    others = [node for node in world.nodes if node is not first and node.up]
    if others and await _hand_to(world, world.rng.choice(others)):
        await asyncio.sleep(world.rng.uniform(0.3, 1.5))
        await _hand_to(world, first)
    world.network.join(worker, first.name)
    await asyncio.sleep(0.1)


async def deposed_leader(world: World, count: Count) -> None:
    """Partition the Raft leader with messages in flight, let another node take over, then try to re-elect it.

    Replies to the old leader are delayed meanwhile, and those of one node only arrive after the re-election.
    """
    first = await find_leader(world, 1.0)
    if first is None:
        return
    count("deposed leader", first)
    rng, network = world.rng, world.network
    names = [node.name for node in world.nodes if node is not first]
    out, back = [(first.name, name) for name in names], [(name, first.name) for name in names]
    cut = back if rng.random() < 0.5 else out + back
    late = rng.choice(names)
    for source, target in cut:
        network.cut(source, target)
    await asyncio.sleep(rng.uniform(0.3, 1.8))
    held = (late, first.name)
    network.cut(*held)
    for source, target in cut:
        network.join(source, target)
    await _hand_to(world, first)
    await asyncio.sleep(rng.uniform(0.0, 0.2))
    network.join(*held)
    await asyncio.sleep(rng.uniform(0.0, 0.3))
    if rng.random() < 0.5:
        first.crash(power=True)
        await asyncio.sleep(rng.uniform(0.0, 1.0))
        await restarted(first)


def both_ways(ones: list[str], others: list[str]) -> list[tuple[str, str]]:
    return [pair for one in ones for other in others if one != other for pair in ((one, other), (other, one))]


async def cut_for(world: World, pairs: list[tuple[str, str]], seconds: float) -> None:
    for source, target in pairs:
        world.network.cut(source, target)
    await asyncio.sleep(seconds)
    for source, target in pairs:
        world.network.join(source, target)


async def split_reign(world: World, count: Count) -> None:
    """Isolate the Raft leader with one client that keeps sending requests, while the others elect a new leader."""
    first = await find_leader(world, 1.0)
    if first is None:
        return
    count("split reign", first)
    asker = world.rng.choice(world.workers)
    away = [host.name for host in world.hosts() if host not in (first.host, asker.host)]
    cutting = asyncio.ensure_future(cut_for(world, both_ways([first.name], away), 1.0))
    asking = []
    while not cutting.done():
        asking += [asyncio.ensure_future(asker.probe(name)) for name in NAMES]
        await asyncio.sleep(0.03)
    await asyncio.gather(*asking)


def _election_due_in(node: SimNode) -> float:
    """Return the seconds until a node's election timeout expires, by its own clock."""
    return float(node.raft._engine.election_deadline - node.raft._runtime.clock())


async def quick_restart(world: World, count: Count) -> None:
    """Restart followers that have just acknowledged the Raft leader, so that they then hear only from a candidate."""
    first = await find_leader(world, 1.0)
    others = [node for node in world.nodes if node is not first and node.up]
    if first is None or len(others) < len(world.nodes) - 1:
        return
    count("quick restart", first)
    wants, *rest = world.rng.sample(others, len(others))
    # Block writes meanwhile, because the candidate's log would otherwise fall behind.
    workers = [worker.name for worker in world.workers]
    quiet = asyncio.ensure_future(cut_for(world, both_ways([node.name for node in world.nodes], workers), 1.6))
    await asyncio.sleep(0.1)
    apart = asyncio.ensure_future(cut_for(world, both_ways([first.name], [wants.name]), 1.5))
    await asyncio.sleep(world.rng.uniform(0.5, 0.9))
    for _ in range(100):
        if not wants.up or _election_due_in(wants) < world.rng.uniform(0.1, 0.3):
            break
        await asyncio.sleep(0.005)
    for node in rest:
        node.crash()
    alone = asyncio.ensure_future(cut_for(world, both_ways([first.name], [node.name for node in rest]), 0.6))
    await asyncio.sleep(0.01)
    for node in rest:
        await restarted(node)
    await asyncio.gather(quiet, apart, alone)


async def power_under_stall(world: World, count: Count) -> None:
    """Stall the disks of some nodes, then cut the power to all nodes."""
    count("power cut under a stall", world.leader())
    slow = world.rng.sample(world.nodes, world.rng.randint(1, len(world.nodes)))
    for node in slow:
        node.host.disk_stalled = True
    await asyncio.sleep(world.rng.uniform(0.02, 0.5))
    for node in world.nodes:
        node.crash(power=True)
    for node in slow:
        node.host.disk_stalled = False
    await asyncio.sleep(world.rng.uniform(0.0, 0.3))
    for node in world.nodes:
        await restarted(node)


async def wiped_and_alone(world: World, count: Count) -> None:
    """Leave only nodes that lack committed entries running, which must then not elect a leader.

    A minority is partitioned while the others commit. Then one of the others is wiped and the rest are crashed.
    """
    first = await find_leader(world, 1.0)
    if first is None or not world.whole:
        return
    others = world.rng.sample([node for node in world.nodes if node is not first], len(world.nodes) - 1)
    late, wiped, gone = others[: len(world.nodes) // 2], others[-1], [first, *others[len(world.nodes) // 2 : -1]]
    count("wiped and alone", first)
    names = [host.name for host in world.hosts()]
    pairs = [pair for node in late for pair in both_ways([node.name], names)]
    await cut_for(world, pairs, world.rng.uniform(0.4, 1.0))
    if not world.whole:
        return
    wiped.wipe()
    for node in gone:
        node.crash()
    await restarted(wiped)
    await asyncio.sleep(world.rng.uniform(0.5, 2.0))
    for node in gone:
        await restarted(node)


FAULTS: tuple[Fault, ...] = (
    Fault(("sleeping requests",), 1, sleeping_requests),
    Fault(("deposed leader",), 1, deposed_leader),
    Fault(("split reign",), 1, split_reign),
    Fault(("quick restart",), 1, quick_restart),
    Fault(("power cut under a stall",), 1, power_under_stall),
    Fault(("wiped and alone",), 1, wiped_and_alone),
)
"""The faults that may run concurrently with other faults."""


async def calm(world: World, count: Count, *, pause: bool) -> None:
    """Pause or partition a single node of a healthy group.

    A follower that comes back must not depose the Raft leader, and a Raft leader that is partitioned must step down.
    """
    if not await _is_stable(world):
        return
    leader = world.leader()
    assert leader is not None
    followers = [node for node in world.nodes if node is not leader]
    term = leader.raft.term
    if pause:
        node = world.rng.choice(followers)
        count("calm pause", node)
        node.host.pause()
        await asyncio.sleep(world.rng.uniform(0.3, 3.0))
        node.host.resume()
        await _check_same_leader(world, leader, term, f"{node.name} was paused")
        return
    node = leader if world.rng.random() < 0.3 else world.rng.choice(followers)
    count("calm isolation", node)
    kind = world.rng.choice(["both", "in", "out", "from one"])
    others = [other.name for other in world.nodes if other is not node]
    if kind == "from one" and node is not leader:
        # Cut only the link to the Raft leader, so that the follower's vote requests reach the other nodes.
        others = [leader.name]
    pairs = [(other, node.name) for other in others if kind != "out"] + [
        (node.name, other) for other in others if kind != "in"
    ]
    for source, target in pairs:
        world.network.cut(source, target)
    await asyncio.sleep(world.rng.uniform(STEP_DOWN_S, 3.0) if node is leader else world.rng.uniform(0.3, 3.0))
    if node is leader and leader.up and leader.raft.is_leader and leader.raft.term == term:
        world.fail(
            Violation(
                f"{leader.name} still leads in term {term} after {STEP_DOWN_S:g} s without its peers ({kind}) (E2)"
            )
        )
    for source, target in pairs:
        world.network.join(source, target)
    if node is not leader:
        await _check_same_leader(world, leader, term, f"{node.name} was cut off ({kind})")


async def ran_ahead(world: World, count: Count) -> None:
    """Let a follower move to the next term unnoticed during a leadership transfer. The group must still converge."""
    if not await _is_stable(world):
        return
    leader = world.leader()
    assert leader is not None
    assert leader.node is not None
    node = world.rng.choice([node for node in world.nodes if node is not leader])
    term = leader.raft.term
    count("ran ahead", node)
    if not leader.node.raft._transfer.start(f"{node.name}:7001"):
        return
    for _ in range(25_000):
        if node.raft.term > term:
            break
        await asyncio.sleep(0.00002)
    for other in world.nodes:
        if other is not node:
            world.network.reset(node.name, other.name)
    await asyncio.sleep(4.0)
    now = world.leader()
    if now is None or any(other.raft.term != now.raft.term for other in world.nodes):
        terms = {other.name: other.raft.term for other in world.nodes}
        world.fail(
            Violation(f"{node.name} started an election that no other node noticed; 4 s later the terms are {terms}")
        )


async def _is_stable(world: World) -> bool:
    """Wait until all nodes have followed the same Raft leader for a second. Return False if they do not."""
    if world.changing:
        return False
    for _ in range(20):
        leader = world.leader()
        if leader is not None and all(
            node.member and node.raft.leader == f"{leader.name}:7001" for node in world.nodes
        ):
            term = leader.raft.term
            await asyncio.sleep(1.0)
            if world.leader() is leader and leader.raft.term == term:
                return True
        await asyncio.sleep(0.1)
    return False


async def _check_same_leader(world: World, leader: SimNode, term: int, what: str) -> None:
    await asyncio.sleep(1.0)
    if world.leader() is not leader or leader.raft.term != term:
        now = world.leader()
        led = f"{leader.name} led in term {term}, now {now.name if now else 'no node'} does"
        world.fail(Violation(f"{what} and caused an election when it came back: {led} (E3)"))
