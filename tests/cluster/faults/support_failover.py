"""A failover between nodes that reach each other through mapped ports."""

from __future__ import annotations

from pathlib import Path

import tenure
from tenure.runtime.env import boot_clock
from tests.cluster.faults.support_group import NODE_PORT
from tests.cluster.faults.support_netns import inside, network
from tests.support import eventually
from tests.support.nodes import NodeProcess


def fail_over_behind_mapped_ports(tmp_path: Path) -> list[float]:
    """Kill the Raft leader twice, and return how long the client's next request took each time."""
    took_s = []
    with network(3) as net, inside(net.hub):
        # The nodes know each other by addresses that clients cannot reach.
        inner = [f"{address}:{NODE_PORT}" for address in net.map_ports()]
        nodes = {}
        for address, host in zip(inner, net.addresses, strict=True):
            nodes[address] = node = NodeProcess(
                address, inner, tmp_path, ("--insecure", "--election-timeout", "0.3"), listen=f"0.0.0.0:{NODE_PORT}"
            )
            node.prefix = ["ip", "netns", "exec", net.machine(host)]
            node.start()
        try:
            endpoints = [f"{host}:{NODE_PORT}" for host in net.addresses]
            with tenure.connect(endpoints, timeout=20.0) as coordinator:
                for _ in range(2):
                    lease = coordinator.acquire("job")
                    assert lease is not None
                    old = nodes[str(coordinator.status().leader)]
                    old.kill()
                    killed_at = boot_clock()
                    assert lease.release()
                    took_s.append(boot_clock() - killed_at)
                    old.start()
                    eventually(
                        lambda: coordinator.status().has_quorum and _all_connected(coordinator),
                        30.0,
                        "all nodes have rejoined",
                    )
        finally:
            for node in nodes.values():
                node.kill()
    return took_s


def _all_connected(coordinator: tenure.Coordinator) -> bool:
    return all(member.connected for member in coordinator.members.list())
