"""Browser tests for the dashboard's job views, on SQLite and mounted under a path of a FastAPI application."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.types
from tenure.jobs.model.records import Cursor, Duplicate, FailedTimes, Intent, Registration, Skip
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.jobs.support_jobs import states
from tests.support import eventually
from tests.support.losses import declare_restore, open_incident
from tests.web.support import ADMIN, VIEWER, serving
from tests.web.support_browser import WITHIN_S, Browser
from tests.web.support_shop import shop, timed

pytest.importorskip("fastapi")
ENTER, ESCAPE, TAB = "\ue007", "\ue00c", "\ue004"
FITS = "return document.documentElement.scrollWidth <= innerWidth"


@pytest.fixture(scope="module")
def busy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of the sample shop's dashboard. It is shared, so tests must not change anything."""
    with (
        shop(f"sqlite:///{tmp_path_factory.mktemp('shop')}/shop.db") as coordinator,
        serving(coordinator, "/ops/tenure") as url,
    ):
        yield f"{url}/"


@pytest.fixture
def own(tmp_path: Path) -> Iterator[tuple[tenure.Coordinator, str]]:
    with tenure.connect(f"sqlite:///{tmp_path}/own.db") as coordinator, serving(coordinator, "/ops/tenure") as url:
        yield coordinator, f"{url}/"


def row(name: str) -> str:
    return f"#jobs [data-key='{name}']"


def test_overview_shows_whether_jobs_ran(browser: Browser, busy: str) -> None:
    browser.open(busy, ADMIN)
    browser.sees("#headline.bad", "2 problems need attention", "7 jobs · SQLite is available")
    browser.sees("#home-jobs", "exchange-rates")
    assert "election" not in browser.text("body").lower()
    browser.screenshots("home-jobs")
    browser.open(f"{busy}#/jobs", ADMIN)
    browser.sees("#headline.bad", "2 of 7 jobs need attention", "1 failed · 1 in doubt · 1 running · 4 OK")
    browser.sees(
        "#problems",
        "exchange-rates",
        "The last 3 runs failed",
        "https://shop:***@rates.example",
        "Run order-4824 is in doubt",
    )
    assert browser.text("#jobs tr").startswith("exchange-rates Every 15 minutes Failed")
    assert browser.run(f'return document.querySelectorAll("{row("exchange-rates")} .strip .bad").length') == 4
    browser.sees(row("billing"), "At 00:00 every day (UTC)", "Running", "step “charge”", "web-2:")
    browser.sees(row("expire-sessions"), "Every 10 minutes · APScheduler", "OK")
    browser.screen(height=870)
    browser.screenshot("jobs")
    light = browser.run("return getComputedStyle(document.documentElement).backgroundColor")
    browser.screen(height=870, dark=True)
    assert browser.run("return getComputedStyle(document.documentElement).backgroundColor") != light
    browser.screenshot("dark")
    browser.screen(390, 1300)
    assert browser.run(FITS)
    browser.screenshot("phone")
    browser.press("Store")
    browser.sees("main", "SQLite is available", *tenure.types.Promises("sqlite").sentences()[-2:])
    assert browser.run(FITS)
    browser.screen(height=520)
    browser.screenshot("store")


def test_next_run_that_is_not_late_is_shown_as_due(browser: Browser, own: tuple[tenure.Coordinator, str]) -> None:
    coordinator, url = own
    storage = JobStorage(coordinator)
    for name, jitter_ms in (("due", 3_600_000), ("late", 0)):
        about = Registration(name, "celery", "freq: 5.00 seconds", jitter_ms=jitter_ms, owner="beat")
        without_loop(storage.register(about))
        without_loop(storage.write(name, Cursor(next_ms=round((time.time() - 720) * 1000))))
    browser.open(url, VIEWER)
    browser.sees(f"{row('late')} [data-label='Next run']", "min ago")
    assert browser.text(f"{row('due')} [data-label='Next run']") == "due"


def test_viewer_opens_a_job_and_its_runs_with_the_keyboard(browser: Browser, busy: str) -> None:
    browser.open(f"{busy}#/jobs", VIEWER)
    browser.sees("#jobs", "receipts")
    browser.type("/")
    browser.type("rates")
    eventually(lambda: "receipts" not in browser.text("#jobs"), 30)
    browser.type(TAB, ENTER)
    browser.sees("#recent", "ConnectionError: 502 Bad Gateway")
    browser.sees("#streak", "3 runs in a row", "Last ConnectionError", "First ConnectionError")
    browser.sees("#workers", "web-1:811", "web-3:92")
    browser.sees("#skipped", "The job was paused")
    browser.screen(height=980)
    browser.screenshot("job")
    browser.run("document.querySelectorAll('#recent a')[11].focus()")
    browser.type(ENTER)
    browser.sees("#run-error", "ConnectionError: 502 Bad Gateway")
    assert "hunter2" not in browser.driver.page_source
    browser.type(ESCAPE)
    eventually(lambda: browser.run("return location.hash") == "#/jobs/exchange-rates", 30)
    assert browser.run("return document.activeElement === document.querySelectorAll('#recent a')[11]")
    assert not browser.run("return document.querySelectorAll('main button').length"), "a viewer cannot act"


