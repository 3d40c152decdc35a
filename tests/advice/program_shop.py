"""The service in the runbook's incidents. A file in the working directory switches each fault on."""

from __future__ import annotations

import logging
import os
import sys
import time
from pathlib import Path

import tenure
from tenure.jobs import Run

logging.basicConfig(level=logging.INFO, format="%(message)s")
log = logging.getLogger("shop")
coordinator = tenure.join(ready_timeout=0) if "TENURE_LISTEN" in os.environ else tenure.connect()


@tenure.leader(coordinator, "consumer", pause=1)
def consumer() -> None:
    log.info("consumed a batch")


def send(order: str) -> None:
    log.info("sending %s", order)
    while Path("slow").exists():
        time.sleep(0.1)


@tenure.job(coordinator, "mail", max_attempts=1)
def mail(run: Run) -> None:
    if Path("broken").exists():
        raise ConnectionRefusedError("the mail server is down")
    run.step("send", lambda key: send(run.id))


@tenure.job(coordinator, "export", late_after=3)
def export(run: Run) -> None:
    run.step("collect", lambda key: log.info("collected %s", run.id))
    run.step("send", lambda key: send(run.id), key_ttl=3600)


@tenure.job(coordinator, "count")
def count(run: Run) -> None:
    with tenure.Lock(coordinator, "stock"):
        send(run.id)


@tenure.job(coordinator, "report", every=20, late_after=15)
def report(run: Run) -> None:
    log.info("reported %s", run.id)


tenure.serve(coordinator, *(globals()[name] for name in sys.argv[1:]))
