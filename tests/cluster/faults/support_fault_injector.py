"""Inject random faults into a real Raft group and its workers, and undo them afterwards."""

from __future__ import annotations

import contextlib
import random
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager

import tenure
from tests.cluster.faults.support_group import LinkedGroup
from tests.cluster.faults.support_links import ANY
from tests.cluster.faults.support_machine import (
    SmallDisk,
    WallClock,
    descriptors_limited,
    forget_faketime,
    open_descriptors,
)
from tests.cluster.faults.support_workers import WorkerProcess
from tests.support.nodes import NodeProcess

READY_WITHIN_S = 60.0
NO_SPACE = "No space left on device"
IDLE_CONNECTIONS = 60
SPARE_DESCRIPTORS = 12
LEADER = "leader"
FOLLOWER = "follower"
ROLES = (LEADER, FOLLOWER)
ALL_KILLED = "all nodes killed"
WORKER_STOPPED = "worker stopped"
POLLS_MAX = 30
STEPS_S = (-3600, 0, 3600)


class UnexpectedExit(AssertionError):
    """A process exited although no fault had killed it."""


class FaultInjector:
    """Injects up to three random faults at a time. ``counts`` counts them by fault and by the target's role.

    Faults are drawn without replacement and hit the Raft leader about as often as a follower, so a long run covers all
    combinations.
    """

    def __init__(
        self, group: LinkedGroup, workers: Sequence[WorkerProcess], names: Sequence[str], rng: random.Random
    ) -> None:
        self.group = group
        self.workers = workers
        self.asking: tenure.Coordinator | None = None
        self.disks: Mapping[NodeProcess, SmallDisk] = {}
        self.clocks: Sequence[WallClock] = ()
        self.counts: Counter[tuple[str, str]] = Counter()
        self._names = names
        self._rng = rng
        self._lives = 0
        self._leader = group.nodes[0]
        self._targeted: set[object] = set()
        # The nodes whose disk was filled in this round and in the previous one.
        self._filled: tuple[set[NodeProcess], set[NodeProcess]] = (set(), set())
        self._deck: list[str] = []

    def node_faults(self) -> dict[str, Callable[[], AbstractContextManager[None]]]:
        """Return the faults that target a single node, which can be the Raft leader or a follower."""
        found: dict[str, Callable[[], AbstractContextManager[None]]] = {
            "node killed": self._kill_node,
            "node stopped": self._stop_node,
            "isolated": self._isolate,
            "deaf": self._deaf,
            "mute": self._mute,
            "connections cut": self._cut,
            "connections dropped": self._drop,
            "descriptors used up": self._use_descriptors,
        }
        if self.disks:
            found["disk full"] = self._fill_disk
        return found

    def faults(self) -> dict[str, Callable[[], AbstractContextManager[None]]]:
        """Return all faults that this machine supports."""
        found = {
            **self.node_faults(),
            ALL_KILLED: self._kill_all,
            "worker killed": self._kill_worker,
            WORKER_STOPPED: self._stop_worker,
            "slow links": self._slow,
        }
        if self.clocks:
            found["wall clocks set"] = self._set_clocks
        return found

    def missing(self) -> list[str]:
        """Return the supported faults that have not been injected yet. Node faults must occur in both roles."""
        of_nodes = self.node_faults()
        wanted = [(name, role) for name in of_nodes for role in ROLES]
        came = {name for name, _ in self.counts}
        return [
            *(f"{name}, {role}" for name, role in wanted if not self.counts[name, role]),
            *(name for name in self.faults() if name not in of_nodes and name not in came),
        ]

    def draw(self) -> list[str]:
        """Choose the faults for the next round."""
        chosen: list[str] = []
        for _ in range(self._rng.choice((1, 1, 2))):
            if not set(self._deck) - set(chosen):
                self._deck += self._rng.sample(sorted(self.faults()), len(self.faults()))
            chosen.append(self._deck.pop(next(at for at, name in enumerate(self._deck) if name not in chosen)))
        if ALL_KILLED in chosen:
            # This fault runs alone, so postpone the other one to the next round.
            self._deck[:0] = [name for name in chosen if name != ALL_KILLED]
            return [ALL_KILLED]
        if WORKER_STOPPED not in chosen and self._rng.random() < 0.6:
            # Pause a worker first, while the holder can still be looked up. A pause between checking the lease and
            # writing is the case that only fencing protects against.
            chosen.insert(0, WORKER_STOPPED)
        return chosen

    def one_round(self, until: float) -> None:
        """Inject one to three faults for a while, undo them, and wait until the group serves requests again."""
        self._leader = self.group.leader(READY_WITHIN_S)
        self._targeted = set()
        self._filled = (set(), self._filled[0])
        faults = self.faults()
        with ExitStack() as stack:
            for name in self.draw():
                stack.enter_context(faults[name]())
                self._pass(self._rng.uniform(0.0, 0.5), until)
            self._pass(self._rng.uniform(0.3, 3.0), until)
        self.group.links.heal()
        self._all_run()
        self.group.wait_ready(READY_WITHIN_S)
        self._pass(self._rng.uniform(0.0, 1.0), until)

    @staticmethod
    def _pass(seconds: float, until: float) -> None:
        time.sleep(max(0.0, min(seconds, until - time.monotonic())))

    def _all_run(self) -> None:
        for node in self.group.nodes:
            if not node.alive:
                self._ended(node)
        for member in self.workers:
            if not member.alive:
                raise UnexpectedExit(f"{member.me} exited unexpectedly\n{member.output()}")

    def _ended(self, node: NodeProcess) -> None:
        """Restart a node that exited because its disk was full, which may happen one round late. Otherwise fail."""
        if node not in set().union(*self._filled) or NO_SPACE not in node.log().splitlines()[-1]:
            raise UnexpectedExit(f"node {node.address} exited unexpectedly\n{node.log()[-3000:]}")
        self.counts["disk full", "ended with a clear error"] += 1
        forget_faketime(node.pid)
        node.start()

    # Choosing a target.

    def _node(self, what: str) -> NodeProcess:
        """Choose a node that this round has not hit yet. The Raft leader is chosen about half of the time."""
        free = [node for node in self.group.nodes if node not in self._targeted]
        followers = [node for node in free if node is not self._leader]
        ahead = self.counts[what, LEADER] - self.counts[what, FOLLOWER]
        leads = self._leader in free and (not followers or ahead < 0 or (ahead == 0 and self._rng.random() < 0.5))
        node = self._leader if leads else self._rng.choice(followers)
        self._targeted.add(node)
        self.counts[what, LEADER if leads else FOLLOWER] += 1
        return node

    def _member(self, what: str) -> WorkerProcess:
        """Choose a worker, preferring one that currently holds a lease."""
        free = [member for member in self.workers if member not in self._targeted]
        holder = self._holder()
        holding = [member for member in free if member.me == holder]
        holds = bool(holding) and self._rng.random() < 0.8
        member = holding[0] if holds else self._rng.choice(free)
        self._targeted.add(member)
        self.counts[what, "holder" if holds else "any worker"] += 1
        return member

    def _holder(self) -> str | None:
        """Return the node id of a current holder, or None if there is none or the group is unavailable."""
        assert self.asking is not None
        with contextlib.suppress(tenure.CoordinationError):
            for _ in range(POLLS_MAX):
                state = self.asking.state(self._rng.choice(self._names), timeout=1.0)
                if state.leader is not None:
                    return state.leader.node_id
        return None

    # The faults.

    @contextmanager
    def _kill_node(self) -> Iterator[None]:
        node = self._node("node killed")
        self._end(node)
        yield
        node.start()

    def _end(self, node: NodeProcess) -> None:
        node.kill()
        forget_faketime(node.pid)

    @contextmanager
    def _kill_all(self) -> Iterator[None]:
        self.counts[ALL_KILLED, "all"] += 1
        for node in self.group.nodes:
            self._end(node)
        yield
        for node in self.group.nodes:
            node.start()

    @contextmanager
    def _stop_node(self) -> Iterator[None]:
        node = self._node("node stopped")
        # The node may have exited since the round began, because its disk was full in the previous round.
        if node.alive:
            node.pause()
        yield
        node.resume()

    @contextmanager
    def _kill_worker(self) -> Iterator[None]:
        member = self._member("worker killed")
        member.kill()
        forget_faketime(member.pid)
        yield
        self._lives += 1
        member.start(self._lives)

    @contextmanager
    def _stop_worker(self) -> Iterator[None]:
        member = self._member(WORKER_STOPPED)
        member.stop()
        yield
        member.resume()

    @contextmanager
    def _isolate(self) -> Iterator[None]:
        self.group.links.isolate(self._node("isolated").address)
        yield

    @contextmanager
    def _deaf(self) -> Iterator[None]:
        node = self._node("deaf")
        for other in self.group.other_than(node):
            self.group.links.block(other.address, node.address)
        yield

    @contextmanager
    def _mute(self) -> Iterator[None]:
        node = self._node("mute")
        for other in self.group.other_than(node):
            self.group.links.block(node.address, other.address)
        yield

    @contextmanager
    def _slow(self) -> Iterator[None]:
        self.counts["slow links", "all"] += 1
        self.group.links.delay_nodes(self._rng.uniform(0.01, 0.3))
        yield

    @contextmanager
    def _cut(self) -> Iterator[None]:
        self.group.links.cut(self._node("connections cut").address, ANY)
        yield

    @contextmanager
    def _drop(self) -> Iterator[None]:
        self.group.links.drop(self._node("connections dropped").address, ANY)
        yield

    @contextmanager
    def _use_descriptors(self) -> Iterator[None]:
        node = self._node("descriptors used up")
        if not node.alive:
            yield
            return
        host, _, port = node.listen.rpartition(":")
        with (
            descriptors_limited(node.pid, open_descriptors(node.pid) + SPARE_DESCRIPTORS),
            ExitStack() as idle_connections,
        ):
            for _ in range(IDLE_CONNECTIONS):
                with contextlib.suppress(OSError):
                    idle_connections.enter_context(socket.create_connection((host, int(port)), timeout=1.0))
            yield

    @contextmanager
    def _fill_disk(self) -> Iterator[None]:
        """Fill a node's disk and force an election, because saving a new term or vote needs free space."""
        node = self._node("disk full")
        self.disks[node].fill()
        term_changes = self._leader if self._leader is not node else self._rng.choice(self.group.other_than(node))
        if self._leader is node:
            self.group.links.isolate(node.address)
        elif term_changes.alive and term_changes not in self._targeted:
            self._targeted.add(term_changes)
            term_changes.pause()
        yield
        self.group.links.heal()
        term_changes.resume()
        self._pass(1.0, time.monotonic() + 1.0)
        self.disks[node].empty()
        self._filled[0].add(node)
        if not node.alive:
            self._ended(node)

    @contextmanager
    def _set_clocks(self) -> Iterator[None]:
        self.counts["wall clocks set", "all"] += 1
        for clock in self.clocks:
            clock.set(self._rng.choice(STEPS_S))
        yield
