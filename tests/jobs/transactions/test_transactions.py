"""Tests steps that run in the application's transaction, against real databases."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import re
import stat
import threading
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.postgresql import CREATE_STEPS
from tenure.jobs.decorators import definition_of
from tenure.jobs.storage import JobStorage
from tenure.jobs.sweep import sweep
from tenure.jobs.transactions import databases
from tenure.runtime.steps import without_loop
from tenure.testing import Crash, FakeCoordinator, JobDriver, every_crash
from tests.jobs.support_jobs import QUICK, Killed, at_each_step, crash, kill, stored
from tests.jobs.support_transactions import POSTGRESQL, SQLITE, Shop, awaited
from tests.jobs.transactions.support import PATIENCE_S, crediting, kinds
from tests.jobs.transactions.support import fake as fake
from tests.jobs.transactions.support import kind as kind
from tests.jobs.transactions.support import server as server
from tests.jobs.transactions.support import shop as shop
from tests.jobs.transactions.support import store as store
from tests.support.losses import declare_restore

every_kind = kinds(*POSTGRESQL, *SQLITE)


def run_once(job: Any, id: str = "a") -> Any:
    with JobDriver(job, raise_errors=False) as driver:
        return driver.run(id)


# Steps.


@every_kind
@pytest.mark.shows("K29")
@pytest.mark.quick
def test_step_writes_once_wherever_its_worker_crashes(shop: Shop) -> None:
    places = []
    with tenure.local() as coordinator:
        for each in every_crash():
            results: list[Any] = []
            # Rows left by an earlier driver for the same run id must be ignored.
            with JobDriver(crediting(shop, coordinator, results), each) as driver:
                assert driver.run("a").state == "done"
            places.append(each.happened)
            assert (shop.credits, set(results)) == (["a"] * len(places), {"a"})
    assert places == ["before credit", "after credit", "end", None]


@pytest.mark.parametrize("kind", ["psycopg", "sqlite"])
@pytest.mark.parametrize("error", [Killed, ConnectionError])
def test_step_writes_once_when_interrupted_after_any_statement(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    """The last injection point simulates a commit whose response is lost."""
    left = [0]

    def interrupt(owner: type, name: str) -> None:
        real = getattr(owner, name)

        async def interrupted(self: object, *args: object) -> Any:
            result = await real(self, *args)
            left[0] -= 1
            if left[0] == 0:
                raise error
            return result

        monkeypatch.setattr(owner, name, interrupted)

    interrupt(databases._DbApi, "execute")
    interrupt(databases._Psycopg, "_end")
    job = crediting(shop, fake)
    for place in itertools.count(1):
        left[0] = place
        with contextlib.suppress(Killed):
            job.run(place)
        reached, left[0] = left[0] <= 0, 0
        fake.clock.advance(0)
        assert job.run(place).state == "done"
        assert shop.credits.count(str(place)) == 1
        if not reached:
            break
    assert place > 6


@kinds("psycopg")
def test_step_adds_five_statements_to_its_transaction(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = crediting(shop, fake)
    job.run("creates the table")
    commands = []
    execute = databases._DbApi.execute

    def counted(self: Any, sql: str, *values: object) -> Any:
        commands.append(sql.split()[0])
        return execute(self, sql, *values)

    monkeypatch.setattr(databases._DbApi, "execute", counted)
    assert job.run("a").state == "done"
    assert commands == ["SELECT", "INSERT", "SAVEPOINT", "RELEASE", "UPDATE"]


@kinds(*SQLITE)
def test_commit_on_sqlite_is_durable_before_the_step_is_done(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite commits by deleting its journal, and by default does not sync the directory afterward."""
    synced = []
    results: list[Any] = []

    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            synced.append((shop.credits, list(results)))
        raise OSError(errno.EINVAL, "this file system cannot sync directories")

    monkeypatch.setattr(os, "fsync", fsync)
    assert run_once(crediting(shop, fake, results)).state == "done"
    assert synced == [(["a"], [])]


