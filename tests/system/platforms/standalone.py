"""Follows docs/standalone.md, the repairs in docs/runbook/, and the section on Kubernetes in docs/stores.md."""

from __future__ import annotations

import json
import shlex

from bench.report import print_line
from tests.docs.markdown import typed
from tests.system.platforms.images import LEASE_CLIENT
from tests.system.platforms.kubelets import RESTRICT_PODS
from tests.system.platforms.shell import Shell, wait
from tests.system.year.datacenter import Halted

NODES = "tenure-0.tenure:7101,tenure-1.tenure:7101,tenure-2.tenure:7101"
IN_POD = f"kubectl exec tenure-0 -- env TENURE_CONNECT={NODES} TENURE_TIMEOUT=120"
AWAIT_NODES = "kubectl rollout status statefulset/tenure"


def _add_record(shell: Shell, name: str) -> bool:
    """Write a record under a lock, and return whether it is new."""
    program = f"""
import tenure
with tenure.connect(timeout=120) as coordinator:
    with tenure.Lock(coordinator, "check", lease_time=10, wait_time=120):
        print(coordinator.records.get({name!r}) is None)
        coordinator.records.put({name!r}, b"")
"""
    return shell.run(f"{IN_POD} python -c {shlex.quote(program)}").strip() == "True"


def _repair(shell: Shell, commands: str) -> None:
    shell.run(typed("docs/runbook/no-quorum.md", "# command:"))
    running = "kubectl wait pod tenure-0 tenure-1 tenure-2 --for 'jsonpath={.status.phase}=Running'"
    wait(lambda: shell.succeeds(running), "the idle pods run")
    shell.run(typed("docs/runbook/no-quorum.md", "peers=") + "\n" + commands)
    shell.run(typed("docs/runbook/no-quorum.md", "foreground kubectl apply"))
    shell.run(AWAIT_NODES)


def nodes_on_kubernetes(shell: Shell) -> None:
    print_line("deploying the nodes")
    shell.run(RESTRICT_PODS)
    shell.run(typed("docs/security.md", "umask"))
    shell.run(typed("docs/standalone.md", "umask"))
    shell.run(typed("docs/standalone.md", "kubectl create secret"))
    # The API server validates the policy, but this cluster does not enforce it.
    shell.run("kubectl apply -f - <<END\n" + typed("docs/standalone.md", "kind: NetworkPolicy") + "END")
    _add_record(shell, "before-backup")
    shell.run(f"{IN_POD} tenure snapshot save saved; kubectl exec tenure-0 -- cat saved >tenure.backup")
    _add_record(shell, "after-backup")

    print_line("restarting them one at a time")
    shell.run(f"kubectl rollout restart statefulset/tenure; {AWAIT_NODES}")
    if _add_record(shell, "after-backup"):
        raise Halted("the rollout has lost a record")

    print_line("restoring the backup")
    restore = typed("docs/runbook/no-quorum.md", "snapshot restore backup")
    _repair(shell, restore)
    if _add_record(shell, "before-backup") or not _add_record(shell, "after-backup"):
        raise Halted("the group's records are not those of the backup")

    print_line("recovering from one volume")
    recover = typed("docs/runbook/no-quorum.md", "cat survivor")
    _repair(shell, recover + "\n" + restore.replace("for n in 0 1 2", "for n in 1 2"))
    if _add_record(shell, "after-backup"):
        raise Halted("the recovery has lost a record of the surviving volume")


def nodes_under_compose(shell: Shell, network: str) -> None:
    print_line("starting the nodes under Compose")
    shell.variables["COMPOSE_PROJECT_NAME"] = network
    with (shell.directory / "deploy/compose.yaml").open("a") as file:
        file.write(f"networks: {{default: {{name: {network}, external: true}}}}\n")
    shell.run(typed("docs/security.md", "umask"))
    export, up, status = typed("docs/standalone.md", "docker compose").splitlines()
    try:
        # The image has already been built from the same file.
        shell.run(f"{export}\n" + up.replace("--build ", ""))
        wait(lambda: shell.succeeds(f"{export}\n{status}"), "the nodes have a leader")
    finally:
        shell.succeeds("docker compose -f deploy/compose.yaml down --timeout 0 --volumes")


def leases_from_pods(shell: Shell) -> None:
    print_line("using Kubernetes Leases from two pods")
    lock = "lock report --connect kubernetes:// --timeout 60"
    account = "--overrides " + shlex.quote(json.dumps({"spec": {"serviceAccountName": "tenure-leases"}}))
    shell.run("kubectl apply -f deploy/kubernetes/leases-role.yaml")
    shell.run(f"kubectl run stranger --image {LEASE_CLIENT} --command -- tini -- sleep infinity")
    shell.run(f"kubectl run rival --image {LEASE_CLIENT} {account} --command -- tini -- sleep infinity")
    shell.run("kubectl wait pod/stranger pod/rival --for condition=Ready --timeout 5m")
    attempt = f"kubectl exec rival -- tenure {lock} -- echo granted 2>&1 || true"
    if "kind: Role" not in shell.run(attempt.replace("rival", "stranger")):
        raise Halted("a pod with the default account was not told to use the Role")

    shell.run(f"kubectl run holder --image {LEASE_CLIENT} {account} -- {lock} -- sleep infinity")
    holders = "kubectl get leases --output 'jsonpath={..holderIdentity}'"
    wait(lambda: "holder" in shell.run(holders), "`kubectl get leases` shows the holder")
    if "granted" in shell.run(attempt).splitlines():
        raise Halted("two pods held one Lease")
    shell.run("kubectl delete pod holder")
    wait(lambda: "granted" in shell.run(attempt).splitlines(), "the other pod gets the Lease")
