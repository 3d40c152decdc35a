"""Wrong or differing settings get a message that names the cause, and change no data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.errors
from tenure._connect_raft import raft_of
from tenure.cluster.client.operations import Operation, nothing
from tenure.cluster.config import NodeConfig
from tenure.cluster.group.messages import Offer
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.maps import to_map
from tenure.cluster.storage import meta
from tenure.runtime.address import Address
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.support import eventually
from tests.support.certificates import Authority
from tests.support.nodes import free_ports

SECRET = "the secret of this group"


def stored_cluster_id(directory: Path) -> str:
    return meta.decode((directory / "meta").read_bytes()).cluster_id.hex()


def test_wrong_setting_is_named_and_the_replica_joins_once_it_is_corrected(fleet: Fleet) -> None:
    first, *_ = fleet.form(secret=SECRET)
    cluster_id = fleet.running[first].status().cluster_id
    port, closed = free_ports(2)
    address = f"127.0.0.1:{port}"
    mistakes: list[tuple[dict[str, Any], str]] = [
        ({"secret": "some other secret"}, "different secrets"),
        ({"discover": f"127.0.0.1:{closed}"}, f"lists 127.0.0.1:{closed}, which does not respond"),
        ({"discover": "a..b:7101"}, "DNS lookup of a..b failed"),
        ({"discover": lambda: 1 / 0}, "discover function failed: ZeroDivisionError"),
        ({"discover": address}, "needs 3 replicas, but discovery lists only 1"),
        ({"cluster_id": "ab" * 16}, f"no replica of the Raft group {'ab' * 16}"),
    ]
    for settings, message in mistakes:
        with fleet.join(address, **{"secret": SECRET, **settings}) as replica:
            eventually(lambda text=message: text in failure_of(replica), WITHIN_S, message)  # type: ignore[misc]
        assert not stored_cluster_id(fleet.directory / address)
    fleet.join(address, secret=SECRET, cluster_id=cluster_id, ready_timeout=WITHIN_S).close()
    assert stored_cluster_id(fleet.directory / address) == cluster_id
    with pytest.raises(tenure.UsageError, match=f"belongs to the group {cluster_id}"):
        fleet.join(address, secret=SECRET, cluster_id="ab" * 16, ready_timeout=WITHIN_S)
    assert stored_cluster_id(fleet.directory / address) == cluster_id
    with fleet.join(first, secret=SECRET, cluster_id="ab" * 16) as sibling:
        assert f"has the cluster id {cluster_id}" in failure_of(sibling)


def failure_of(replica: tenure.Coordinator) -> str:
    with pytest.raises(tenure.CoordinationError) as caught:
        replica.acquire("work", timeout=0.2)
    return caught.value.detail


def test_replica_with_other_settings_follows_the_group(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    first, second, third = fleet.form()
    fleet.await_ready(wants_five := fleet.start(voters=5))
    static = fleet.start(discover=None, peers=[first, second, third], ready_timeout=WITHIN_S)
    assert fleet.voters() == {first, second, third}
    for address in (wants_five, static):
        eventually(lambda each=address: f"replica.settings_differ node={each}" in caplog.text, WITHIN_S)  # type: ignore[misc]
    fleet.close(first, second)
    assert fleet.voters() == {third, wants_five, static}


def test_replicas_share_one_certificate_for_the_discovered_name(fleet: Fleet, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tls = authority.issue("replica", "localhost")

    def discover() -> list[str]:
        return [address.replace("127.0.0.1", "localhost") for address in fleet.listed]

    first, *others = fleet.form(4, discover=discover, tls=tls)
    fleet.close(first)
    assert fleet.voters() == set(others)
    with tenure.connect(discover=discover, tls=authority.issue("client")) as client:
        assert client.acquire("work", lease_time=0.1) is not None
    with pytest.raises(tenure.errors.AuthenticationError, match="certificate"):
        fleet.start(discover=discover, tls=authority.issue("client"), ready_timeout=4)


def test_client_secret_grants_no_vote(fleet: Fleet) -> None:
    first, *_ = fleet.form(secret={"peer": "the secret of the peers", "client": "the secret of the clients"})
    with pytest.raises(tenure.errors.AuthenticationError, match="different secrets for the role peer"):
        fleet.start(secret="the secret of the clients", ready_timeout=4)
    client = raft_of(fleet.running[first])
    with pytest.raises(tenure.CoordinationError, match="requires the peer secret"):
        client.run(client.request(Operation("offer", (int(Op.OFFER), pack(to_map(Offer()))), nothing), WITHIN_S))


def test_wildcard_listener_advertises_the_listed_address(fleet: Fleet) -> None:
    ports = free_ports(3)
    fleet.listed += [f"127.0.0.2:{port}" for port in ports]
    for port in ports:
        fleet.running[f"0.0.0.0:{port}"] = fleet.join(f"0.0.0.0:{port}", secret=SECRET)
    fleet.await_ready(*fleet.running)
    assert fleet.voters() == set(fleet.listed)


def test_second_group_is_reported(fleet: Fleet, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    other = Fleet(tmp_path / "other")
    try:
        fleet.form()
        fleet.listed += other.form()
        eventually(lambda: any(each.levelname == "CRITICAL" for each in caplog.records), WITHIN_S)
        assert "group.second_group" in caplog.text
    finally:
        other.stop()


@pytest.mark.shows("N27")
def test_drain_timeout_must_let_the_group_shrink(fleet: Fleet) -> None:
    with pytest.raises(tenure.UsageError, match=r"drain_timeout is 7\.9 s, .* needs 8 s to shrink"):
        fleet.start(drain_timeout=7.9)
    fleet.start(drain_timeout=8)


@pytest.mark.parametrize(
    ("host", "settings", "events"),
    [
        ("0.0.0.0", {"secrets": Secrets.of(SECRET)}, []),
        ("127.0.0.1", {"durability": "process"}, ["storage.durability"]),
    ],
)
def test_risky_setting_is_logged(
    host: str, settings: dict[str, Any], events: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    NodeConfig(Address(host, 7101), **settings).log_weaknesses()
    assert [each.message.split()[0] for each in caplog.records if each.name == "tenure.cluster.config"] == events
    assert "hunter2" not in caplog.text
