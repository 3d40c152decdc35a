"""The web application on every replica. This module is also its gunicorn configuration.

Each worker runs a latch, a leader group, a supervisor and a job, and writes what it does to the ledger.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import tenure
from bench.year.ledger import append
from tenure import ElectionOptions, LeaderLatch, Lease, job, join
from tenure.cluster import Tls
from tenure.jobs import Run
from tenure.recipes import Supervisor

HTTP_PORT = 8000
RAFT_PORT = 7101
WORKERS = 2
LEASE_S = 3
WORK_INTERVAL_S = 0.05
PACKING_S = 0.2
GROUP_SIZE = 2
TENANTS = ("acme", "globex", "initech")
# Everything that must always have a holder, as the name of the lease and the slot.
POSTS = (
    ("latch", 0),
    *(("group", slot) for slot in range(GROUP_SIZE)),
    *((f"supervisor/{tenant}", 0) for tenant in TENANTS),
)


def record(*words: object) -> None:
    append(Path(os.environ["SHOP_LEDGER"]), f"{socket.gethostname()}:{os.getpid()}", *words)


class Worker:
    """The part of the application that runs in one gunicorn worker."""

    def __init__(self) -> None:
        settings = os.environ
        self.services = ExitStack()
        self.coordinator = self.services.enter_context(
            join(
                f"0.0.0.0:{RAFT_PORT}",
                discover=settings["SHOP_DISCOVER"],
                secret={"peer": settings["SHOP_PEER_SECRET"], "client": settings["SHOP_CLIENT_SECRET"]},
                tls=Tls(settings["SHOP_CERT"], settings["SHOP_KEY"], settings["SHOP_CA"]),
                data_dir=settings["SHOP_DATA"],
                replace_after=float(settings["SHOP_REPLACE_AFTER"]),
                zone=settings["SHOP_ZONE"],
            )
        )
        self._compete("latch", 1)
        self._compete("group", GROUP_SIZE)
        self.services.enter_context(
            Supervisor(
                self.coordinator,
                lambda: TENANTS,
                lambda _: self._work(tenure.assert_leader()),
                spread=True,
                pause=WORK_INTERVAL_S,
                options=ElectionOptions(lease_time=LEASE_S),
            )
        )
        self.orders = job(self.coordinator, "orders", lease_time=LEASE_S, backoff=(0.2, 2))(self._fulfil)
        self.services.enter_context(self.orders)

    def _compete(self, name: str, max_leaders: int) -> None:
        def lead(lease: Lease) -> None:
            while latch.is_leader:
                self._work(lease)
                time.sleep(WORK_INTERVAL_S)

        options = ElectionOptions(lease_time=LEASE_S, max_leaders=max_leaders)
        latch = self.services.enter_context(LeaderLatch(self.coordinator, options, on_elected=lead))
        latch.start(name)

    def _work(self, lease: Any) -> None:
        # The clock is read first, so that a pause before the write cannot look like an overlap.
        now = time.monotonic()
        if lease.confidence != "lost":
            record("held", lease.name, lease.slot, lease.token, now)

    def _fulfil(self, run: Run, order: int) -> None:
        run.step("charge", partial(record, "charged", order), key_ttl=3600)
        time.sleep(PACKING_S)
        run.step("ship", partial(record, "shipped", order), key_ttl=3600)

    def respond(self, path: str) -> tuple[str, str]:
        if path == "/ready":
            return ("200 OK" if self.coordinator.rollout_ready() else "503 Service Unavailable"), ""
        if path == "/cluster-id":
            return "200 OK", self.coordinator.status(timeout=1).cluster_id
        if path.startswith("/slow/"):
            time.sleep(float(path.removeprefix("/slow/")))
            return "200 OK", ""
        order = int(path.removeprefix("/orders/"))
        self.orders.submit(f"order-{order}", order)
        return "200 OK", ""


_workers: list[Worker] = []


def _respond_without_tenure(path: str) -> tuple[str, str]:
    return ("200 OK" if path == "/ready" else "404 Not Found"), ""


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    respond = _workers[0].respond if _workers else _respond_without_tenure
    try:
        status, body = respond(environ["PATH_INFO"])
    except (tenure.Unavailable, tenure.Indeterminate) as error:
        status, body = "503 Service Unavailable", str(error)
    start_response(status, [("Content-Length", str(len(body.encode())))])
    return [body.encode()]


# gunicorn's settings and hooks.

wsgi_app = f"{__name__}:application"
bind = f"0.0.0.0:{HTTP_PORT}"
workers = WORKERS
threads = 4
# Longer than the grace period, so that gunicorn does not hide a worker that hangs.
graceful_timeout = timeout = 120


def post_worker_init(_worker: object) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s [%(process)d] %(levelname)s %(message)s")
    if os.environ["SHOP_USES_TENURE"] == "True":
        _workers.append(Worker())
    record("started")


def worker_exit(_server: object, _worker: object) -> None:
    for worker in _workers:
        began = time.monotonic()
        worker.services.close()
        record("closed", time.monotonic() - began)
