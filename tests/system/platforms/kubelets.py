"""A Kubernetes cluster whose control plane and three machines are Docker containers. ``cluster/`` has their scripts."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.system.platforms.shell import CPU_SHARES, Shell, cgroup_parent, wait

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "coredns")
VOLUMES = [f"/var/volumes/{number}" for number in range(5)]
# Only what a machine needs to run containers. --privileged fails on a host that lacks any one capability.
MACHINE_OPTIONS = (
    "--cap-add SYS_ADMIN --cap-add SYS_PTRACE --cgroupns private --security-opt apparmor=unconfined "
    "--security-opt seccomp=unconfined --security-opt systempaths=unconfined"
)
RESTRICT_PODS = "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted"
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def _volume(machine: str, path: str) -> dict[str, object]:
    place = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"{machine}-{Path(path).name}"},
        "spec": {
            "storageClassName": "local",
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [place]}]}},
        },
    }


def _start(shell: Shell, network: str, name: str, options: str, script: str) -> None:
    mounts = {Path(shutil.which(each) or each).resolve(): f"/usr/local/bin/{each}" for each in PROGRAMS}
    mounts[shell.directory / "kubernetes"] = "/cluster"
    volumes = shlex.join(f"--volume={source}:{target}:ro" for source, target in mounts.items())
    # GOGC reduces garbage collection, which saves the Go programs much of their time.
    shell.run(
        f"docker run --detach --init --name {name} --hostname {name} --network {network} --cap-add NET_ADMIN "
        f"--env SUBNET --env GOGC=400 --tmpfs /run:exec --volume /var {volumes} {options} "
        f"--cgroup-parent={cgroup_parent(shell)} --cpu-shares {CPU_SHARES} tenure-test-machine:1 sh /cluster/{script}"
    )


def _prepare(shell: Shell, machine: str) -> None:
    shell.run(f"docker exec {machine} mkdir -p {' '.join(VOLUMES)}")
    wait(lambda: shell.succeeds(f"docker exec {machine} ctr version"), f"containerd runs on {machine}")
    shell.run(f"docker exec {machine} ctr --namespace k8s.io images import /cluster/images.tar")


@contextmanager
def cluster(shell: Shell, network: str, subnet: str, dns_ttl_s: int) -> Iterator[list[str]]:
    """Start a cluster with ``images.tar``, and point the shell's ``kubectl`` at it. Provides the machines' names."""
    files = shell.directory / "kubernetes"
    shutil.copytree(Path(__file__).parent / "cluster", files)
    shutil.move(shell.directory / "images.tar", files)
    shell.variables |= {"SUBNET": subnet, "KUBECONFIG": f"{files}/kubeconfig", "KUBECACHEDIR": f"{files}/cache"}
    shell.run("sh kubernetes/credentials.sh")
    control = f"{network}-control"
    machines = [f"{network}-machine-{number}" for number in (1, 2, 3)]
    try:
        _start(shell, network, control, f"--ip {subnet}.0.2 --env DNS_TTL={dns_ttl_s}", "control.sh")
        for number, machine in enumerate(machines, 1):
            _start(shell, network, machine, f"--ip {subnet}.0.1{number} {MACHINE_OPTIONS}", f"machine.sh {number}")
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(_prepare, shell), machines))
        (files / "images.tar").unlink()
        ready = f"kubectl wait --for condition=Ready node {' '.join(machines)}; kubectl get serviceaccount default"
        wait(lambda: shell.succeeds(ready), "the cluster is ready")
        storage = [STORAGE_CLASS, *(_volume(machine, path) for machine in machines for path in VOLUMES)]
        (files / "storage.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": storage}))
        shell.run("kubectl create -f kubernetes/storage.json")
        yield machines
    finally:
        shell.succeeds("kubectl get --request-timeout 10s pods,events --output wide")
        shell.succeeds(f"docker rm --force --volumes {control} {' '.join(machines)}")
