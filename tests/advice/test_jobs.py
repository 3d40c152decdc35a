"""The advice about jobs works with the guide's secret."""

from __future__ import annotations

import itertools
import time
from datetime import datetime

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.records import Cursor, Skip
from tenure.jobs.model.times import run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.advice.support import WITHIN_S, Operator
from tests.support import eventually
from tests.support.losses import declare_restore, open_incident

DAY_MS = 86_400_000


def today_ms() -> int:
    return int(time.time() * 1000) // DAY_MS * DAY_MS


def test_job_is_misspelt(shop: tenure.Coordinator, operator: Operator) -> None:
    tenure.job(shop, "mail")(lambda run: None).run("a")
    assert "mail" in operator.follow("jobs list", operator.run("jobs pause mial", 2))
    assert "mail" in operator.follow("jobs list", operator.run("jobs retry mial --failed", 2))


def test_runs_have_failed(
    shop: tenure.Coordinator, operator: Operator, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.cli.job_admin.jobs.ROWS_MAX", 1)
    monkeypatch.setattr("tenure.jobs.model.logs.FAILURES_LOGGED_MAX", 1)
    job = tenure.job(shop, "mail", max_attempts=1)(lambda run: 1 / 0)
    for id in ("first", "second"):
        job.run(id)
    listed = operator.follow("jobs list", operator.sees("job.log_limited", lambda: caplog.text), "", 1)
    assert "2 failed" in listed
    assert "second" in operator.follow("jobs list", listed, "", 1, JOB="mail")
    assert "ZeroDivisionError" in operator.follow("jobs failures", operator.run("jobs show mail"))
    for selection in ("--failed", "--prefix sec"):
        question = operator.run(f"jobs cancel mail {selection}", 2)
        assert "second" in operator.follow("jobs list", question, "", 1)


@pytest.mark.shows("S9")
@pytest.mark.parametrize("id_format", ["{day}:{customer}", "{customer}:{day}"])
def test_command_for_the_children_of_a_second_attempt_lists_one_night_or_says_that_it_cannot(
    shop: tenure.Coordinator, operator: Operator, id_format: str
) -> None:
    mail = tenure.job(shop, "mail")(lambda run: None)

    @tenure.job(shop, "mails", backoff=(0.01, 0.01))
    def mails(run: Run) -> None:
        mail.submit_many((id_format.format(day=run.id, customer=each),) for each in ("ada", "bob"))
        assert run.attempt > 1

    days = ("monday", "tuesday")
    mails.submit_many((day,) for day in days)
    with mails:
        eventually(lambda: all(shop.jobs.run("mails", day).state == "done" for day in days), WITHIN_S)
    shown = operator.run("jobs show mails tuesday")
    listed = operator.follow("jobs list --state", shown, "", None)
    is_exact = id_format.startswith("{day}")
    assert listed.count("tuesday") == 2
    assert ("monday" in listed, "also cover 2 runs" in shown) == (not is_exact, not is_exact)


def test_parent_names_the_failures_of_its_children(shop: tenure.Coordinator, operator: Operator) -> None:
    mail = tenure.job(shop, "mail")(lambda run: 1 / 0)
    parent = tenure.job(shop, "mails", every=0.1)(lambda run: mail.submit("ada"))
    with parent, mail:
        eventually(lambda: shop.jobs.failures("mail"), WITHIN_S)
        shown = operator.sees("jobs failures mail'", lambda: operator.run("jobs show mails", None))
    assert "ZeroDivisionError" in operator.follow("jobs failures", shown.splitlines()[-1])


def test_lists_pile_up_behind_a_paused_job(
    shop: tenure.Coordinator, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.admin.status.PILED_UP_AFTER_S", 0.01)
    mail = tenure.job(shop, "mail", late_after=0.01)(lambda run: None)
    parent = tenure.job(shop, "mails", every=0.1)(lambda run: mail.submit(f"{run.id}:ada"))
    mail.run("first")
    operator.run("jobs pause mail")
    numbers = itertools.count()

    def health_after_another_list() -> str:
        parent.run(next(numbers))
        return operator.run("jobs list", None)

    operator.follow("jobs pause", operator.sees("keeps submitting", health_after_another_list))
    assert "keeps submitting" not in operator.run("jobs list", None)
    assert "0:ada" in operator.follow("jobs list --state", operator.run("jobs show mails 0"))
    assert "mial" in operator.run("jobs resume mail mial", 2)
    assert shop.jobs.state("mail").paused


def test_runs_are_in_doubt(shop: tenure.Coordinator, operator: Operator) -> None:
    job = tenure.job(shop, "mail", max_attempts=1)(lambda run: run.step("send", lambda key: 1 / 0))
    job.run("a")
    operator.follow("jobs resolve", operator.sees("in_doubt"), "--done --result null")
    job.run("b")
    shown = operator.follow("jobs show", operator.run("jobs resolve mail b --not-done", 2), ID="b")
    operator.follow("jobs resolve", shown, "--done --result null")
    assert [job.run(id).state for id in "abc"] == ["done", "done", "in_doubt"]
    assert "send" in operator.follow("jobs show", operator.run("jobs cancel mail c"))


def test_result_could_not_be_stored(shop: tenure.Coordinator, operator: Operator) -> None:
    job = tenure.job(shop, "mail", max_attempts=1)(lambda run: run.step("send", lambda key: object()).upper())
    for id in "ab":
        job.run(id)
        shop.jobs.retry("mail", id)
        assert job.run(id).state == "failed"
    error = shop.jobs.run("mail", "a").error or ""
    operator.follow("jobs resolve --step --done --result", error, JOB="mail", ID="a", JSON='"x"')
    last_line = operator.run("jobs show mail b").splitlines()[-1]
    operator.follow("jobs resolve --step --done --result", last_line, JSON='"x"')
    assert [job.run(id).state for id in "ab"] == ["done", "done"]


def test_writes_were_lost(shop: tenure.Coordinator, operator: Operator, caplog: pytest.LogCaptureFixture) -> None:
    sent: list[str] = []
    job = tenure.job(shop, "mail")(lambda run: run.step("send", lambda key: sent.append(run.id)))
    for id in "ab":
        job.submit(id)
    open_incident(shop)
    with job:
        with pytest.raises(tenure.CoordinationError) as outdated:
            shop.jobs.answer_incident("nothing_lost", id=1)
        for shown in (
            operator.follow("incident", str(outdated.value), "", 1),
            operator.follow("incident", operator.sees("incident"), "", 1),
            operator.follow("incident", operator.sees("job.incident", lambda: caplog.text), "", 1),
        ):
            assert "--restored-to" in shown
        declare_restore(shop.jobs)
        advice = operator.sees("--incident")
        operator.follow("jobs resolve --done --result", advice, ID="a", JSON="null")
        operator.follow("jobs resolve --incident --not-done", advice, "--yes")
        eventually(lambda: not list(shop.jobs.runs("mail")), WITHIN_S)
    assert sent == ["b"]


@pytest.mark.shows("T16")
def test_advice_after_a_restore_repeats_no_later_step(shop: tenure.Coordinator, operator: Operator) -> None:
    """Both steps of the run ``finished`` had taken effect before the restore, and none of the run ``new``."""
    calls: list[tuple[str, str]] = []

    @tenure.job(shop, "order")
    def job(run: Run) -> None:
        run.step("charge", lambda key: calls.append((run.id, "charge")))
        run.step("mail", lambda key: calls.append((run.id, "mail")))

    def doubts() -> dict[str, str]:
        return {run.id: run.doubt.step for run in shop.jobs.runs("order") if run.doubt}

    job.submit_many([("finished",), ("new",)])
    declare_restore(shop.jobs)
    with job:
        for step in ("charge", "mail"):
            eventually(lambda step=step: doubts() == {"finished": step, "new": "charge"}, WITHIN_S)  # type: ignore[misc]
            advice = operator.sees("in doubt at its next step, so check again")
            operator.follow("jobs resolve --done --result", advice, ID="finished", JSON="null")
        operator.follow("jobs resolve --incident --not-done", advice, "--yes")
        eventually(lambda: not list(shop.jobs.runs("order")), WITHIN_S)
    assert calls == [("new", "charge"), ("new", "mail")]


def test_times_were_skipped(shop: tenure.Coordinator, operator: Operator) -> None:
    today = today_ms()
    first, second, third = (run_id(today - days * DAY_MS) for days in (4, 3, 2))
    skipped = Skip(today - 4 * DAY_MS, today - DAY_MS, "missed", reported=True)
    assert without_loop(JobStorage(shop).write("report", Cursor(last_ms=today, skipped=[skipped])))
    broken = {third}

    def report(run: tenure.jobs.Run) -> None:
        assert run.id not in broken

    with tenure.job(shop, "report", cron="0 0 * * *", max_attempts=1)(report):
        advice = operator.sees("skipped")
        refused = operator.run("jobs run report --due 2001-01-01T00:00:00Z", 2)
        assert "missed" in operator.follow("jobs show", refused)
        requested = operator.follow("jobs run --due", advice)
        assert "report" in operator.follow("jobs show", requested)
        operator.follow("jobs run --due", operator.run(f"jobs submit report {second} --yes", 2))
        question = operator.run("jobs run report", 2)
        operator.follow("jobs run --due", question, TIME=third)
        eventually(lambda: list(shop.jobs.runs("report", state="failed")), WITHIN_S)
        broken.clear()
        operator.follow("jobs retry", question, ID=third)
        eventually(lambda: {shop.jobs.run("report", id).state for id in (first, second, third)} == {"done"}, WITHIN_S)
        operator.follow("jobs dismiss --only", advice)
        operator.sees("no problems")


def test_clock_was_ahead(shop: tenure.Coordinator, operator: Operator) -> None:
    ahead = today_ms() + 9 * DAY_MS
    assert without_loop(JobStorage(shop).write("report", Cursor(last_ms=ahead, next_ms=ahead + 1000)))
    due: list[datetime] = []
    with tenure.scheduled(shop, "report", every=1)(due.append):
        advice = operator.sees("stop the job's workers")
    eventually(lambda: not shop.jobs.state("report").workers, WITHIN_S)
    operator.follow("jobs forget", advice)
    with tenure.scheduled(shop, "report", every=1)(due.append):
        eventually(lambda: due, WITHIN_S)
