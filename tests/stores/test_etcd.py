"""etcd as the store, against a real server."""

from __future__ import annotations

import base64
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure.errors import AuthenticationError
from tests.stores.support_etcd import Etcd
from tests.stores.support_kills import check_leader_failover
from tests.stores.support_providers import PASSWORD, ServerContract, connection_error, take_and_release
from tests.stores.support_servers import running_together
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.real_time import despite_timeouts
from tests.support.required import needs


@pytest.fixture(scope="module")
def server() -> Iterator[Etcd]:
    needs("etcd", "urllib3", "etcd")
    with Etcd().running() as etcd:
        yield etcd


class TestEtcd(ServerContract):
    pass


def test_next_host_is_used_when_one_is_down_or_hangs(server: Etcd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = ",".join(f"127.0.0.1:{port}" for port in (free_ports(1)[0], silent.getsockname()[1], server.port))

        def use() -> None:
            with tenure.connect(f"etcd://{hosts}", timeout=3) as coordinator:
                assert coordinator.records.put("key", b"")

        despite_timeouts(use)


@pytest.mark.usefixtures("server")
def test_tls_and_reauthentication_after_restart() -> None:
    with Etcd(tls=True).running() as etcd:
        for name in ("root", "shop"):
            etcd.execute("auth/user/add", {"name": name, "password": PASSWORD})
            etcd.execute("auth/role/add", {"name": name})
            etcd.execute("auth/user/grant", {"user": name, "role": name})
        first, last = (base64.b64encode(key).decode() for key in (b"/tenure/", b"/tenure0"))
        etcd.execute(
            "auth/role/grant", {"name": "shop", "perm": {"permType": "READWRITE", "key": first, "range_end": last}}
        )
        etcd.execute("auth/enable", {})
        url = f"etcd+https://shop:{PASSWORD}@127.0.0.1:{etcd.port}"
        trusted = f"?cacert={etcd.authority}"
        eventually(lambda: "CERTIFICATE_VERIFY_FAILED" in connection_error(url, tenure.CoordinationError, 1.0), 30)
        assert "password" in connection_error(url.replace(PASSWORD, PASSWORD * 2) + trusted, AuthenticationError)
        assert "readwrite /other/" in connection_error(f"{url}/other{trusted}", tenure.UsageError)
        with tenure.connect(url + trusted, timeout=30) as coordinator:
            take_and_release(coordinator)
            etcd.restart()
            take_and_release(coordinator)


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("etcd://", "has no host"),
        ("etcd+tsl://127.0.0.1", "+https"),
        ("etcd://127.0.0.1?cacert=ca.crt", "+https"),
        ("etcd://127.0.0.1?ca=ca.crt", "cacert"),
        (f"etcd://shop:{PASSWORD}/x@127.0.0.1", "percent-encode"),
    ],
)
def test_invalid_url_error_has_hint(url: str, advice: str) -> None:
    assert advice in connection_error(url, tenure.UsageError)


def test_compaction_and_defragmentation_keep_a_lease(server: Etcd) -> None:
    with tenure.connect(server.url, namespace="maintenance") as coordinator:
        lease = coordinator.acquire("job", lease_time=60)
        assert lease is not None
        revision = server.execute("maintenance/status", {})["header"]["revision"]
        server.execute("kv/compaction", {"revision": revision, "physical": True})
        server.execute("maintenance/defragment", {})
        assert (coordinator.ready(), lease.release()) == (True, True)


def test_cluster_of_three_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    def leads(member: Etcd) -> bool:
        status = member.execute("maintenance/status", {})
        return bool(status["leader"] == status["header"]["member_id"])

    needs("etcd", "urllib3", "etcd")
    members = [Etcd() for _ in range(3)]
    peers = ",".join(f"{each.port}={each.peer}" for each in members)
    for each in members:
        each.command += [f"--name={each.port}", f"--initial-advertise-peer-urls={each.peer}"]
        each.command += [f"--initial-cluster={peers}", "--election-timeout=1000"]
    with running_together(members):
        check_leader_failover(members, leads, "etcd://{}".format, tmp_path)
