"""Tests runs that kill their worker, outlast its shutdown, fail in masses, or fill the pool that renews its lease."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure.jobs import Run
from tests.cli.support_cli import environ
from tests.jobs.support_jobs import at_each_step, states
from tests.jobs.support_schedules import problem_ids
from tests.jobs.worker.support_backlog import drain_a_failing_backlog
from tests.stores.support_servers import PgBouncer, Postgres
from tests.support import eventually

StartWorker = Callable[[], "subprocess.Popen[bytes]"]


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[tenure.Coordinator]:
    with tenure.connect(f"sqlite:///{tmp_path}/tenure.db") as opened:
        yield opened


@pytest.fixture
def start_worker(tmp_path: Path) -> Iterator[StartWorker]:
    command = [sys.executable, "-m", "tests.jobs.program_harm", f"sqlite:///{tmp_path}/tenure.db", str(tmp_path)]
    (tmp_path / "calls").touch()
    with contextlib.ExitStack() as stack:

        def start() -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(command, env=environ()))
            stack.callback(process.kill)
            return process

        yield start


def calls(directory: Path) -> list[str]:
    return (directory / "calls").read_text().split()


@pytest.mark.shows("L14")
def test_run_that_kills_its_workers_fails_without_its_neighbors(
    operator: tenure.Coordinator, start_worker: StartWorker, tmp_path: Path
) -> None:
    tenure.job(operator, "mail")(print).submit_many([("poison",), ("a",), ("b",)])
    assert [start_worker().wait(60) for _ in range(5)] == [-9] * 5
    survivor = start_worker()
    eventually(lambda: states(operator, "mail") == {"poison": "failed"}, 60)
    assert (Counter(calls(tmp_path)), survivor.poll()) == ({"poison": 5, "a": 3, "b": 3}, None)
    assert "5 workers were lost" in str(operator.jobs.run("mail", "poison").error)


@pytest.mark.shows("L15")
def test_long_run_is_handed_back_between_two_steps_after_sigterm(
    operator: tenure.Coordinator, start_worker: StartWorker, tmp_path: Path
) -> None:
    later: list[str] = []
    successor = tenure.job(operator, "long", max_attempts=1)(
        lambda run: [run.step(str(number), later.append) for number in range(40)]
    )
    successor.submit("a")
    worker = start_worker()
    eventually(lambda: calls(tmp_path), 60)
    worker.terminate()
    assert worker.wait(60) == 0
    state = operator.jobs.run("long", "a")
    assert (state.state, state.attempts, state.error) == ("ready", 0, None)
    assert successor.run("a").state == "done"
    assert later
    assert len(calls(tmp_path)) + len(later) == len({*calls(tmp_path), *later}) == 40


@pytest.mark.shows("L16")
@pytest.mark.parametrize("count", [200])
def test_failing_backlog_on_an_embedded_group_costs_no_lease_blocks_no_job_and_drains(
    tmp_path: Path, count: int
) -> None:
    drain_a_failing_backlog(tmp_path, count)


@pytest.mark.shows("L17")
def test_transactions_that_fill_a_shared_pool_are_named_as_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    both_began = threading.Barrier(2)
    with (
        Postgres().running() as server,
        PgBouncer(server).running() as pooler,
        tenure.connect(f"{pooler.url}?grace=0") as coordinator,
        tenure.connect(f"{server.url}?grace=0") as operator,
    ):

        @tenure.job(coordinator, "job", lease_time=5, backoff=(600, 600), late_after=0.001)
        def job(run: Run) -> None:
            def outlast_the_lease(key: str) -> None:
                if run.attempt <= 2:
                    assert run.lease.lost.wait(60)

            with server.psycopg.connect(pooler.url, prepare_threshold=None) as connection:
                run.step("update", outlast_the_lease, connection=connection)

        # Two transactions fill the pool, so neither begins while the other run still needs the store.
        at_each_step(monkeypatch, job, "before", lambda: both_began.wait(60))
        with job:
            job.submit_many([("a",), ("b",)])
            eventually(lambda: states(operator) == {"a": "waiting", "b": "waiting"}, 90)
            eventually(lambda: "job:retrying" in problem_ids(operator), 60)
            (problem,) = [each for each in operator.jobs.problems() if each.kind == "retrying"]
            for text in (problem.message, operator.jobs.run("job", "a").error):
                assert "give tenure a direct URL or its own pool" in str(text)
            for id in "ab":
                operator.jobs.retry("job", id)
            eventually(lambda: not states(operator), 60)
            assert not [each for each in operator.jobs.problems() if each.subject == "job"]
