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
FIRST_RESULT = "return document.querySelector('ul.search li a')?.href"
MENU = "return [...document.querySelectorAll('.sidebar-tree a')].map(link => link.getAttribute('href'))"


def first_result(driver: Any, site: Path, term: str) -> str:
    driver.get(f"{(site / 'search.html').as_uri()}?q={quote(term)}")
    eventually(lambda: driver.execute_script(FIRST_RESULT), 30.0, f"the search for {term!r} has a result")
    return str(driver.execute_script(FIRST_RESULT)).removeprefix(f"{site.as_uri()}/docs/").partition(".html")[0]


@pytest.mark.timeout(900)
def test_search_finds_the_right_page_first(driver: Any, tmp_path: Path) -> None:
    pytest.importorskip("sphinx")
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--conf-dir", "docs", ".", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)
    assert "Leader election" in (tmp_path / "index.html").read_text()
    driver.get((tmp_path / "index.html").as_uri())
    assert {f"docs/{page}.html" for page in PAGES.values()} <= set(driver.execute_script(MENU))
    assert {term: first_result(driver, tmp_path, term) for term in PAGES} == PAGES