def test_run_details_show_error_attempts_and_steps(browser: Browser, busy: str) -> None:
    browser.open(busy, ADMIN)
    browser.press("Open run", "receipts")
    browser.sees("#steps", "Done render", "In doubt send-mail Called by web-2:", "Idempotency key")
    browser.sees("#attempts", "TimeoutError: the mail server did not answer")
    browser.screen(height=600)
    browser.screenshot("run")
    browser.press("Mark as not done")
    browser.sees("#confirm", "Stop the worker web-2:", "will happen twice")
    browser.screenshot("confirm")
    browser.type(ENTER)
    assert browser.text("#news") == "", "Enter cancels the dialog"


def test_step_that_may_have_committed_is_shown_as_unknown(
    browser: Browser, own: tuple[tenure.Coordinator, str], tmp_path: Path
) -> None:
    coordinator, url = own

    @tenure.job(coordinator, "book")
    def book(run: Any) -> None:
        with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
            run.step("credit", lambda key: coordinator.jobs.cancel("book", run.id), connection=db)

    assert book.run("a").state == "cancelled"
    browser.open(url, ADMIN)
    browser.run("location.hash = '#/jobs/book/a'")
    browser.sees("#steps", "Unknown credit")


@pytest.mark.shows("V20")
def test_admin_commands_ask_for_confirmation_and_explain_their_effect(
    browser: Browser, own: tuple[tenure.Coordinator, str]
) -> None:
    coordinator, url = own
    browser.open(f"{url}#/jobs", ADMIN)
    browser.sees("main", "No jobs yet")
    hostile, results = "<img src=x onerror=alert(1)> a/b#c", list[Any]()

    @tenure.job(coordinator, "mail", cron="0 0 1 1 *", max_attempts=1)
    def mail(run: Any, calls: bool = False) -> None:
        results.append(run.step("send", lambda key: 1 / 0) if calls else int(run.id))

    def confirm(label: str, message: str, confirm_label: str, news: str, near: str = "") -> None:
        browser.press(label, near)
        browser.sees("#confirm-text", message)
        if label == "Mark as done":
            browser.driver.find_element("id", "result").send_keys('["id-7", 1326478901234567891]')
        browser.press(confirm_label)
        browser.sees("#news", news)

    # "Run now" needs a registered schedule. Normally a worker registers it, but this test starts none.
    without_loop(JobStorage(coordinator).register(timed("mail", "job", cron="0 0 1 1 *")))
    assert (mail.run("a", True).state, mail.run(hostile, False).state) == ("in_doubt", "failed")
    browser.sees("#problems", f"invalid literal for int() with base 10: '{hostile}'")
    assert not browser.run("return document.images.length")
    browser.press("Mark as done")
    browser.press("Yes, continue")
    browser.sees("#news", "enter a result, or null if the step returns nothing")
    assert coordinator.jobs.run("mail", "a").state == "in_doubt"
    confirm("Mark as done", "it never will", "Yes, continue", "Run a continues")
    assert (mail.run("a", True).state, results) == ("done", [["id-7", 1326478901234567891]])
    confirm("Retry", "code outside a step runs again", "Retry run", "will be retried")
    assert coordinator.jobs.run("mail", hostile).state == "ready"
    browser.press("mail")
    confirm("Pause", "are skipped", "Pause job", "mail is paused")
    confirm("Run now", "an extra run", "Start run", "Requested a run of mail")
    assert (coordinator.jobs.state("mail").paused, coordinator.jobs.state("mail").requested) == (True, True)
    confirm("Resume", "you can make them up", "Resume job", "Resumed mail")
    browser.press(hostile)
    confirm("Cancel run", "work is abandoned", "Cancel permanently", "is cancelled")
    browser.sees("#details", "Cancelled")
    assert not coordinator.jobs.state("mail").paused
    browser.type(ESCAPE)
    assert [mail.run(id, False).state for id in "xy"] == ["failed"] * 2
    confirm("Cancel all", "work is abandoned", "Cancel all permanently", "2 runs cancelled", "Failed")
    assert not list(coordinator.jobs.runs("mail"))


def test_held_work_is_not_green(browser: Browser, own: tuple[tenure.Coordinator, str]) -> None:
    coordinator, url = own
    job = tenure.job(coordinator, "mail")(lambda run: run.step("send", str))
    job.submit("a")
    open_incident(coordinator)
    job.run("a")
    tenure.job(coordinator, "report")(lambda run: None).run("b")
    browser.open(url, VIEWER)
    browser.sees("#home-jobs", "1 held · 1 OK", "on hold")
    browser.screenshot("held")
    browser.run("location.hash = '#/jobs'")
    browser.sees("#headline.warn", "Work is held")
    browser.screenshot("held-jobs")
    browser.sees("#main", "report")
    browser.run("document.querySelectorAll('.filters button')[1].click()")
    eventually(lambda: "report" not in browser.text("table.jobs"), WITHIN_S, "the list is filtered")
    browser.sees("table.jobs", "mail", "Held")


