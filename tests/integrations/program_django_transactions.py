"""Tests for jobs in Django transactions, run with unittest and Django's ``TestCase``.

The arguments are ``DATABASES["default"]`` as JSON, and the URL of tenure's store.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import unittest
from typing import Any

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.test import TestCase

import tenure
from tenure.core.postgresql import CREATE_STEPS
from tenure.integrations.django import coordinator, job
from tenure.testing import JobDriver, eventually, every_crash

DATABASE, STORE = json.loads(sys.argv[1]), sys.argv[2]
HAS_OUTBOX = STORE.startswith(("database", "postgres"))
settings.configure(
    DATABASES={"default": DATABASE},
    INSTALLED_APPS=["tenure.integrations.django"],
    TENURE={"CONNECT": STORE},
    USE_TZ=True,
)
django.setup()


def query(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return sorted(row[0] for row in cursor.fetchall()) if cursor.description else []


def add(name: str) -> str:
    query(f"INSERT INTO invoices VALUES ('{name}')")
    return name


def invoices() -> list[str]:
    return query("SELECT name FROM invoices")


@job("invoice", timeout=600)
def invoice(run: Any) -> None:
    run.step("invoice", lambda key: add(run.id), connection=connection)


@job("many")
def many(run: Any) -> None:
    add(run.id)


@job("async-invoice")
async def async_invoice(run: Any) -> None:
    await run.step("invoice", lambda key: sync_to_async(add)(run.id), connection=connection)


@job("plain")
def plain(run: Any) -> None:
    run.step("invoice", lambda key: add(run.id), at_least_once=True)


@job("surrounded")
@transaction.atomic  # type: ignore[untyped-decorator]  # Django has no type hints
def surrounded(run: Any, passes_connection: bool) -> None:
    options = {"connection": connection} if passes_connection else {"at_least_once": True}
    run.step("invoice", lambda key: add(run.id), **options)


@job("left-open")
async def left_open(run: Any) -> None:
    block = transaction.atomic()
    try:
        await run.step("invoice", lambda key: sync_to_async(block.__enter__)(), at_least_once=True)
    finally:
        await sync_to_async(block.__exit__)(None, None, None)


@job("order")
def order(run: Any) -> None:
    def place(key: str) -> None:
        invoice.submit(f"{run.id}-{run.attempt}")
        if run.attempt == 1:
            raise tenure.NotDone

    run.step("place", place, connection=connection)


@job("hooked", backoff=(0, 0))
def hooked(run: Any) -> None:
    def place(key: str) -> None:
        transaction.on_commit(lambda: 1 / 0)
        invoice.submit("child")

    run.step("place", place, connection=connection)


@job("commits")
def commits(run: Any) -> None:
    run.step("invoice", lambda key: transaction.commit(), connection=connection)


@job("disconnects", max_attempts=1)
def disconnects(run: Any) -> None:
    if run.id == "a":
        query("SELECT pg_terminate_backend(pg_backend_pid())")
    add(run.id)


def submit_three(submit: Any, prefix: str) -> None:
    """Submit three runs, two of them in transactions that are rolled back."""
    with transaction.atomic():
        submit(f"{prefix}kept")
        with contextlib.suppress(LookupError), transaction.atomic():
            submit(f"{prefix}inner")
            raise LookupError
    with contextlib.suppress(LookupError), transaction.atomic():
        submit(f"{prefix}outer")
        raise LookupError


class InProduction(unittest.TestCase):
    def tearDown(self) -> None:
        query("DELETE FROM invoices")

    def test_step_inside_atomic_is_refused_before_its_call(self) -> None:
        for passes_connection in (False, True):
            run = surrounded.run(str(passes_connection), passes_connection)
            assert (run.state, run.doubt, invoices()) == ("failed", None, [])
            assert "connection=" in (run.error or "")

    def test_step_that_leaves_a_transaction_open_is_not_done(self) -> None:
        assert "not recorded as done" in (asyncio.run(left_open.run("a")).error or "")

    @unittest.skipUnless(connection.vendor == "postgresql", "needs pg_terminate_backend")
    def test_next_run_reconnects_in_the_callers_thread(self) -> None:
        disconnects.run("a")
        disconnects.run("b")
        assert invoices() == ["b"]

    def test_step_that_commits_fails_the_run(self) -> None:
        run = commits.run("a")
        assert (run.state, "must not commit" in (run.error or "")) == ("failed", True)

    def test_step_writes_once_wherever_its_worker_crashes(self) -> None:
        for each in (invoice, async_invoice):
            for crash in every_crash():
                query("DELETE FROM invoices")
                with JobDriver(each, crash) as driver:
                    assert (driver.run("a").state, invoices()) == ("done", ["a"])

    def test_submit_inside_a_step_survives_a_failure_after_the_commit(self) -> None:
        with JobDriver([hooked, invoice], raise_errors=False) as driver:
            assert (driver.run("a").state, invoices()) == ("done", ["child"])

    def test_submit_survives_an_earlier_commit_hook_that_raises(self) -> None:
        with contextlib.suppress(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            plain.submit("after-hook")
        # This raises UsageError if the run does not exist.
        coordinator.jobs.cancel("plain", "after-hook")

    def test_submit_many_follows_the_transaction(self) -> None:
        submit_three(lambda id: many.submit_many([(f"{id}-1",), (f"{id}-2",)]), "")
        with many:
            eventually(lambda: len(list(coordinator.jobs.runs("many", state="done"))) >= 2, 60)
        assert invoices() == ["kept-1", "kept-2"]

    def test_submit_follows_the_transaction(self) -> None:
        submit_three(invoice.submit, "")
        submit_three(async_to_sync(async_invoice.submit), "async-")
        if HAS_OUTBOX:
            assert query("SELECT job FROM tenure.tenure_outbox") == ["async-invoice", "invoice"]
        with invoice:
            eventually(lambda: invoices() == ["kept"] and list(coordinator.jobs.runs("async-invoice")), 60)
        assert [run.id for run in coordinator.jobs.runs("async-invoice")] == ["async-kept"]
        assert {run.id for state in (None, "done") for run in coordinator.jobs.runs("invoice", state=state)} == {"kept"}


class InTestCase(TestCase):  # type: ignore[misc]  # Django has no type hints
    def test_steps_run_in_the_transaction_of_the_test(self) -> None:
        add("fixture")
        for each in (invoice, plain):
            with JobDriver(each) as driver:
                assert driver.run(each.name).state == "done"
        assert invoices() == ["fixture", "invoice", "plain"]

    def test_step_inside_atomic_is_still_refused(self) -> None:
        with JobDriver(surrounded, raise_errors=False) as driver:
            assert driver.run("a", False).state == "failed"

    def test_driver_sees_the_submits_that_would_commit(self) -> None:
        with JobDriver([order, invoice]) as driver:
            invoice.submit("direct")
            submit_three(invoice.submit, "")
            submit_three(lambda id: invoice.submit(id, connection=connection), "passed-")
            order.submit("a")
            driver.advance(10)
        assert invoices() == ["a-2", "direct", "kept", "passed-kept"]


if __name__ == "__main__":
    query("CREATE TABLE invoices (name text)")
    if connection.vendor == "mysql":
        query(CREATE_STEPS.format(table="tenure_steps"))
    unittest.main(argv=sys.argv[:1])
