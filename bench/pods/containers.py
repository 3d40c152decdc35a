"""Runs three replicas in containers, and reads their logs.

The image is empty. The containers mount this machine's Python and the checkout, so they need no registry.
"""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.pods.loads import IDLE, IDLE_LEASES_S, LEASES_S
from bench.report import ROOT
from tenure.cli.child_process import free_ports

IMAGE = "tenure-bench-empty"
REPLICAS = range(3)
PATIENCE_S = 120.0


class Event(NamedTuple):
    """One line of a replica's log, with its ``key=value`` fields."""

    at: float
    replica: int
    name: str
    fields: dict[str, str]


def docker(*arguments: str, data: bytes = b"") -> str:
    """Return the command's output. Raises RuntimeError if it fails."""
    try:
        done = subprocess.run(["docker", *arguments], input=data, capture_output=True, check=False)
    except FileNotFoundError:
        raise RuntimeError("Docker is not installed") from None
    if done.returncode:
        raise RuntimeError(f"docker {arguments[0]} failed: {done.stderr.decode().strip()}")
    return done.stdout.decode().strip()


def create_image() -> None:
    archive = io.BytesIO()
    tarfile.open(fileobj=archive, mode="w").close()
    docker("import", "-", IMAGE, data=archive.getvalue())


@contextmanager
def container(command: Sequence[str], options: Sequence[str]) -> Iterator[str]:
    """Run a container until the block ends, and yield its id."""
    paths = {"/usr", "/lib", "/lib64", "/bin", sys.prefix, sys.base_prefix, str(ROOT)}
    mounts = [f"--volume={path}:{path}:ro" for path in paths if Path(path).exists()]
    user = f"--user={os.getuid()}:{os.getgid()}"
    started = docker("run", "--detach", "--network=host", user, *mounts, *options, IMAGE, *command)
    try:
        yield started
    finally:
        docker("rm", "--force", started)


class Group:
    """Three running replicas with a secret.

    Attributes:
        home: their working directory, which has their logs.
        containers: the id of each replica's container.
    """

    def __init__(self, home: Path, containers: list[str], leases_s: Sequence[int]) -> None:
        self.home = home
        self.containers = containers
        self._leases_s = leases_s
        self._events: list[Event] = []
        self._read_bytes = dict.fromkeys(REPLICAS, 0)

    def events(self, name: str, since: float = 0.0, replicas: Collection[int] = REPLICAS) -> list[Event]:
        for replica in REPLICAS:
            with (self.home / f"log-{replica}").open("rb") as log:
                log.seek(self._read_bytes[replica])
                complete = b"".join(line for line in log if line.endswith(b"\n"))
            self._read_bytes[replica] += len(complete)
            for at, event, rest in re.findall(r"^(\d+\.\d+) (\S+)(.*)", complete.decode(), re.MULTILINE):
                self._events.append(Event(float(at), replica, event, dict(re.findall(r"(\w+)=(\S+)", rest))))
        return [each for each in self._events if each.name == name and each.at > since and each.replica in replicas]

    def raft_leader(self) -> int:
        return max(self.events("raft.lead"), key=lambda event: int(event.fields["term"])).replica

    def doctor(self) -> str:
        """Return all that ``tenure doctor`` prints."""
        address = self.events("raft.lead")[0].fields["node"]
        command = [sys.executable, "-m", "tenure", "doctor", "--connect", address, "--secret-file", "secret"]
        done = subprocess.run(command, cwd=self.home, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def works(self, since: float, replicas: Collection[int] = REPLICAS) -> bool:
        """Return whether each of these replicas has taken a lock and has held all its leases since then."""
        locked = {each.replica for each in self.events("pod.locked", since, replicas)}
        held = {(each.replica, each.fields["lease_time"]) for each in self.events("pod.leads", since, replicas)}
        return len(locked) == len(replicas) and len(held) == len(replicas) * len(self._leases_s)

    def wait_until_it_works(self, replicas: Collection[int] = REPLICAS) -> float:
        """Return how many seconds that took. Raises RuntimeError after ``PATIENCE_S``."""
        since = time.time()
        while not self.works(since, replicas):
            if time.time() > since + PATIENCE_S:
                printed = subprocess.run(["docker", "logs", self.containers[0]], capture_output=True, check=False)
                tail = printed.stderr.decode() + (self.home / "log-0").read_text()
                raise RuntimeError(f"the group did not work within {PATIENCE_S:g} s:\n{tail[-2000:]}")
            time.sleep(0.2)
        return time.time() - since


@contextmanager
def running_group(load: str, election_timeout: float | None) -> Iterator[Group]:
    """Start a group without any limit, and wait until it works. A timeout of None stands for the default."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-pods-")))
        (home / "secret").write_text(os.urandom(32).hex())
        nodes = [f"127.0.0.1:{port}" for port in free_ports(len(REPLICAS))]
        containers = []
        for replica, node in zip(REPLICAS, nodes, strict=True):
            (home / f"log-{replica}").touch()
            variables = {
                "PYTHONPATH": ROOT,
                "PYTHONPYCACHEPREFIX": home / "bytecode",
                "TENURE_LISTEN": node,
                "TENURE_DISCOVER": ",".join(nodes),
                "TENURE_SECRET_FILE": "secret",
                "TENURE_DATA_DIR": f"data-{replica}",
                "TENURE_ELECTION_TIMEOUT": election_timeout,
            }
            options = [f"--env={name}={value}" for name, value in variables.items() if value is not None]
            options += [f"--volume={home}:{home}", f"--workdir={home}"]
            command = [sys.executable, "-m", "bench.pods.replica", load, str(replica)]
            containers.append(stack.enter_context(container(command, options)))
        group = Group(home, containers, IDLE_LEASES_S if load == IDLE else LEASES_S)
        group.wait_until_it_works()
        yield group
