"""A real Raft group under attack must run no injected code, bound its memory, and keep granting leases quickly."""

from __future__ import annotations

import functools
import os
import random
import resource
import sys
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import tenure
from tenure.cluster.platform.sockets import allow_descriptors
from tenure.cluster.protocol.limits import UNAUTHENTICATED_MAX
from tenure.runtime.env import boot_clock
from tests.cluster.net.attackers import (
    call,
    half_open,
    messages,
    non_reading,
    send_garbage,
    unfinished,
)
from tests.cluster.net.proc_counters import CpuTimes, cpu_times_of, peak_kb, sockets_of
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.system.scale.connection_flood import ConnectionFlood

RSS_MAX_KB = 300 * 1024
# The latency limit for a grant, excluding time spent waiting for a CPU.
GRANT_MAX_S = 1.0
GRANTS = 20
GRANTS_WITHIN_S = 60.0
# A generous timeout, because the machine may be busy.
TIMEOUT_S = 60.0
# Connect faster than idle handshakes time out (1,000 per HANDSHAKE_TIMEOUT_S), so that the node stays at its limit and
# keeps evicting the oldest.
SILENT_PER_S = 300
SPARE = 200
# The minimum number of attacker sockets in each sample. It is below the limit because an evicted socket disappears just
# before its replacement appears.
STANDING = UNAUTHENTICATED_MAX * 9 // 10
DRIPS = 200
GARBAGE_PER_S = 100
NON_READING = 40
HALF_OPEN = 20
LEASES = 250
DESCRIPTORS = 3 * (UNAUTHENTICATED_MAX + SPARE + DRIPS + GARBAGE_PER_S + 2 * NON_READING + HALF_OPEN) + 500
MIN_COMPLETED = {
    "silent": UNAUTHENTICATED_MAX,
    "drip": DRIPS,
    "garbage": 100,
    "non-reading": NON_READING,
    "unfinished": NON_READING,
    "half open": HALF_OPEN,
}


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="requires /proc")
@pytest.mark.timeout(600)
def test_group_under_attack_grants_quickly_with_bounded_memory(tmp_path: Path) -> None:
    """Time grants while each node has 1,000 idle connections, and then again with further attacks.

    These add 200 slow handshakes, a flood of pickles, random bytes and 4 GiB headers, 40 authenticated clients that
    never read, 40 that never finish a frame, and half-open connections.
    """
    allow_descriptors(DESCRIPTORS)
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY and limit < DESCRIPTORS:
        pytest.fail(f"the test needs {DESCRIPTORS} file descriptors, but the limit is {limit}")
    bomb = tmp_path / "the bomb went off"
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints, timeout=TIMEOUT_S) as coordinator:
        text = {"text": "x" * 4000}
        held: list[Any] = [
            coordinator.acquire(f"held/{number}", metadata=text, lease_time=600) for number in range(LEASES)
        ]
        assert all(held)
        attack = ConnectionFlood()
        legitimate = LegitimateClient(group, coordinator, attack)
        try:
            with attack.running():
                _run_attack(legitimate, group, attack, bomb)
        except (AssertionError, tenure.CoordinationError) as error:
            raise AssertionError(
                f"{error}\n{attack.completed}, turned away {attack.disconnected}, faults {attack.faults}\n"
                f"{legitimate.describe_load()}"
            ) from error
        peaks = {node.address: peak_kb(node.pid) for node in group.nodes}
        assert max(peaks.values()) < RSS_MAX_KB, peaks
        assert not [node.address for node in group.nodes if "Traceback" in node.log()], group.logs()
        assert not bomb.exists()
        assert all(lease.release() for lease in held[:5]), "existing leases must survive the attack"


