"""A demo worker, written like an ordinary application: a ranked leader and two jobs, in a Raft group or on a store."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPConnection

import tenure
from tenure.cli.child_process import exit_with_parent
from tenure.cli.demo.processes import ELECTION, ELECTION_TIMEOUT_S, JOB, LEASE_S, PARENT_JOB, REPLACE_AFTER_S, RUN
from tenure.jobs import Run
from tenure.strategic import RankedStrategy

PREEMPT_AFTER_S = 1.0
# The workers wait for their group before they compete, so that none is backing off when the election begins.
READY_TIMEOUT_S = 120.0


def charge(port: int, worker: str, customer: int, key: str) -> None:
    with closing(HTTPConnection("127.0.0.1", port)) as service:
        service.request(
            "POST", "/charges", json.dumps({"customer": customer, "worker": worker}), {"Idempotency-Key": key}
        )
        service.getresponse()


def define_sample_jobs(coordinator: tenure.Coordinator) -> list[object]:
    """Define two periodic jobs, so that the dashboard has something to show."""

    @tenure.scheduled(coordinator, "refresh-prices", every=5)
    def refresh_prices(due: datetime) -> None:
        time.sleep(0.1 + due.second % 7 / 10)

    @tenure.job(coordinator, "export-orders", every=10, max_attempts=1)
    def export_orders(run: Run) -> None:
        time.sleep(0.3)
        if run.due is not None and run.due.second == 0 and run.due.minute % 2 == 0:
            raise ConnectionError("the warehouse is not responding (the demo fails this run on purpose)")

    return [refresh_prices, export_orders]


def main() -> None:
    exit_with_parent()
    given = json.loads(sys.argv[1])
    label = given["label"]
    if "TENURE_CONNECT" in os.environ:
        coordinator = tenure.connect(node_id=label)
    else:
        coordinator = tenure.join(
            given["listen"],
            discover=given["discover"],
            data_dir=given["data_dir"],
            replace_after=REPLACE_AFTER_S,
            election_timeout=ELECTION_TIMEOUT_S,
            node_id=label,
            zone=label,
            ready_timeout=READY_TIMEOUT_S,
        )
    has_led = threading.Event()

    @tenure.leader(
        coordinator,
        ELECTION,
        pause=1,
        lease_time=LEASE_S,
        strategy=RankedStrategy(),
        rank=given["rank"],
        preempt_after=PREEMPT_AFTER_S,
    )
    def lead() -> None:
        has_led.set()

    # The demo bills one period, which is named by the id of its only run. For invoices that stay open until they
    # are paid, see docs/jobs/recipes.md.
    @tenure.job(coordinator, PARENT_JOB, lease_time=LEASE_S)
    def billing(run: Run) -> None:
        bill.submit_many((f"{run.id}:{customer}", customer) for customer in range(1, given["customers"] + 1))

    @tenure.job(coordinator, JOB, concurrency=1, lease_time=LEASE_S)
    def bill(run: Run, customer: int) -> None:
        run.step("charge", lambda key: charge(given["service"], label, customer, key), key_ttl=24 * 3600)

    lead.start()
    if given["rank"] == 1:
        # The billing begins after the election, so that one kill interrupts both.
        has_led.wait()
        while True:
            with suppress(tenure.Unavailable, tenure.Indeterminate):
                billing.submit(RUN)
                break
    tenure.serve(coordinator, lead, billing, bill, *(define_sample_jobs(coordinator) if given["web"] else ()))


if __name__ == "__main__":
    main()
