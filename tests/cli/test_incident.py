"""Tests for ``tenure incident``. See ``tests/jobs/test_lost_writes_servers.py`` for its use on real servers."""

from __future__ import annotations

import io
import json
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tenure.cli.output import configure_logging
from tenure.jobs.admin.typed_times import aware_time
from tests.jobs.support_jobs import crash, kill, states, stepping
from tests.support import eventually
from tests.support.losses import open_incident

pytestmark = pytest.mark.shows("K13")

Command = Callable[..., str]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[tenure.Coordinator]:
    with tenure.connect(f"sqlite:///{tmp_path}/store.db", timeout=30) as coordinator:
        yield coordinator


@pytest.fixture
def run(tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Command:
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)

    def command(line: str, status: int = 0) -> str:
        capfd.readouterr()
        assert main.run([*line.split(), "--connect", f"sqlite:///{tmp_path}/store.db"], prog="tenure") == status
        return " ".join("".join(capfd.readouterr()).split())

    return command


def at_terminal(monkeypatch: pytest.MonkeyPatch, reply: Callable[[], str]) -> None:
    terminal: Any = type("Terminal", (io.StringIO,), {"isatty": lambda _: True, "readline": lambda _: reply()})
    monkeypatch.setattr("sys.stdin", terminal())


@pytest.mark.quick
def test_incident_is_shown_and_answered_after_a_question(
    store: tenure.Coordinator, run: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run("incident") == "no incident is open"
    job = stepping(store, str)
    job.submit("a")
    open_incident(store, 1_600_000_000.9)
    assert job.run("a").state == "ready"
    shown = run("incident", 1)
    assert shown.endswith("tenure incident --restored-to 2020-09-13T12:26:40Z")
    assert all(text in shown for text in ("1 run of job", "--nothing-lost Everything", "--restored-to TIME", "--copy"))
    assert json.loads(run("incident --json", 1))["incident"]["held"] == {"job": 1}
    assert "tenure incident" in run("jobs list", 1)
    assert "repeated without warning" in run("incident --nothing-lost", 2)
    at_terminal(monkeypatch, lambda: "\n")
    assert "nothing was changed" in run("incident --nothing-lost", 2)
    at_terminal(monkeypatch, lambda: "y\n")
    assert "The answer was recorded" in run("incident --nothing-lost")
    assert job.run("a").state == "done"
    assert "no incident is open" in run("incident --nothing-lost --yes", 2)


def test_answer_is_refused_if_another_was_given_during_the_question(
    store: tenure.Coordinator, run: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer_elsewhere() -> str:
        store.jobs.answer_incident("nothing_lost")
        return "y\n"

    stepping(store, str).submit("a")
    open_incident(store)
    at_terminal(monkeypatch, answer_elsewhere)
    assert "has been answered" in run("incident --copy", 1)
    assert store.jobs.run("job", "a").state == "ready"


def test_restore_that_tenure_could_not_see_is_declared(store: tenure.Coordinator, run: Command) -> None:
    job = stepping(store, str)
    job.submit("a")
    assert "must include a time zone" in run("incident --restored-to 2020-01-01T02:00", 2)
    assert aware_time("2020-01-01 02:00:00 UTC", "--restored-to").isoformat() == "2020-01-01T02:00:00+00:00"
    assert "in the future" in run("incident --restored-to 2999-01-01T02:00:00Z", 2)
    assert "this declares one" in run("incident --restored-to 2020-01-01T02:00:00Z", 2)
    run("incident --restored-to 2020-01-01T02:00:00Z --yes")
    assert job.run("a").state == "in_doubt"
    assert "never, or after " in run("jobs show job a")


@pytest.mark.shows("M19")
@pytest.mark.quick
def test_affected_jobs_are_listed_and_their_doubts_resolved_at_once(store: tenure.Coordinator, run: Command) -> None:
    crash(stepping(store, kill), "killed")
    (job := stepping(store, str)).submit_many([("a",), ("b",)])
    answer = "incident --restored-to 2020-01-01T02:00:00Z"
    assert "job: any steps that are not safe to repeat are looked up or in doubt in up to 3 open runs" in run(answer, 2)
    run(f"{answer} --yes")
    eventually(lambda: {job.run(id).state for id in ("a", "b", "killed")} == {"in_doubt"}, 30)
    assert "'tenure jobs resolve job --incident --not-done'" in run("health", 1)
    assert "2 calls and those of all later steps" in run("jobs resolve job --incident --not-done", 2)
    run("jobs resolve job --incident --not-done --yes")
    assert states(store) == {"a": "ready", "b": "ready", "killed": "in_doubt"}


@pytest.mark.parametrize(("time", "warns"), [("12:26:40", False), ("12:26:41", True)])
def test_question_repeats_the_time_and_warns_of_a_late_one(
    store: tenure.Coordinator, run: Command, time: str, warns: bool
) -> None:
    open_incident(store, 1_600_000_000.9)
    question = run(f"incident --restored-to 2020-09-13T{time}Z", 2)
    assert f"writes since 2020-09-13 {time} UTC" in question
    assert ("later than the suggested 2020-09-13T12:26:40Z" in question) == warns


@pytest.mark.parametrize("level", ["INFO", "CRITICAL"])
def test_answer_is_logged_once_if_the_application_prints_logs(
    store: tenure.Coordinator, run: Command, monkeypatch: pytest.MonkeyPatch, level: str
) -> None:
    console = logging.StreamHandler(sys.stderr)
    console.setLevel(level)
    monkeypatch.setattr(logging.getLogger("tenure"), "handlers", [console])
    monkeypatch.setattr(logging.root, "handlers", [])
    configure_logging(logging.getLevelName(logging.root.level), "text", sys.stderr)
    open_incident(store)
    assert run("incident --nothing-lost --yes").count("job.incident_answered") == 1