@every_kind
def test_error_in_a_step_rolls_back_and_is_retried(shop: Shop, fake: FakeCoordinator) -> None:
    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            await shop.credit(db, f"attempt {run.attempt}")
            if run.attempt == 1:
                raise RuntimeError("declined")
            if run.attempt == 2:
                await shop.execute(db, "SELECT * FROM no_such_table")

        await shop.step(run, do, connection=db)

    assert run_once(shop.job(fake, function, **QUICK)).state == "done"
    assert shop.credits == ["attempt 3"]


@every_kind
@pytest.mark.parametrize("method", ["commit", "rollback"])
def test_step_that_ends_its_own_transaction_fails_the_run(
    shop: Shop, fake: FakeCoordinator, kind: str, method: str
) -> None:
    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            await shop.credit(db)
            await shop.end(db, method)

        await shop.step(run, do, connection=db)

    job = shop.job(fake, function, **QUICK)
    prevented = method == "commit" and ("session" in kind or "scoped" in kind)
    advice = r"undo any writes.* delete any row of (tenure\.)?tenure_steps whose step_key is '[0-9a-f-]{36}'$"
    for _ in range(2):
        run = run_once(job)
        assert (run.state, run.attempts, run.doubt) == ("failed", 1, None)
        assert "must not commit or roll back" in run.error
        assert re.search("Nothing was committed" if prevented else advice, run.error)
        fake.jobs.retry("job", "a")
    assert len(shop.credits) <= (0 if prevented else 1)


@kinds("session+sqlite", "async-session+asyncpg")
def test_session_may_use_savepoints_in_a_step_and_commit_after_it(shop: Shop, fake: FakeCoordinator) -> None:
    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            savepoint = await awaited(db.begin_nested())
            await shop.credit(db)
            await awaited(savepoint.commit())

        await shop.step(run, do, connection=db)
        await shop.credit(db, "bob")
        await shop.end(db, "commit")

    assert (run_once(shop.job(fake, function)).state, shop.credits) == ("done", ["ada", "bob"])


@every_kind
def test_connection_in_a_transaction_is_refused(shop: Shop, fake: FakeCoordinator) -> None:
    async def function(run: Any, db: Any) -> None:
        await shop.begin(db)
        await shop.step(run, pytest.fail, connection=db)

    run = run_once(shop.job(fake, function))
    assert run.state == "failed"
    assert "already in one" in run.error


@kinds("sqlite")
@pytest.mark.parametrize(
    ("options", "message"),
    [({"connection": "postgresql://"}, "does not accept an object of type str"), ({"key_ttl": 60}, "remove key_ttl")],
)
def test_bad_arguments_fail_the_run(shop: Shop, fake: FakeCoordinator, options: dict[str, Any], message: str) -> None:
    job = shop.job(fake, lambda run, db: shop.step(run, pytest.fail, **{"connection": db, **options}))
    assert message in run_once(job).error


@kinds("sqlite")
def test_result_comes_back_from_the_row_and_is_never_fetched_again(shop: Shop, fake: FakeCoordinator) -> None:
    values, calls, seen = {"plain": Decimal("1.10"), "object": object()}, [], []

    async def function(run: Any, db: Any) -> None:
        async def do() -> object:
            calls.append(run.id)
            return values[run.id]

        seen.append(repr(await shop.step(run, do, connection=db)))

    for id, state in (("plain", "done"), ("object", "failed")):
        with JobDriver(shop.job(fake, function), Crash("after"), raise_errors=False) as driver:
            assert driver.run(id).state == state
    assert (calls, seen) == (["plain", "object"], ["Decimal('1.10')"])


