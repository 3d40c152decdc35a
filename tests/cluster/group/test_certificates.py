"""Managed groups with certificates as Vault and cert-manager issue them."""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

import tenure
from tenure.cluster import Tls
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.health.support import await_problems
from tests.support import eventually
from tests.support.certificates import Authority, mount, resolve_names
from tests.support.nodes import free_ports

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")

MACHINES = {"shop-1.shop": "127.0.0.11", "shop-2.shop": "127.0.0.12", "vm3.example": "127.0.0.13"}


class Machines:
    """Three replicas that advertise their names. Each has its own certificate from an intermediate authority."""

    def __init__(self, fleet: Fleet, directory: Path) -> None:
        self.fleet = fleet
        self.authority = Authority(directory, parent=Authority(directory, "root"))
        (self.port,) = free_ports(1)
        self._directory = directory

    def renew(self, host: str, ends_in: timedelta = timedelta(days=90)) -> Tls:
        return self.mount(host, self.authority.issue(host, host.replace("shop-1", "*"), ends_in=ends_in))

    def mount(self, host: str, files: Tls) -> Tls:
        return mount(self._directory / host, files)

    def start(self, host: str, files: Tls) -> tenure.Coordinator:
        address = f"{host}:{self.port}"
        replica = self.fleet.running[address] = self.fleet.join(
            f"{MACHINES[host]}:{self.port}", advertise=address, discover=f"shop:{self.port}", tls=files
        )
        return replica

    def connect(self) -> tenure.Coordinator:
        files = self.authority.restrict(self.authority.issue("operator"), ExtendedKeyUsageOID.CLIENT_AUTH)
        return tenure.connect(discover=f"shop:{self.port}", tls=files, timeout=WITHIN_S)


@pytest.fixture
def machines(fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    resolve_names(monkeypatch, {"shop": list(MACHINES.values()), **{host: [ip] for host, ip in MACHINES.items()}})
    monkeypatch.setattr("tenure.cluster.net.tls.RELOAD_INTERVAL_S", 0.0)
    made = Machines(fleet, tmp_path)
    for host in MACHINES:
        made.start(host, made.renew(host))
    fleet.await_ready(*fleet.running)
    return made


@pytest.mark.shows("P19")
@pytest.mark.shows("P21")
def test_health_follows_every_voters_certificate_through_its_life(machines: Machines) -> None:
    everyone = [(address, "certificate_expiring") for address in machines.fleet.running]
    with machines.connect() as operator:
        await_problems(operator)
        for host in MACHINES:
            machines.renew(host, timedelta(hours=1))
        assert all("valid only until" in each.message for each in await_problems(operator, *everyone))

        def have_expired() -> bool:
            found = [each for each in operator.problems() if "has expired" in each.message]
            # After an election, this client cannot connect to the new leader.
            return len(found) == len(MACHINES) or any(each.kind == "unreachable" for each in found)

        for host in MACHINES:
            machines.renew(host, timedelta(seconds=4))
        eventually(have_expired, WITHIN_S)
        with pytest.raises(tenure.CoordinationError, match="has expired"):
            machines.connect()
        for host in MACHINES:
            machines.renew(host)
        await_problems(operator)


@pytest.mark.shows("P20")
def test_rollout_stops_at_the_first_replica_with_an_unusable_certificate(
    machines: Machines, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.replica.readiness.REPORT_MISTAKE_S", 1.0)
    host = "shop-2.shop"
    address = f"{host}:{machines.port}"
    authority = machines.authority
    files = machines.mount(host, authority.restrict(authority.issue(host, host), ExtendedKeyUsageOID.SERVER_AUTH))
    machines.fleet.running[address].close(limit=0)
    restarted = machines.start(host, files)

    def has_warned() -> bool:
        warnings = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
        return any("replica.waiting" in each and "does not allow clientAuth" in each for each in warnings)

    eventually(has_warned, WITHIN_S)
    with machines.connect() as operator:
        assert "does not allow clientAuth" in await_problems(operator, (address, "certificate_unusable"))[0].message
        assert not restarted.rollout_ready()
        with pytest.raises(tenure.CoordinationError, match="does not allow clientAuth"):
            tenure.connect(f"vm3.example:{machines.port}", tls=files, timeout=4)
        machines.renew(host)
        eventually(restarted.rollout_ready, WITHIN_S)
        await_problems(operator)


def test_advertised_name_must_resolve_to_the_node(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: dict[str, list[str]] = {"shop-1.shop": []}
    resolve_names(monkeypatch, names)
    authority = Authority(tmp_path)
    (port,) = free_ports(1)
    address, operator = f"127.0.0.1:{port}", authority.issue("operator")
    files = authority.issue("node", "*.shop")
    fleet.start(address, advertise=f"shop-1.shop:{port}", discover=None, single=True, tls=files)
    with pytest.raises(tenure.Unavailable, match="does not resolve to it"):
        tenure.connect(address, tls=operator, timeout=4)
    names["shop-1.shop"] = ["127.0.0.1"]
    tenure.connect(address, tls=operator, timeout=WITHIN_S).close()


@pytest.mark.campaign
@pytest.mark.parametrize("leads", [False, True])
def test_new_process_reports_the_one_voter_whose_certificate_has_expired(machines: Machines, leads: bool) -> None:
    leader = machines.fleet.leader()
    address = next(each for each in machines.fleet.running if (each == leader) is leads)
    machines.renew(address.partition(":")[0], timedelta(seconds=4))

    def is_reported() -> bool:
        with machines.connect() as operator:
            return any(address in each.message and "has expired" in each.message for each in operator.problems())

    eventually(is_reported, WITHIN_S)
