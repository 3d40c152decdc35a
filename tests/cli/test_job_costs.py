"""How many records the commands for one job read when it has many runs."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tenure.cli.job_admin import jobs as job_commands
from tenure.cli.output import moment
from tenure.core.index import TAKE_MAX, Indexed
from tenure.jobs import Run
from tenure.jobs.storage.access import BackendAccess
from tenure.testing import FakeCoordinator, JobDriver
from tests.support import eventually

pytestmark = pytest.mark.shows("V48")

Command = Callable[..., tuple[str, int]]
# A listing reads one page of open runs in any case.
COUNTS = (TAKE_MAX + 1, 3 * TAKE_MAX)


def fail(run: Run) -> None:
    raise tenure.NonRetryableError("no such address")


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/tenure.db"


@pytest.fixture
def mail(url: str) -> Iterator[Any]:
    """A job with a schedule and one failed run."""
    with tenure.connect(url) as coordinator:
        job = tenure.job(coordinator, "mail", cron="@yearly")(fail)
        assert job.run("broken").state == "failed"
        job.start()
        eventually(lambda: coordinator.jobs.names() and coordinator.jobs.state("mail").workers, 60)
        job.close()
        yield tenure.job(coordinator, "mail")(fail)


@pytest.fixture
def jobs(url: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Command:
    """Return a function that runs a command, and returns its output and the number of records that it has listed."""
    index_page = BackendAccess.index_page
    listed: list[Indexed] = []

    async def counted(*arguments: Any) -> list[Indexed]:
        page = await index_page(*arguments)
        listed.extend(page)
        return page

    def command(*words: str) -> tuple[str, int]:
        capfd.readouterr()
        listed.clear()
        # The failed run is a problem, which sets the exit status of a listing.
        status = 1 if words[0] == "list" else 0
        assert main.run(["jobs", *words], prog="tenure", environ={"TENURE_CONNECT": url}) == status
        return capfd.readouterr().out, len(listed)

    monkeypatch.setattr(main, "configure_logging", lambda *args: None)
    monkeypatch.setattr(BackendAccess, "index_page", counted)
    return command


def delay_runs(job: Any, count: int) -> None:
    job.submit_many(((f"order-{number}",) for number in range(count)), delay=86_400)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("show mail", "more. 'tenure jobs list JOB' lists them."),
        ("failures mail", "run broken on"),
        ("run mail --yes", "a run of mail was requested"),
        ("run mail --yes --json", '"requested": true'),
        ("show mail --json", '"open_by_state"'),
        ("pause mail --json", '"paused": true'),
        ("list --json", '"id": "broken"'),
    ],
)
def test_reads_do_not_grow_with_the_delayed_runs(mail: Any, jobs: Command, words: str, expected: str) -> None:
    costs = []
    for count in COUNTS:
        delay_runs(mail, count)
        text, listed = jobs(*words.split())
        assert expected in text
        costs.append(listed)
    assert 0 < costs[1] <= costs[0]


@pytest.mark.parametrize("words", ["show mail", "run mail --yes", "pause mail", "resume mail", "list", "list mail"])
def test_json_counts_every_open_run(mail: Any, jobs: Command, words: str) -> None:
    delay_runs(mail, COUNTS[0])
    printed = json.loads(jobs(*words.split(), "--json")[0])
    (job,) = printed.get("jobs", [printed])
    assert job["open"] == COUNTS[0] + 1
    assert job["open_by_state"] == {"failed": 1, "scheduled": COUNTS[0]}


def test_json_overview_lists_every_failed_run(mail: Any, jobs: Command) -> None:
    ids = [f"order-{number:03}" for number in range(COUNTS[0])]
    for id in ids:
        mail.run(id)
    printed = json.loads(jobs("list", "--json")[0])
    assert [run["id"] for run in printed["runs"]] == ["broken", *ids]
    assert (printed["next"], printed["complete"]) == (None, True)


@pytest.mark.parametrize("words", ["show mail", "list"])
def test_latest_scheduled_run_is_shown_behind_many_failed_ones(
    tenure_fake: FakeCoordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch, url: str, words: str
) -> None:
    # The command checks that the URL's file exists, but then reads the coordinator whose clock can be advanced.
    Path(url.removeprefix("sqlite:///")).touch()
    monkeypatch.setattr(job_commands, "open_coordinator", lambda args: contextlib.nullcontext(tenure_fake))
    with JobDriver(tenure.job(tenure_fake, "mail", every=3600)(fail), raise_errors=False) as driver:
        driver.advance(COUNTS[0] * 3600)
    *_, latest = tenure_fake.jobs.runs("mail")
    due = moment(datetime.fromisoformat(latest.id.replace("Z", "+00:00")))
    text, _ = jobs(*words.split())
    assert any(due in line and "failed" in line for line in text.splitlines())


def test_request_for_a_run_is_confirmed_although_the_history_is_unreadable(mail: Any, url: str, jobs: Command) -> None:
    with tenure.connect(url) as coordinator:
        coordinator.records.put("job/history/mail", b'{"format":99}')
    assert "no worker is running yet" in jobs("run", "mail", "--yes")[0]