def test_serialization_failure_is_retried_with_fresh_objects(shop: Shop, fake: FakeCoordinator) -> None:
    shop.query("INSERT INTO credits VALUES ('')")

    async def function(run: Any, db: Any) -> None:
        words = iter(["step"])

        async def do() -> None:
            if run.attempt == 1:
                shop.query("UPDATE credits SET name = name || 'other '")
            db.execute("UPDATE credits SET name = name || %s", ["".join(words)])

        db.isolation_level = pytest.importorskip("psycopg").IsolationLevel.SERIALIZABLE
        await shop.step(run, do, connection=db)

    assert run_once(shop.job(fake, function, **QUICK)).state == "done"
    assert shop.credits == ["other step"]
    assert "SerializationFailure" in stored(fake).failures[0].error


@kinds("psycopg", "psycopg2", "session+psycopg2")
@pytest.mark.parametrize("frozen", ["in the step", "before the commit", "after the commit"])
def test_frozen_worker_neither_blocks_nor_overlaps_its_successor(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, frozen: str
) -> None:
    continued, places, real = [], [frozen], databases.Database.transaction

    def freeze(place: str) -> None:
        if place in places:
            places.clear()
            fake.lose("job/job/a")
            successor = threading.Thread(target=job.run, args=("a",))
            successor.start()
            successor.join(PATIENCE_S)
            assert not successor.is_alive()

    @contextlib.asynccontextmanager
    async def transaction(self: databases.Database) -> Any:
        async with real(self):
            yield
            freeze("before the commit")
        freeze("after the commit")

    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            await shop.credit(db)
            freeze("in the step")

        await shop.step(run, do, connection=db)
        continued.append(run.attempt)

    shop.query(f"CREATE SCHEMA IF NOT EXISTS tenure; {CREATE_STEPS.format(table=shop.steps_table)}")
    monkeypatch.setattr(databases.Database, "transaction", transaction)
    job = shop.job(fake, function, **QUICK)
    assert job.run("a").state == "done"
    assert (shop.credits, continued) == (["ada"], [2])


@pytest.mark.quick
@kinds("sqlite")
def test_step_does_not_begin_while_its_run_is_being_cancelled(shop: Shop, fake: FakeCoordinator) -> None:
    async def function(run: Any, db: Any) -> None:
        await JobStorage(fake).change_control("job", lambda control: control.cancelling.append("job/run/job/a"))
        await shop.step(run, kill, connection=db)

    assert shop.job(fake, function).run("a").state == "cancelled"


@kinds("psycopg", "sqlite")
@pytest.mark.parametrize("mishap", ["cancelled", "lost response"])
def test_committed_step_is_never_shown_as_not_done(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, mishap: str
) -> None:
    real = databases.Database.transaction

    @contextlib.asynccontextmanager
    async def transaction(self: databases.Database) -> Any:
        async with real(self):
            yield
        monkeypatch.undo()
        if mishap == "lost response":
            raise ConnectionError
        fake.jobs.cancel("job", "a")

    job = crediting(shop, fake, max_attempts=1)
    job.run("creates the table")
    monkeypatch.setattr(databases.Database, "transaction", transaction)
    run = job.run("a")
    assert run.state == ("cancelled" if mishap == "cancelled" else "failed")
    assert ([step.outcome for step in run.steps], run.doubt) == (["unknown"], None)
    if mishap == "lost response":
        fake.jobs.retry("job", "a")
        assert [step.outcome for step in job.run("a").steps] == ["done"]
    assert shop.credits.count("a") == 1


