"""The guide's service on each platform, operated with the commands that the guide prints."""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from tests.docs.markdown import typed
from tests.system.platforms.images import RELEASES
from tests.system.platforms.kubelets import RESTRICT_PODS
from tests.system.platforms.shell import CPU_SHARES, Shell, cgroup_parent, wait
from tests.system.year.datacenter import Halted


@dataclass(frozen=True)
class Replica:
    """A pod or a container. ``machine`` names the Docker container that a crash of its machine stops."""

    name: str
    address: str
    machine: str
    is_serving: bool


class Service(ABC):
    """The shell's directory is the reader's copy of the example.

    Attributes:
        wanted: the number of replicas that the platform has been asked for.
        retries_connections: whether the guide asks for a proxy that tries another replica if one refuses.
    """

    retries_connections = False

    def __init__(self, shell: Shell, releases: Sequence[str]) -> None:
        self.shell = shell
        self.wanted = 3
        self._image, self._other_image = releases

    @abstractmethod
    def adapt(self, commands: str) -> str:
        """Change the guide's commands for the StatefulSet as the guide says."""

    @abstractmethod
    def replicas(self) -> list[Replica]: ...

    @abstractmethod
    def install(self) -> None: ...

    @abstractmethod
    def release(self) -> None:
        """Roll out the other image."""

    @abstractmethod
    def roll_back(self) -> None:
        """Begin a release, and withdraw it."""

    @abstractmethod
    def roll_out_secrets(self) -> None:
        """Replace all replicas with ones that have the current ``shop.secret``."""

    @abstractmethod
    def swap_secret(self) -> None:
        """Try to roll out a new secret in one step, and check that the old replicas stay."""

    @abstractmethod
    def scale(self, number: int) -> None: ...

    @abstractmethod
    def evict(self, replica: Replica) -> None: ...

    @abstractmethod
    def crash(self, machines: Sequence[str]) -> None: ...

    @abstractmethod
    def destroy(self, replicas: Sequence[Replica]) -> None:
        """Delete crashed replicas with their disks."""

    @abstractmethod
    def replace_destroyed(self) -> None: ...

    def run(self, commands: str) -> str:
        return self.shell.run(self.adapt(commands))

    def _create_secrets(self) -> None:
        # The block's other commands build the images.
        self.shell.run(typed("docs/raft-group.md", "docker build").splitlines()[-1])

    def _switch_image(self) -> None:
        self._image, self._other_image = self._other_image, self._image


class Kubernetes(Service):
    def __init__(self, shell: Shell, kind: str, machines: list[str]) -> None:
        super().__init__(shell, RELEASES)
        self.kind = kind
        self.machines = machines

    def adapt(self, commands: str) -> str:
        return commands.replace("statefulset", self.kind)

    def replicas(self) -> list[Replica]:
        pods = json.loads(self.shell.run("kubectl get --raw /api/v1/namespaces/default/pods", logged=False))
        found = []
        for pod in pods["items"]:
            conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
            is_serving = conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
            address, machine = pod["status"].get("podIP", ""), pod["spec"].get("nodeName", "")
            found.append(Replica(pod["metadata"]["name"], address, machine, is_serving and bool(address)))
        return found

    def install(self) -> None:
        self._create_secrets()
        self.run(RESTRICT_PODS)
        self.run(typed("docs/raft-group.md", "kubectl apply"))
        if self.kind == "statefulset":
            self.run(typed("docs/raft-group.md", "kubectl create configmap"))

    def release(self) -> None:
        self._set_other_image()
        self._switch_image()
        self._await_rollout()

    def roll_back(self) -> None:
        old = {each.address for each in self.replicas()}
        self._set_other_image()
        wait(lambda: {each.address for each in self.replicas()} - old - {""}, "a new pod starts")
        self.run("kubectl rollout undo statefulset/shop")
        self._await_rollout()

    def roll_out_secrets(self) -> None:
        self.run(typed("docs/security.md", "kubectl rollout restart"))

    def swap_secret(self) -> None:
        self.run("mv shop.secret kept.secret; openssl rand -hex 32 > shop.secret")
        replace, restart, _ = typed("docs/security.md", "kubectl rollout restart").splitlines()
        self.run(f"{replace}\n{restart}")
        logs = "kubectl logs --selector app=shop --tail=-1 || true"
        wait(lambda: "different secrets" in self.run(logs), "a replica says that the secrets differ")
        self.run(f"mv kept.secret shop.secret\n{replace}\nkubectl rollout undo statefulset/shop")
        for replica in self.replicas():
            if not replica.is_serving:
                self.run(f"kubectl delete pod {replica.name} --ignore-not-found")
        self._await_rollout()

    def scale(self, number: int) -> None:
        self.wanted = number
        self.run(typed("docs/raft-group.md", "kubectl scale").replace("=5", f"={number}"))

    def evict(self, replica: Replica) -> None:
        self.run(f"kubectl delete pod {replica.name}")

    def drain(self, machine: str) -> None:
        self.run(f"MACHINE={machine}\n" + typed("docs/raft-group.md", "kubectl drain"))

    def crash(self, machines: Sequence[str]) -> None:
        # The network goes first, because a machine that loses power does not close its connections.
        for machine in machines:
            self.run(f"docker exec {machine} ip link set eth0 down")
        self.run(f"docker kill {' '.join(machines)}")

    def destroy(self, replicas: Sequence[Replica]) -> None:
        for replica in replicas:
            self.run(f"kubectl delete persistentvolumeclaim data-{replica.name} --wait=false --ignore-not-found")
            self.run(f"kubectl delete pod {replica.name} --force")

    def replace_destroyed(self) -> None:
        self.run(f"docker start {' '.join(self.machines)}")

    def _set_other_image(self) -> None:
        self.run(typed("docs/raft-group.md", "kubectl set image").replace(RELEASES[1], self._other_image))

    def _await_rollout(self) -> None:
        self.run("kubectl rollout status statefulset/shop")


