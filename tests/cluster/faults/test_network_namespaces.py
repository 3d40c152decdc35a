"""The Raft leader's network link is taken down in the kernel, so its packets are dropped without any error."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import tenure
from tenure.cluster.platform.sockets import is_local, source_address
from tests.cluster.faults.support_failover import fail_over_behind_mapped_ports
from tests.cluster.faults.support_group import STEADY, NamespaceGroup, leads, status_of
from tests.cluster.faults.support_netns import NETWORK, inside, network
from tests.support import eventually


@pytest.mark.shows("E2", "E3", "A4", "H10")
def test_leader_link_goes_down_and_up_again(tmp_path: Path) -> None:
    with (
        network(3) as net,
        inside(net.hub),
        NamespaceGroup(tmp_path, net, STEADY) as group,
        tenure.connect(group.endpoints, timeout=20.0) as coordinator,
    ):
        lease = coordinator.acquire("job", lease_time=60.0)
        assert lease is not None
        old = group.leader()
        machine = old.address.rpartition(":")[0]
        net.unplug(machine)
        others = [node for node in group.nodes if node is not old]
        eventually(lambda: any(leads(node) for node in others), 20.0, f"another node leads\n{group.logs()}")
        # The client must find the new leader, although its connection to the old one was never closed.
        other = coordinator.acquire("other", lease_time=60.0)
        assert other is not None
        assert other.token > lease.token
        assert lease.confidence == "held"
        new = next(node for node in others if leads(node))
        term = status_of(new).term
        net.plug(machine)
        eventually(lambda: status_of(old).leader == new.address, 30.0, f"the old leader is back\n{group.logs()}")
        assert [status_of(node).term for node in group.nodes] == [term] * 3, (
            "a returning node must not depose the leader"
        )
        assert leads(new)
        assert coordinator.acquire("job") is None
        assert other.release()
        assert lease.release()


@pytest.mark.shows("H8")
def test_client_finds_the_new_leader_behind_mapped_ports(tmp_path: Path) -> None:
    fail_over_behind_mapped_ports(tmp_path)


def test_local_addresses_are_recognized_although_any_address_can_be_bound() -> None:
    primary, secondary, foreign = (f"{NETWORK}.{number}" for number in (254, 253, 1))
    with network(0) as net, inside(net.hub):
        subprocess.run(["ip", "address", "add", f"{secondary}/24", "dev", "bridge"], check=True)
        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")
        hosts = [primary, secondary, "127.0.0.2", foreign, "0.0.0.0", "localhost"]
        assert list(filter(is_local, hosts)) == hosts[:3]
        assert (source_address(foreign), source_address("203.0.113.7")) == (primary, "")
