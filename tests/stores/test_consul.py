"""Consul as the store, against a real server with TLS and ACLs."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.errors import AuthenticationError
from tenure.stores import lookup
from tests.stores.support_clocks import Machine, check_one_holder
from tests.stores.support_kills import check_leader_failover
from tests.stores.support_providers import (
    PASSWORD,
    ServerContract,
    certificates,
    connection_error,
    http,
    take_and_release,
)
from tests.stores.support_servers import Server, running_together
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.required import needs


class Consul(Server):
    """A Consul agent. If ``first`` is passed, it joins that member's cluster. With a ``size`` of 0, it is a client."""

    def __init__(self, size: int = 1, first: Consul | None = None) -> None:
        super().__init__()
        self.authority: str = first.authority if first else certificates(self.home)
        pem = self.authority.replace("ca.crt", "server.pem")
        self.url = f"consul+https://127.0.0.1:{self.port}?ca_file={self.authority}"
        ports = dict(
            zip(("server", "serf_lan"), free_ports(2), strict=True), https=self.port, http=-1, dns=-1, serf_wan=-1
        )
        self.gossip: str = f"127.0.0.1:{ports['serf_lan']}"
        settings = {
            "node_name": f"node-{self.port}", "bootstrap_expect": size, "retry_interval": "1s",
            "retry_join": [first.gossip] if first else [],
            "ports": ports, "cert_file": pem, "key_file": pem, "disable_update_check": True,
            "performance": {"raft_multiplier": 1}, "primary_datacenter": "dc1",
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": "admin"}},
        }  # fmt: skip
        Path(self.home, "consul.json").write_text(json.dumps(settings))
        self.command = [
            "consul",
            "agent",
            f"-server={str(size > 0).lower()}",
            "-bind=127.0.0.1",
            "-data-dir=data",
            "-config-file=consul.json",
        ]

    def execute(self, *words: Any) -> Any:
        path, body = words or ("acl/policies", None)
        return http(
            "PUT" if body else "GET", f"https://127.0.0.1:{self.port}/v1/{path}", body, self.authority, "Bearer admin"
        )


@pytest.fixture(scope="module")
def server() -> Iterator[Consul]:
    needs("consul", "urllib3", "consul")
    with Consul().running() as consul:
        consul.execute("acl/policy", {"Name": "tenure", "Rules": lookup.find("consul://").store().setup()})
        consul.url += "&token=" + consul.execute("acl/token", {"Policies": [{"Name": "tenure"}]})["SecretID"]
        yield consul


class TestConsul(ServerContract):
    pass


def test_consul_environment_variables_are_used(server: Consul, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", f"https://127.0.0.1:{server.port}")
    monkeypatch.setenv("CONSUL_CACERT", server.authority)
    monkeypatch.delenv("CONSUL_HTTP_TOKEN", raising=False)
    assert 'key_prefix "tenure/"' in connection_error("consul://", AuthenticationError)
    assert "403" in connection_error(f"consul://?token={PASSWORD}", AuthenticationError)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", server.url.rpartition("=")[2])
    with tenure.connect("consul://") as coordinator:
        take_and_release(coordinator)


def test_previously_valid_token_rejected_is_unavailable(server: Consul) -> None:
    """A Consul server that has just started rejects all tokens until it has replayed its log."""
    token = server.execute("acl/token", {"Policies": [{"Name": "tenure"}]})
    with TestConsul().opened(f"{server.url.rpartition('=')[0]}={token['SecretID']}") as store:
        http(
            "DELETE",
            f"https://127.0.0.1:{server.port}/v1/acl/token/{token['AccessorID']}",
            None,
            server.authority,
            "Bearer admin",
        )
        with pytest.raises(tenure.Unavailable, match="ACL not found"):
            store.read("n/a", 10.0)


@pytest.mark.shows("V12")
class TestAgentOnAMachineWhoseClockIsAhead:
    @pytest.fixture(scope="class")
    @classmethod
    def agent(cls, server: Consul) -> Iterator[Consul]:
        with Consul(0, server).running() as client:
            yield client

    @pytest.fixture
    def namespace(self) -> str:
        return os.urandom(4).hex()

    @pytest.fixture
    def coordinator(self, server: Consul, namespace: str) -> Iterator[tenure.Coordinator]:
        with tenure.connect(server.url, namespace=namespace, timeout=30) as connected:
            yield connected

    @pytest.fixture
    def gets_lease(
        self, server: Consul, agent: Consul, namespace: str, tmp_path: Path
    ) -> Iterator[Callable[[int], bool]]:
        machine = Machine(tmp_path)
        with machine.hosting(f"https://127.0.0.1:{agent.port}", agent.authority) as address:
            token = server.url.rpartition("=")[2]
            yield partial(machine.gets_lease, f"consul://{address}?token={token}&namespace={namespace}")

    def test_one_holder(self, coordinator: tenure.Coordinator, gets_lease: Callable[[int], bool]) -> None:
        check_one_holder(coordinator, gets_lease)

    def test_short_lived_scripts_resume_after_a_crash(self, gets_lease: Callable[[int], bool]) -> None:
        assert gets_lease(0)
        assert gets_lease(310)

    def test_waiter_takes_over_after_the_lease_time(
        self, coordinator: tenure.Coordinator, gets_lease: Callable[[int], bool]
    ) -> None:
        assert gets_lease(15)
        eventually(lambda: coordinator.acquire("job", lease_time=60, wait_time=0), 60)

    def test_min_lease_time_is_not_prolonged(
        self, coordinator: tenure.Coordinator, gets_lease: Callable[[int], bool]
    ) -> None:
        options = tenure.ElectionOptions(lease_time=60, min_lease_time=60, wait_time=0, auto_extend=True)
        assert tenure.LeaderElector(coordinator, options).run_if_leader("job", lambda: "called") == "called"
        assert not gets_lease(0)
        assert gets_lease(63)

    def test_lease_that_serves_as_a_timer_is_not_prolonged(
        self, coordinator: tenure.Coordinator, gets_lease: Callable[[int], bool]
    ) -> None:
        assert coordinator.acquire("job", lease_time=60)
        assert not gets_lease(0)
        assert gets_lease(63)


@pytest.mark.campaign
def test_cluster_of_three_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    def leads(member: Consul) -> bool:
        return bool(member.execute("agent/self", None)["Stats"]["consul"]["leader"] == "true")

    needs("consul", "urllib3", "consul")
    first = Consul(3)
    members = [first, Consul(3, first), Consul(3, first)]
    with running_together(members):
        url = f"consul+https://{{}}?ca_file={first.authority}&token=admin"
        check_leader_failover(members, leads, url.format, tmp_path)
