"""Tests that changed TLS files are used without a restart, and that a coming expiry is reported."""

from __future__ import annotations

import time
from datetime import datetime, timedelta, timezone
from pathlib import Path
from unittest.mock import ANY

import pytest
import trustme
from cryptography.x509.oid import ExtendedKeyUsageOID

import tenure
from tenure.cluster.net.tls import Credentials, Tls, TlsFailure
from tenure.cluster.platform.env import RealEnv
from tests.cluster.net.support import run, shake_hands
from tests.cluster.support_metrics import MeteredGroup
from tests.health.support import await_problems
from tests.support import eventually
from tests.support.certificates import HOST, NAMES, Authority, mount, options

pytestmark = pytest.mark.shows("L6")


@pytest.fixture
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.tls.RELOAD_INTERVAL_S", 0.0)


@pytest.mark.usefixtures("no_delay")
def test_nodes_and_clients_switch_to_renewed_certificates(tmp_path: Path) -> None:
    # The new certificates have another authority, so that a process that kept the old ones would be locked out.
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    node_files = mount(tmp_path / "node", old.issue("node", HOST, ends_in=timedelta(hours=1)))
    client_files = mount(tmp_path / "client", old.issue("client"))
    group = MeteredGroup(tmp_path)
    for node in group.nodes:
        node.options, node.access = (*node.options, *options(node_files)), {"tls": client_files}

    def metric(name: str) -> list[float]:
        return [samples[name, ""] for samples in group.scrape().values()]

    with group, tenure.connect(group.endpoints, tls=client_files, timeout=20.0) as coordinator:
        lease = coordinator.acquire("job", lease_time=60.0)
        assert lease is not None
        for node in group.nodes:
            eventually(lambda node=node: "tls.expiring" in node.log(), 20.0, "the node warns")  # type: ignore[misc]
        assert metric("certificate_expiring") == [1, 1, 1]
        assert metric("certificate_expiry_timestamp_seconds") == [pytest.approx(time.time() + 3600, abs=120)] * 3
        expiring = await_problems(coordinator, *sorted((node.address, "certificate_expiring") for node in group.nodes))
        assert f"{node_files.cert} that is valid only until" in expiring[0].message

        mount(tmp_path / "node", new.issue("node", HOST))
        mount(tmp_path / "client", new.issue("client"))
        eventually(lambda: metric("certificate_expiring") == [0, 0, 0], 20.0, "the nodes have read the new files")
        await_problems(coordinator)
        group.leader().restart()
        assert lease.release()
        eventually(lambda: all(each.connected for each in coordinator.members.list()), 20.0, "the nodes reconnect")


