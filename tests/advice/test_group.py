"""The advice about a Raft group works with the guide's secret."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster.recovery.recover import Recovery
from tests.advice.support import WITHIN_S, Operator
from tests.cluster.group.support import Fleet
from tests.support import eventually
from tests.support.certificates import HOST
from tests.support.nodes import free_ports


def named(address: str) -> str:
    return address.replace(HOST, "shop")


class Group:
    """Has five addresses for replicas. Those of a managed group advertise IP addresses, as under Compose."""

    def __init__(self, fleet: Fleet, operator: Operator, credentials: dict[str, Any]) -> None:
        self.fleet = fleet
        self.addresses = [f"{HOST}:{port}" for port in sorted(free_ports(5))]
        self._credentials = credentials
        operator.variables["TENURE_DISCOVER"] = named(",".join(self.addresses))

    def managed(self, *addresses: str, **settings: Any) -> None:
        for address in addresses:
            self.fleet.start(address, discover=lambda: map(named, self.fleet.listed), **self._credentials, **settings)

    def static(self, *addresses: str, peers: list[str]) -> None:
        for address in addresses:
            settings: dict[str, Any] = {
                "advertise": named(address),
                "peers": list(map(named, peers)),
                "replace_after": 1,
            }
            self.fleet.start(address, discover=None, ready_timeout=0, **settings, **self._credentials)

    def write(self) -> None:
        """Wait for the group, and write a record that all voters have."""
        self.fleet.await_ready(*self.fleet.running)
        replica = self.fleet.running[self.addresses[0]]
        replica.records.put("key", b"value", timeout=WITHIN_S)
        eventually(lambda: not any(each.lag for each in replica.members.list(timeout=WITHIN_S)), WITHIN_S)

    def has_the_record(self, address: str) -> bool:
        return self.fleet.running[address].records.get("key", timeout=WITHIN_S) is not None


@pytest.fixture
def group(fleet: Fleet, operator: Operator, credentials: dict[str, Any]) -> Group:
    return Group(fleet, operator, credentials)


@pytest.mark.shows("P18")
def test_lost_majority(group: Group, operator: Operator) -> None:
    survivor, *lost = group.addresses[:3]
    group.managed(survivor, *lost)
    group.write()
    group.fleet.kill(*lost)
    status = operator.sees("get advice", "status")
    assert "tenure recover" in operator.follow("doctor", status, "--timeout 2", 1)
    advice = operator.sees("tenure recover")
    assert "again with --yes" in operator.follow("recover --connect", advice)
    recovered = operator.follow("recover --connect", advice, "--yes")
    assert group.has_the_record(survivor)

    shown = operator.follow("incident", recovered, "", 1)
    operator.follow("incident --restored-to", shown, "--yes")
    group.managed(*group.addresses[3:])
    operator.sees("no problems")


def test_recovery_without_records(group: Group, operator: Operator) -> None:
    survivor, *lost = group.addresses[:3]
    group.managed(survivor, *lost)
    group.write()
    group.fleet.running[survivor].records.delete("key")
    eventually(lambda: not any(each.lag for each in group.fleet.running[survivor].members.list()), WITHIN_S)
    group.fleet.kill(*lost)
    operator.follow("recover --connect", operator.sees("tenure recover"), "--yes")
    advice = operator.sees("tenure incident")
    assert "is held" not in advice
    operator.follow("incident --restored-to", advice, "--yes")
    assert "no incident" in operator.run("incident")


@pytest.mark.campaign
def test_interrupted_recovery(group: Group, operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupt(*_: object) -> None:
        raise tenure.Unavailable("interrupted")

    survivor, *lost = group.addresses[:3]
    group.managed(survivor, *lost)
    group.write()
    group.fleet.kill(*lost)
    with monkeypatch.context() as patch:
        patch.setattr(Recovery, "_await", interrupt)
        operator.run("recover --yes", 69)
    operator.follow("recover", operator.sees("has not finished", "status"), "--yes")
    assert group.has_the_record(survivor)


@pytest.mark.campaign
def test_new_replica_finds_only_a_spare(group: Group, operator: Operator) -> None:
    *voters, spare, newcomer = group.addresses
    group.managed(*voters)
    group.write()
    group.managed(spare)
    group.fleet.await_ready(spare)
    group.fleet.kill(*voters)
    group.managed(newcomer)
    waiting = operator.sees("tenure health", "status")
    assert "no_quorum" in operator.follow("health", waiting, "", 1)


def test_all_data_is_lost(group: Group, operator: Operator) -> None:
    group.managed(group.addresses[0], cluster_id="ab" * 16)
    advice = operator.sees("--empty")
    operator.follow("recover --connect --empty --longest-lease", advice, "--yes", SECONDS="600")
    assert "grace period" in operator.follow("health", operator.run("jobs list", 1), "", 1)


def test_group_has_never_formed(group: Group, operator: Operator) -> None:
    group.managed(group.addresses[0])
    assert "is waiting" in operator.follow("status", operator.run("recover", 2), "", 69)


def test_backup_is_restored(group: Group, shop: tenure.Coordinator, operator: Operator, tmp_path: Path) -> None:
    shop.records.put("key", b"value")
    operator.run(f"snapshot save {tmp_path}/backup")
    address = group.addresses[0]
    operator.variables["TENURE_DISCOVER"] = named(address)
    shown = operator.run(f"snapshot restore {tmp_path}/backup --listen {address} --data-dir {tmp_path / address}")
    group.managed(address)
    operator.follow("recover --discover --yes", shown)
    assert group.has_the_record(address)


def test_status_answers_questions_about_a_working_group(shop: tenure.Coordinator, operator: Operator) -> None:
    with pytest.raises(tenure.UsageError) as caught:
        tenure.join(f"{HOST}:1", single=True, cluster_id="shop")
    cluster_id = shop.status().cluster_id
    assert cluster_id in operator.follow("status", str(caught.value))
    assert cluster_id in operator.follow("status", operator.run("recover", 2))


def test_static_group_becomes_managed(
    group: Group, operator: Operator, caplog: pytest.LogCaptureFixture, credentials: dict[str, Any]
) -> None:
    first, second, third, *_ = group.addresses
    group.fleet.start(first, discover=None, single=True, advertise=named(first), **credentials)
    for address in (second, third):
        group.managed(address, advertise=named(address))
    logged = operator.sees("replica.settings_differ", lambda: caplog.text)
    operator.follow("members resize", operator.sees("static_group"))
    group.fleet.await_voters(*map(named, (first, second, third)))
    refused = operator.run(f"members add {group.addresses[3]}", None)
    assert "keep 5" in operator.follow("members resize", refused, N="5")
    operator.follow("members resize", logged, N="3")
    operator.sees("no problems")


@pytest.mark.campaign
@pytest.mark.shows("S9")
def test_members_of_a_static_group_are_lost(group: Group, operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.health.backend.MISSING_MARGIN_S", 0.0)
    first, second, third, new, _ = group.addresses
    group.static(first, second, third, peers=[first, second, third])
    group.write()
    group.fleet.kill(third)
    advice = operator.sees(f"members remove {named(third)}")
    (advice,) = [line for line in advice.splitlines() if f"members remove {named(third)}" in line]
    assert advice.index("members remove") < advice.index("members add"), "standalone.md removes a dead node first"
    operator.follow("members remove", advice)
    group.static(new, peers=[first, second])
    operator.follow("members add", advice, HOST_PORT=named(new))
    operator.sees("no problems")

    group.fleet.kill(second, new)
    recovered = operator.follow("recover --connect", operator.sees("tenure recover"), "--yes")
    group.static(second, peers=[first, second, new])
    operator.follow("members add --connect", recovered)
    assert group.has_the_record(second)
    operator.follow("members remove", operator.run("doctor", 1), HOST_PORT=named(second))
    group.fleet.await_voters(named(first))


def test_stopped_node_is_recovered(
    group: Group, operator: Operator, tmp_path: Path, credentials: dict[str, Any]
) -> None:
    first, *others = peers = group.addresses[:3]
    group.fleet.start(first, discover=None, single=True, advertise=named(first), **credentials)
    group.write()
    group.fleet.close(first)
    del operator.variables["TENURE_DISCOVER"]
    where = named(f"--listen {first} --peers {','.join(peers)}")
    shown = operator.run(f"recover {where} --data-dir {tmp_path / first} --save {tmp_path}/backup --yes")
    for address in others:
        directory = f"--data-dir {tmp_path / address}"
        operator.follow("snapshot restore --listen --peers", shown, directory, ADDRESS=named(address))
    group.static(*peers, peers=peers)
    assert group.has_the_record(others[0])
