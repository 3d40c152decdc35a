"""Tests for ``tenure jobs``, which inspects and controls the jobs of other processes."""

from __future__ import annotations

import enum
import io
import json
import math
import re
import sys
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tenure.jobs.model.records import Cursor, Duplicate, Intent, Registration, Skip
from tenure.jobs.model.times import ms_of, run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.jobs.support_jobs import Service
from tests.jobs.support_schedules import NEVER
from tests.support import eventually
from tests.support.nodes import NodeGroup

Command = Callable[..., Any]
Outcome = enum.Enum("Outcome", "PAID DECLINED")


@pytest.fixture
def jobs(tenure_group: NodeGroup, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Command:
    """Return a function that runs a ``tenure jobs`` command in this process and returns its output."""
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)

    def command(line: str, status: int = 0, connect: str = tenure_group.endpoints) -> Any:
        capfd.readouterr()
        assert main.run(["jobs", *line.split(), "--connect", connect], prog="tenure") == status
        printed = capfd.readouterr()
        return json.loads(printed.out) if "--json" in line else printed.out + printed.err

    return command


def test_schedule_is_paused_run_and_resumed(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    due: list[datetime] = []
    with tenure.scheduled(tenure_coordinator, "cli-report", every=86_400)(due.append):
        assert jobs("pause cli-report").startswith("cli-report is paused\nschedule: every 86400 s; next run: -\n")
        jobs("run cli-report --yes")
        eventually(lambda: due, 20)
    state = jobs("resume cli-report --json")
    (ran,) = state["runs"]
    assert (state["paused"], state["requested"], ran["outcome"], ran["node_id"]) == (
        False,
        False,
        "completed",
        tenure_coordinator.node_id,
    )
    assert datetime.fromisoformat(ran["due"]) == due[0]
    assert f"completed  {tenure_coordinator.node_id}" in jobs("show cli-report")
    assert "no job is registered as 'cli-typo'" in jobs("pause cli-typo", 2)
    assert "no job is registered as 'cli-typo'" in jobs("list cli-typo", 2)
    monkeypatch.setattr("tenure.jobs.admin.health.NO_WORKER_S", -math.inf)
    assert "no_worker" in jobs("list cli-report", 1)
    assert jobs("forget cli-report --json") == {"forgotten": "cli-report"}
    assert "cli-report" not in tenure_coordinator.jobs.names()


@pytest.mark.quick
def test_operator_lists_and_resolves_in_doubt_runs(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    results: list[object] = []
    job = tenure.job(tenure_coordinator, "cli-bill", max_attempts=1)(lambda run: run.step("mail", lambda key: 1 / 0))
    for number in (1, 2, 3):
        job.run(f"night:{number}")
    tenure.job(tenure_coordinator, "cli-bill")(print).run("night")
    assert "3 in_doubt" in jobs("list", 1)
    assert [run["id"] for run in jobs("list cli-bill --state in_doubt --json", 1)["runs"]] == [
        "night:1",
        "night:2",
        "night:3",
    ]
    assert f"stop the worker {tenure_coordinator.node_id}" in jobs("show cli-bill night:1")
    assert "either --done or --not-done" in jobs("resolve cli-bill night:1", 2)
    assert "'night' is not in doubt" in jobs("resolve cli-bill night:1 night --done --result null", 2)
    jobs('resolve cli-bill night:1 --done --result "sent"')
    assert "will happen twice" in jobs("resolve cli-bill night:2 --not-done", 2)
    assert tenure_coordinator.node_id in jobs("resolve cli-bill night:2 --not-done --yes")
    assert jobs("cancel cli-bill night:3 --json") == {"cancelled": ["night:3"], "errors": {}}
    assert "The run is cancelled, so the call will not be repeated" in jobs("show cli-bill night:3")
    with tenure.job(tenure_coordinator, "cli-bill")(lambda run: results.append(run.step("mail", lambda key: "again"))):
        eventually(lambda: not list(tenure_coordinator.jobs.runs("cli-bill")), 20)
    assert sorted(map(str, results)) == ["again", "sent"]
    jobs("list cli-bill")


def test_run_from_newer_version_needs_operator_after_rollback(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.admin.health.NO_WORKER_S", -math.inf)
    tenure.job(tenure_coordinator, "cli-rollback", version=2)(print).submit("a")
    with tenure.job(tenure_coordinator, "cli-rollback")(lambda run: None):
        eventually(lambda: "version 2 is required" in jobs("list cli-rollback", 1), 20)
        assert jobs("retry cli-rollback a --version 1 --json") == {"retried": ["a"], "errors": {}}
        eventually(lambda: tenure_coordinator.jobs.run("cli-rollback", "a").state == "done", 20)
        jobs("list cli-rollback")
    assert jobs("pause cli-rollback --below 2").startswith("cli-rollback is paused below version 2\n")


def test_retry_failed_retries_all_failed_runs(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    job = tenure.job(tenure_coordinator, "cli-failed", max_attempts=1)(lambda run: 1 / 0)
    job.run("night:1")
    job.run("night:2")
    assert "either run ids or --failed" in jobs("retry cli-failed", 2)
    assert jobs("retry cli-failed --failed") == "night:1 will be retried\nnight:2 will be retried\n"
    assert [run.state for run in tenure_coordinator.jobs.runs("cli-failed")] == ["ready", "ready"]


@pytest.mark.shows("V24")
@pytest.mark.parametrize(("typed", "result"), [('"1Z999"', "1Z999"), ("null", None)])
def test_resolving_as_done_requires_the_result(
    tenure_coordinator: tenure.Coordinator, jobs: Command, typed: str, result: object
) -> None:
    name, got = f"cli-ship-{result}", list[object]()
    job = tenure.job(tenure_coordinator, name, max_attempts=1)(
        lambda run: got.append(run.step("ship", lambda _: 1 / 0))
    )
    assert [job.run(id).state for id in "ab"] == ["in_doubt"] * 2
    for runs in ("a", "--all --step ship"):
        assert "--result null if the step returns nothing" in jobs(f"resolve {name} {runs} --done", 2)
    with pytest.raises(tenure.UsageError, match="result=None if the step returns nothing"):
        tenure_coordinator.jobs.resolve(name, "b", done=True)
    assert [job.run(id).state for id in "ab"] == ["in_doubt"] * 2
    jobs(f"resolve {name} a --done --result {typed}")
    tenure_coordinator.jobs.resolve(name, "b", done=True, result=result)
    assert ([job.run(id).state for id in "ab"], got) == (["done"] * 2, [result] * 2)


def test_failed_run_with_unknown_step_outcome_can_be_resolved(
    tenure_coordinator: tenure.Coordinator, jobs: Command
) -> None:
    job = tenure.job(tenure_coordinator, "cli-unknown", max_attempts=1)(
        lambda run: run.step("charge", lambda key: 1 / 0, key_ttl=3600)
    )
    assert job.run("a").state == "failed"
    run = jobs("show cli-unknown a --json")
    assert (run["attempts"], run["doubt"]["step"]) == (1, "charge")
    assert run["doubt"]["key"] in jobs("show cli-unknown a")
    assert jobs("resolve cli-unknown a --done --result null") == "a: step charge is marked as done\n"
    assert job.run("a").state == "done"


def test_possible_duplicates_are_listed_until_dismissed(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(tenure_coordinator, "cli-duplicate")(lambda run: None).run("a")
    storage = JobStorage(tenure_coordinator)
    without_loop(
        storage.add_duplicate(Duplicate("cli-duplicate", "a", "send", "key", Intent(1, "web-1", storage.now())))
    )
    assert [call["step"] for call in jobs("list cli-duplicate --json", 1)["duplicates"]] == ["send"]
    assert "no job is registered" in jobs("dismiss cli-typo", 2)
    assert jobs("dismiss cli-duplicate") == "dismissed 1 possible duplicate\n"
    jobs("list cli-duplicate")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.shows("L12")
@pytest.mark.parametrize("line", ["run billing", "submit billing night:17"])
def test_command_that_repeats_work_asks_first(
    tmp_path: Path, jobs: Command, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    url = f"sqlite:///{tmp_path}/billing.db"
    with tenure.connect(url) as coordinator:
        with tenure.job(coordinator, "billing", cron=NEVER)(print):
            eventually(coordinator.jobs.names, 60)

        def has_work() -> bool:
            state = coordinator.jobs.state("billing")
            return state.requested or bool(state.open)

        assert re.search("repeats the side effects.*pass --yes", jobs(line, 2, url))
        monkeypatch.setattr(sys, "stdin", Terminal("\ny\n"))
        assert "you did not confirm" in jobs(line, 2, url)
        assert not has_work()
        assert "Continue? [y/N]" in jobs(line, 0, url)
        assert has_work()


def test_submitting_a_run_of_a_scheduled_job_asks_first(tmp_path: Path, jobs: Command) -> None:
    url = f"sqlite:///{tmp_path}/report.db"
    with tenure.connect(url) as coordinator:
        without_loop(JobStorage(coordinator).register(Registration("report", "job", "every 60 s", 60_000)))
    assert re.search("repeats the side effects.*pass --yes", jobs("submit report old", 2, url))
    assert "old was submitted" in jobs("submit report old --yes", 0, url)
    assert "already exists" in jobs("submit report old", 0, url)
    assert "has not passed it yet" in jobs("run report --due 2996-02-29T00:00:00Z", 2, url)


@pytest.mark.shows("L12")
def test_second_run_of_a_parent_bills_only_the_missed_customer(tmp_path: Path, jobs: Command) -> None:
    url, customers, bank = f"sqlite:///{tmp_path}/billing.db", [1, 3], Service()
    with tenure.connect(url) as coordinator:
        bill = tenure.job(coordinator, "bill")(lambda run, pk, _: run.step("charge", lambda key: bank.charge(pk, key)))
        billing = tenure.job(coordinator, "billing")(
            lambda run: bill.submit_many((f"night:{pk}", pk, "EUR\x1b\ud800") for pk in customers)
        )

        def work(id: str) -> None:
            billing.run(id)
            for run in coordinator.jobs.runs("bill"):
                bill.run(run.id, None, None)

        work("first")
        assert "never submitted" in jobs("show bill night:2", 2, url)
        customers.append(2)
        work("second")
    assert bank.effects == {1: 1, 2: 1, 3: 1}
    shown = jobs("show bill night:2", 0, url)
    assert re.search(r'"EUR\\u001b\\ud800"\n.*\ncharge +done +\S+ +"charge-2"', shown, re.S)


def test_resolve_all_applies_only_to_given_step(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    job = tenure.job(tenure_coordinator, "cli-doubts", max_attempts=1)(
        lambda run, step: run.step(step, lambda key: 1 / 0)
    )
    assert {job.run(id, step).state for id, step in (("a", "mail"), ("b", "charge"), ("c", "mail"))} == {"in_doubt"}
    assert [(step["name"], step["outcome"]) for step in jobs("show cli-doubts a --json")["steps"]] == [
        ("mail", "unknown")
    ]
    assert "either run ids or --all" in jobs("resolve cli-doubts --done --result null", 2)
    assert "step 'mail' of run 'b' is not in doubt" in jobs("resolve cli-doubts --step mail --done --result null b", 2)
    assert jobs("resolve cli-doubts --all --step mail --done --result null --json") == {
        "resolved": ["a", "c"],
        "errors": {},
    }
    assert [job.run(id, "unused").state for id in "abc"] == ["done", "in_doubt", "done"]


def test_cancelling_by_state_asks_first(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(tenure_coordinator, "cli-ask")(lambda run: None).submit_many([("a",), ("b",)])
    assert "2 runs would be cancelled" in jobs("cancel cli-ask --state ready", 2)
    assert sorted(jobs("cancel cli-ask --state ready --yes --json")["cancelled"]) == ["a", "b"]


def test_cancel_continues_after_error_for_one_run(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    job = tenure.job(tenure_coordinator, "cli-partly")(lambda run: None)
    job.run("a")
    job.submit("b")
    assert "has no open run 'a'" in jobs("cancel cli-partly a", 2)
    printed = jobs("cancel cli-partly a b", 1)
    assert printed.splitlines() == [
        "b is cancelled",
        "tenure: a: job 'cli-partly' has no open run 'a'",
        "tenure: 1 of 2 runs were cancelled",
    ]


def test_run_is_submitted_for_later_and_started_early(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    got: list[object] = []
    job = tenure.job(tenure_coordinator, "cli-later")(lambda run, *args: got.append(args))
    job.run("first")
    assert "is not valid JSON" in jobs("submit cli-later a ada", 2)
    assert "or a duration such as" in jobs("submit cli-later a --delay soon", 2)
    assert "a was submitted; it is scheduled for 20" in jobs('submit cli-later a 17 "ada" --delay 3d')
    assert jobs("submit cli-later a --json")["submitted"] is False
    assert [run["id"] for run in jobs("list cli-later --state scheduled --json")["runs"]] == ["a"]
    assert jobs("retry cli-later --state scheduled") == "a starts now\n"
    assert (job.run("a").state, got[-1]) == ("done", (17, "ada"))


def test_failure_is_listed_with_its_traceback_after_the_run_has_succeeded(
    tenure_coordinator: tenure.Coordinator, jobs: Command
) -> None:
    divisors = [0]

    @tenure.job(tenure_coordinator, "cli-failures", max_attempts=1)
    def divide(run: Any) -> None:
        divmod(1, divisors[-1])

    assert [divide.run(id).state for id in "ab"] == ["failed"] * 2
    divisors.append(1)
    jobs("retry cli-failures --failed")
    assert [divide.run(id).state for id in "abc"] == ["done"] * 3
    listed = jobs("failures cli-failures --json")["failures"]
    assert [(each["id"], each["state"]) for each in listed] == [("b", "done"), ("a", "done")]
    for line in ("failures cli-failures", "show cli-failures a"):
        assert ", in divide\nZeroDivisionError: " in jobs(line)
    assert listed[0]["traceback"].count("File") == 1, "the engine's own frames are omitted"
    assert "no job is registered" in jobs("failures cli-typo", 2)


def test_run_that_is_retrying_a_cached_error_gets_a_new_key(
    tenure_coordinator: tenure.Coordinator, jobs: Command
) -> None:
    keys: list[str] = []

    def charge(key: str) -> None:
        keys.append(key)
        if key == keys[0]:
            raise RuntimeError("HTTP 500")

    job = tenure.job(tenure_coordinator, "cli-cached")(lambda run: run.step("charge", charge, key_ttl=3600))
    assert job.run("a").state == "waiting"
    assert keys[0] in jobs("show cli-cached a")
    assert "no runs match" in jobs("resolve cli-cached --all --not-done --new-key")
    assert "may have made another call" in jobs("resolve cli-cached a --not-done --new-key --yes", 2)
    (call,) = jobs("show cli-cached a --json")["unknown_calls"]
    assert "will be retried" in jobs(f"resolve cli-cached a --not-done --new-key --yes --token {call['token']}")
    assert (job.run("a").state, len(keys)) == ("done", 2)


def test_missing_result_is_supplied(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    got: list[str] = []
    job = tenure.job(tenure_coordinator, "cli-missing", max_attempts=1)(
        lambda run: got.append(run.step("charge", lambda key: object()).upper())
    )
    assert job.run("a").state == "failed"
    assert jobs("show cli-missing a --json")["missing_results"] == ["charge"]
    assert "pass --step, --done and --result" in jobs("resolve cli-missing a --step other --done --result 1", 2)
    with pytest.raises(tenure.UsageError, match="not in doubt"):
        tenure_coordinator.jobs.resolve("cli-missing", "a", done=True, result="about an earlier doubt", token=1)
    jobs('resolve cli-missing a --step charge --done --result "ch_1"')
    assert (job.run("a").state, got) == ("done", ["CH_1"])


@pytest.mark.shows("U13")
@pytest.mark.parametrize("has_class", [True, False])
def test_enums_are_shown_and_entered_by_name(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch, has_class: bool
) -> None:
    name, got = f"cli-enum-{has_class}", []
    paid = {"$enum": f"{__name__}:Outcome.PAID"}

    @tenure.job(tenure_coordinator, name, max_attempts=1)
    def job(run: tenure.jobs.Run, expected: Outcome = Outcome.DECLINED) -> None:
        got.extend([expected, run.step("check", lambda key: Outcome.PAID), run.step("charge", lambda key: 1 / 0)])

    job.run("a", Outcome.PAID)
    with monkeypatch.context() as operator:
        if not has_class:
            operator.delitem(globals(), "Outcome")
        assert jobs(f"show {name} a").count(json.dumps(paid)) == 2
        shown = jobs(f"show {name} a --json")
        assert (shown["args"], shown["steps"][0]["result"]) == ([paid], paid)
        assert "not the name of an enum member" in jobs(f'resolve {name} a --done --result {{"$enum":"PAID"}}', 2)
        jobs(f"resolve {name} a --done --result {json.dumps(paid, separators=(',', ':'))}")
    assert (job.run("a").state, got) == ("done", [Outcome.PAID] * 3)


def test_list_clears_the_error_of_a_schedule_after_a_later_run_has_succeeded(tmp_path: Path, jobs: Command) -> None:
    url, divisors = f"sqlite:///{tmp_path}/schedule.db", [1, 0]
    with tenure.connect(url) as coordinator:

        def run_until(outcome: str) -> None:
            coordinator.jobs.run_now("report")
            eventually(lambda: outcome in [run.outcome for run in coordinator.jobs.state("report").runs], 60)

        with tenure.scheduled(coordinator, "report", cron="@yearly")(lambda due: 1 / divisors.pop()):
            run_until("failed")
        assert "ZeroDivisionError" in jobs("list", 1, url).splitlines()[1]
        with tenure.scheduled(coordinator, "report", cron="@yearly")(lambda due: 1 / divisors.pop()):
            run_until("completed")
            assert "ZeroDivisionError" not in jobs("list", 0, url)
        assert "ZeroDivisionError" in str(coordinator.jobs.state("report").error)


@pytest.mark.shows("L13")
def test_runs_of_one_night_are_listed_counted_retried_and_cancelled(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_coordinator, "cli-night", max_attempts=1)(lambda run, divisor: 1 / divisor)
    for night in ("mon", "tue"):
        job.run(f"{night}:1", 1)
        job.run(f"{night}:2", 0)
        job.submit(f"{night}:3", 1, delay=3600)
    first = jobs("list cli-night --prefix mon --limit 2", 1)
    assert "3 runs have this prefix: 1 done, 1 failed, 1 scheduled" in first
    after = first.partition("--after ")[2].split()[0]
    for filter, id in ((f"--after {after}", "mon:3"), ("--state failed", "mon:2")):
        assert [run["id"] for run in jobs(f"list cli-night --prefix mon {filter} --json", 1)["runs"]] == [id]
    assert jobs("cancel cli-night --prefix mon --state ready") == "no runs match\n"
    assert jobs("retry cli-night --prefix mon") == "mon:2 will be retried\n"
    assert "2 runs would be cancelled" in jobs("cancel cli-night --prefix mon", 2)
    monkeypatch.setattr("tenure.cli.job_admin.job_runs.PROGRESS_EVERY_S", 0)
    assert re.search("3 runs read.*2 of 2 runs", jobs("cancel cli-night --prefix mon --yes"), re.S)
    assert [jobs(f"list cli-night --prefix {night} --json", 1)["counts"] for night in ("mon", "tue")] == [
        {"done": 1, "cancelled": 2},
        {"done": 1, "failed": 1, "scheduled": 1},
    ]


@pytest.mark.shows("V38")
def test_run_is_found_by_a_part_of_its_id_and_shown_with_its_result(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def found(options: str) -> tuple[list[str], str | None]:
        page = jobs(f"list cli-find --contains 7 {options} --json")
        return [run["id"] for run in page["runs"]], page["next"]

    monkeypatch.setattr("tenure.jobs.admin.search.SCAN_MAX", 2)
    job = tenure.job(tenure_coordinator, "cli-find")(lambda run: {"file": "a.csv"})
    for number in range(20):
        job.run(f"mon:{number:02}")
    assert found("--limit 3") == found("--prefix mon") == (["mon:07", "mon:17"], None)
    first, after = found("--limit 1")
    assert (first, found(f"--after {after}")) == (["mon:07"], (["mon:17"], None))
    monkeypatch.setattr("tenure.jobs.admin.search.COUNT_MAX", 2)
    assert "For the next page, add --after" in jobs("list cli-find --contains 17 --limit 1")
    assert 'Result:\n\n{"file": "a.csv"}' in jobs("show cli-find mon:17")
    assert jobs("show cli-find mon:17 --json")["result"] == {"file": "a.csv"}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("cancel job --prefix= --yes", "--prefix is empty"),
        ("cancel job a --prefix a", "either run ids or"),
        ("resolve job --prefix a --done --result null", "either run ids or --all"),
        ("retry cli-typo --prefix a", "no job is registered"),
    ],
)
def test_unclear_selection_by_prefix_is_refused(jobs: Command, line: str, error: str) -> None:
    assert error in jobs(line, 2)


@pytest.mark.quick
@pytest.mark.parametrize(("ending", "printed"), [("", ";"), (".", "."), ("?", "?")])
def test_hint_follows_a_single_punctuation_mark(ending: str, printed: str) -> None:
    assert str(tenure.Unavailable(f"no answer{ending}", "try again")) == f"no answer{printed} try again"


@pytest.mark.shows("V26")
def test_failed_periods_are_listed_until_dismissed(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    calls: list[datetime] = []

    def notify(due: datetime) -> None:
        calls.append(due)
        if len(calls) == 1:
            raise OSError("the receiver is down")

    with tenure.scheduled(tenure_coordinator, "cli-periods", every=0.1, catch_up="all")(notify):
        eventually(lambda: len(calls) > 2, 60)
    assert run_id(ms_of(calls[0].timestamp())) in jobs("show cli-periods").partition("failed from")[2]
    jobs("dismiss cli-periods --only skipped")
    assert "failed from" not in jobs("show cli-periods")


def test_skipped_times_are_dismissed(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    for record in (Registration("cli-skips", "job"), Cursor(skipped=[Skip(1000, 1000, "missed", reported=True)])):
        assert without_loop(JobStorage(tenure_coordinator).write("cli-skips", record))
    jobs("dismiss cli-skips --only duplicates")
    assert "--due 1970-01-01T00:00:01Z" in jobs("list cli-skips", 1)
    assert "the skipped times" in jobs("dismiss cli-skips --only skipped")
    jobs("list cli-skips")