class Compose(Service):
    """There is only one machine, so a crash or a freeze hits a single container."""

    retries_connections = True

    def __init__(self, shell: Shell, network: str, releases: Sequence[str]) -> None:
        super().__init__(shell, releases)
        self._project = shell.variables["COMPOSE_PROJECT_NAME"] = network
        override = {
            "networks": {"default": {"name": network, "external": True}},
            "services": {"shop": {"cgroup_parent": cgroup_parent(shell), "cpu_shares": CPU_SHARES}},
        }
        (shell.directory / "compose.override.yaml").write_text(json.dumps(override))
        self._export, self._up = typed("docs/raft-group.md", "export SHOP_SECRET").splitlines()

    def adapt(self, commands: str) -> str:
        return f"{self._export}\n" + commands.replace("kubectl exec statefulset/shop --", "docker compose exec shop")

    def replicas(self) -> list[Replica]:
        # A container can disappear between the two commands.
        listed = f"docker ps --all --quiet --filter label=com.docker.compose.project={self._project}"
        found = []
        for container in json.loads(self.shell.run(f"docker inspect $({listed}) || true", logged=False) or "[]"):
            name = container["Name"].lstrip("/")
            address = container["NetworkSettings"]["Networks"].get(self._project, {}).get("IPAddress", "")
            is_healthy = container["State"].get("Health", {}).get("Status") == "healthy"
            found.append(Replica(name, address, name, is_healthy and bool(address)))
        return found

    def install(self) -> None:
        self._create_secrets()
        self._write_image()
        self.run(self._up)
        self.run(typed("docs/raft-group.md", ">> .env"))

    def release(self) -> None:
        self._switch_image()
        self._write_image()
        self._replace_all()

    def roll_back(self) -> None:
        """The new replicas join the group, but fail their health check."""
        self._release_in_vain("/missing", "retries: 2")

    def swap_secret(self) -> None:
        self.run("cp shop.secret kept.secret; openssl rand -hex 32 > shop.secret")
        printed = self._release_in_vain("/readyz", "start_period: 1m")
        self.shell.run("mv kept.secret shop.secret")
        if "different secrets" not in printed:
            raise Halted("release.sh did not show that the secrets differ")

    def roll_out_secrets(self) -> None:
        self._replace_all()

    def scale(self, number: int) -> None:
        self.wanted = number
        self.run(typed("docs/raft-group.md", "--scale").replace("=5", f"={number}"))

    def evict(self, replica: Replica) -> None:
        self.run(f"docker stop {replica.name}; docker start {replica.name}")

    def crash(self, machines: Sequence[str]) -> None:
        self.run(f"docker kill {' '.join(machines)}")

    def destroy(self, replicas: Sequence[Replica]) -> None:
        self.run(f"docker rm --volumes {' '.join(each.name for each in replicas)}")

    def replace_destroyed(self) -> None:
        self.scale(self.wanted)

    def close(self) -> None:
        self.shell.succeeds(self.adapt("docker compose logs --tail 20"))
        self.shell.succeeds(self.adapt("docker compose down --timeout 0 --volumes"))

    def _write_image(self) -> None:
        file = self.shell.directory / "compose.yaml"
        file.write_text(re.sub("image: .+", f"image: {self._image}", file.read_text()))

    def _release_in_vain(self, probed_path: str, patience: str) -> str:
        """Release with this health check, and return what the script printed. Raises Halted unless it withdraws."""
        old = {each.name for each in self.replicas()}
        file = self.shell.directory / "compose.yaml"
        good = file.read_text()
        file.write_text(re.sub("start_period: .+", patience, good.replace("/readyz", probed_path)))
        printed = self.run(typed("docs/raft-group.md", "./release.sh") + " 2>&1 || echo withdrawn")
        file.write_text(good)
        if not printed.endswith("withdrawn\n") or {each.name for each in self.replicas()} != old:
            raise Halted("release.sh did not withdraw an unhealthy release")
        return printed

    def _replace_all(self) -> None:
        self.run(typed("docs/raft-group.md", "./release.sh"))
