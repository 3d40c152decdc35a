"""Tests jobs with real processes that are killed or frozen, with an outage, and with PostgreSQL row locks."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.storage.encoding import decode_run
from tenure.testing import FakeCoordinator
from tests.cli.support_cli import environ
from tests.jobs.support_jobs import QUICK, Service, states, stepping
from tests.jobs.support_schedules import advance_until
from tests.stores.support_servers import Postgres, Redis
from tests.support import eventually


class Workers:
    def __init__(self, endpoints: str, directory: Path) -> None:
        self.directory = directory
        self.running: list[subprocess.Popen[bytes]] = []
        self._command = [sys.executable, "-m", "tests.jobs.program_billing", endpoints, str(directory)]
        (directory / "tenants").mkdir()

    def start(self, lease_time: float) -> None:
        self.running.append(subprocess.Popen([*self._command, str(lease_time)], env=environ()))

    def holder(self, coordinator: tenure.Coordinator, tenants: range) -> subprocess.Popen[bytes]:
        """Add tenants, wait until some of them are served, and return the process that is executing their parent."""
        self.add(*tenants)
        eventually(lambda: sum(int(line[2:6]) in tenants for line in self.lines("mails")) > 2, 30)
        pid = _owner_pid(coordinator, self.directory.name)
        return next(process for process in self.running if process.pid == pid)

    def add(self, *tenants: object) -> None:
        for tenant in tenants:
            (self.directory / "tenants" / f"a-{tenant:0>4}".replace("00zz", "zz")).touch()

    def lines(self, name: str) -> list[str]:
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def place(request: pytest.FixtureRequest) -> Iterator[str]:
    """Provide the backend's address: a Raft group by default, or the store server that the test specifies."""
    if (server := getattr(request, "param", None)) is None:
        yield request.getfixturevalue("tenure_group").endpoints
    else:
        with server().running() as running:
            yield f"{running.url}?grace=0" + ("&durability=memory" if server is Redis else "")


@pytest.fixture
def operator(place: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(place) as opened:
        yield opened


@pytest.fixture
def workers(place: str, tmp_path: Path) -> Iterator[Workers]:
    yield (made := Workers(place, tmp_path))
    for process in made.running:
        process.kill()
        process.wait()


@pytest.mark.parametrize("place", [None, Postgres, pytest.param(Redis, marks=pytest.mark.campaign)], indirect=True)
@pytest.mark.shows("K17")
def test_kills_freeze_and_changing_tenants_neither_repeat_nor_lose_work(
    operator: tenure.Coordinator, workers: Workers
) -> None:
    jobs, name = operator.jobs, workers.directory.name
    workers.add(0, 1)
    (workers.directory / "tenants" / "a-0001").unlink()
    for _ in range(4):
        # A lease that expires by accident is just one more freeze.
        workers.start(lease_time=1)
    tenure.job(operator, f"{name}-all")(print).submit("a")
    for turn, number in enumerate((signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL)):
        holder = workers.holder(operator, range(turn * 40 + 2, turn * 40 + 42))
        holder.send_signal(number)
        if number == signal.SIGSTOP:
            eventually(lambda holder=holder: _owner_pid(operator, name) != holder.pid, 30)  # type: ignore[misc]  # a lambda's default
            holder.send_signal(signal.SIGCONT)
    workers.add("zz")
    eventually(lambda: not states(operator, f"{name}-all"), 60)
    eventually(lambda: set(states(operator, name).values()) <= {"in_doubt"}, 60)
    doubts = [run.doubt for run in jobs.runs(name) if run.doubt]
    assert [doubt.step for doubt in doubts] in [["mail"] * count for count in range(4)]
    for doubt in doubts:
        jobs.resolve(
            name,
            doubt.id,
            done=any(line.endswith(doubt.key) for line in workers.lines("mails")),
            result=None,
            token=doubt.token,
        )
    eventually(lambda: not states(operator, name), 30)
    once = Counter(path.name for path in (workers.directory / "tenants").iterdir())
    assert Counter(line.split()[0] for line in workers.lines("mails")) == once
    # Charges use idempotency keys, so repeated lines with the same key count as one.
    assert Counter(line.split()[0] for line in set(workers.lines("charges"))) == once
    assert jobs.duplicates(name) == []


def _owner_pid(coordinator: tenure.Coordinator, name: str) -> int:
    """Return the pid of the process that claimed the parent most recently."""
    record = coordinator.records.get(key := f"job/run/{name}-all/a")
    assert record is not None
    node_id = decode_run(key, record).execution.node_id
    assert node_id is not None
    return int(node_id.rpartition(":")[2])


@pytest.mark.shows("K16")
def test_sigterm_stops_worker_after_current_run(operator: tenure.Coordinator, workers: Workers) -> None:
    name = workers.directory.name
    workers.start(lease_time=30)
    tenure.job(operator, name)(print).submit_many((tenant, tenant) for tenant in range(300))
    eventually(lambda: len(workers.lines("mails")) > 2, 30)
    (holder,) = workers.running
    holder.terminate()
    assert holder.wait(20) == 0
    left = [(run.state, run.attempts) for run in operator.jobs.runs(name)]
    assert set(left) == {("ready", 0)}
    assert len(workers.lines("charges")) == len(workers.lines("mails")) == 300 - len(left)


@pytest.mark.shows("K17")
def test_partitioned_worker_starts_no_call_and_reports_result_later(tenure_fake: FakeCoordinator) -> None:
    service, inside = Service(), threading.Event()

    def charge(run: Run, tenant: int, key: str) -> str:
        if tenant == 1:
            inside.set()
            assert run.lease.lost.wait(60)
        return service.charge(tenant, key)

    job = tenure.job(tenure_fake, "job", concurrency=1, **QUICK)(
        lambda run, tenant: run.step("charge", lambda key: charge(run, tenant, key))
    )
    with job:
        job.submit("a", 1)
        assert inside.wait(20)
        job.submit("b", 2)
        with tenure_fake.outage():
            advance_until(tenure_fake, lambda: service.effects, 1.0)
            # The worker's requests time out several times.
            until = tenure_fake.clock.now() + 20
            advance_until(tenure_fake, lambda: tenure_fake.clock.now() > until, 1.0)
            assert service.effects == {1: 1}
        advance_until(tenure_fake, lambda: not states(tenure_fake), 0.1)
    assert service.effects == {1: 1, 2: 1}


@pytest.mark.shows("K15")
def test_idle_timeout_frees_the_rows_of_a_worker_frozen_in_a_transaction(
    postgres: str, tenure_fake: FakeCoordinator
) -> None:
    psycopg = pytest.importorskip("psycopg")
    with psycopg.connect(postgres, autocommit=True) as database:
        database.execute("CREATE TABLE charges (key text PRIMARY KEY, worker text)")

        def charge(worker: str, key: str) -> None:
            with psycopg.connect(postgres) as connection:
                connection.execute("INSERT INTO charges VALUES (%s, %s) ON CONFLICT DO NOTHING", (key, worker))
                if worker == "frozen":
                    connection.execute("SET idle_in_transaction_session_timeout = 300")
                    tenure_fake.lose("job/job/a")
                    assert (
                        stepping(tenure_fake, lambda key: charge("successor", key), key_ttl=60).run("a").state == "done"
                    )

        stepping(tenure_fake, lambda key: charge("frozen", key), key_ttl=60).run("a")
        assert database.execute("SELECT worker FROM charges").fetchall() == [("successor",)]
