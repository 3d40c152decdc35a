"""Kubernetes Leases as the store, against a real API server. tenure's account has only the Role that tenure prints."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]

import tenure
from tenure.errors import AuthenticationError
from tenure.stores import Document, lookup
from tests.stores.support_accounts import check_leases_and_jobs, printed_setup
from tests.stores.support_clocks import Machine, check_one_holder
from tests.stores.support_etcd import Etcd
from tests.stores.support_providers import PASSWORD, ServerContract, certificates, connection_error, http
from tests.stores.support_servers import Server
from tests.support import eventually
from tests.support.project_files import ROOT
from tests.support.required import needs


class ApiServer(Server):
    patience_s = 60.0

    def __init__(self, etcd: Etcd) -> None:
        super().__init__()
        self.authority = certificates(self.home)
        Path(self.home, "tokens").write_text("admin,admin,1,system:masters\n")
        self.url = f"kubernetes://?kubeconfig={self.home}/config"
        self.token = ""
        # Less frequent garbage collection makes the server start faster.
        self.command = f"""env GOGC=400 kube-apiserver --bind-address 127.0.0.1 --secure-port {self.port}
            --etcd-servers {etcd.address} --tls-cert-file server.pem --tls-private-key-file server.pem
            --token-auth-file tokens --authorization-mode RBAC --advertise-address 192.0.2.1
            --endpoint-reconciler-type none --watch-cache=false --service-account-issuer test
            --service-account-key-file server.pem --service-account-signing-key-file server.pem""".split()

    def execute(self, *words: Any) -> Any:
        path, body = (*words, None)[:2] if words else ("/readyz", None)
        return http(
            "POST" if body else "GET", f"https://127.0.0.1:{self.port}{path}", body, self.authority, "Bearer admin"
        )

    def apply(self, manifest: str) -> None:
        """Create the missing objects, as ``kubectl apply`` does in a context whose namespace is ``shop``."""
        for each in yaml.safe_load_all(manifest):
            group = "api/v1" if each["apiVersion"] == "v1" else f"apis/{each['apiVersion']}"
            path = f"/{group}/namespaces/{each['metadata'].get('namespace', 'shop')}/{each['kind'].lower()}s"
            if each["metadata"]["name"] not in [item["metadata"]["name"] for item in self.execute(path)["items"]]:
                self.execute(path, each)

    def kubeconfig(self, path: Path, token: str) -> str:
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": self.authority}
        contexts = [
            {"name": name, "context": {"cluster": "c", "user": "u", "namespace": name}} for name in ("shop", "default")
        ]
        users = [{"name": "u", "user": {"token": token}}]
        path.write_text(
            json.dumps(
                {
                    "clusters": [{"name": "c", "cluster": cluster}],
                    "users": users,
                    "contexts": contexts,
                    "current-context": "shop",
                }
            )
        )
        return f"kubernetes://?kubeconfig={path}"


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    needs("kubernetes", "kubernetes", "kube-apiserver", "etcd")
    with Etcd().running() as etcd, ApiServer(etcd).running() as api:
        api.execute("/api/v1/namespaces", {"metadata": {"name": "shop"}})
        api.apply(printed_setup("kubernetes://"))
        issued = api.execute("/api/v1/namespaces/shop/serviceaccounts/tenure-leases/token", {"spec": {}})
        api.token = issued["status"]["token"]
        api.kubeconfig(Path(api.home, "config"), api.token)
        yield api


class TestKubernetes(ServerContract):
    pass


def test_pod_uses_its_service_account_and_kubectl_shows_the_holder(
    server: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in {
        "token": server.token,
        "namespace": "shop",
        "ca.crt": Path(server.authority).read_text(),
    }.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr("tenure.stores.providers.kubernetes.SERVICE_ACCOUNT", str(tmp_path))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "absent"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert "set KUBECONFIG" in connection_error("kubernetes://", tenure.UsageError)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    with tenure.connect("kubernetes://", namespace="pod") as coordinator:
        lease = coordinator.acquire("Nightly_Report")
        assert lease is not None
        found = server.execute(
            "/apis/coordination.k8s.io/v1/namespaces/shop/leases?labelSelector=tenure/namespace=pod,tenure/kind=n"
        )
        (item,) = found["items"]
        assert item["metadata"]["name"].startswith("tenure-n-nightly-report-")
        assert item["spec"]["holderIdentity"] == lease.node_id
        lease.release()


@pytest.mark.shows("V15")
def test_printed_manifest_binds_the_pods_account_in_a_namespace_of_its_own(server: ApiServer) -> None:
    url = server.url.replace("://", "://leases")
    manifest = printed_setup(url)
    assert manifest in connection_error(url, tenure.UsageError)
    assert "kubectl create namespace leases" in manifest
    server.execute("/api/v1/namespaces", {"metadata": {"name": "leases"}})
    server.apply(manifest)
    path = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
    wanted = {"namespace": "leases", "group": "coordination.k8s.io", "resource": "leases", "verb": "get"}
    review = {"spec": {"user": "system:serviceaccount:shop:tenure-leases", "resourceAttributes": wanted}}
    eventually(lambda: server.execute(path, review)["status"]["allowed"], 20, "the binding has taken effect")
    check_leases_and_jobs(url, runs=3)


@pytest.mark.shows("V15")
def test_manifest_has_a_placeholder_if_the_pods_namespace_is_unknown(server: ApiServer, tmp_path: Path) -> None:
    manifest = printed_setup(f"kubernetes://other?kubeconfig={tmp_path}/absent")
    with pytest.raises(OSError, match="NAMESPACE_OF_YOUR_PODS"):
        server.apply(manifest)


@pytest.mark.shows("V12")
def test_one_holder_with_an_api_server_on_a_machine_whose_clock_is_ahead(server: ApiServer, tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    address = f"https://127.0.0.1:{server.port}"
    with machine.hosting(address, server.authority) as ahead, tenure.connect(server.url, namespace="ahead") as one:
        url = server.kubeconfig(config := tmp_path / "config", server.token)
        config.write_text(config.read_text().replace(address, f"http://{ahead}"))
        check_one_holder(one, partial(machine.gets_lease, f"{url}&namespace=ahead"))


def test_permission_error_shows_required_role(server: ApiServer) -> None:
    shipped = (ROOT / "deploy/kubernetes/leases-role.yaml").read_text()
    assert shipped.strip() in connection_error(f"{server.url}&context=default", tenure.UsageError)
    assert "forbidden" in connection_error(server.url.replace("://", "://default"), tenure.UsageError)


@pytest.mark.parametrize("ready", [False, True], ids=["still-starting", "ready-meanwhile"])
def test_rejection_by_starting_server_is_retryable(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch, ready: bool
) -> None:
    from tenure.stores.providers._http import HttpServers, Reply

    refusals = [Reply(403, {"message": "forbidden"}, "")] * (1 if ready else 2)
    original = HttpServers.request
    monkeypatch.setattr(HttpServers, "request", lambda *args: refusals.pop() if refusals else original(*args))
    with contextlib.closing(lookup.find(server.url).store()) as store:
        if not ready:
            with pytest.raises(tenure.Unavailable, match="not ready"):
                store.open(10.0)
        store.open(10.0)


def test_connecting_during_restart_is_not_a_usage_error(server: ApiServer) -> None:
    def opens() -> bool:
        with contextlib.closing(lookup.find(server.url).store()) as store:
            try:
                store.open(10.0)
            except (tenure.UsageError, AuthenticationError):
                raise
            except Exception:
                return False
        return True

    for _ in range(3):
        server.stop()
        with ThreadPoolExecutor(4) as threads:
            clients = [threads.submit(eventually, opens, 60.0, "the store opens") for _ in range(4)]
            server.start()
        for client in clients:
            client.result()


def test_wrong_token_and_broken_kubeconfig_are_reported_without_the_token(server: ApiServer, tmp_path: Path) -> None:
    url = server.kubeconfig(tmp_path / "config", PASSWORD)
    assert "401" in connection_error(url, AuthenticationError)
    (tmp_path / "config").write_text(f"token: [{PASSWORD}")
    assert "no cluster is configured" in connection_error(url, tenure.UsageError)


@pytest.mark.shows("V46")
def test_scan_for_controls_fetches_no_runs(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def request(*arguments: Any) -> Any:
        reply = real_request(*arguments)
        fetched.append(len(reply.body["items"]))
        return reply

    fetched: list[int] = []
    store: Any = lookup.find(server.url, "labels").store()
    with contextlib.closing(store):
        store.open(10.0)
        for key in ("r/job/control/a", "r/job/run/a/1", "r/job/run/a/2"):
            store.swap(key, None, Document("1", b"{}"), 10.0)
        real_request = store._request
        monkeypatch.setattr(store, "_request", request)
        found = [
            len(store.scan(prefix, None, 10.0)[0]) for prefix in ("r/job/control/", "r/job/r", "r/job/run/a/1", "")
        ]
    assert (found, fetched[0]) == ([1, 2, 1, 3], 1)
