"""Runs the ``kubectl`` commands from the docs against a real API server, without any containers."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, needs, the_one_of
from tests.support import eventually
from tests.support.project_files import ROOT

ETCD = (
    "etcd --listen-client-urls http://127.0.0.1:7102 --advertise-client-urls http://127.0.0.1:7102 "
    "--listen-peer-urls http://127.0.0.1:7103"
)
SERVER = (
    "kube-apiserver --bind-address 127.0.0.1 --secure-port 7101 --etcd-servers http://127.0.0.1:7102 --cert-dir . "
    "--advertise-address 192.0.2.1 --token-auth-file tokens --disable-admission-plugins ServiceAccount "
    "--watch-cache=false --service-account-issuer test --service-account-key-file key "
    "--service-account-signing-key-file key"
)
CONTROLLERS = (
    "kube-controller-manager --kubeconfig config --secure-port 0 --leader-elect=false "
    "--controllers statefulset,deployment,replicaset,endpointslice,disruption,garbagecollector"
)
CONFIG = """
clusters: [{name: test, cluster: {server: "https://127.0.0.1:7101", certificate-authority: apiserver.crt}}]
users: [{name: test, user: {token: secret}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
"""
READY = json.dumps({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}})


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    needs("kube-apiserver", "kube-controller-manager", "kubectl", "etcd", "openssl", "curl")
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    # GOGC reduces garbage collection, which makes these Go programs start faster.
    with Reader(tmp_path, KUBECONFIG=str(tmp_path / "config"), HOME=str(tmp_path), GOGC="400") as reader:
        reader.save("config", CONFIG)
        reader.save("tokens", "secret,test,1,system:masters")
        reader.run("openssl ecparam -name prime256v1 -genkey -noout -out key")
        reader.start(ETCD)
        reader.start(SERVER)
        reader.run(
            "curl -fsSk --retry 50 --retry-delay 1 --retry-all-errors --oauth2-bearer secret https://127.0.0.1:7101/readyz"
        )
        reader.start(CONTROLLERS)
        reader.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        yield reader


def get(reader: Reader, what: str) -> Any:
    return json.loads(reader.run(f"kubectl get {what} --output json"))


def pods(reader: Reader) -> Any:
    reader.run("kubectl wait statefulset/tenure --for 'jsonpath={.status.replicas}=3'")
    return get(reader, "pods")["items"]


def test_kubectl_commands_deploy_repair_and_apply_network_policy(reader: Reader) -> None:
    reader.run(typed("docs/security.md", "umask"))
    rollout = the_one_of([reader.start(typed("docs/deployment.md", "kubectl create secret"))], "Waiting for")
    pod, _, _ = pods(reader)
    # There is no kubelet, so mark the pods as ready by hand.
    reader.run(f"kubectl patch pods tenure-0 tenure-1 tenure-2 --subresource status --patch '{READY}'")
    assert rollout.process.wait(30) == 0
    (mounted,) = (volume["secret"]["secretName"] for volume in pod["spec"]["volumes"] if "secret" in volume)
    secrets = {each["metadata"]["name"]: list(each["data"]) for each in get(reader, "secrets")["items"]}
    assert secrets == {mounted: ["node.secrets"], "tenure-clients": ["client.secrets"]}

    claims = get(reader, "persistentvolumeclaims")["items"]
    assert len(claims) == 3
    reader.run(typed("docs/deployment.md", "# command:"))
    assert [each["spec"]["containers"][0].get("command") for each in pods(reader)] == [
        ["sh", "-c", "sleep infinity"]
    ] * 3
    reader.run(typed("docs/deployment.md", "foreground kubectl apply"))
    assert [each["spec"]["containers"] for each in pods(reader)] == [pod["spec"]["containers"]] * 3
    assert get(reader, "persistentvolumeclaims")["items"] == claims

    (reader.directory / "policy.yaml").write_text(typed("docs/deployment.md", "kind: NetworkPolicy"))
    policy = json.loads(reader.run("kubectl apply -f policy.yaml --output json"))["spec"]
    (rule,) = policy["ingress"]
    assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert {"podSelector": policy["podSelector"]} in rule["from"]
    assert rule["ports"] == [{"port": pod["spec"]["containers"][0]["ports"][0]["containerPort"], "protocol": "TCP"}]


def test_embedded_manifests_publish_unready_pods_and_replace_one_at_a_time(reader: Reader) -> None:
    def names(count: int) -> list[str]:
        eventually(lambda: len(get(reader, "pods")["items"]) == count, 30, f"there are {count} pods")
        return [pod["metadata"]["name"] for pod in get(reader, "pods")["items"]]

    def create(**fields: Any) -> None:
        reader.run(f"echo '{json.dumps({'apiVersion': 'v1', **fields})}' | kubectl create -f -")

    def published(service: str) -> int:
        slices = get(reader, f"endpointslices --selector kubernetes.io/service-name={service}")["items"]
        return sum(endpoint["conditions"]["ready"] for each in slices for endpoint in each["endpoints"] or ())

    reader.run("cp deploy/embedded/*.yaml .\n" + typed("docs/guide.md", "docker build"))
    install = typed("docs/guide.md", "kubectl apply")
    reader.run(install.replace("deployment.yaml", "statefulset.yaml"))
    assert names(3) == ["shop-0", "shop-1", "shop-2"]
    assert len(get(reader, "persistentvolumeclaims")["items"]) == 3
    pod = get(reader, "pod shop-0")["spec"]
    variables = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    assert variables["TENURE_ADVERTISE"] == f"$(POD_NAME).{pod['subdomain']}:7101"
    assert variables["TENURE_DISCOVER"] == f"{pod['subdomain']}:7101"
    assert get(reader, f"service {pod['subdomain']}")["spec"]["clusterIP"] == "None"
    (secret,) = (volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume)
    assert list(get(reader, f"secret {secret}")["data"]) == [Path(variables["TENURE_SECRET_FILE"]).name]
    (password,) = (each for each in pod["containers"][0]["env"] if each["name"] == "SHOP_PASSWORD")
    source = password["valueFrom"]["secretKeyRef"]
    assert list(get(reader, f"secret {source['name']}")["data"]) == [source["key"]]
    reader.run("kubectl delete statefulset shop --cascade=foreground")

    reader.run(install.splitlines()[-1])
    old = names(3)
    # There is no scheduler, and a Service lists only pods that are bound to a node.
    create(kind="Node", metadata={"name": "machine"})
    for number, name in enumerate(old, 1):
        create(kind="Binding", metadata={"name": name}, target={"name": "machine"})
        address = json.dumps({"status": {"podIP": f"192.0.2.{number}", "podIPs": [{"ip": f"192.0.2.{number}"}]}})
        reader.run(f"kubectl patch pod {name} --subresource status --patch '{address}'")
    eventually(lambda: published("shop") == 3, 30, "discovery lists the pods before they are ready")
    assert published("shop-web") == 0
    reader.run(f"kubectl patch pods {' '.join(old)} --subresource status --patch '{READY}'")
    reader.run("kubectl wait poddisruptionbudget/shop --for 'jsonpath={.status.disruptionsAllowed}=1'")
    eventually(lambda: published("shop-web") == 3, 30, "ready pods get web requests")

    reader.run(typed("docs/guide.md", "kubectl set image"))
    (new,) = set(names(4)) - set(old)
    reader.run("kubectl wait deployment/shop --for 'jsonpath={.status.updatedReplicas}=1'")
    assert set(names(4)) == {*old, new}

    reader.run(typed("docs/guide.md", "kubectl scale"))
    reader.run(typed("docs/guide.md", "cat shop.secret; }"))
    reader.run(typed("docs/guide.md", "kubectl rollout restart"))
    assert len(b64decode(get(reader, "secret shop")["data"]["shop.secret"]).split()) == 2
