"""Tests runs that are submitted in the application's transaction, against real databases."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.backend import OUTBOX_LIST, OutboxRow
from tenure.jobs.decorators import definition_of
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.transactions import deferred, outbox
from tenure.jobs.worker import dispatcher
from tenure.stores.backend import outbox_access
from tenure.stores.runner import StoreLoop
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import DAY, Killed, before_write, kill, states, stored
from tests.jobs.support_transactions import POSTGRESQL, Shop, awaited
from tests.jobs.transactions.support import PATIENCE_S, crediting, kinds, move
from tests.jobs.transactions.support import fake as fake
from tests.jobs.transactions.support import kind as kind
from tests.jobs.transactions.support import server as server
from tests.jobs.transactions.support import shop as shop
from tests.jobs.transactions.support import store as store
from tests.support.losses import open_incident


def submit(shop: Shop, job: Any, id: str, method: str = "commit", **options: Any) -> None:
    async def place_order() -> None:
        async with shop.connect() as db:
            await shop.begin(db)
            assert await awaited(job.submit(id, "Zoë", connection=db, **options)) is True
            await shop.end(db, method)

    shop.do(place_order())


@kinds(*POSTGRESQL)
@pytest.mark.shows("K32")
def test_run_exists_only_if_its_transaction_commits(shop: Shop, store: tenure.Coordinator) -> None:
    job = crediting(shop, store)
    for id, method in (("kept", "commit"), ("undone", "rollback"), ("kept", "commit")):
        submit(shop, job, id, method)
    move(store)
    assert [run.id for run in store.jobs.runs("job")] == ["kept"]
    assert stored(store, "kept").args == ["Zoë"]
    assert shop.query("SELECT id FROM tenure.tenure_outbox") == []


@kinds(*POSTGRESQL)
def test_many_runs_commit_together_in_few_statements(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "ROWS_PER_INSERT", 3)
    job, text = crediting(shop, store), "Zoë's\n100% \\ ?"

    async def place_orders(ids: str, method: str) -> None:
        async with shop.connect() as db:
            await shop.begin(db)
            assert await awaited(job.submit_many([(id, text) for id in ids], connection=db)) == len(set(ids))
            await shop.end(db, method)

    shop.do(place_orders("xy", "rollback"))
    shop.do(place_orders("dcbda", "commit"))
    # ``cmin`` is the number of the statement that inserted the row.
    assert len(set(shop.query("SELECT cmin::text FROM tenure.tenure_outbox"))) == 2
    move(store)
    assert states(store) == dict.fromkeys("abcd", "ready")
    assert stored(store, "a").args == [text]


def test_submit_uses_the_writer_of_a_routing_session(shop: Shop, store: tenure.Coordinator) -> None:
    psycopg, sqlalchemy, orm = map(pytest.importorskip, ("psycopg", "sqlalchemy", "sqlalchemy.orm"))
    options = {"creator": lambda: psycopg.connect(shop.url), "poolclass": sqlalchemy.NullPool}
    writer = sqlalchemy.create_engine("postgresql+psycopg://", **options)
    reader = writer.execution_options(isolation_level="AUTOCOMMIT")
    job = crediting(shop, store)

    def route(mapper: Any = None, clause: Any = None) -> Any:
        is_write = isinstance(clause, (sqlalchemy.Update, sqlalchemy.Delete))
        return clause.table.info.get("engine", writer) if is_write else reader

    with orm.Session() as session:
        session.get_bind = route
        for id, end in (("undone", session.rollback), ("kept", session.commit)):
            job.submit(id, connection=session)
            end()
    move(store)
    assert [run.id for run in store.jobs.runs("job")] == ["kept"]


@pytest.mark.parametrize("found_by", ["notification", "poll"])
def test_worker_takes_rows_that_commit_out_of_order(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, found_by: str
) -> None:
    monkeypatch.setattr(dispatcher, "POLL_S", 3600.0 if found_by == "notification" else 0.05)
    if found_by == "poll":
        monkeypatch.setattr(dispatcher.JobDispatcher, "_woken", lambda self, name: None)
    psycopg = pytest.importorskip("psycopg")
    with crediting(shop, store) as job, psycopg.connect(shop.url) as slow, psycopg.connect(shop.url) as quick:
        # A submission only notifies a worker that was already waiting when the row was inserted.
        waiting = f"SELECT client FROM tenure.tenure_waiting WHERE list = '{OUTBOX_LIST}'"
        eventually(lambda: store.jobs.names() and shop.query(waiting), PATIENCE_S, "the worker waits for rows")
        # Two transactions with the same ids in opposite order must not deadlock.
        for db, id in ((slow, "x"), (quick, "y"), (slow, "y"), (quick, "x"), (slow, "slow"), (quick, "quick")):
            job.submit(id, connection=db)
        quick.commit()
        eventually(lambda: len(shop.credits) == 3, PATIENCE_S, "the first commit's runs are done")
        slow.commit()
        eventually(lambda: "slow" in shop.credits, PATIENCE_S, "the second commit's run is done")
    assert shop.credits == ["quick", "slow", "x", "y"]


def test_run_is_created_once_wherever_its_mover_crashes(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, left = crediting(shop, store), [0]
    real = BackendAccess._call

    async def interrupted(self: BackendAccess, make: Any) -> Any:
        result = await real(self, make)
        left[0] -= 1
        if left[0] == 0:
            raise Killed
        return result

    monkeypatch.setattr(BackendAccess, "_call", interrupted)
    for place in itertools.count(1):
        submit(shop, job, str(place))
        left[0] = place
        with contextlib.suppress(Killed):
            move(store)
        reached, left[0] = left[0] <= 0, 0
        # The run may finish before its row is moved again.
        for _ in range(2):
            for run in list(store.jobs.runs("job")):
                job.run(run.id)
            move(store)
        assert shop.credits == sorted(map(str, range(1, place + 1)))
        assert (shop.query("SELECT id FROM tenure.tenure_outbox"), list(store.jobs.runs("job"))) == ([], [])
        if not reached:
            break
    assert place > 3


@pytest.mark.quick
def test_row_is_deleted_only_after_its_run_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with tenure.connect(f"memory://{tmp_path.name}") as store:
        run = definition_of(tenure.job(store, "job")(print)).new_run("a")
        rows = [OutboxRow(1, "job", run.created, deferred.as_text(run).encode(), "")]
        store._backend.outbox = outbox_access(
            cast(StoreLoop, store._backend.loop), Mock(rows=lambda *_: list(rows), delete=lambda *_: rows.clear())
        )
        before_write(monkeypatch, lambda key, value: key.startswith("job/run/"), kill)
        with pytest.raises(Killed):
            move(store)
        move(store)
        assert (states(store), rows) == ({"a": "ready"}, [])


class Backlog:
    """An outbox in memory with runs 1 to ``count``, which are read in pages of two."""

    def __init__(self, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
        monkeypatch.setattr(outbox, "PAGE", 2)
        self._job = definition_of(tenure.job(store, "job")(print))
        self.left: dict[int, OutboxRow] = {}
        for id in range(1, count + 1):
            self.add(id)
        store._backend.outbox = outbox_access(
            cast(StoreLoop, store._backend.loop),
            Mock(rows=self._rows, delete=lambda ids, *_: [self.left.pop(id, 0) for id in ids]),
        )

    def add(self, id: int) -> None:
        self.left[id] = OutboxRow(id, "job", 0.0, deferred.as_text(self._job.new_run(str(id))).encode(), "")

    def _rows(self, after: int, limit: int, timeout: float) -> list[OutboxRow]:
        return [self.left[id] for id in sorted(self.left) if id > after][:limit]


@pytest.fixture
def in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tenure.Coordinator]:
    monkeypatch.setattr(outbox, "MOVER_LEASE_S", 3600.0)
    with tenure.connect(f"memory://{tmp_path.name}", timeout=PATIENCE_S) as store:
        yield store


@pytest.mark.quick
def test_one_worker_moves_a_backlog_and_the_rows_that_others_left_to_it(
    in_memory: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    backlog, created, real = Backlog(in_memory, monkeypatch, 5), list[str](), JobStorage.create

    async def create(storage: JobStorage, run: Any) -> bool:
        created.append(run.id)
        if created in (["1"], list("12345")):
            # Another worker polls, the second time for a row that commits after the last page was read.
            backlog.add(6 if run.id == "5" else 5)
            move(in_memory)
        return await real(storage, run)

    monkeypatch.setattr(JobStorage, "create", create)
    move(in_memory)
    assert (created, backlog.left) == (list("123456"), {})


@pytest.mark.quick
def test_backlog_waits_only_while_its_mover_has_the_lease_and_a_single_row_needs_none(
    in_memory: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    backlog = Backlog(in_memory, monkeypatch, 1)
    frozen = in_memory.acquire("job/.outbox", lease_time=3600)
    assert frozen is not None
    with frozen:
        move(in_memory)
        assert not backlog.left
        for id in (2, 3, 4):
            backlog.add(id)
        move(in_memory)
        assert len(backlog.left) == 3
    move(in_memory)
    assert states(in_memory) == dict.fromkeys("1234", "ready")


def test_outbox_keeps_the_time_of_a_delayed_run(shop: Shop, store: tenure.Coordinator) -> None:
    job, at = crediting(shop, store), datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=3)
    submit(shop, job, "at", at=at)
    submit(shop, job, "delay", delay=timedelta(days=3))
    move(store)
    runs = {run.id: run for run in store.jobs.runs("job", state="scheduled")}
    assert runs["at"].due == at
    assert at - timedelta(seconds=5) <= (runs["delay"].due or at) <= at + timedelta(hours=1)


@pytest.mark.shows("V38")
def test_run_in_the_outbox_is_found_and_left_there(shop: Shop, store: tenure.Coordinator) -> None:
    job = crediting(shop, store)
    ids = ["ab", "é'\"\\%_\n\0 $1", "abc"]
    for id in ids:
        submit(shop, job, id)
    submit(shop, job, "ab", delay=DAY)
    submit(shop, job, "later", delay=DAY)
    waiting = [store.jobs.run("job", id) for id in (*ids, "later")]
    assert [(run.id, run.state) for run in waiting] == [*((id, "ready") for id in ids), ("later", "scheduled")]
    assert len(shop.query("SELECT id FROM tenure.tenure_outbox")) == 5
    for command, name, id in ((store.jobs.run, "other", "ab"), (store.jobs.cancel, "job", "a")):
        with pytest.raises(tenure.jobs.RunNotFound, match="never submitted"):
            command(name, id)
    move(store)
    assert [store.jobs.run("job", run.id) for run in waiting] == waiting


@pytest.mark.shows("V38")
@pytest.mark.parametrize(("command", "state"), [("run", "ready"), ("cancel", "cancelled")])
def test_run_is_found_while_a_worker_moves_it(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, command: str, state: str
) -> None:
    submit(shop, crediting(shop, store), "a")
    real = JobStorage.find

    async def find_and_then_move(storage: JobStorage, job: str, id: str) -> Any:
        found = await real(storage, job, id)
        move(store)
        return found

    monkeypatch.setattr(JobStorage, "find", find_and_then_move)
    getattr(store.jobs, command)("job", "a")
    assert store.jobs.run("job", "a").state == state


@pytest.mark.parametrize(("command", "state"), [("cancel", "cancelled"), ("retry", "ready")])
def test_command_applies_to_a_run_in_the_outbox(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, command: str, state: str
) -> None:
    monkeypatch.setattr(outbox, "PAGE", 1)
    job = crediting(shop, store)
    for id in ("other", "a", "a"):
        submit(shop, job, id, delay=DAY)
    getattr(store.jobs, command)("job", "a")
    assert len(shop.query("SELECT id FROM tenure.tenure_outbox")) == 1
    move(store)
    assert [store.jobs.run("job", id).state for id in ("a", "other")] == [state, "scheduled"]


@pytest.mark.parametrize("selection", ["a", "--state=ready"])
def test_command_line_cancels_a_run_in_the_outbox(shop: Shop, store: tenure.Coordinator, selection: str) -> None:
    job = crediting(shop, store)
    job.run("registers the job")
    submit(shop, job, "a")
    command = [sys.executable, "-m", "tenure", "jobs", "cancel", "job", selection, "--connect", f"{shop.url}&grace=0"]
    done = subprocess.run([*command, "--yes"], capture_output=True, text=True, check=False)
    assert done.stdout == "a is cancelled\n", done.stderr


def test_unreadable_outbox_row_is_reported_and_does_not_block_others(
    shop: Shop, store: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "PAGE", 1)
    job = crediting(shop, store)
    submit(shop, job, "of a later release")
    shop.query("""UPDATE tenure.tenure_outbox SET written = now() - interval '1 hour', value = '{"format": 99}'""")
    found = [(each.id, "tenure_outbox" in each.message) for each in store.jobs.problems()]
    assert found == [("job:no_worker", True), ("job:overdue", True)]
    submit(shop, job, "a")
    move(store)
    assert [run.id for run in store.jobs.runs("job")] == ["a"]
    assert len(shop.query("SELECT id FROM tenure.tenure_outbox")) == 1


def test_run_is_affected_if_its_row_is_older_than_the_incident(shop: Shop, store: tenure.Coordinator) -> None:
    job = crediting(shop, store)
    submit(shop, job, "before")
    open_incident(store, copy=True)
    submit(shop, job, "after")
    move(store)
    assert [job.run(id).state for id in ("before", "after")] == ["ready", "done"]
    submit(shop, job, "in the outbox")
    store.jobs.answer_incident("copy")
    assert [store.jobs.run("job", id).state for id in ("before", "in the outbox")] == ["cancelled"] * 2


def test_submit_is_refused_on_another_database_and_leaves_the_transaction_intact(
    shop: Shop, store: tenure.Coordinator, fake: FakeCoordinator, server: Callable[[], str], tmp_path: Path
) -> None:
    shop.query("CREATE DATABASE other")
    other = Shop("psycopg", lambda: server().replace("/postgres?", "/other?"), tmp_path)
    psycopg = pytest.importorskip("psycopg")
    with psycopg.connect(other.url) as db, tenure.connect(other.url, timeout=PATIENCE_S) as neighbour:
        with pytest.raises(tenure.UsageError, match="the store is local"):
            crediting(shop, fake).submit("a", connection=db)
        with pytest.raises(tenure.UsageError, match="another database"):
            crediting(shop, store).submit("a", connection=db)
        assert crediting(other, neighbour).submit("a", connection=db)
        with pytest.raises(tenure.UsageError, match="another database"):
            crediting(shop, store).submit("a", connection=db)
    assert len(other.query("SELECT id FROM tenure.tenure_outbox")) == 1


@kinds("sqlite")
def test_submit_with_a_connection_reaches_a_job_driver(shop: Shop, fake: FakeCoordinator) -> None:
    job = crediting(shop, fake)
    with JobDriver(job) as driver:
        submit(shop, job, "a")
        driver.advance(0)
    assert shop.credits == ["a"]
