"""Ids, times and JSON as operators type them, and the commands that tenure suggests for a run."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tenure.runtime.errors import UsageError
from tests.support import eventually

pytestmark = pytest.mark.shows("V20")

Command = Callable[..., str]
IDS = [
    "order-17",
    "-Xk3_a",
    "--all",
    "a; touch ran; b",
    "$(touch ran)",
    "`touch ran`",
    "it's; touch ran; '",
    "a\ntouch ran\n",
    "two  spaces\\",
    "*",
    "{a,b} ~ !! #",
    "token=5",
    "Müller",
]


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/tenure.db"


@pytest.fixture
def coordinator(url: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(url) as opened:
        yield opened


@pytest.fixture
def jobs(url: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Command:
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)

    def command(*words: str, status: int = 0) -> str:
        capfd.readouterr()
        found = main.run(["jobs", *words], prog="tenure", environ={"TENURE_CONNECT": url})
        printed = capfd.readouterr()
        assert found == status, printed
        return printed.out + printed.err

    return command


def put_in_doubt(coordinator: tenure.Coordinator, id: str) -> None:
    job = tenure.job(coordinator, "mail", max_attempts=1)(lambda run: run.step("send", lambda key: 1 / 0))
    assert job.run(id).state == "in_doubt"


def pasted(line: str, directory: Path) -> list[str]:
    """Paste a line into bash, and return the words that ``tenure`` receives."""
    script = f'tenure() {{ printf "%s\\0" "$@"; }}\n{line}'
    printed = subprocess.run(["bash", "-c", script], cwd=directory, capture_output=True, check=False).stdout
    return printed.decode().split("\0")[:-1]


@pytest.mark.parametrize("id", IDS)
def test_suggested_command_names_the_run_and_runs_nothing_else(
    id: str, coordinator: tenure.Coordinator, jobs: Command, tmp_path: Path
) -> None:
    put_in_doubt(coordinator, id)
    for text in (jobs("show", "mail", "--", id), jobs("list", status=1)):
        (suggested,) = re.findall(r"run '(tenure jobs resolve .*)' with --done", text)
        for line in (f"'{suggested}'", f"{suggested}'", f"'{suggested}"):
            pasted(line, tmp_path)
        words = pasted(f"{suggested} --done --result=null --json", tmp_path)
        assert "ran" not in os.listdir(tmp_path)
        assert words[-4] in (id, f"--id={id}")
    assert json.loads(jobs(*words[1:]))["resolved"] == [id]


def test_ids_after_two_dashes_are_never_options(coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(coordinator, "mail")(lambda run, amount: None).submit("kept", 1)
    ids = ["-a", "--failed", "--", "-h"]
    for id in ids:
        jobs("submit", "mail", "--delay", "1h", "--", id, "-1e3")
        assert coordinator.jobs.run("mail", id).args == (-1000.0,)
    assert "--id=" in jobs("cancel", "mail", "-a", status=2)
    assert "unrecognized arguments: b;" in jobs("show", "mail", "--", "-a", "b", status=2)
    assert "only one run" in jobs("show", "mail", "kept", "--id=-a", status=2)
    assert json.loads(jobs("cancel", "mail", "--json", "--", *ids))["cancelled"] == ids
    assert [run.id for run in coordinator.jobs.runs("mail")] == ["kept"]


@pytest.mark.parametrize(
    "typed",
    [
        "2036-01-01T14:30:00Z",
        "2036-01-01 14:30 UTC",
        " 2036-01-01t14:30:00.0z ",
        "2036-01-01 15:30:00+01",
        "2036-01-01 15:30:00 +0100",
        "2036-01-01T09:00:00,000000000-05:30",
        "20360101T143000Z",
    ],
)
def test_time_is_read_as_other_tools_print_it(typed: str, coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(coordinator, "mail")(lambda run: None).submit("first")
    assert "scheduled for 2036-01-01T14:30:00Z" in jobs("submit", "mail", "a", "--at", typed)


@pytest.mark.parametrize(
    "typed",
    [
        "2036-01-01T14.30Z",
        "2036-01-01 14,30 UTC",
        "2036-01-01T14:30.15Z",
        "2036-01-01T14-15",
        "2036-01-01T14:30+5.30",
        "2036-01-01T14:30+05:90",
        "2036-02-30T14:30Z",
        "01/02/2036 14:30Z",
        "2036-01-01T14:30",
    ],
)
def test_unclear_time_is_refused(typed: str, coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(coordinator, "mail")(lambda run: None).submit("first")
    assert re.search(f"--at must .*{re.escape(typed)}", jobs("submit", "mail", "a", "--at", typed, status=2))


def nested(levels: int) -> Any:
    value: Any = "core"
    for level in range(levels):
        value = [value] if level % 2 else {"a": value}
    return value


def test_nesting_has_a_limit(coordinator: tenure.Coordinator, jobs: Command) -> None:
    job = tenure.job(coordinator, "mail")(lambda run, value: None)
    job.submit("a", nested(99))
    assert json.loads(jobs("show", "mail", "a", "--json"))["args"] == [nested(99)]
    for levels in (100, 480, 5000):
        with pytest.raises(UsageError, match="nested more than 100 levels"):
            job.submit("b", nested(levels))
        assert "nested more than 100 levels" in jobs("submit", "mail", "b", "[" * levels + "]" * levels, status=2)


def test_deeper_run_of_an_earlier_release_opens_and_finishes(
    coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    got: list[Any] = []
    job = tenure.job(coordinator, "mail")(lambda run, value: got.append(value))
    with monkeypatch.context() as earlier:
        earlier.setattr("tenure.jobs.model.values.DEPTH_MAX", 10_000)
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit + 1000)
        try:
            job.submit("a", nested(495))
        finally:
            sys.setrecursionlimit(limit)
    assert '"…"' in jobs("show", "mail", "a")
    assert json.loads(jobs("show", "mail", "a", "--json"))["id"] == "a"
    with job:
        eventually(lambda: got, 20)
    assert got == [nested(495)]
