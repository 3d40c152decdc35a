"""Runs gunicorn with workers that share one node."""

from __future__ import annotations

import http.client
import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cluster.program_shared_node import node_pid
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT

WORKERS = 4
STARTED_WITHIN_S = 30.0
HOOKS = """
def post_worker_init(worker):
    from tests.cluster import program_prefork
    program_prefork.start()
"""


class Line(NamedTuple):
    at: float
    pid: int
    word: str
    rest: str


class Gunicorn:
    """A running gunicorn server, with access to its workers' event log."""

    def __init__(self, directory: Path, *, preload: bool) -> None:
        self.event_log = directory / "diary"
        self.data = directory / "data"
        self.log = directory / "log"
        self.http = directory / "http.sock"
        (directory / "hooks.py").write_text(HOOKS)
        (port,) = free_ports(1)
        environ = {
            **os.environ,
            # gunicorn puts its control socket in the home directory.
            "HOME": str(directory),
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
            "PREFORK_DIARY": str(self.event_log),
            "PREFORK_DIRECTORY": str(directory),
            "PREFORK_LISTEN": f"127.0.0.1:{port}",
        }
        options = ["--workers", str(WORKERS), "--bind", f"unix:{self.http}", "--config", str(directory / "hooks.py")]
        command = [sys.executable, "-m", "gunicorn", *options, *(["--preload"] if preload else [])]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*command, "tests.cluster.program_prefork:app"],
                cwd=directory,
                env=environ,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def lines(self) -> list[Line]:
        if not self.event_log.exists():
            return []
        split = [line.split(" ", 3) for line in self.event_log.read_text().splitlines()]
        return [Line(float(at), int(pid), word, "".join(rest)) for at, pid, word, *rest in split]

    def trying(self, since: float) -> set[int]:
        """Return the workers that have completed an election attempt since this time."""
        return {line.pid for line in self.lines() if line.word == "tried" and line.at >= since}

    def wait_for_runs(self, count: int) -> None:
        since = time.monotonic()

        def begun() -> int:
            return sum(line.word == "begins" and line.at > since for line in self.lines())

        eventually(lambda: begun() >= count, STARTED_WITHIN_S + 2 * count, f"{count} more runs\n{self.shown()}")

    def node(self) -> int:
        return node_pid(self.data)

    def ask(self) -> int:
        """Send an HTTP request and return the process id of the worker that handled it."""
        connection = http.client.HTTPConnection("localhost", timeout=10)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(10)
        connection.sock.connect(str(self.http))
        connection.request("GET", "/")
        answer = int(connection.getresponse().read())
        connection.close()
        return answer

    def shown(self) -> str:
        return self.log.read_text() + "\n".join(map(str, self.lines()[-40:]))

    def close(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


@pytest.fixture(params=[False, True], ids=["", "preload"])
def gunicorn(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gunicorn]:
    # Keep the path short, because the path of a Unix socket is limited to 107 bytes.
    server = Gunicorn(tmp_path_factory.mktemp("prefork"), preload=request.param)
    yield server
    server.close()


def share_a_node(gunicorn: Gunicorn, runs: int) -> float:
    """Kill the node halfway through this many runs, and return how long it took until a worker was answered again."""
    eventually(
        lambda: len(gunicorn.trying(0.0)) == WORKERS, STARTED_WITHIN_S, f"all workers compete\n{gunicorn.shown()}"
    )
    gunicorn.wait_for_runs(runs // 2)
    node = gunicorn.node()
    killed = time.monotonic()
    os.kill(node, signal.SIGKILL)
    gunicorn.wait_for_runs(runs // 2)

    # All workers continue, including the replacement for the killed one, and another worker now runs the node.
    since = time.monotonic()
    eventually(
        lambda: len(gunicorn.trying(since)) == WORKERS,
        STARTED_WITHIN_S,
        f"all workers compete again\n{gunicorn.shown()}",
    )
    alive = gunicorn.trying(since)
    assert node not in alive
    assert gunicorn.node() in alive
    assert {gunicorn.ask() for _ in range(20)} <= alive

    # Runs must not overlap, and tokens must increase.
    lines = sorted(gunicorn.lines())
    begun = [line for line in lines if line.word == "begins"]
    ended = {line.rest: line.at for line in lines if line.word == "ends"}
    for earlier, later in itertools.pairwise(begun):
        end = ended.get(earlier.rest, killed if earlier.pid == node else float("inf"))
        assert end <= later.at, (earlier, later, gunicorn.shown())
        assert int(earlier.rest) < int(later.rest)
    assert not [line for line in lines if line.word == "failed"], gunicorn.shown()
    # A worker's first attempt to end after the kill may have been answered before it.
    attempts = [line for line in lines if line.word == "tried" and line.at > killed]
    return min(later.at for earlier, later in itertools.combinations(attempts, 2) if earlier.pid == later.pid) - killed
