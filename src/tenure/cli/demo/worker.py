"""A demo worker, written like an ordinary application: one job, on an embedded Raft node or on a store."""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection

import tenure
from tenure.cli.child_process import exit_with_parent
from tenure.cli.demo.processes import JOB, LEASE_S, RUN
from tenure.jobs import Run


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
    if "TENURE_CONNECT" in os.environ:
        coordinator = tenure.connect()
    else:
        coordinator = tenure.join(given["listen"], given["peers"], data_dir=given["data_dir"])

    def customers(run: Run, after: int | None) -> range:
        return range((after or 0) + 1, given["customers"] + 1)[:100]

    @tenure.job(coordinator, JOB, each=customers, lease_time=LEASE_S)
    def bill(run: Run, customer: int) -> None:
        run.step("charge", lambda key: charge(given["service"], given["label"], customer, key), key_ttl=24 * 3600)

    # Every worker submits the same run id, so only one run is created.
    bill.submit(RUN)
    tenure.serve(coordinator, bill, *(define_sample_jobs(coordinator) if given["web"] else ()))


if __name__ == "__main__":
    main()