@pytest.mark.shows("O24")
def test_every_badge_of_a_job_fits_its_column(browser: Browser, own: tuple[tenure.Coordinator, str]) -> None:
    coordinator, url = own
    with tenure.job(coordinator, "mail")(lambda run: None):
        browser.open(f"{url}#/jobs", VIEWER)
        browser.sees("table.jobs", "No runs yet")
        browser.screenshot("new-job")
        too_wide = """
            const modules = Promise.all([import("./page.kit.js"), import("./page.states.js")]);
            return modules.then(([{ badge }, { BADGES }]) => {
              const cell = document.querySelector("table.jobs td:nth-child(2)");
              return Object.values(BADGES).filter((each) => {
                cell.replaceChildren(badge(each));
                return cell.scrollWidth > cell.clientWidth;
              }).map(([label]) => label);
            });
        """
        assert browser.run(too_wide) == []


@pytest.mark.shows("V26")
def test_admin_dismisses_a_failed_period(browser: Browser, own: tuple[tenure.Coordinator, str]) -> None:
    coordinator, url = own
    for record in (Registration("webhooks", "schedule"), Cursor(failed=[FailedTimes(1000, 1000)])):
        assert without_loop(JobStorage(coordinator).write("webhooks", record))
    browser.open(url, ADMIN)
    browser.sees("#problems", "Later runs only cover their own periods")
    browser.press("Dismiss times")
    browser.press("Dismiss all")
    eventually(lambda: not coordinator.jobs.problems(), 30)


def test_admin_answers_an_incident_and_dismisses_a_duplicate(
    browser: Browser, own: tuple[tenure.Coordinator, str]
) -> None:
    coordinator, url = own
    job = tenure.job(coordinator, "mail")(lambda run: None)
    job.submit("a")
    open_incident(coordinator, 1_600_000_000.9, copy=True)
    assert job.run("a").state == "ready"
    duplicate = Duplicate("mail", "b", "send", "key-17", Intent(1, "web-1", time.time()))
    without_loop(JobStorage(coordinator).add_duplicate(duplicate))
    browser.open(url, ADMIN)
    browser.sees("#problems", "may have lost writes")
    browser.screenshot("incident")
    browser.press("Answer")
    browser.sees("#held", "1 run of mail")
    browser.sees("#affected", "mail:", "1 open run")
    assert browser.run("return document.getElementById('restored-to').value") == "2020-09-13T12:26:40Z"
    browser.driver.find_element("xpath", "//label[contains(., 'A failover')]").click()
    browser.screenshot("incident-answer")
    browser.press("Record the answer")
    browser.sees("#news", "The answer was recorded")
    assert (coordinator.jobs.incident(), job.run("a").state) == (None, "done")
    browser.press("mail")
    browser.sees("#duplicates", "send key-17 web-1")
    browser.screenshot("duplicate")
    browser.press("Dismiss")
    browser.press("Dismiss all")
    eventually(lambda: not coordinator.jobs.duplicates(), 30)
    browser.run("location.hash = '#/store'")
    browser.sees("#headline", "Declare a restore")
    browser.screenshot("declare")
    browser.press("Declare a restore")
    browser.sees("#confirm-text", "No incident is open")


def test_admin_handles_skipped_times_and_the_doubts_of_an_incident(
    browser: Browser, own: tuple[tenure.Coordinator, str]
) -> None:
    coordinator, url = own
    job = tenure.job(coordinator, "job")(lambda run: run.step("charge", str))

    def command(shown: str, *buttons: str, news: str) -> None:
        browser.run("location.hash = '#/jobs/job'")
        browser.sees("body", shown)
        for button in buttons:
            browser.screenshot("before-" + button.lower().replace(" ", "-"))
            browser.press(button)
        browser.sees("#news", news)

    job.submit_many([("a",), ("b",)])
    without_loop(JobStorage(coordinator).write("job", Cursor(skipped=[Skip(1000, 1000, "missed", reported=True)])))
    browser.open(url, ADMIN)
    command("Skipped times", "Dismiss times", "Dismiss all", news="Dismissed the skipped times")
    declare_restore(coordinator.jobs)
    job.run("a")
    job.run("b")
    command("2 runs because of lost writes", "Mark all as not done", "Repeat step", news="2 runs resolved")
    assert (states(coordinator), coordinator.jobs.problems()) == ({"a": "ready", "b": "ready"}, [])


def test_dashboard_turns_red_on_failure_and_gray_on_outage(browser: Browser, tmp_path: Path) -> None:
    divisors = [1]
    with tenure.connect(f"sqlite:///{tmp_path}/own.db") as coordinator:
        schedule = tenure.scheduled(coordinator, "report", every=0.5)(lambda due: 1 / divisors[-1])
        with schedule, serving(coordinator) as url:
            browser.open(f"{url}/#/jobs", VIEWER)
            browser.sees("#headline.good", "Your job ran")
            divisors.append(0)
            browser.sees("#headline.bad", "1 of 1 job needs attention")
            browser.sees("#problems", "ZeroDivisionError")
    browser.sees("#outage", "Cannot reach the dashboard server", "out of date")
    assert browser.text("main.stale")