@kinds("psycopg", "sqlite")
@pytest.mark.parametrize("failing", ["function", "flush"])
def test_step_that_is_rolled_back_is_shown_as_not_done(
    shop: Shop, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async def flush(self: databases.Database) -> None:
        raise ValueError

    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            await shop.credit(db)
            if failing == "function":
                raise ValueError

        await shop.step(run, do, connection=db)

    monkeypatch.setattr(databases.Database, "flush", flush)
    run = shop.job(fake, function, max_attempts=1).run("a")
    assert (run.state, [step.outcome for step in run.steps], shop.credits) == ("failed", ["not_done"], [])


def test_step_that_times_out_is_not_in_doubt_and_does_not_block_the_next_attempt(
    shop: Shop, fake: FakeCoordinator
) -> None:
    may_return, returned = threading.Event(), threading.Event()

    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            await shop.credit(db, f"attempt {run.attempt}")
            if run.attempt == 1:
                fake.clock.advance(601)
                may_return.wait()

        try:
            await shop.step(run, do, connection=db)
        finally:
            if may_return.is_set():
                returned.set()

    job = shop.job(fake, function, timeout=600, lease_time=3000, **QUICK)
    try:
        first = job.run("a")
        assert (first.state, first.doubt) == ("waiting", None)
        assert job.run("a").state == "done"
    finally:
        may_return.set()
    assert returned.wait(PATIENCE_S)
    assert shop.credits == ["attempt 2"]


@kinds("sqlite")
@pytest.mark.parametrize("record", ["survives", "is lost"])
def test_step_writes_once_after_a_loss_of_writes(
    shop: Shop, fake: FakeCoordinator, record: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = crediting(shop, fake)
    at_each_step(monkeypatch, job, "after", kill)
    crash(job)
    if record == "is lost":
        without_loop(JobStorage(fake).discard(stored(fake).key, stored(fake).revision))
    fake.clock.advance(1)
    declare_restore(fake.jobs)
    assert crediting(shop, fake).run("a").state == "done"
    assert shop.credits == ["a"]


@kinds("sqlite")
def test_id_runs_again_after_its_retention(shop: Shop, fake: FakeCoordinator) -> None:
    job = crediting(shop, fake, retention=60)
    declare_restore(fake.jobs)
    assert job.run("a").state == "done"
    fake.clock.advance(61)
    without_loop(sweep(definition_of(job), JobStorage(fake)))
    assert job.run("a").state == "done"
    assert shop.credits == ["a", "a"]


@kinds("psycopg", "sqlite", "async-asyncpg", "session+psycopg2")
def test_row_is_deleted_one_retention_period_after_run_ends(shop: Shop, fake: FakeCoordinator) -> None:
    async def function(run: Any, db: Any) -> None:
        await shop.step(run, lambda: shop.credit(db), connection=db)
        if run.id == "open":
            raise tenure.NonRetryableError

    ids = itertools.count()

    def rows_after(seconds: float) -> set[str]:
        fake.clock.advance(seconds)
        run_once(job, f"later-{next(ids)}")
        return {key.rpartition("/")[2] for key in shop.query(f"SELECT run FROM {shop.steps_table}")} & {"open", "done"}

    job = shop.job(fake, function, retention=60)
    assert [run_once(job, id).state for id in ("open", "done")] == ["failed", "done"]
    assert [rows_after(59), rows_after(2), rows_after(61), rows_after(61)] == [{"open", "done"}] * 2 + [{"open"}] * 2
    fake.jobs.cancel("job", "open")
    assert [rows_after(61), rows_after(58), rows_after(3)] == [{"open"}, {"open"}, set()]


# Steps without ``connection=`` inside a SQLAlchemy transaction.


@every_kind
@pytest.mark.shows("K29", "V25")
@pytest.mark.parametrize("writes", ["before", "inside", "and commits", "nothing"])
def test_ordinary_step_is_refused_while_writes_are_uncommitted(shop: Shop, fake: FakeCoordinator, writes: str) -> None:
    calls = []

    async def function(run: Any, db: Any) -> None:
        async def do() -> None:
            calls.append(run.id)
            if writes != "nothing":
                await shop.credit(db)
            if writes == "and commits":
                await shop.end(db, "commit")

        await shop.begin(db)
        if writes == "before":
            await shop.credit(db)
        await shop.step(run, do)
        await shop.end(db, "commit")

    run = run_once(shop.job(fake, function))
    refused = writes in ("before", "inside")
    assert (run.state, len(calls)) == ("failed" if refused else "done", writes != "before")
    assert shop.credits == ["ada"] * (writes == "and commits")
    assert not refused or ("connection=" in run.error and not stored(fake).work.steps["credit"].done)


@pytest.fixture
def orm(tmp_path: Path) -> Iterator[tuple[Any, Any, Any]]:
    """Provide an engine, the ``Session`` class and a mapped class."""
    sqlalchemy, module = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
    base = module.declarative_base()
    columns = {"__tablename__": "invoices", "id": sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)}
    invoice = type("Invoice", (base,), columns)
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/orm.db")
    base.metadata.create_all(engine)
    yield engine, module.Session, invoice
    engine.dispose()


@pytest.mark.parametrize("passed", ["nothing", "its session", "another session"])
def test_pending_object_counts_as_a_write(orm: tuple[Any, Any, Any], fake: FakeCoordinator, passed: str) -> None:
    engine, new_session, invoice = orm

    def function(run: Any) -> None:
        with new_session(engine) as session, new_session(engine) as other:
            connection = {"nothing": None, "its session": session, "another session": other}[passed]
            run.step("invoice", lambda key: session.add(invoice()), connection=connection)

    run = tenure.job(fake, "job")(function).run("a")
    with new_session(engine) as session:
        assert (run.state, session.query(invoice).count()) == (
            ("done", 1) if passed == "its session" else ("failed", 0)
        )


def test_autocommit_and_the_transaction_of_a_test_are_not_refused(
    orm: tuple[Any, Any, Any], fake: FakeCoordinator
) -> None:
    engine, new_session, invoice = orm
    automatic = engine.execution_options(isolation_level="AUTOCOMMIT")

    def function(run: Any) -> None:
        with automatic.connect() as db, new_session(outer) as session:
            run.step("automatic", lambda key: db.execute(invoice.__table__.insert()).rowcount)
            run.step("committed", lambda key: [session.add(invoice()), session.commit()])
            db.rollback()
            run.step("refused", pytest.fail, connection=db)

    with engine.connect() as outer, outer.begin():
        run = tenure.job(fake, "job")(function).run("a")
    assert "AUTOCOMMIT" in (run.error or "")


@pytest.mark.parametrize(
    ("backend", "began_by", "state"),
    [
        ("local", "job", "failed"),
        ("local", "caller", "done"),
        ("memory://?namespace=outer", "caller", "failed"),
        ("memory://?namespace=no-outer", None, "done"),
    ],
)
def test_session_may_join_an_outer_transaction_only_in_tests(
    orm: tuple[Any, Any, Any], backend: str, began_by: str | None, state: str
) -> None:
    engine, new_session, invoice = orm

    def function(run: Any) -> None:
        if began_by == "job":
            outer.exec_driver_sql("SELECT 1")
        with new_session(outer) as session:
            run.step("invoice", lambda key: session.add(invoice()), connection=session)

    with tenure.connect(backend) as coordinator, engine.connect() as outer:
        if began_by == "caller":
            outer.begin()
        run = tenure.job(coordinator, "job")(function).run("a")
    assert (run.state, "already in one" in (run.error or "")) == (state, state == "failed")


def test_session_without_a_default_engine_is_refused(orm: tuple[Any, Any, Any], fake: FakeCoordinator) -> None:
    engine, new_session, invoice = orm

    def function(run: Any) -> None:
        with new_session(binds={invoice: engine}) as session:
            run.step("invoice", pytest.fail, connection=session)

    run = run_once(tenure.job(fake, "job")(function))
    assert (run.state, "Session(engine)" in run.error) == ("failed", True)


def test_step_whose_role_may_not_create_the_schema_needs_one_statement(shop: Shop, fake: FakeCoordinator) -> None:
    shop.query("CREATE ROLE clerk LOGIN")

    @tenure.job(fake, "job")
    def job(run: Any) -> None:
        with pytest.importorskip("psycopg").connect(shop.url, user="clerk") as db:
            run.step("credit", lambda key: None, connection=db)

    job.run("a")
    statement = "CREATE SCHEMA tenure AUTHORIZATION clerk"
    assert statement in str(fake.jobs.run("job", "a").error)
    shop.query(statement)
    fake.jobs.retry("job", "a")
    job.run("a")
    assert fake.jobs.run("job", "a").state == "done"
