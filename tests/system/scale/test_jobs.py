"""Jobs with large backlogs, long lists and many workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import tenure
from bench.report import print_line
from tenure.jobs import Run
from tenure.jobs.storage import JobStorage, queues
from tenure.runtime.steps import without_loop
from tests.integrations.support_billing import servers_of
from tests.integrations.support_django import project
from tests.jobs.admin.support import check_rows_read_to_find_a_run
from tests.jobs.support_jobs import sweep_now
from tests.jobs.worker.support_backlog import drain_a_failing_backlog
from tests.jobs.worker.support_costs import (
    check_cost_with_a_backlog,
    check_cost_with_many_workers,
    counts,
    finished,
    no_polls,
    targets,
    waiting,
)
from tests.support import eventually
from tests.support.postgres import running_postgres
from tests.support.services import running_stripe, stripe_variables

__all__ = ["counts", "finished", "no_polls", "project", "targets", "waiting"]

pytestmark = pytest.mark.timeout(7200)


def test_backlog_of_a_hundred_thousand_failing_runs(tmp_path: Path) -> None:
    drain_a_failing_backlog(tmp_path, 100_000)


@pytest.mark.usefixtures("no_polls")
def test_cost_of_a_run_with_fifty_workers(targets: Any, counts: Any, finished: Any, waiting: Any) -> None:
    check_cost_with_many_workers(targets, "workers", counts, 50, finished, waiting)


@pytest.mark.usefixtures("no_polls")
def test_cost_of_a_run_with_a_backlog_of_a_hundred_thousand(
    targets: Any, counts: Any, waiting: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_cost_with_a_backlog(targets, "backlog", counts, 100_000, waiting, monkeypatch)


def test_finding_one_of_a_million_runs() -> None:
    check_rows_read_to_find_a_run(1_000_000)


def test_list_that_does_not_fit_a_raft_group_at_once_is_finished(tenure_local: tenure.Coordinator) -> None:
    """With ``-s``, this prints the figures of docs/performance.md."""
    invoices = 160_000
    night = "2027-01-01T02:00:00Z"
    billed: list[UUID] = []
    storage = JobStorage(tenure_local)

    @tenure.job(tenure_local, "bill", concurrency=16)
    def bill(run: Run, pk: UUID) -> None:
        billed.append(pk)

    @tenure.job(tenure_local, "billing")
    def billing(run: Run) -> None:
        bill.submit_many((f"{run.id}:{UUID(int=number)}", UUID(int=number)) for number in range(invoices))

    def count_open() -> int:
        return sum(size.records for size in without_loop(storage.queue_sizes(queues.OPEN)).values())

    refused = billing.run(night)
    assert refused.state == "waiting"
    print_line(f"{count_open()} open runs fit: {refused.error}")
    share = without_loop(storage.capacity_used())
    with bill, billing:
        eventually(lambda: len(billed) >= invoices and not count_open(), 3600, "all runs have finished")
        sweep_now(bill)
    assert len(set(billed)) == len(billed)
    print_line(f"{invoices * share / without_loop(storage.capacity_used()):.0f} finished runs would take as much")
    print_line(f"the parent was refused {len(tenure_local.jobs.run('billing', night).failures)} times")


def test_5000_customers_are_billed_once_despite_kill_and_rate_limit(project: Path) -> None:
    psycopg = pytest.importorskip("psycopg")
    with running_postgres() as url, running_stripe() as stripe:
        parts = psycopg.conninfo.conninfo_to_dict(url)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
        database |= {key.upper(): parts.get(key, "") for key in ("user", "password", "host", "port")}
        settings = f"DATABASES = {{'default': {database!r}}}"
        stripe.latency_s = 0.1
        stripe.rate_limit = 100
        with (
            servers_of(project, settings, CUSTOMERS="5000", **stripe_variables(stripe)) as servers,
            tenure.connect(url) as coordinator,
        ):
            jobs = coordinator.jobs
            servers.run("python prepare.py")
            first = servers.start("python manage.py tenure work")
            eventually(lambda: "billing" in jobs.names(), 60, "the job is registered")
            jobs.run_now("billing")
            eventually(lambda: len(stripe.payments) >= 1000, 400, "a fifth is charged")
            stripe.rate_limit = 0
            eventually(lambda: "RateLimitError" in servers.log(), 60, "a call is refused")
            stripe.rate_limit = 100
            eventually(lambda: len(stripe.payments) >= 2000, 400, "billing continues")
            first.kill()
            servers.start("python manage.py tenure work")
            eventually(lambda: len(stripe.payments) >= 5000, 1200, "everybody is charged")
            eventually(lambda: not list(jobs.runs()), 60, "all runs have finished")
        assert stripe.charged() == [f"cus_{number:04}" for number in range(5000)]
