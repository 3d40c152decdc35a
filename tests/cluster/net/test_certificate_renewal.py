"""Tests that changed TLS files are used without a restart, and that a coming expiry is reported."""

from __future__ import annotations

import os
import time
from dataclasses import astuple
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
import trustme

import tenure
from tenure.cluster.net.tls import Credentials, Tls, TlsFailure
from tenure.cluster.platform.env import RealEnv
from tests.cluster.net.support import run, shake_hands
from tests.cluster.support_metrics import MeteredGroup
from tests.health.support import await_problems
from tests.support import eventually
from tests.support.certificates import HOST, Authority, options

pytestmark = pytest.mark.shows("L6")

NAMES = ("tls.crt", "tls.key", "ca.crt")


def mount(directory: Path, files: Tls) -> Tls:
    """Publish the files as Kubernetes does, by swapping a symbolic link to their directory."""
    version = directory / f"..{time.monotonic_ns()}"
    version.mkdir(parents=True)
    for name, source in zip(NAMES, astuple(files), strict=True):
        (version / name).write_bytes(Path(source).read_bytes())
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(version.name)
    os.replace(directory / "..new", directory / "..data")
    return Tls(*(str(directory / name) for name in NAMES))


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


@pytest.mark.quick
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


@pytest.mark.quick
@pytest.mark.usefixtures("no_delay")
def test_relative_paths_survive_a_change_of_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(tmp_path / "node", Authority(tmp_path, "old").issue("node", HOST))
    monkeypatch.chdir(tmp_path / "node")
    node = Credentials(Tls(*NAMES))
    monkeypatch.chdir(tmp_path)
    shake_hands(Credentials(mount(tmp_path / "node", Authority(tmp_path, "new").issue("node", HOST))), node)


@pytest.mark.quick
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
    }


@pytest.mark.quick
def test_only_the_expiry_of_the_own_authority_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(trustme, "DEFAULT_EXPIRY", datetime.now(timezone.utc) + timedelta(days=5))
        old = Authority(tmp_path, "old")
    new, both = Authority(tmp_path, "new"), tmp_path / "both.pem"
    both.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
    status = Credentials(old.issue("client", ends_in=timedelta(days=1), ca=both)).status()
    assert (status["certificate_file"], status["certificate_expiring"]) == (str(both), True)
    assert not Credentials(new.issue("client", ca=both)).status()["certificate_expiring"]


@pytest.mark.quick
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
