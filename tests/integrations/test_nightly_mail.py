"""Runs the nightly mail of docs/fastapi.md through failovers of PostgreSQL that lose writes."""

from __future__ import annotations

from datetime import datetime, timezone
from pathlib import Path

import pytest

import tenure
from tests.docs.markdown import examples, mail_helper
from tests.integrations.support import Servers
from tests.jobs.support_lost_writes import until
from tests.stores.support_postgresql import DurablePostgres, disconnect, promote
from tests.support.nodes import free_ports
from tests.support.services import MailServer

pytest.importorskip("fastapi")
pytest.importorskip("uvicorn")

BATCH = 4
EVERYBODY = sorted(f"customer-{number}@example.com" for number in range(3 * BATCH))
# The list stops before each batch, until the test creates a file.
CUSTOMERS = f"""
import time
import tenure.jobs.submission

tenure.jobs.submission.ENTRIES_PER_BATCH = {BATCH}

def customers():
    for batch in range(3):
        while not os.path.exists(f"batch-{{batch}}"):
            time.sleep(0.01)
        yield from range(batch * {BATCH}, (batch + 1) * {BATCH})
"""
PROGRAM = examples("docs/fastapi.md")["shop"].replace("(1, 2, 3)", "customers()") + CUSTOMERS


@pytest.mark.timeout(300)
@pytest.mark.parametrize("parent", ["still submitting", pytest.param("done", marks=pytest.mark.campaign)])
def test_failover_neither_repeats_nor_loses_a_mail(tmp_path: Path, parent: str) -> None:
    def send(batch: int) -> None:
        (tmp_path / f"batch-{batch}").touch()
        until(lambda: len(mail.mails) == (batch + 1) * BATCH and not list(jobs.runs("statement")), "a batch is sent")

    with DurablePostgres().running() as primary, DurablePostgres(primary).running() as standby, MailServer() as mail:
        mail.start()
        url = f"postgresql://shop@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres?grace=10"
        with (
            Servers(
                tmp_path, {"shop.py": PROGRAM, **mail_helper()}, MAIL_SERVER=mail.address, TENURE_CONNECT=url
            ) as servers,
            tenure.connect(url) as coordinator,
        ):
            jobs = coordinator.jobs
            servers.start(f"uvicorn shop:app --port {free_ports(1)[0]}")
            until(lambda: "statements" in jobs.names(), "the job is registered")
            jobs.run_now("statements")
            send(0)
            lost_since = datetime.now(timezone.utc)
            disconnect(primary, standby)
            send(1)
            if parent == "done":
                send(2)
                until(lambda: not list(jobs.runs()), "the parent is done")
            before = mail.recipients()
            primary.stop()
            promote(standby)
            (tmp_path / "batch-2").touch()

            until(lambda: getattr(jobs.incident(), "held", {}).get("statement") == 2 * BATCH, "the rest is held")
            jobs.answer_incident("restored", restored_to=lost_since)
            until(lambda: [run.state for run in jobs.runs()] == ["in_doubt"] * 2 * BATCH, "the rest is in doubt")
            assert mail.recipients() == before
            assert "statement:in_doubt" in [problem.id for problem in jobs.problems()]

            for run in list(jobs.runs()):
                jobs.resolve(
                    "statement", run.id, done=f"customer-{run.id.partition(':')[2]}@example.com" in before, result=None
                )
            until(lambda: not list(jobs.runs()), "all runs have finished")
        assert mail.recipients() == EVERYBODY
