"""How soon a worker finds the rows of the outbox, and with how many requests, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.jobs import AsyncJob, AsyncRun
from tenure.jobs.transactions.databases import Rows
from tenure.jobs.worker.dispatcher import POLL_S
from tenure.stores.backend import OUTBOX_WAKE_PAUSE_S
from tests.simulation.jobs.scripts import finish
from tests.simulation.jobs.transactions import OutboxStore
from tests.simulation.jobs.world import World

pytestmark = [pytest.mark.quick, pytest.mark.shows("V45")]

# The time for a few requests on the simulated network.
REQUESTS_S = 0.15


class Transaction:
    """A connection whose rows appear at ``commit``."""

    dialect = "postgresql"

    def __init__(self, store: OutboxStore, id: str) -> None:
        self._store, self._id = store, id
        self._values: tuple[str, ...] = ()

    async def execute(self, sql: str, *values: str) -> Rows:
        self._values = values
        return [(sql,)]

    def commit(self) -> None:
        self._store.commit(self._id, *self._values)


class Shop:
    """An application that submits, and an idle worker in another process."""

    def __init__(self, world: World) -> None:
        self.store = world.server = store = OutboxStore(world.network)
        store.notifies = store._indexes = True
        self.wakes, self.reads = mock.Mock(wraps=store.wake), mock.Mock(wraps=store.rows)
        vars(store).update(wake=self.wakes, rows=self.reads)
        self.started: list[str] = []
        worker, coordinator = world.connect("worker")
        worker.call_soon(self._define(coordinator).start)
        self.application, coordinator = world.connect("application")
        self._job = self._define(coordinator)
        self.wait(30)
        self.submit("first").commit()
        self.wait(30)
        self.reset()

    def _define(self, coordinator: tenure.aio.Coordinator) -> AsyncJob:
        @tenure.aio.job(coordinator, "job")
        async def job(run: AsyncRun) -> None:
            self.started.append(run.id)

        return job

    def reset(self) -> None:
        self.started.clear()
        self.wakes.reset_mock()
        self.reads.reset_mock()

    def submit(self, id: str) -> Transaction:
        transaction: Any = Transaction(self.store, id)
        assert finish(self.application, self._job.submit(id, connection=transaction))
        opened: Transaction = transaction
        return opened

    def wait(self, seconds: float) -> None:
        finish(self.application, asyncio.sleep(seconds))


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr("tenure.jobs.transactions.outbox.database_of", lambda given, blocks: given)
    with contextlib.closing(World("store", "common", 0, ["charges"], [])) as world:
        yield Shop(world)


def test_run_starts_within_half_the_time_that_its_transaction_stayed_open(shop: Shop) -> None:
    for open_s in (0, 0.02, 0.1, 0.5, 2, 4, 60):
        transaction = shop.submit(str(open_s))
        shop.wait(open_s)
        transaction.commit()
        shop.wait(min(open_s / 2, POLL_S) + REQUESTS_S)
        assert shop.started[-1:] == [str(open_s)]


def test_rollback_costs_few_reads_and_then_the_worker_only_polls(shop: Shop) -> None:
    polls_max = 60 / (0.9 * POLL_S) + 1
    shop.submit("undone")
    shop.wait(60)
    assert shop.wakes.call_count == 1
    assert shop.reads.call_count <= polls_max + 18
    shop.reads.reset_mock()
    shop.wait(60)
    assert 0 < shop.reads.call_count <= polls_max
    assert (shop.started, shop.wakes.call_count) == ([], 1)


def test_submissions_share_wake_ups_and_the_last_one_does_not_wait_for_a_poll(shop: Shop) -> None:
    began = shop.application.time()
    for id in range(100):
        shop.submit(str(id)).commit()
        shop.wait(0.004)
    assert 1 < shop.wakes.call_count <= (shop.application.time() - began) / OUTBOX_WAKE_PAUSE_S + 1 < 50
    shop.wait(30)
    shop.reset()
    shop.submit("undone")
    shop.wait(0.02)
    shop.submit("last").commit()
    shop.wait(REQUESTS_S)
    assert (shop.started, shop.wakes.call_count) == (["last"], 1)


def test_lost_wake_up_neither_delays_the_submission_nor_stops_later_ones(shop: Shop) -> None:
    began = shop.application.time()
    shop.application.cut_off_until = float("inf")
    shop.submit("polled").commit()
    assert shop.application.time() == began
    shop.wait(POLL_S + 1)
    assert (shop.started, shop.wakes.call_count) == (["polled"], 0)
    shop.application.cut_off_until = 0.0
    shop.submit("woken").commit()
    shop.wait(REQUESTS_S)
    assert (shop.started, shop.wakes.call_count) == (["polled", "woken"], 1)