@pytest.mark.usefixtures("no_delay")
@pytest.mark.parametrize("fault", ["half a certificate", "old key", "no key", "empty authority", "old authority"])
def test_incomplete_renewal_does_no_harm(fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    before, after = old.issue("node", HOST), new.issue("node", HOST)
    files = mount(tmp_path / "node", before)
    node = Credentials(files)
    mount(tmp_path / "node", after)
    path, content = {
        "half a certificate": (files.cert, Path(after.cert).read_bytes()[:300]),
        "old key": (files.key, Path(before.key).read_bytes()),
        "no key": (files.key, None),
        "empty authority": (files.ca, b""),
        "old authority": (files.ca, Path(before.ca).read_bytes()),
    }[fault]
    if content is None:
        Path(path).resolve().unlink()
    else:
        Path(path).write_bytes(content)
    for _ in range(2):
        shake_hands(Credentials(before), node)
    assert caplog.text.count("tls.reload_failed") == 1
    mount(tmp_path / "node", after)
    shake_hands(Credentials(after), node)


@pytest.mark.quick
@pytest.mark.usefixtures("no_delay")
def test_authority_is_replaced_in_three_steps(tmp_path: Path) -> None:
    old, new, both = Authority(tmp_path, "old"), Authority(tmp_path, "new"), tmp_path / "both.pem"
    both.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
    leaked = old.issue("leaked", HOST, ca=both)
    nodes = {name: Credentials(mount(tmp_path / name, old.issue(name, HOST))) for name in "ab"}
    for authority, trusted in ((old, both), (new, both), (new, new.ca)):
        for name in nodes:
            mount(tmp_path / name, authority.issue(name, HOST, ca=trusted))
            shake_hands(nodes["a"], nodes["b"])
            shake_hands(nodes["b"], nodes["a"])
    with pytest.raises(TlsFailure, match="certificate was rejected"):
        shake_hands(Credentials(leaked), nodes["a"])


@pytest.mark.usefixtures("no_delay")
def test_relative_paths_survive_a_change_of_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(tmp_path / "node", Authority(tmp_path, "old").issue("node", HOST))
    monkeypatch.chdir(tmp_path / "node")
    node = Credentials(Tls(*NAMES))
    monkeypatch.chdir(tmp_path)
    shake_hands(Credentials(mount(tmp_path / "node", Authority(tmp_path, "new").issue("node", HOST))), node)


@pytest.mark.parametrize(
    ("age_days", "left_days", "expiring"),
    [(0.7, 0.3, False), (0.95, 0.05, True), (3600, 31, False), (3600, 29, True), (9, -1, True), (1, 20_000, False)],
)
def test_warning_period_depends_on_lifetime(age_days: float, left_days: float, expiring: bool, tmp_path: Path) -> None:
    now, authority, path = datetime.now(timezone.utc), trustme.CA(), tmp_path / "all.pem"
    end = now + timedelta(left_days)
    leaf = authority.issue_cert(HOST, not_before=now - timedelta(age_days), not_after=end)
    leaf.private_key_and_cert_chain_pem.write_to_path(path)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    assert Credentials(Tls(str(path), str(path), str(tmp_path / "ca.pem"))).status() == {
        "certificate_file": str(path),
        "certificate_expires_at": int(end.timestamp()),
        "certificate_expiring": expiring,
        "certificate_problem": "" if left_days > 0 else ANY,
    }


def test_only_the_expiry_of_the_own_authority_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(trustme, "DEFAULT_EXPIRY", datetime.now(timezone.utc) + timedelta(days=5))
        old = Authority(tmp_path, "old")
    new, both = Authority(tmp_path, "new"), tmp_path / "both.pem"
    both.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
    status = Credentials(old.issue("client", ends_in=timedelta(days=1), ca=both)).status()
    assert (status["certificate_file"], status["certificate_expiring"]) == (str(both), True)
    assert not Credentials(new.issue("client", ca=both)).status()["certificate_expiring"]


@pytest.mark.usefixtures("no_delay")
def test_expiry_is_logged_without_new_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.cluster.net.tls.WATCH_INTERVAL_S", 0.01)
    authority = Authority(tmp_path)
    credentials = Credentials(mount(tmp_path / "client", authority.issue("client")))

    async def work(env: RealEnv) -> None:
        credentials.watch(env)
        assert "tls.expiring" not in caplog.text
        mount(tmp_path / "client", authority.issue("client", ends_in=timedelta(hours=1)))
        await env.call_blocking(lambda: eventually(lambda: "tls.expiring" in caplog.text, 10.0, "the warning"))

    run(work)
    assert caplog.text.count("tls.expiring") == 1


@pytest.mark.shows("P19")
def test_intermediate_authority_is_trusted_without_its_root(tmp_path: Path) -> None:
    root = Authority(tmp_path, "root")
    ours = Authority(tmp_path, "ours", root)
    node = Credentials(ours.issue("node", HOST))
    shake_hands(node, node)
    for other in (root, Authority(tmp_path, "another-team", root)):
        stranger = Credentials(other.issue("node", HOST, ca=root.ca))
        for dialer, acceptor in ((stranger, node), (node, stranger)):
            with pytest.raises(TlsFailure, match="certificate was rejected"):
                shake_hands(dialer, acceptor)


def test_retired_certificate_in_the_file_is_not_reported(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    new, old = authority.issue("new", HOST), authority.issue("old", HOST, ends_in=timedelta(days=-1))
    Path(new.cert).write_bytes(Path(new.cert).read_bytes() + Path(old.cert).read_bytes())
    status = Credentials(new, is_node=True).status()
    assert (status["certificate_expiring"], status["certificate_problem"]) == (False, "")


@pytest.mark.parametrize("trusted", ["root", "both"])
def test_expiring_intermediate_is_reported_beside_a_successor_with_its_name(
    trusted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = Authority(tmp_path, "root")
    monkeypatch.setattr(trustme, "random_text", lambda: "same")
    new = Authority(tmp_path, "new", root)
    monkeypatch.setattr(trustme, "DEFAULT_EXPIRY", datetime.now(timezone.utc) + timedelta(days=5))
    old = Authority(tmp_path, "old", root)
    (tmp_path / "both-ca.pem").write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
    for authority in (old, new):
        status = Credentials(authority.issue("node", HOST, ca=tmp_path / f"{trusted}-ca.pem")).status()
        assert status["certificate_expiring"] is (authority is old)


@pytest.mark.shows("P20")
@pytest.mark.usefixtures("no_delay")
@pytest.mark.parametrize("reason", ["allow clientAuth", "allow serverAuth", "not valid for", "has expired", "CA file"])
def test_unusable_certificate_is_explained_and_never_replaces_a_good_one(
    reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = Authority(tmp_path)
    good = ours.issue("good", HOST)
    bad = {
        "allow clientAuth": ours.restrict(ours.issue("server", HOST), ExtendedKeyUsageOID.SERVER_AUTH),
        "allow serverAuth": ours.restrict(ours.issue("client", HOST), ExtendedKeyUsageOID.CLIENT_AUTH),
        "not valid for": ours.issue("elsewhere", "10.9.8.7"),
        "has expired": ours.issue("expired", HOST, ends_in=timedelta(days=-1)),
        "CA file": Authority(tmp_path, "other").issue("node", HOST, ca=ours.ca),
    }[reason]
    running = Credentials(mount(tmp_path / "node", good), is_node=True)
    restarted = Credentials(mount(tmp_path / "node", bad), is_node=True)
    running.own_host = restarted.own_host = HOST
    assert reason in restarted.problem()
    shake_hands(running, running)
    assert not running.status()["certificate_problem"]
    monkeypatch.setattr("tenure.cluster.net.tls.RELOAD_PATIENCE_S", 0.0)
    assert reason in running.status()["certificate_problem"]
    mount(tmp_path / "node", good)
    assert [each.status()["certificate_problem"] for each in (running, restarted)] == ["", ""]
