"""The check for uncommitted writes finds a driver's connections, and refuses only those that would lose writes."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.testing import JobDriver
from tests.jobs.support_transactions import Shop
from tests.jobs.transactions.support import kind as kind
from tests.jobs.transactions.support import kinds
from tests.jobs.transactions.support import server as server
from tests.jobs.transactions.support import shop as shop

pytestmark = pytest.mark.shows("V25")

CREDIT = "INSERT INTO credits VALUES ('ada')"
Connect = Callable[[], Any]


@pytest.fixture
def connect(kind: str, shop: Shop, tmp_path: Path) -> Connect:
    if kind == "sqlite":
        return partial(sqlite3.connect, tmp_path / "shop.db", check_same_thread=False)
    return partial(pytest.importorskip("psycopg").connect, shop.url)


def outcome(function: Any, decorator: Any = tenure.job) -> str:
    with tenure.local() as coordinator:
        job = decorator(coordinator, "job", max_attempts=1)(function)
        with JobDriver(job, raise_errors=False) as driver:
            run = driver.run("a")
    return run.error or run.state


def mail(run: Any) -> None:
    run.step("mail", lambda key: None)


@kinds("sqlite", "psycopg")
@pytest.mark.quick
def test_with_block_around_two_steps_fails_the_first_test(shop: Shop, connect: Connect) -> None:
    mails: list[str] = []

    def refund(run: Any) -> None:
        with closing(connect()) as db, db:
            run.step("credit", lambda key: db.execute(CREDIT).rowcount)
            run.step("mail", mails.append)

    assert "Pass connection= to the step" in outcome(refund)
    assert (shop.credits, mails) == ([], [])


def test_scratch_database_in_memory_is_not_refused() -> None:
    def report(run: Any) -> None:
        with closing(sqlite3.connect(":memory:")) as db:
            db.execute("CREATE TABLE credits (name)")
            db.execute(CREDIT)
            mail(run)

    assert outcome(report) == "done"


@kinds("async-asyncpg")
@pytest.mark.parametrize("timeout", [None, 600])
def test_asyncio_connection_of_the_only_task_is_checked(shop: Shop, timeout: float | None) -> None:
    async def refund(run: Any) -> None:
        db = await pytest.importorskip("asyncpg").connect(shop.url)
        try:
            async with db.transaction():
                await run.step("credit", lambda key: db.execute(CREDIT))
        finally:
            await db.close()

    with tenure.local() as coordinator:
        job = tenure.aio.job(coordinator, "job", max_attempts=1, timeout=timeout)(refund)
        assert "asyncpg has uncommitted writes" in str(asyncio.run(job.run("a")).error)


@kinds("async-asyncpg")
def test_connection_that_another_task_uses_is_not_queried(shop: Shop) -> None:
    async def mail_all(run: Any) -> None:
        db = await pytest.importorskip("asyncpg").connect(shop.url)
        rows = asyncio.Queue[int](1)

        async def read() -> None:
            async with db.transaction(readonly=True):
                async for row in db.cursor("SELECT generate_series(1, 20)", prefetch=1):
                    await rows.put(row[0])

        async def send() -> None:
            while (number := await rows.get()) < 20:
                await run.step(f"mail-{number}", lambda key: asyncio.sleep(0.005, db.is_closed()))

        try:
            await asyncio.gather(read(), send())
        finally:
            await db.close()

    assert outcome(mail_all, tenure.aio.job) == "done"


@kinds("sqlite", "psycopg")
def test_connection_of_a_caller_is_found(connect: Connect) -> None:
    def refund(run: Any) -> None:
        with closing(connect()) as db:
            db.execute(CREDIT)
            mail(run)

    assert "step 'mail' was not called" in outcome(refund)


@kinds("sqlite")
def test_connection_of_a_step_in_another_task_is_found(connect: Connect) -> None:
    async def credit(db: Any, key: str) -> None:
        db.execute(CREDIT)

    async def refund(run: Any) -> None:
        with closing(connect()) as db:
            await asyncio.gather(run.step("credit", partial(credit, db)))

    assert "sqlite3 has uncommitted writes" in outcome(refund, tenure.aio.job)


@kinds("psycopg")
def test_step_with_a_connection_must_not_write_through_another(connect: Connect) -> None:
    def refund(run: Any) -> None:
        with connect() as db, connect() as other:
            run.step("credit", lambda key: other.execute(CREDIT).rowcount, connection=db)

    assert "on another connection" in outcome(refund)


@kinds("sqlite", "psycopg")
def test_closed_connection_and_reads_after_a_commit_are_not_refused(shop: Shop, connect: Connect) -> None:
    def refund(run: Any) -> None:
        with closing(connect()) as closed:
            closed.execute(CREDIT)
        with closing(connect()) as db:
            db.execute(CREDIT)
            db.execute(CREDIT)
            db.commit()
            db.execute("BEGIN")
            for number, _ in enumerate(db.execute("SELECT * FROM credits")):
                run.step(f"mail-{number}", lambda key: None)
            assert number == 1
            db.execute(CREDIT)
            db.commit()

    assert (outcome(refund), shop.credits) == ("done", ["ada"] * 3)


@kinds("psycopg")
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM credits FOR UPDATE",
        "UPDATE credits SET name = 'bob' WHERE false",
        "CREATE TEMPORARY TABLE names (name text); INSERT INTO names VALUES ('ada')",
    ],
)
def test_locks_and_temporary_tables_are_not_writes(shop: Shop, connect: Connect, sql: str) -> None:
    shop.query(CREDIT)

    def refund(run: Any) -> None:
        with connect() as db:
            db.execute(sql)
            mail(run)

    assert outcome(refund) == "done"


@kinds("psycopg")
def test_check_that_fails_leaves_the_transaction_usable(
    shop: Shop, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.transactions.databases._AGE_OF_WRITES", "SELECT no_such_function()")

    def refund(run: Any) -> None:
        with connect() as db:
            db.execute(CREDIT)
            mail(run)

    assert (outcome(refund), shop.credits) == ("done", ["ada"])


@kinds("sqlite", "psycopg")
def test_transaction_of_a_test_is_not_refused(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    def from_module(run: Any) -> None:
        db = globals()["get_db"]()
        run.step("credit", lambda key: db.execute(CREDIT).rowcount)

    with closing(connect()) as fixture:
        assert outcome(lambda run: run.step("credit", lambda key: fixture.execute(CREDIT).rowcount)) == "done"
        monkeypatch.setitem(globals(), "get_db", lambda: fixture)
        assert outcome(from_module) == "done"


@kinds("psycopg")
def test_transaction_from_before_the_attempt_is_not_refused(connect: Connect) -> None:
    def refund(run: Any) -> None:
        db = pool[0]
        run.step("credit", lambda key: db.execute(CREDIT).rowcount)

    with closing(connect()) as fixture:
        fixture.execute(CREDIT)
        pool = [fixture]
        assert outcome(refund) == "done"
