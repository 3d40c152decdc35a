"""Start the replicas of the service, and read what their processes use."""

from __future__ import annotations

import os
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import tenure
from bench.peers import servers
from bench.peers.locks import SECRET
from bench.report import cpu_s, memory_mib, process_tree
from tenure.testing import eventually, free_ports

REPLICAS = 3
THREADS = 8
WITH_NODE = ("embedded", "node-process")
MARKER = "loading the library"


class Replica:
    """A gunicorn server with one worker. Its figures include all of its processes."""

    def __init__(self, directory: Path) -> None:
        self.address, self.node = (f"127.0.0.1:{port}" for port in free_ports(2))
        self._data = directory / self.node
        self._secret_file = directory / "secret"
        self._log = directory / f"{self.address}.log"

    def start(self, stack: ExitStack, setup: str, nodes: str, redis_address: str) -> None:
        """Start the server, and wait until it responds. It is killed when ``stack`` closes."""
        variables = {
            "PYTHONPATH": os.pathsep.join(sys.path),
            "PYTHONPROFILEIMPORTTIME": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "TENURE_LISTEN": self.node,
            "TENURE_DISCOVER": nodes,
            "TENURE_SECRET_FILE": self._secret_file,
            "TENURE_DATA_DIR": self._data,
            "TENURE_NODE_PROCESS": int(setup == "node-process"),
        }
        command = ["env", *(f"{name}={value}" for name, value in variables.items())]
        command += [sys.executable, "-m", "gunicorn", "--no-control-socket"]
        command += [f"--bind={self.address}", f"--threads={THREADS}"]
        command += [f"bench.embedding.service:create_app({setup!r}, {redis_address!r}, {MARKER!r})"]
        servers.start(stack, command, self._log)
        try:
            servers.find([self.address], lambda _: bool(self.get("/catalog")))
        except AssertionError:
            raise self._failure("the server did not start") from None
        self.pids = process_tree(int(self.get("/master")))
        stack.callback(self._kill)

    def _kill(self) -> None:
        for pid in self.pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _failure(self, what: str) -> RuntimeError:
        log = re.sub(r"import time:.*\n", "", self._log.read_text())
        return RuntimeError(f"{what}; the replica logged:\n{log}")

    def get(self, path: str) -> bytes:
        with closing(HTTPConnection(self.address, timeout=servers.READY_WITHIN_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
        if response.status != 200:
            raise self._failure(f"{path} returned status {response.status}")
        return body

    def import_ms(self) -> float:
        """The time of all imports since the marker, including lazy ones and those of a child process."""
        log = self._log.read_text().partition(MARKER)[2]
        return sum(map(int, re.findall(r"import time: +(\d+)", log))) / 1000

    def memory_mib(self) -> float:
        return sum(map(memory_mib, self.pids))

    def cpu_s(self) -> float:
        return sum(map(cpu_s, self.pids))


@contextmanager
def running(setup: str, redis_address: str) -> Iterator[list[Replica]]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-embedding-")))
        (directory / "secret").write_text(SECRET)
        replicas = [Replica(directory) for _ in range(REPLICAS)]
        nodes = ",".join(replica.node for replica in replicas)
        # They start one at a time, so that their imports do not compete for the cores.
        for replica in replicas:
            replica.start(stack, setup, nodes, redis_address)
        yield replicas


def leader_first(setup: str, replicas: list[Replica]) -> list[Replica]:
    """If the replicas have nodes, wait until all of them vote, and move the Raft leader's to the front."""
    if setup not in WITH_NODE:
        return replicas
    nodes = [replica.node for replica in replicas]
    with tenure.connect(nodes, secret=SECRET, timeout=servers.READY_WITHIN_S) as coordinator:
        eventually(lambda: coordinator.status().tolerates, servers.READY_WITHIN_S, "three voters")
        leader = servers.find(nodes, lambda node: coordinator.status().leader == node)
    return sorted(replicas, key=lambda replica: replica.node != leader)
