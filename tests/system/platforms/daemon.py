"""Follows the section on containers in docs/commands.md, through a rollout and the crash of a machine."""

from __future__ import annotations

import itertools
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from bench.report import print_line
from tests.docs.markdown import typed
from tests.system.platforms.image.consume import PORT
from tests.system.platforms.kubelets import RESTRICT_PODS
from tests.system.platforms.service import Kubernetes
from tests.system.platforms.shell import Shell, wait
from tests.system.year.datacenter import Halted


class Work(NamedTuple):
    at: float
    pod: str
    token: int


@contextmanager
def _recording(address: str) -> Iterator[list[Work]]:
    """Provide a list that grows with the messages of ``image/consume.py``."""
    done: list[Work] = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            pod, token = self.request[0].decode().split()
            done.append(Work(time.monotonic(), pod, int(token)))

    with socketserver.UDPServer((address, PORT), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield done
        finally:
            server.shutdown()


@contextmanager
def _moving(done: list[Work], what: str) -> Iterator[None]:
    """Wait until the ``with`` block has moved the work, and print its longest pause."""
    print_line(what)
    first = len(done) - 1
    yield
    wait(lambda: done[-1].token > done[first].token, "another program works")
    pause_s = max(later.at - earlier.at for earlier, later in itertools.pairwise(done[first:]))
    print_line(f"    the work paused for {pause_s:.1f} s")


def on_kubernetes(shell: Shell, address: str, machines: list[str]) -> None:
    service = Kubernetes(shell, "statefulset", machines)
    health = typed("docs/commands.md", "kubectl exec")
    cluster_id = "kubectl exec statefulset/shop -- tenure status | grep '^cluster id'"
    with _recording(address) as done:
        print_line("deploying the container")
        shell.run(RESTRICT_PODS)
        shell.run(typed("docs/commands.md", "openssl rand"))
        shell.run(typed("docs/commands.md", "kubectl apply"))
        shell.run(typed("docs/raft-group.md", "kubectl create configmap"))
        wait(lambda: done, "the program works")
        group = shell.run(cluster_id)

        with _moving(done, "a rollout"):
            shell.run("kubectl rollout restart statefulset/shop; kubectl rollout status statefulset/shop")
        wait(lambda: shell.succeeds(health), "`tenure health` reports no problem")

        (leader,) = (each for each in service.replicas() if each.name == done[-1].pod)
        with _moving(done, "the leader's machine crashes"):
            service.crash([leader.machine])
        service.replace_destroyed()
        on_crashed = health.replace("statefulset/shop", leader.name)
        wait(lambda: shell.succeeds(on_crashed), "the crashed replica is back, and reports no problem")

        if shell.run(cluster_id) != group:
            raise Halted("the group was lost")
        if late := [later for earlier, later in itertools.pairwise(done) if later.token < earlier.token]:
            raise Halted(f"two programs worked at once: {late[0]}")
