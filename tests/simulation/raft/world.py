"""Simulates a Raft group under random faults. The seed and the profile determine a run completely.

- A node is killed, and its disk keeps everything that was written. Or it loses power, and its disk keeps the synced
  data and an arbitrary part of the rest. Both can happen in the middle of a disk call.
- A node is paused, and runs its timers before it reads its sockets when it resumes.
- A node loses its disk, or its state machine fails.
- A connection breaks and loses the messages in flight, or stalls in one direction.
- A message is delivered twice, or the network is partitioned.
- Leadership is transferred.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.simulation.raft.faults import Faults
from tests.simulation.raft.internal_checks import watched
from tests.simulation.raft.lab import LabEnv, Link
from tests.simulation.raft.profiles import Profile
from tests.simulation.raft.variants import UNMODIFIED, Variant
from tests.simulation.virtual.disk import Crash

HEAL_S = 12.0
ECHO_S = 4.0


class Simulation(Faults):
    """One simulation run, with a given seed and fault profile."""

    def __init__(self, seed: int, profile: Profile, variant: Variant = UNMODIFIED) -> None:
        self.durability = profile.durability
        self.profile = profile
        self.seed = seed
        self.link_free: dict[tuple[int, str], float] = {}
        self.stalled: dict[tuple[str, str], float] = {}
        self.partitioned: set[frozenset[str]] = set()
        self.paused: dict[str, list[tuple[Callable[..., None], tuple[Any, ...]]]] = {}
        self.calm = False
        self.stopped: list[str] = []
        names = "ABCDEFG"[: profile.nodes + profile.spares]
        bootstrap_nodes = names[: profile.nodes]
        single = {"single": True} if profile.nodes == 1 else {}
        super().__init__(names, variant, seed=seed, connect=False, compact_bytes=4000, tail_bytes=1000, **single)
        self.outside = dict.fromkeys(names[profile.nodes :])
        self.checker.counts_holders = not (profile.wipes or profile.changes)
        for name in names:
            node = self[name]
            node.rate = 1.0 + self.rng.uniform(-profile.drift, profile.drift)
            if name in bootstrap_nodes:
                node.configured_peers = tuple(bootstrap_nodes)
                self.at(self.rng.random() * 0.05, self.start_node, name)
        self.plan()

    @contextmanager
    def installed(self) -> Iterator[None]:
        with super().installed(), watched(self).installed():
            yield

    # Time.

    def at(self, delay_s: float, fn: Callable[..., None], *args: Any) -> None:
        self.loop.call_later(delay_s, fn, *args)

    def advance(self, until: float) -> None:
        events = 0
        while not self.checker.violations and self.loop.fire_next(until):
            events += 1
            if events % 200 == 0:
                self.check_logs()
        self.now = max(self.now, until)

    def on(self, name: str, fn: Callable[..., None], *args: Any) -> None:
        """Call `fn` on a node, or defer the call if the node is paused. The call may crash the node."""
        node = self[name]
        if not node.alive:
            return
        if name in self.paused:
            self.paused[name].append((fn, args))
            return
        try:
            fn(*args)
            node.env.run_soon()
        except Crash:
            self.died(name)
            return
        if node.fatal and "was removed from its Raft group" in node.fatal[0]:
            self.removed(name)
        elif node.fatal and node.machine.failed:
            self.failed(name)
        elif node.fatal:
            self.stopped.append(f"{name}: {node.fatal[0]}")
            self.checker.fail("Stopped", self.stopped[-1])

    def died(self, name: str) -> None:
        node = self[name]
        node.drive.crash_at = 0
        self.kill(name, power=self.profile.power)
        self.paused.pop(name, None)
        self.at(self.rng.uniform(0.05, 2.0), self.start_node, name)

    def kill(self, name: str, *, power: bool = False) -> None:
        # A killed process sends nothing more, so its peers notice the closed connections only after a delay.
        node = self[name]
        node.alive = False
        others = list(node.net.links)
        for other in others:
            link = node.net.links.pop(other)
            link.open = False
            self.at(self.rng.uniform(0.0, 0.05), self.lost_link, other, name, link)
        super().kill(name, power=power)

    def lost_link(self, name: str, other: str, link: Link) -> None:
        node = self[name]
        if node.alive and node.net.links.get(other) is link:
            del node.net.links[other]
            self.on(name, node.net.on_disconnected, other)
        self.at(self.rng.uniform(0.02, 0.3), self.try_connect, name, other)

    def start_node(self, name: str) -> None:
        if self[name].alive or name in self.outside:
            return
        try:
            self[name].boot()
        except Crash:
            self[name].drive.crash_at = 0
            self[name].drive.crash_power() if self.profile.power else self[name].drive.crash_process()
            self.at(0.1, self.start_node, name)
            return
        for other in self.names:
            if other != name:
                self.at(self.rng.uniform(0.0, 0.2), self.try_connect, *sorted((name, other)))

    # Implementations of the `World` hooks.

    def timer_set(self, env: LabEnv, at: float) -> None:
        self.at(max(0.0, at - self.now), self.timer_due, env)

    def timer_due(self, env: LabEnv) -> None:
        for name, node in self.nodes.items():
            if node.alive and node.env is env:
                self.on(name, env.fire_due)

    def disk_job(self, env: LabEnv) -> None:
        self.at(self.rng.expovariate(1 / self.profile.disk_s), self.disk_due, env)

    def disk_due(self, env: LabEnv) -> None:
        for name, node in self.nodes.items():
            if node.alive and node.env is env:
                self.on(name, env.do_disk_job)

    def sent(self, link: Link, sender: str) -> None:
        receiver = link.ends[1] if link.ends[0] == sender else link.ends[0]
        delay = self.profile.delay_s * (0.2 + self.rng.expovariate(1.0))
        if self.rng.random() < 0.005:
            delay += self.rng.uniform(0.0, 0.3)
        when = max(
            self.now + delay, self.link_free.get((id(link), sender), 0.0), self.stalled.get((sender, receiver), 0.0)
        )
        self.link_free[id(link), sender] = when
        self.at(when - self.now, self.arrive, link, sender, receiver)
        if self.profile.echoes and self.rng.random() < self.profile.echoes:
            again = when - self.now + self.rng.choice((0.02, ECHO_S)) * self.rng.random()
            self.at(again, self.on, receiver, self.echo, receiver, sender, link, link.queues[sender][-1])

    def arrive(self, link: Link, sender: str, receiver: str) -> None:
        if link.open and link.queues[sender]:
            payload = link.queues[sender].popleft()
            self.on(receiver, self.read, receiver, sender, link, payload)

    def read(self, receiver: str, sender: str, link: Link, payload: bytes) -> None:
        # Messages in the socket of a broken connection are not read.
        if self[receiver].net.links.get(sender) is link:
            self[receiver].net.on_frame(sender, payload)

    def try_connect(self, a: str, b: str) -> None:
        if not self[a].alive or not self[b].alive or b in self[a].net.links or a in self[b].net.links:
            return
        if frozenset((a, b)) in self.partitioned or a in self.paused or b in self.paused:
            self.at(0.1, self.try_connect, a, b)
            return
        try:
            if not (self.calls(a, b) or self.calls(b, a)):
                if self[a].alive and self[b].alive and (b in self[a].net.known or a in self[b].net.known):
                    self.at(self.rng.uniform(0.1, 0.3), self.try_connect, a, b)
                return
            self.link(a, b)
        except Crash:
            dead = a if self[a].drive._life is None else b
            self.died(dead)

    # Faults.

    def plan(self) -> None:
        profile = self.profile
        kinds: list[tuple[float, Callable[[], None]]] = [
            (profile.proposals, self.random_proposal),
            (profile.crashes, self.random_crash),
            (profile.mid_crashes, self.random_crash_in_disk_call),
            (profile.pauses, self.random_pause),
            (profile.breaks, self.random_disconnect),
            (profile.partitions, self.random_partition),
            (profile.stalls, self.random_stall),
            (profile.wipes, self.random_wipe),
            (profile.handovers, self.random_transfer),
            (profile.changes, self.random_member_change),
            (profile.returns, self.random_reelection),
            (profile.failures, self.random_machine_failure),
            (20.0, self.check_leases),
        ]
        for rate, fault in kinds:
            t = 1.0
            while rate and (t := t + self.rng.expovariate(rate)) < profile.duration_s:
                self.at(t, fault)

    def random_node(self) -> str:
        return self.rng.choice(self.names)

    def random_proposal(self) -> None:
        name = self.random_node()
        for candidate in self.names if self.rng.random() < 0.8 else (name,):
            node = self[candidate]
            if node.alive and node.raft.is_leader and candidate not in self.paused:
                self.on(candidate, self.do_propose, candidate)

    def do_propose(self, name: str) -> None:
        command = b"%s-%d-" % (name.encode(), self.next_number())
        command += b"." * self.rng.choice((0, 10, 100, 300))
        index = self[name].raft.propose(command)
        if index is not None:
            self.checker.proposed(name, index, self[name].raft.term, command)

    def random_crash(self) -> None:
        name = self.random_node()
        if self[name].alive:
            self.died(name)

    def random_crash_in_disk_call(self) -> None:
        drive = self[self.random_node()].drive
        drive.crash_at = drive.calls + self.rng.randint(1, 12)

    def random_pause(self) -> None:
        name = self.random_node()
        if name not in self.paused and self[name].alive:
            self.paused[name] = []
            self.at(self.rng.choice((0.05, 0.5, 1.5)) * self.rng.uniform(0.5, 1.5), self.wake, name)

    def wake(self, name: str) -> None:
        waiting = self.paused.pop(name, [])
        # An event loop runs its timers before it reads its sockets.
        waiting.sort(key=lambda job: getattr(job[0], "__name__", "") != "fire_due")
        for number, (fn, args) in enumerate(waiting, 1):
            self.unread[name] = {later[1] for read, later in waiting[number:] if read == self.read}
            self.on(name, fn, *args)

    def random_disconnect(self) -> None:
        a, b = self.rng.sample(self.names, 2)
        if self[a].alive and self[b].alive and b in self[a].net.links and not {a, b} & set(self.paused):
            link = self[a].net.links[b]
            link.open = False
            for me, other in ((a, b), (b, a)):
                self.at(self.rng.uniform(0.0, 0.02), self.lost_link, me, other, link)

    def random_partition(self) -> None:
        minority = set(self.rng.sample(self.names, self.rng.randint(1, len(self.names) // 2)))
        pairs = {frozenset((a, b)) for a in minority for b in self.names if b not in minority}
        self.partitioned |= pairs
        for a, b in sorted(map(sorted, pairs)):
            if self[a].alive and self[b].alive and b in self[a].net.links and not {a, b} & set(self.paused):
                self.cut(a, b)
        self.at(self.rng.uniform(0.2, 4.0), self.rejoin, pairs)

    def rejoin(self, pairs: set[frozenset[str]]) -> None:
        self.partitioned -= pairs
        for a, b in sorted(map(sorted, pairs)):
            self.at(self.rng.uniform(0.0, 0.2), self.try_connect, a, b)

    def random_stall(self) -> None:
        a, b = self.rng.sample(self.names, 2)
        self.stalled[a, b] = self.now + self.rng.uniform(0.1, 2.0)

    def random_wipe(self) -> None:
        """Wipe a random node's disk, but only if all members have joined, so that at most a minority is
        without data.
        """
        name = self.random_node()
        if self.profile.changes:
            leader = next((n for n in self.nodes.values() if n.alive and n.raft.has_fresh_majority()), None)
            if leader is None or len(leader.raft._members.lists) > 1:
                return
            names = leader.raft._members.names
        else:
            names = self.names
        nodes = [self[each] for each in names]
        minority = len(names) >= 3 or not self.profile.changes
        if minority and name in names and all(node.alive and node.storage.meta.joined for node in nodes):
            self.died(name)
            self.wipe(name)

    # Checks.

    def check_logs(self) -> None:
        for name, node in self.nodes.items():
            if node.alive:
                self.checker.check_log(name, node.storage.journal)

    def check_leases(self) -> None:
        """Check that only the leader of the latest term reports a fresh majority."""
        for name, node in self.nodes.items():
            if node.alive and name not in self.paused and node.raft.has_fresh_majority():
                newest = max(self.checker.leaders)
                if newest != node.raft.term:
                    self.checker.fail(
                        "LeaseViolated",
                        f"{name} claims a quorum in term {node.raft.term} while term {newest} has a leader",
                    )

    def heal(self) -> None:
        self.calm = True
        self.partitioned.clear()
        self.stalled.clear()
        for node in self.nodes.values():
            node.drive.crash_at = 0
            if node.alive:
                node.machine.fails = False
        for name in list(self.paused):
            self.wake(name)
        for name in self.names:
            self.start_node(name)
        for a, b in itertools.combinations(self.names, 2):
            self.at(0.01, self.try_connect, a, b)

    def converged(self) -> bool:
        leaders = [node for node in self.nodes.values() if node.alive and node.raft.is_leader]
        if len(leaders) != 1:
            return False
        members = self.members()
        if not all(node.alive for node in members):
            return False
        target = leaders[0].raft.status()
        return target.commit_index == target.last_index and all(
            node.raft.status().applied_index == target.last_index and node.storage.meta.joined for node in members
        )

    def describe(self, name: str) -> str:
        node = self[name]
        if not node.alive:
            return f"{name} dead"
        status = node.raft.status()
        fields = ("role", "term", "leader", "member", "commit_index", "last_index", "snapshot_index")
        shown = " ".join(f"{field}={getattr(status, field)}" for field in fields)
        return f"{name} {','.join(node.raft._members.names)} {shown} to={''.join(node.net.links)}"

    def run(self) -> None:
        """Run the simulation to the end. Any violations are recorded in ``checker.violations``."""
        self.advance(self.now + self.profile.duration_s)
        self.heal()
        end = self.now + HEAL_S
        while self.now < end and not self.checker.violations and not self.converged():
            self.advance(self.now + 0.1)
        if self.checker.violations:
            return
        if not self.converged():
            self.checker.fail(
                "Stuck",
                f"not converged {HEAL_S:g} s after the last fault: {[self.describe(name) for name in self.names]}",
            )
            return
        self.check_logs()
        for node in self.members():
            self.checker.check_state(node.name, node.raft.status().applied_index, node.machine.commands)
            self.checker.check_kept(node.name, node.machine.commands)
