"""The site's search finds the right page for the terms of other tools, and for what people in trouble type."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.support import eventually
from tests.support.project_files import ROOT
from tests.web.conftest import driver as driver

pytestmark = pytest.mark.timeout(900)

PAGES = {
    "concurrency": "jobs/concurrency",
    "retry": "jobs/retries",
    "timeout": "jobs/timeouts",
    "rate limit": "jobs/rate-limits",
    "transaction": "jobs/transactions",
    "standby": "managed-postgresql",
    "failover": "jobs/failovers",
    "traceback": "jobs/failed-runs",
    "Sentry": "integrations/sentry",
    "retention": "jobs/retention",
    "dead letter": "jobs/failed-runs",
    "misfire": "jobs/schedules",
    "backfill": "jobs/schedules",
    "every customer": "jobs/every-customer",
    "rename": "jobs/renaming",
    "exactly once": "jobs/steps",
    "singleton": "leader",
    "MQTT": "consumers",
    "RabbitMQ": "consumers",
    "poison message": "consumers",
    "existing application": "existing-application",
    "management command": "existing-application",
    "migration": "migrations",
    "latch": "electors",
    "semaphore": "locks",
    "distributed lock": "locks",
    "leader election": "leader",
    "embedded": "embedded",
    "autoscaling": "guide",
    "discovery": "embedded",
    "rollout": "guide",
    "upgrade": "guide",
}
IN_TROUBLE = {
    "troubleshooting": "runbook",
    "two leaders": "runbook/ran-twice",
    "split brain": "runbook/ran-twice",
    "ran twice": "runbook/ran-twice",
    "duplicate emails": "runbook/ran-twice",
    "processed twice after deployment": "runbook/ran-twice",
    "job stuck": "runbook/job-stuck",
    "job not running": "runbook/job-stuck",
    "task stuck unfinished": "runbook/job-stuck",
    "no leader": "runbook/work-stopped",
    "CrashLoopBackOff": "runbook/work-stopped",
    "function hangs": "runbook/work-stopped",
    "lease lost": "runbook/lease-lost",
    "leader keeps changing": "runbook/lease-lost",
    "out of memory": "runbook/lease-lost",
    "no quorum": "runbook/no-quorum",
    "power outage": "runbook/no-quorum",
    "disk full": "runbook/disk-full",
    "rotate secret": "runbook/secrets",
    "certificate expired": "runbook/secrets",
    "schedule missed": "runbook/schedule-missed",
    "scheduled job stopped running": "runbook/schedule-missed",
    "periodic task not firing": "runbook/schedule-missed",
    "node down": "runbook/machine-down",
    "voter has not responded": "runbook/machine-down",
    "pod not ready": "runbook/not-ready",
    "not ready after deploy": "runbook/not-ready",
    "connection refused": "runbook/unreachable",
    "database restored": "runbook/failover",
    "rollback": "runbook/everyday-tasks",
    "permission denied": "runbook/permission-denied",
    "stuck lock": "runbook/lock-stuck",
    "high availability": "setups",
    "graceful shutdown": "leader",
    "roll back an upgrade": "guide",
    "plain machines": "guide",
    "daemon": "daemon",
}
SIDEBAR_LINKS_MAX = 25
RESULTS = "return [...document.querySelectorAll('ul.search li > a')].map(link => link.href)"
IS_FINISHED = "return /finished|did not match/.test(document.querySelector('.search-summary')?.textContent)"
VISIBLE_LINKS = "return [...document.querySelectorAll('.sidebar-tree a')].filter(link => link.offsetParent).length"
MENU = "return [...document.querySelectorAll('.sidebar-tree a')].map(link => link.getAttribute('href'))"


def results(driver: Any, site: Path, term: str) -> list[str]:
    """Return the pages of the first three results."""
    driver.get(f"{(site / 'search.html').as_uri()}?q={quote(term)}")
    eventually(
        lambda: len(driver.execute_script(RESULTS)) >= 3 or driver.execute_script(IS_FINISHED),
        30.0,
        f"the search for {term!r} has ended",
    )
    links = driver.execute_script(RESULTS)[:3]
    return [link.removeprefix(f"{site.as_uri()}/docs/").partition(".html")[0] for link in links]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    pytest.importorskip("sphinx")
    path = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--conf-dir", "docs", ".", str(path)]
    subprocess.run(command, cwd=ROOT, check=True)
    return path


def test_menu_has_every_page_but_shows_few_at_first(driver: Any, site: Path) -> None:
    assert "Leader election" in (site / "index.html").read_text()
    driver.get((site / "index.html").as_uri())
    assert {f"docs/{page}.html" for page in PAGES.values()} <= set(driver.execute_script(MENU))
    assert 0 < driver.execute_script(VISIBLE_LINKS) <= SIDEBAR_LINKS_MAX


def test_search_finds_the_right_page_first(driver: Any, site: Path) -> None:
    found = {term: results(driver, site, term) for term in PAGES}
    assert {term: pages for term, pages in found.items() if pages[:1] != [PAGES[term]]} == {}


def test_search_in_trouble_finds_the_right_page_among_the_first_three(driver: Any, site: Path) -> None:
    found = {term: results(driver, site, term) for term in IN_TROUBLE}
    assert {term: pages for term, pages in found.items() if IN_TROUBLE[term] not in pages} == {}
