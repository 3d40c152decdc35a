"""A Raft group of real nodes whose connections, including those from clients, all pass through ``Links``."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tenure
from tenure.runtime.env import boot_clock
from tests.cluster.faults.support_links import Links
from tests.cluster.faults.support_netns import Network
from tests.support import eventually
from tests.support.nodes import NodeGroup, NodeProcess, free_ports

NODE_PORT = 7101
STATUS_WITHIN_S = 20.0
# An election timeout so long that a pause of the machine causes no election.
ELECTION_S = 2.5
# A node's random election timeout is at most twice the configured one.
LONGEST_S = 2 * ELECTION_S
STEADY = ("--durability", "process", "--election-timeout", str(ELECTION_S))


class LinkedGroup(NodeGroup):
    """A ``NodeGroup`` with a proxy in front of each node. A node's ``address`` is the address of its proxy.

    ``delay_s`` is the initial one-way delay between nodes.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        options: Sequence[str] = ("--durability", "process"),
        *,
        delay_s: float = 0.0,
    ) -> None:
        ports = free_ports(2 * size)
        shown = [f"127.0.0.1:{port}" for port in ports[:size]]
        self.links = Links(dict(zip(shown, ports[size:], strict=True)))
        self.nodes = [
            NodeProcess(address, shown, directory, options, listen=f"127.0.0.1:{port}")
            for address, port in self.links.real_ports.items()
        ]
        self._proxies = contextlib.ExitStack()
        self._proxies_running = False
        self._delay_s = delay_s

    def start(self) -> None:
        if not self._proxies_running:
            self._proxies.enter_context(self.links.running())
            self._proxies_running = True
            if self._delay_s:
                self.links.delay_nodes(self._delay_s)
        super().start()

    def close(self) -> None:
        super().close()
        self._proxies.close()

    def other_than(self, node: NodeProcess) -> list[NodeProcess]:
        return [each for each in self.nodes if each is not node]


def own_status(node: NodeProcess, within_s: float = STATUS_WITHIN_S) -> Any:
    """Return the status of this particular node, or None if it is down or does not reply in time.

    This retries because the client may be redirected to the Raft leader, and because an attempt can time out on a busy
    machine.
    """
    until = boot_clock() + within_s
    while node.alive and not node.paused:
        status = node.status()
        if status is not None and status.node_id == node.address:
            return status
        if boot_clock() >= until:
            break
    return None


def status_of(node: NodeProcess) -> Any:
    """Like ``own_status``, but fail the test and show the node's log if there is no reply."""
    status = own_status(node)
    assert status is not None, f"{node.address} does not reply, alive: {node.alive}\n{node.log()}"
    return status


def caught_up(group: NodeGroup, node: NodeProcess) -> bool:
    """Return whether a node is in contact with the Raft leader and has applied what the leader has committed."""
    # Ask the leader first, because it may commit more in the meantime.
    leaders = own_status(group.leader())
    mine = own_status(node)
    if mine is None or leaders is None:
        return False
    return bool(mine.has_quorum and mine.applied_index >= leaders.commit_index)


def leads(node: NodeProcess) -> bool:
    status = own_status(node)
    return status is not None and status.role == "leader"


def follows(node: NodeProcess) -> bool:
    """Return whether the node is in contact with a Raft leader, or is a leader in contact with a majority."""
    status = own_status(node)
    return status is not None and status.has_quorum


def hold_the_gil(seconds: float) -> None:
    # Unlike CDLL, PyDLL does not release the GIL during calls.
    ctypes.PyDLL(None).usleep(ctypes.c_uint(round(seconds * 1e6)))


def make_leader(endpoints: str, address: str) -> int:
    """Transfer the Raft leadership to this node, even if an election interferes, and return its term."""
    with tenure.connect(endpoints, role="admin", timeout=STATUS_WITHIN_S) as operator:
        terms: list[int] = []

        def has_taken_over() -> bool:
            with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
                operator.transfer_leadership(address)
            status = operator.status()
            terms.append(status.term)
            return status.leader == address

        eventually(has_taken_over, STATUS_WITHIN_S, f"{address} leads")
    return terms[-1]


def wait(seconds: float) -> None:
    """Wait for a period in which something must not happen. To wait for something to happen, use ``eventually``."""
    until = boot_clock() + seconds
    eventually(lambda: boot_clock() >= until, seconds + 5.0, "the clock advances")


class NamespaceGroup(NodeGroup):
    """A ``NodeGroup`` with each node in its own namespace of a ``Network``. Clients must run in the hub namespace."""

    def __init__(self, directory: Path, network: Network, options: Sequence[str]) -> None:
        addresses = [f"{host}:{NODE_PORT}" for host in network.addresses]
        # --insecure is safe because only this test can reach these addresses.
        self.nodes = [NodeProcess(address, addresses, directory, (*options, "--insecure")) for address in addresses]
        for node, host in zip(self.nodes, network.addresses, strict=True):
            node.prefix = ["ip", "netns", "exec", network.machine(host)]
