"""Jobs with large backlogs, long loops and many workers."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.limits import FULL_THRESHOLD
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.integrations.test_billing import project, servers_of
from tests.jobs import test_jobs, test_sweep
from tests.jobs.admin import test_search
from tests.jobs.test_sweep import CUSTOMERS, NIGHTS_KEPT, both_identities, nightly
from tests.jobs.worker import test_harm, test_queue
from tests.jobs.worker.test_queue import counts, finished, no_polls, targets, waiting
from tests.support import eventually
from tests.support.postgres import running_postgres
from tests.support.services import running_stripe, stripe_variables

__all__ = ["counts", "finished", "no_polls", "project", "targets", "waiting"]

pytestmark = pytest.mark.timeout(7200)


def test_backlog_of_a_hundred_thousand_failing_runs(tmp_path: Path) -> None:
    test_harm.test_failing_backlog_on_an_embedded_group_costs_no_lease_blocks_no_job_and_drains(tmp_path, 100_000)


def test_loop_over_a_hundred_thousand_items_needs_constant_memory(request: pytest.FixtureRequest) -> None:
    test_jobs.test_loop_needs_constant_memory(100_000, request)


@pytest.mark.usefixtures("no_polls")
def test_cost_of_a_run_with_fifty_workers(targets: Any, counts: Any, finished: Any, waiting: Any) -> None:
    test_queue.test_run_costs_at_most_seven_requests_and_no_more_with_many_workers(
        targets, "workers", counts, 50, finished, waiting
    )


@pytest.mark.usefixtures("no_polls")
def test_cost_of_a_run_with_a_backlog_of_a_hundred_thousand(
    targets: Any, counts: Any, waiting: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    test_queue.test_cost_of_a_run_does_not_grow_with_the_backlog(
        targets, "backlog", counts, 100_000, waiting, monkeypatch
    )


def test_finding_one_of_a_million_runs() -> None:
    test_search.test_finding_a_run_on_postgresql_reads_a_bounded_number_of_rows(1_000_000)


@pytest.mark.parametrize("other", ["done", "failed"])
def test_frequent_loop_over_a_hundred_tenants_stays_bounded(tenure_fake: FakeCoordinator, other: str) -> None:
    test_sweep.test_frequent_loop_stays_bounded_beside_another_loop_that_is_kept(tenure_fake, other, 100, 330)


@both_identities
def test_nightly_loop_fits_a_raft_group(tenure_local: tenure.Coordinator, once_per: str) -> None:
    storage = JobStorage(tenure_local)
    with nightly(tenure_local, once_per, CUSTOMERS) as job:
        job.submit(id := "2027-01-01T02:00:00Z")
        # Reading the run every few milliseconds would slow the loop down.
        while not getattr(without_loop(storage.find(job.name, id)), "finished", False):
            time.sleep(1)
    assert tenure_local.jobs.run(job.name, id).items == CUSTOMERS
    assert NIGHTS_KEPT * without_loop(storage.capacity_used()) < FULL_THRESHOLD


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
            eventually(lambda: len(stripe.payments) >= 2000, 400, "the loop continues")
            first.kill()
            servers.start("python manage.py tenure work")
            eventually(lambda: len(stripe.payments) >= 5000, 1200, "everybody is charged")
            eventually(lambda: not list(jobs.runs("billing")), 60, "all runs have finished")
        assert stripe.charged() == [f"cus_{number:04}" for number in range(5000)]
