"""A Raft group that is fully controlled by the test, which advances the clock and delivers every message.

Each direction of a connection is an ordered queue, as with TCP, and a broken connection loses the messages in flight.
Timers fire only on the node passed to `tick`, except in ``world.Simulation``, which runs the timers of all nodes.
"""

from __future__ import annotations

import itertools
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, cast

from tenure.cluster.platform.ports import Hello, PeerNetwork
from tenure.cluster.raft import node as raft_node
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.raft.messages import decode
from tenure.cluster.raft.node import RaftNode
from tenure.cluster.storage import Storage, open_storage
from tenure.runtime.errors import CoordinationError
from tests.simulation.raft.checks import ListMachine, SafetyChecker, remember_commands
from tests.simulation.raft.variants import UNMODIFIED, Variant
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.loop import VirtualLoop
from tests.simulation.virtual.stepped import START_S, SteppedEnv, SteppedTimer

ELECTION_TIMEOUT_S = 0.3
"""The delays and pauses of the scenarios and profiles are in proportion to this timeout."""


class Link:
    """One connection between two nodes."""

    def __init__(self, a: str, b: str) -> None:
        self.ends = (a, b)
        self.queues: dict[str, deque[bytes]] = {a: deque(), b: deque()}
        self.open = True


class LabNet:
    """An in-memory implementation of ``ports.PeerNetwork``."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self.links: dict[str, Link] = {}
        self.known: dict[str, None] = {}
        self.on_frame: Callable[[str, bytes], None]
        self.on_connected: Callable[[str, Hello], None]
        self.on_disconnected: Callable[[str], None]

    def send(self, peer: str, payload: bytes) -> bool:
        link = self.links.get(peer)
        if link is None or not link.open:
            return False
        link.queues[self._name].append(payload)
        self._world.sent(link, self._name)
        return True

    def send_encoded(self, peer: str, frame: bytes) -> bool:
        return self.send(peer, frame[4:])

    def refusals(self) -> dict[str, CoordinationError]:
        return {}

    def connected(self) -> frozenset[str]:
        return frozenset(self.links)

    def add_peer(self, peer: str) -> None:
        self.known[peer] = None
        self._world.wanted(self._name, peer)

    def drop_peer(self, peer: str) -> None:
        self.known.pop(peer, None)
        self._world.not_wanted(self._name, peer)


class LabEnv(SteppedEnv):
    """The environment of one node process, from start to crash. It uses the clock and the hooks of its `World`."""

    def __init__(self, world: World, drive: SimDisk) -> None:
        super().__init__(drive, random.Random(world.rng.getrandbits(32)), world.loop.numbers)
        self._world = world

    def now(self) -> float:
        return self._world.loop.time()

    def entropy(self, size: int) -> bytes:
        return self._world.rng.randbytes(size)

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> SteppedTimer:
        timer = super().call_later(delay_s, fn, *args)
        self._world.timer_set(self, timer.at)
        return timer

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        super().on_disk_thread(work, done)
        self._world.disk_job(self)

    def do_disk_job(self) -> None:
        if self.disk_jobs and not self.over:
            self.work()
            self.run_soon()


class LabNode:
    """A member of the group. Its disk survives a restart, and everything else is recreated."""

    def __init__(self, world: World, name: str, config: dict[str, Any]) -> None:
        self.world = world
        self.name = name
        self.boot_id = name.encode()
        self.config = {"election_min_s": ELECTION_TIMEOUT_S, **config}
        self.configured_peers: tuple[str, ...] | None = None
        self.drive = SimDisk(random.Random(world.rng.random()))
        self.alive = False
        self.rate = 1.0
        self.fatal: list[str] = []
        self.env: LabEnv
        self.net: LabNet
        self.storage: Storage
        self.machine: ListMachine
        self.raft: RaftNode

    @property
    def last(self) -> int:
        return int(self.storage.journal[-1][1])

    def boot(self) -> None:
        """Start the node from the data on its disk."""
        self.boot_id += b"+"
        world = self.world
        self.env = LabEnv(world, self.drive)
        self.env.rate = self.rate
        self.net = LabNet(world, self.name)
        env = self.env.port
        self.storage = open_storage(env, "data", world.durability, segment_bytes=world.segment_bytes)  # type: ignore[arg-type]
        remember_commands(self.storage.journal)
        self.machine = world.machine_of(self)
        configured_peers = world.names if self.configured_peers is None else self.configured_peers
        config = RaftConfig(self.name, tuple(n for n in configured_peers if n != self.name), **self.config)
        with world.installed():
            self.raft = raft_node.RaftNode(
                env, config, self.storage, self.machine, cast(PeerNetwork, self.net), self._fatal
            )
        self.machine.raft = self.raft
        self.alive = True
        self.raft.start()
        self.env.run_soon()

    def _fatal(self, why: str) -> None:
        self.fatal.append(why)

    def hello(self) -> Hello:
        meta = self.storage.meta
        return Hello(
            "peer",
            self.name,
            meta.incarnation,
            meta.cluster_id,
            {**self.raft.hello_info(), "boot": self.boot_id},
        )


class World:
    """The nodes of a group, the connections between them and their shared clock."""

    durability = "process"
    segment_bytes = 1 << 16

    def __init__(
        self,
        names: Sequence[str] = "ABC",
        variant: Variant = UNMODIFIED,
        *,
        seed: int = 1,
        connect: bool = True,
        **config: Any,
    ) -> None:
        self.rng = random.Random(seed)
        self.loop = VirtualLoop()
        self.now = START_S
        self.names = tuple(names)
        self.config = config
        self.variant = variant
        self.checker = SafetyChecker(self)
        self.nodes = {name: LabNode(self, name, dict(config)) for name in names}
        if connect:
            for node in self.nodes.values():
                node.boot()
            for a, b in itertools.combinations(names, 2):
                self.link(a, b)

    def __getitem__(self, name: str) -> LabNode:
        return self.nodes[name]

    @property
    def now(self) -> float:
        return self.loop.time()

    @now.setter
    def now(self, when: float) -> None:
        self.loop.move_to(when)

    def installed(self) -> AbstractContextManager[None]:
        """Return a context manager in which new nodes are created with this world's variant."""
        return self.variant.installed()

    def machine_of(self, node: LabNode) -> Any:
        """Create the state machine for a node that is starting."""
        return ListMachine(self.checker, node.name)

    def next_number(self) -> int:
        return next(self.loop.numbers)

    # Hooks for subclasses that run timers and deliver messages automatically.

    def timer_set(self, env: LabEnv, at: float) -> None:
        """Called when a node sets a timer."""

    def disk_job(self, env: LabEnv) -> None:
        """Called when a node submits work to its disk thread."""

    def sent(self, link: Link, sender: str) -> None:
        """Called when a message is sent."""

    def wanted(self, name: str, peer: str) -> None:
        """Called when a node adds a peer to connect to."""

    def not_wanted(self, name: str, peer: str) -> None:
        """Called when a node drops a peer."""
        if self[name].alive and peer in self[name].net.links:
            self.cut(name, peer)

    # Connections.

    def link(self, a: str, b: str) -> Link:
        """Connect two nodes. An earlier connection is closed first."""
        self.cut(a, b)
        link = Link(a, b)
        for me, other in ((a, b), (b, a)):
            self[me].net.links[other] = link
        hellos = {name: self[name].hello() for name in (a, b)}
        for me, other in ((a, b), (b, a)):
            self[me].net.on_connected(other, hellos[other])
            self[me].env.run_soon()
        return link

    def can_connect(self, caller: str, called: str) -> bool:
        """Return whether `caller` would dial `called`, and `called` would accept the connection."""
        if called not in self[caller].net.known:
            return False
        rejection_reason = self[called].raft.rejection_reason(self[caller].hello())
        if rejection_reason is not None and rejection_reason[0] == "removed":
            self[caller].raft.removal_reported(called, rejection_reason[1])
        return rejection_reason is None

    def cut(self, a: str, b: str) -> None:
        """Break the connection between two nodes. Messages in flight are lost."""
        for me, other in ((a, b), (b, a)):
            node = self[me]
            link = node.net.links.pop(other, None) if node.alive else None
            if link is not None:
                link.open = False
                node.net.on_disconnected(other)
                node.env.run_soon()

    def isolate(self, name: str, others: Iterable[str] | None = None) -> None:
        for other in list(self[name].net.links) if others is None else others:
            self.cut(name, other)

    def pending(self, sender: str, receiver: str) -> list[list[Any]]:
        return [decode(payload) for payload in self[sender].net.links[receiver].queues[sender]]

    def deliver(self, sender: str, receiver: str, count: int = 1) -> None:
        """Deliver the next `count` messages from `sender` to `receiver`."""
        queue = self[sender].net.links[receiver].queues[sender]
        for _ in range(count):
            self.inject(sender, receiver, queue.popleft())

    def inject(self, sender: str, receiver: str, payload: bytes) -> None:
        node = self[receiver]
        if node.alive:
            node.net.on_frame(sender, payload)
            node.env.run_soon()

    def deliver_all(self, sender: str, receiver: str) -> None:
        """Deliver all pending messages from `sender` to `receiver`."""
        link = self[sender].net.links.get(receiver)
        while link is not None and link.open and link.queues[sender]:
            self.deliver(sender, receiver)

    def lose(self, sender: str, receiver: str) -> None:
        self[sender].net.links[receiver].queues[sender].clear()

    # Nodes.

    def kill(self, name: str, *, power: bool = False) -> None:
        """Simulate `kill -9`, or a power failure if `power` is true."""
        node = self[name]
        if node.alive:
            self.isolate(name)
        node.alive = False
        node.env.over = True
        self.checker.forget(name)
        if power:
            node.drive.crash_power()
        else:
            node.drive.crash_process()

    def wipe(self, name: str) -> None:
        self[name].drive = SimDisk(random.Random(self.rng.random()))

    def add_node(self, name: str, configured_peers: Iterable[str]) -> None:
        """Start another node, configured with these peers."""
        node = self.nodes[name] = LabNode(self, name, dict(self.config))
        node.configured_peers = tuple(configured_peers)
        self.names = (*self.names, name)
        node.boot()

    def restart(self, name: str, peers: Iterable[str] = ()) -> None:
        self[name].boot()
        for peer in peers:
            self.link(name, peer)

    # Time.

    def tick(self, name: str, dt_s: float = 0.08) -> None:
        """Advance the clock and fire the timers of this node only."""
        self.now += dt_s
        node = self[name]
        node.env.fire_due()
        self.work(name)

    def work(self, name: str) -> None:
        """Run all pending jobs of this node's disk thread."""
        node = self[name]
        while node.env.disk_jobs and node.alive:
            node.env.do_disk_job()

    # Raft.

    def elect(self, name: str, voters: Iterable[str], *, silent_once_elected: bool = False) -> None:
        """Start an election on this node, and exchange messages with `voters` only.

        With `silent_once_elected`, the messages that the node sends after it becomes the leader are dropped.
        """
        self.now += 0.7
        node = self[name]
        node.raft._runtime.guard(node.raft._elections.campaign)
        node.env.run_soon()
        for _ in range(3):
            for voter in voters:
                if silent_once_elected and node.raft.is_leader:
                    self.lose(name, voter)
                self.deliver_all(name, voter)
                self.deliver_all(voter, name)
        assert node.raft.is_leader, f"{name} was not elected"

    def heartbeat(self, leader: str, followers: Iterable[str], rounds: int = 2) -> None:
        """Send and deliver some rounds of heartbeats."""
        for _ in range(rounds):
            self.tick(leader)
            for _ in range(2):
                for follower in followers:
                    self.deliver_all(leader, follower)
                    self.work(follower)
                    self.deliver_all(follower, leader)
            for follower in followers:
                self.deliver_all(leader, follower)

    def propose(self, name: str, command: str) -> None:
        node = self[name]
        index = node.raft.propose(command.encode())
        assert index is not None, f"{name} does not lead"
        self.checker.proposed(name, index, node.raft.term, command.encode())
        node.env.run_soon()

    def compact(self, name: str) -> None:
        node = self[name]
        node.raft._runtime.guard(node.raft._compaction.compact)
        self.work(name)

    def form(self, leader: str = "A") -> None:
        """Elect a leader and send its heartbeats to all other nodes."""
        others = [name for name in self.names if name != leader]
        self.elect(leader, others)
        self.heartbeat(leader, others)
