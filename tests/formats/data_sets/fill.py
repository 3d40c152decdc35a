"""Fills a backend and then crashes: ``python -m tests.formats.data_sets.fill KIND URL CLOCK_OFFSET``.

The release whose data set is being written runs this, in the directory that becomes the data set. ``facts.json`` tells
the tests what it has done.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import psycopg

import tenure
from tenure.cluster.raft.config import RaftConfig
from tenure.electors.reports.status import read_elections
from tenure.runtime.steps import without_loop
from tenure.testing import eventually
from tests.formats.data_sets.shop import DOUBT_AFTER_S, ERROR, METADATA, MIGRATION, ORDER, Plan, Shop

# A Raft group's time stands still while it is down, so the tests have to wait for its leases to expire.
RAFT_LEASE_S: Final = 1
STORE_LEASE_S: Final = 10
WEEK_S: Final = 7 * 24 * 3600
PATIENCE_S: Final = 60
# Format 1 of the election reports has the second key.
ARCHIVES: Final = ("tenure.election/archive", "tenure.election/past")


def open_backend(url: str, node_id: str) -> tenure.Coordinator:
    if not url.startswith("unix:"):
        return tenure.connect(url, node_id=node_id)
    # By default, a node takes its first snapshot after 64 MiB.
    with mock.patch("tenure.cluster.raft.RaftConfig", partial(RaftConfig, compact_bytes=16384, tail_bytes=0)):
        return tenure.join(url, single=True, data_dir="raft", node_id=node_id, node_process=False, durability="process")


def trouble(run: str, point: str) -> None:
    """Bring each run into the state that its id names."""
    match run, point:
        case (("waiting" | "enum"), "between"):
            raise tenure.NotDone("not paid yet", retry_after=3600)
        case "failed", "between":
            raise tenure.NonRetryableError(ERROR)
        case "cancelled", "between":
            raise tenure.Cancel("out of stock")
        case "in_doubt", "in ship":
            time.sleep(2 * DOUBT_AFTER_S)
            raise TimeoutError(ERROR)
        case "running", "in ship":
            threading.Event().wait()


def start_failing_leader(coordinator: tenure.Coordinator, name: str, lease_s: float) -> Any:
    def fail() -> None:
        raise RuntimeError(ERROR)

    def is_reported() -> bool:
        return any((each.subject, each.kind) == (name, "failing") for each in coordinator.problems())

    leader = tenure.leader(coordinator, name, pause=0.1, lease_time=lease_s)(fail)
    leader.start()
    eventually(is_reported, PATIENCE_S, f"health reports {name}")
    return leader


def write_runs(coordinator: tenure.Coordinator, shop: Shop) -> list[list[str]]:
    """Return the job, id and state of each run."""
    runs = [["orders", state, state] for state in ("done", "cancelled", "failed", "waiting", "in_doubt")]
    for _, id, _ in runs:
        shop.orders.submit(id, ORDER)
    if hasattr(sys.modules["tenure.jobs.model.values"], "EnumName"):
        shop.orders.submit("enum", Plan.PRO)
        runs.append(["orders", "enum", "waiting"])

    def have_their_states() -> bool:
        return all(coordinator.jobs.run(job, id).state == state for job, id, state in runs)

    with shop.orders:
        eventually(have_their_states, PATIENCE_S, "the runs have stopped")
    shop.orders.submit("ready", ORDER)
    shop.orders.submit("scheduled", ORDER, delay=3600)
    shop.exports.submit("running", ORDER)
    shop.exports.start()
    eventually(lambda: shop.calls[-1][:2] == ["running", "ship"], PATIENCE_S, "a run is in its second step")
    runs += [["orders", "ready", "ready"], ["orders", "scheduled", "scheduled"], ["exports", "running", "running"]]
    eventually(have_their_states, PATIENCE_S, "there is a run in every state")
    return runs


def write_schedules(coordinator: tenure.Coordinator, shop: Shop) -> None:
    prices, yearly, paused = shop.schedules
    with prices, yearly, paused:
        eventually(lambda: len(coordinator.jobs.state("prices").runs) >= 2, PATIENCE_S, "a schedule has a history")
        coordinator.jobs.pause("paused")


def write_leases_and_records(coordinator: tenure.Coordinator, lease_s: float) -> dict[str, Any]:
    with tenure.Lock(coordinator, "released", lease_time=lease_s) as lease:
        coordinator.records.put("fenced", b"offset 17", lease=lease)
    coordinator.records.put("plain", bytes(range(256)))
    gate = tenure.MigrationGate(coordinator, lease_time=lease_s, allow_ephemeral=True)
    assert gate.run(MIGRATION, lambda: None).applied
    found = {key: coordinator.records.get(key) for key in ("fenced", "plain")}
    records = {key: [each.value.hex(), each.version, each.token] for key, each in found.items() if each}
    return {"released": lease.token, "records": records}


def main(kind: str, url: str) -> None:
    lease_s = RAFT_LEASE_S if url.startswith("unix:") else STORE_LEASE_S
    with open_backend(url, "first") as coordinator:
        facts = write_leases_and_records(coordinator, lease_s)
        start_failing_leader(coordinator, "retired", lease_s).close()

    coordinator = open_backend(url, "second")
    shop = Shop(coordinator, lease_s, trouble)
    write_schedules(coordinator, shop)
    facts["runs"] = write_runs(coordinator, shop)
    tenants = tenure.Supervisor(
        coordinator, lambda: ["acme"], lambda key: None, name="tenants", pause=1, lease_time=lease_s
    )
    tenants.start()
    start_failing_leader(coordinator, "broken", lease_s)
    eventually(lambda: any(map(coordinator.records.get, ARCHIVES)), PATIENCE_S, "the first report is archived")
    facts["elections"] = {each.name: each.kind for each in without_loop(read_elections(coordinator))}

    # A restored group grants nothing for the longest lease time that its backup knows.
    held_s = lease_s if kind == "backup" else WEEK_S
    held = coordinator.acquire("held", lease_time=held_s, auto_extend=True, metadata=METADATA)
    assert held is not None
    facts["held"] = held.token
    if kind == "backup":
        subprocess.run([sys.executable, "-m", "tenure", "snapshot", "save", "backup", "--connect", url], check=True)
    if kind == "postgresql":
        with psycopg.connect(url.partition("?")[0]) as database:
            shop.orders.submit("outbox", ORDER, connection=database)
        facts["outbox"] = ["outbox"]
    is_undisturbed = all(coordinator.jobs.run(job, id).state == state for job, id, state in facts["runs"])
    if not is_undisturbed or len({key for _, _, key in shop.calls}) < len(shop.calls):
        raise RuntimeError("a worker has lost its lease; try again on an idle machine")
    Path("facts.json").write_text(json.dumps(facts | {"calls": shop.calls, "dues": shop.dues}, indent=1))
    os._exit(0)


if __name__ == "__main__":
    # The work fails on purpose.
    logging.disable()
    kind, url, offset_s = sys.argv[1:]
    # Under libfaketime, a busy thread keeps the GIL for so long that short leases expire.
    real_time = time.time
    time.time = lambda: real_time() + float(offset_s)
    main(kind, url)