def _run_attack(legitimate: LegitimateClient, group: NodeGroup, attack: ConnectionFlood, bomb: Path) -> None:
    for node in group.nodes:
        attack.flood("silent", [functools.partial(call, node.address)], SILENT_PER_S, UNAUTHENTICATED_MAX + SPARE)
    took = legitimate.grants("silent")
    for number, node in enumerate(group.nodes):
        _start_attacks(attack, node.address, number, bomb)
    took += legitimate.grants("all")
    attack.wait()
    # The node that served the slow readers may no longer be the leader.
    event = "net.memory_exceeded what=unread replies"
    eventually(lambda: any(event in node.log() for node in group.nodes), TIMEOUT_S, "slow readers are closed")
    took += legitimate.grants("afterwards")
    assert max(grant.own_s for grant in took) < GRANT_MAX_S, sorted(took, key=lambda grant: -grant.own_s)[:5]
    assert not attack.faults
    for what, least in MIN_COMPLETED.items():
        assert attack.completed[what] >= least * len(group.nodes), what


def _start_attacks(attack: ConnectionFlood, address: str, number: int, bomb: Path) -> None:
    payloads = messages(bomb, random.Random(number))
    attack.flood(
        "garbage", [functools.partial(send_garbage, address, text) for text in payloads], GARBAGE_PER_S, GARBAGE_PER_S
    )
    attack.drip(address, DRIPS)
    for index in range(NON_READING):
        client = 1_000 * number + index
        attack.lead("non-reading", functools.partial(non_reading, address, client, 12))
        attack.lead("unfinished", functools.partial(unfinished, address, 500 + client))
    for _ in range(HALF_OPEN):
        attack.lead("half open", functools.partial(half_open, address))


class Grant(NamedTuple):
    """The timing of one grant. ``waited_s`` is the total time that the nodes and the client waited for a CPU."""

    name: str
    took_s: float
    waited_s: float

    @property
    def own_s(self) -> float:
        return self.took_s - self.waited_s


class LegitimateClient:
    """A legitimate client that measures grants during the attack. Create it before the attack starts."""

    def __init__(self, group: NodeGroup, coordinator: tenure.Coordinator, attack: ConnectionFlood) -> None:
        self._group = group
        self._coordinator = coordinator
        self._attack = attack
        self._began = self._cpu_times()
        self._before = {node.address: sockets_of(node.pid) for node in group.nodes}

    def saturated(self) -> bool:
        """Return whether every node is close to its limit of unauthenticated connections."""
        return all(sockets_of(node.pid) - self._before[node.address] >= STANDING for node in self._group.nodes)

    def grants(self, name: str) -> list[Grant]:
        """Acquire leases until ``GRANTS`` of them were granted under full load. Every other one uses a new client."""
        took: list[Grant] = []
        counted = 0
        until = boot_clock() + GRANTS_WITHIN_S
        while counted < GRANTS:
            assert boot_clock() < until, f"only {counted} of {len(took)} grants were made under full load"
            was_saturated = self.saturated()
            took.append(self._grant(f"{name}/{len(took)}", new=len(took) % 2 == 1))
            counted += was_saturated and self.saturated()
        return took

    def describe_load(self) -> str:
        had = self._cpu_times().since(self._began)
        return f"the processes ran for {had.ran_s:.1f} s, and waited for a CPU for {had.waited_s:.1f} s"

    def _grant(self, name: str, new: bool) -> Grant:
        at = boot_clock()
        before = self._cpu_times()
        with self._client(new) as client:
            lease = client.acquire(name)
            grant = Grant(name, boot_clock() - at, self._cpu_times().since(before).waited_s)
            assert lease is not None
            assert lease.release()
        return grant

    def _client(self, new: bool) -> AbstractContextManager[tenure.Coordinator]:
        return tenure.connect(self._group.endpoints, timeout=TIMEOUT_S) if new else nullcontext(self._coordinator)

    def _cpu_times(self) -> CpuTimes:
        """Return the combined CPU times of the nodes and this process, excluding the attacker threads."""
        parts = [
            cpu_times_of(os.getpid(), self._attack.threads()),
            *(cpu_times_of(node.pid) for node in self._group.nodes),
        ]
        return CpuTimes(sum(part.ran_s for part in parts), sum(part.waited_s for part in parts))
