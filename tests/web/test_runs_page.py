"""Browser tests for the failure list, bulk commands and the less common run states."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.records import Failure, StoredRun
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.stores.support_postgresql import DurablePostgres
from tests.support import eventually
from tests.web.support import ADMIN, VIEWER, serving
from tests.web.support_browser import Browser
from tests.web.support_shop import DAY_S, past, timed

Site = tuple[tenure.Coordinator, str]
FRAMES = '  File "/srv/shop/jobs.py", line 41, in sync_inventory\n  File "/srv/shop/{}.py", line {}, in {}\n'


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with tenure.connect(f"sqlite:///{tmp_path}/own.db") as coordinator, serving(coordinator) as url:
        yield coordinator, f"{url}/"


@pytest.fixture
def postgresql_site() -> Iterator[Site]:
    with DurablePostgres().running() as server, tenure.connect(server.url) as coordinator, serving(coordinator) as url:
        yield coordinator, f"{url}/"


def test_earlier_traceback_is_two_clicks_away(browser: Browser, site: Site) -> None:
    coordinator, url = site
    past(coordinator, timed("sync-inventory", "job", 3600), 3600, 6.5)
    storage = JobStorage(coordinator)
    noon = storage.now() // DAY_S * DAY_S - DAY_S / 2
    timeout = ("TimeoutError: the warehouse did not answer within 30 s", FRAMES.format("warehouse", 88, "fetch"))
    missing = ("KeyError: 'sku'", FRAMES.format("stock", 17, "parse_row"))
    for number, (at, (error, frames)) in enumerate([(noon - 3 * DAY_S, missing), *[(noon, timeout)] * 8]):
        failures = [Failure(at + number, error, "web-1:811")]
        run = StoredRun(f"batch-{number}", "i", at, 1, "done", ended=at + 60, failures=failures, traceback=frames)
        run.job = "sync-inventory"
        without_loop(storage.save(run))
    browser.open(url, VIEWER)
    browser.press("sync-inventory")
    browser.press("Failures")
    browser.sees("main", "9 runs with a failure", "And 7 more with the same traceback", "in parse_row KeyError: 'sku'")
    browser.screen(height=660)
    browser.screenshot("failures")
    browser.screen(390, 900)
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
    browser.screen()
    browser.type("/")
    browser.type("sku")
    eventually(lambda: "TimeoutError" not in browser.text("main"), 30)
    browser.press("batch-0")
    browser.sees("#details", "Traceback of the last failed attempt", "in parse_row")


@pytest.mark.shows("Q22")
@pytest.mark.parametrize("invoices", [1100, pytest.param(3000, marks=pytest.mark.campaign)])
def test_last_nights_failures_are_two_clicks_away(browser: Browser, postgresql_site: Site, invoices: int) -> None:
    coordinator, url = postgresql_site

    @tenure.job(coordinator, "bill", concurrency=16)
    def bill(run: Run, invoice: int) -> None:
        if invoice % 20 == 0:
            raise tenure.Cancel("card_declined")
        if invoice == 777:
            raise tenure.NonRetryableError("no such customer")

    @tenure.job(coordinator, "billing", cron="0 2 1 1 *")
    def billing(run: Run) -> None:
        bill.submit_many((f"{run.id}:{number}", number) for number in range(invoices))

    # Open runs are listed first.
    finished = (["failed", "done"], ["failed", "cancelled"])
    with billing, bill:
        coordinator.jobs.run_now("billing")
        eventually(lambda: coordinator.jobs.find("billing", state="done").runs, 120)
        eventually(lambda: [run.state for run in coordinator.jobs.find("bill", limit=2).runs] in finished, 240)
    declined = invoices // 20
    browser.open(url, VIEWER)
    browser.press("billing")
    browser.sees("#children", f"{invoices:,} runs of bill, 1 not finished", "1 failed", f"{declined} cancelled")
    browser.screenshots("children")
    browser.press("1 failed")
    browser.sees("main", "Submitted by billing", "1 run found", ":777", "no such customer")
    browser.press("Cancelled")
    browser.sees("main", f"{declined} runs found, of which this page shows 50", "card_declined")
    browser.screenshot("declined")
    (night,) = coordinator.jobs.find("billing").runs
    browser.press(f"billing {night.id}")
    browser.sees("#run-children", f"{declined} cancelled")
    browser.screenshot("parent")


def test_parent_is_not_shown_as_ok_while_a_submitted_run_needs_attention(browser: Browser, site: Site) -> None:
    coordinator, url = site

    @tenure.job(coordinator, "bill", max_attempts=1)
    def bill(run: Run) -> None:
        if run.id.endswith("doubtful"):
            run.step("pay", lambda key: 1 / 0)
        raise tenure.NonRetryableError("no such customer")

    @tenure.job(coordinator, "billing", cron="0 2 1 1 *")
    def billing(run: Run) -> None:
        bill.submit_many([(f"{run.id}:failing",), (f"{run.id}:doubtful",)])

    with billing, bill:
        coordinator.jobs.run_now("billing")
        browser.open(url + "#/jobs/billing", VIEWER)
        browser.sees("#children", "1 failed", "1 in doubt")
        browser.sees("#job-title h1", "Submitted runs failed")
        assert "OK" not in browser.text("#job-title h1")
        browser.screenshots("failed-children")
        (night,) = coordinator.jobs.find("billing").runs
        coordinator.jobs.cancel("bill", f"{night.id}:failing")
        browser.sees("#job-title h1", "Submitted runs in doubt")
        coordinator.jobs.cancel("bill", f"{night.id}:doubtful")
        browser.sees("#job-title h1", "billing OK")


def test_traceback_of_a_retried_step_may_come_from_a_later_attempt(browser: Browser, site: Site) -> None:
    coordinator, url = site
    job = tenure.job(coordinator, "charge", max_attempts=2)(
        lambda run: run.step("pay", lambda key: 1 / 0, key_ttl=DAY_S)
    )
    assert job.run("a").state == "waiting"
    browser.open(url, VIEWER)
    browser.press("charge")
    browser.press("a")
    browser.sees("#details", "Traceback of the last failed attempt")
    assert "later attempt" not in browser.text("#details")
    with job:
        browser.sees("#details", "This error may come from a later attempt")
    browser.screen(height=1200)
    browser.screenshot("later-attempt")
    browser.screen()


def test_bulk_resolve_applies_to_one_step_and_lists_errors(browser: Browser, site: Site) -> None:
    coordinator, url = site
    job = tenure.job(coordinator, "mail", max_attempts=1)(lambda run, step: run.step(step, lambda key: 1 / 0))
    for number in range(105):
        job.run(number, "send" if number else "charge")
    job.submit("reminder", "send", delay=3 * DAY_S)
    browser.open(url, ADMIN)
    browser.press("Show all")
    browser.sees("#bulk", "104 runs at step “send”", "1 run at step “charge”", "Scheduled 1 run")
    browser.screenshot("bulk")
    browser.press("Mark all as not done", "send")
    browser.sees("#confirm", "Repeat “send” in 104 runs?", coordinator.node_id)
    coordinator.jobs.cancel("mail", 7)
    assert job.run("late", "send").state == "in_doubt"
    browser.press("Repeat step")
    browser.sees("#news", "103 of 104 runs resolved")
    browser.sees("#bulk-errors", "has no open run '7'")
    browser.screenshot("bulk-errors")
    assert [run.id for run in coordinator.jobs.runs("mail", state="in_doubt")] == ["0", "late"]
    browser.press("7", "has no open run")
    browser.sees("#details", "its outcome is unknown", "Unknown send", "Idempotency key")
    browser.screenshot("cancelled")


def test_scheduled_run_is_started_and_its_missing_result_supplied(browser: Browser, site: Site) -> None:
    coordinator, url = site
    got: list[str] = []
    job = tenure.job(coordinator, "charge", max_attempts=1)(
        lambda run: got.append(run.step("pay", lambda key: object()).upper())
    )
    job.submit("a", delay=3 * DAY_S)
    browser.open(url, ADMIN)
    browser.sees("#jobs", "1 scheduled")
    browser.press("charge")
    browser.sees("#open", "Scheduled", "Due in ")
    browser.press("a")
    browser.sees("#details", "Start now")
    browser.screenshot("scheduled")
    browser.press("Start now")
    browser.press("Start run")
    browser.sees("#news", "starts now")
    assert job.run("a").state == "failed"
    browser.sees("#details", "Its result could not be stored", "Traceback")
    browser.screenshot("missing")
    browser.press("Supply result")
    browser.driver.find_element("id", "result").send_keys('"ch_1"')
    browser.press("Save and continue")
    browser.sees("#news", "Run a continues")
    assert (job.run("a").state, got) == ("done", ["CH_1"])


HOSTILE = ["<img src=x onerror=alert(1)>", "</code><script>alert(2)</script>", "\u202eevil\ud800", "w" * 3000]


@pytest.mark.shows("L23")
def test_only_an_admin_sees_arguments_and_results_and_only_as_text(browser: Browser, site: Site) -> None:
    coordinator, url = site
    job = tenure.job(coordinator, "echo")(lambda run, *args: run.step(HOSTILE[0], lambda key: {HOSTILE[1]: 2**63 + 1}))
    assert job.run(HOSTILE[0], *HOSTILE).state == "done"
    for user, values in (
        (ADMIN, [*HOSTILE[:2], r"\u202eevil\ud800", "9223372036854775809"]),
        (VIEWER, ["Only admins can see"]),
    ):
        browser.driver.get("about:blank")
        browser.open(url + "#/runs", user)
        browser.sees("#run-list", "echo")
        browser.type("/")
        browser.type("<img")
        browser.press(HOSTILE[0])
        browser.sees("#details", "Arguments", *values)
        assert browser.run("return document.querySelectorAll('body img, body script').length") == 0
        details = browser.driver.find_element("id", "details-body")
        assert browser.run("return arguments[0].scrollWidth <= arguments[0].clientWidth", details)
        browser.screenshot(f"hostile-{user[0]}")
    assert "alert(2)" not in browser.driver.page_source


@pytest.mark.shows("L13")
def test_failed_run_of_one_night_is_found_and_cancelled(browser: Browser, site: Site) -> None:
    coordinator, url = site
    job = tenure.job(coordinator, "bill", max_attempts=1)(lambda run: 1 / 0)
    job.submit_many((f"{night}:{number}",) for night in ("monday", "tuesday") for number in range(30))
    for id in ("monday:7", "tuesday:7"):
        job.run(id)
    browser.open(url, ADMIN)
    browser.press("Show all")
    browser.sees("#job-title", "bill")
    browser.screenshot("children")
    browser.press("Find a run")
    browser.sees("#run-pages", "Page 1")
    browser.press("Next")
    browser.sees("#run-pages", "Page 2")
    assert browser.run("return document.getElementById('found-runs').children.length") == 10
    browser.type("/")
    browser.type("tue")
    browser.press("Failed")
    eventually(lambda: browser.run("return document.getElementById('found-runs')?.children.length") == 1, 60)
    browser.screenshots("find")
    browser.press("tuesday:7")
    browser.press("Cancel run")
    browser.press("Cancel permanently")
    browser.sees("#news", "Run tuesday:7 is cancelled")


@pytest.mark.shows("V38")
def test_run_is_found_by_any_part_of_its_id(browser: Browser, site: Site) -> None:
    coordinator, url = site
    job = tenure.job(coordinator, "report")(lambda run: "report-17.csv")
    job.submit_many((f"other:{number}",) for number in range(1200))
    for id in ("2027-01-04:acme", "acme:1"):
        job.run(id)
    browser.open(url + "#/runs/report", ADMIN)
    browser.sees("#run-list", "other:")
    browser.type("/")
    browser.type("acme")
    browser.sees("#run-list", "2027-01-04:acme", "acme:1")
    browser.screenshots("find-text")
    browser.run("document.getElementById('run-start').click()")
    browser.sees("#matches", "1 run found")
    browser.press("acme:1")
    browser.sees("#run-result", "report-17.csv")


@pytest.mark.shows("V20")
def test_skipped_time_is_made_up(browser: Browser, site: Site) -> None:
    coordinator, url = site
    past(coordinator, timed("rates", "schedule", 900), 900, 1.8, failed=(5,))
    browser.open(url + "#/jobs/rates", ADMIN)
    browser.sees("main", "Make up")
    browser.screenshots("skipped-times")
    browser.press("Make up")
    browser.sees("#confirm", "A scheduled time, up to")
    browser.screenshot("make-up")
    field = browser.driver.find_element("id", "due")
    suggested = field.get_attribute("value")
    for typed in ("01/02/2026 14:30Z", "2026-02-30T14:30:00Z", "2026-01-01T14.30Z"):
        field.clear()
        field.send_keys(typed)
        browser.press("Start run")
        browser.sees("#news", f"must be a time in ISO 8601 format, got '{typed}'; for example")
        browser.press("Make up")
        field = browser.driver.find_element("id", "due")
    assert field.get_attribute("value") == suggested
    browser.press("Start run")
    browser.sees("#news", "Requested the run of rates")
    assert coordinator.jobs.state("rates").requested
