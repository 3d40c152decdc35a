"""etcd as the store, against a real server."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trustme

import tenure
from tenure.errors import AuthenticationError
from tests.cli.support_cli import start
from tests.cli.support_cli import tenure as command
from tests.stores.support_clocks import Machine, check_one_holder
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
        etcd.enable_authentication()
        yield etcd


class TestEtcd(ServerContract):
    pass


def test_next_host_is_used_when_one_is_down_or_hangs(server: Etcd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = ",".join(f"127.0.0.1:{port}" for port in (free_ports(1)[0], silent.getsockname()[1], server.port))

        def use() -> None:
            with tenure.connect(f"etcd://shop:{PASSWORD}@{hosts}", timeout=3) as coordinator:
                assert coordinator.records.put("key", b"")

        despite_timeouts(use)


@pytest.mark.usefixtures("server")
def test_tls_and_reauthentication_after_restart() -> None:
    with Etcd(tls=True).running() as etcd:
        etcd.enable_authentication()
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


@pytest.mark.shows("V12")
def test_one_holder_with_a_member_on_a_machine_whose_clock_is_ahead(server: Etcd, tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.hosting(server.address) as address, tenure.connect(server.url, namespace="ahead") as coordinator:
        check_one_holder(coordinator, partial(machine.gets_lease, f"etcd://shop:{PASSWORD}@{address}?namespace=ahead"))


@pytest.mark.shows("V21")
@pytest.mark.usefixtures("server")
def test_user_works_before_and_after_authentication_is_enabled() -> None:
    with (
        Etcd().running() as etcd,
        tenure.connect(etcd.url.replace("//", f"//shop:{PASSWORD}@"), timeout=30) as coordinator,
    ):
        take_and_release(coordinator)
        etcd.enable_authentication()
        take_and_release(coordinator)
        assert "password" in connection_error(f"etcd://127.0.0.1:{etcd.port}", AuthenticationError)
        etcd.execute("auth/disable", {})
        take_and_release(coordinator)


@pytest.mark.shows("V21")
@pytest.mark.usefixtures("server")
def test_client_certificate_must_not_have_a_common_name(tmp_path: Path) -> None:
    with Etcd(tls=True).running() as etcd:
        etcd.enable_authentication()
        etcd.stop()
        authority = trustme.CA()
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        urls = {}
        for common_name in ("shop", None):
            # The gateway presents the server's certificate to the server, so this one is made the same way.
            file = tmp_path / f"{common_name}.pem"
            authority.issue_cert("127.0.0.1", common_name=common_name).private_key_and_cert_chain_pem.write_to_path(
                file
            )
            query = f"cacert={tmp_path}/ca.pem&cert={file}&key={file}"
            urls[common_name] = f"{etcd.url.replace('etcd:', 'etcd+https:')}?{query}"
        etcd.command += [f"--cert-file={file}", f"--key-file={file}", f"--trusted-ca-file={tmp_path}/ca.pem"]
        etcd.command += ["--client-cert-auth"]
        etcd.launch()
        with tenure.connect(urls[None], timeout=30) as coordinator:
            take_and_release(coordinator)
        assert "without a common name" in connection_error(urls["shop"], AuthenticationError)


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


@pytest.mark.shows("V12", "V18")
def test_cron_job_resumes_within_the_margin_after_its_machine_has_died(server: Etcd, tmp_path: Path) -> None:
    lock = ["lock", "minutely", "--connect", server.url, "--lease-time", "2"]

    def has_leader() -> bool:
        # A process that has watched the lease is not subject to the margin.
        with tenure.connect(server.url, timeout=30) as coordinator:
            return coordinator.state("minutely").leader is not None

    with start([*lock, "--", "sleep", "60"], tmp_path) as dying:
        eventually(has_leader, 30, "the lock is held")
        dying.kill()
    eventually(lambda: not has_leader(), 30, "the lease has expired")
    assert "stopped renewing" in command([*lock, "--", "true"], tmp_path).stderr
    assert command([*lock, "--cron", "--", "echo", "resumed"], tmp_path).stdout == "resumed\n"
