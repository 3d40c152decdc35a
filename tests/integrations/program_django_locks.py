"""Tests for locks in Django transactions. This is a separate program because Django's settings are global."""

from __future__ import annotations

import asyncio
import sys
import unittest
from functools import partial
from typing import Any

import django
import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import Client, TestCase
from django.urls import path

import tenure
from tenure.integrations.django import coordinator, job

SQLITE = {"ENGINE": "django.db.backends.sqlite3"}
settings.configure(
    DATABASES={"default": {**SQLITE, "NAME": "a.db", "ATOMIC_REQUESTS": True}, "other": {**SQLITE, "NAME": "b.db"}},
    INSTALLED_APPS=["tenure.integrations.django"],
    TENURE={"CONNECT": "local"},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
)
django.setup()
lock = tenure.Lock(coordinator, "stock", reentrant=True)


def restock(request: object) -> Any:
    with lock, transaction.atomic():
        return HttpResponse()


async def enter_async() -> None:
    async with tenure.aio.Lock(coordinator, "stock"):
        pass


@job("locks-in-step", max_attempts=1)
async def locks_in_step(run: Any) -> None:
    await run.step("write", lambda key: enter_async(), connection=connection)


@job("locks-around-step")
async def locks_around_step(run: Any) -> None:
    async with tenure.aio.Lock(coordinator, "stock"):
        await run.step("write", lambda key: asyncio.sleep(0), connection=connection)


urlpatterns = [path("atomic", restock), path("plain", transaction.non_atomic_requests(partial(restock)))]


def refused() -> Any:
    return pytest.raises(tenure.UsageError, match=r"put atomic\(\) inside the lock.*Limit")


class Views:
    def test_view_under_atomic_requests_is_refused(self) -> None:
        with refused():
            Client().get("/atomic")
        assert not lock.locked()

    def test_transaction_may_begin_inside_the_lock(self) -> None:
        assert Client().get("/plain").status_code == 200


class InTestCase(Views, TestCase):  # type: ignore[misc]  # Django has no type hints
    pass


class InProduction(Views, unittest.TestCase):
    def test_decorator_is_refused_in_any_database(self) -> None:
        with transaction.atomic(using="other"), refused():
            lock(lambda: None)()

    def test_coroutine_is_refused_in_the_transaction_of_its_caller_or_step(self) -> None:
        with transaction.atomic(), refused():
            async_to_sync(enter_async)()
        assert "put atomic() inside the lock" in (asyncio.run(locks_in_step.run("a")).error or "")

    def test_coroutine_without_a_transaction_gets_the_lock(self) -> None:
        async def request() -> None:
            async with ThreadSensitiveContext():
                await enter_async()
                await sync_to_async(lambda: asyncio.run(enter_async()))()

        asyncio.run(request())
        async_to_sync(request)()
        assert asyncio.run(locks_around_step.run("a")).state == "done"

    def test_held_lock_may_be_entered_again(self) -> None:
        with lock as outer, transaction.atomic(), lock as inner:
            assert inner is outer

    def test_lock_may_be_released_on_commit(self) -> None:
        with transaction.atomic():
            lock.acquire()
            transaction.on_commit(lock.release)
            assert lock.locked()
        assert not lock.locked()

    def test_transaction_may_be_committed_by_hand_inside_the_lock(self) -> None:
        transaction.set_autocommit(False)
        with lock:
            transaction.commit()
            assert lock.locked()
        transaction.set_autocommit(True)

    def test_limit_is_not_refused(self) -> None:
        with transaction.atomic(), tenure.Limit(coordinator, "printer", at_most=1) as lease:
            assert lease.name == "printer"


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
