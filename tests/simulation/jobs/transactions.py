"""A simulation in which steps write to the application's database and runs are submitted through the outbox.

The application's database is in-memory SQLite and never loses data. The outbox is part of the store, so it loses writes
whenever the store does.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sqlite3
from collections.abc import Sequence
from typing import Any, cast
from unittest import mock

import tenure
from tenure.core.backend import OUTBOX_LIST, Backend, OutboxRow
from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.decorators import AsyncJob
from tenure.jobs.transactions.databases import Database, Rows
from tenure.stores import Document
from tenure.stores.backend import outbox_access
from tenure.stores.rules.requests import OutboxCall
from tenure.stores.runner import StoreLoop
from tenure.stores.store import WAITING_LIST
from tests.simulation.jobs.backends import Network, SimulatedStore, _Change, _Row
from tests.simulation.jobs.checks import Observer
from tests.simulation.jobs.processes import Process, Timeline
from tests.simulation.jobs.service import Effect, Service
from tests.simulation.jobs.workload import Application, Spec, split
from tests.simulation.jobs.world import World

# The step "credit" uses ``connection=``. The operator never resolves it, so the run would be reported as stuck if it
# were ever in doubt.
JOBS = {
    "credits": Spec(("credit", "plain")),
    "interest": Spec(("credit", "keyed"), 5, {"concurrency": 3, "timeout": 4}),
    "fees": Spec(("credit",), options={"every": 10, "catch_up": "all"}),
    "renewals": Spec(("plain", "credit"), delays=True),
}
# A transaction that has been open for this long is aborted when another one is waiting to begin.
TRANSACTION_MAX_S = 2.0
OUTBOX = "outbox/"


class Ledger:
    """The application's database, which runs one transaction at a time."""

    def __init__(self, timeline: Timeline, service: Service) -> None:
        self.timeline, self.service = timeline, service
        self.sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self.holder: LedgerConnection | None = None
        self.held_since = 0.0


class LedgerConnection(Database):
    """A connection to the application's database.

    Attributes:
        writes: the effects to apply on commit, each with its step's idempotency key.
    """

    dialect = "sqlite"
    is_async = True

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.writes: list[tuple[Effect, str]] = []

    async def _travel(self) -> None:
        await asyncio.sleep(0.002)
        if self._ledger.holder is not self:
            raise TimeoutError("the database has ended the transaction")

    async def execute(self, sql: str, *values: object) -> Rows:
        await self._travel()
        return self._ledger.sqlite.execute(sql, values).fetchall()

    async def in_transaction(self) -> bool:
        return self._ledger.holder is self

    async def _begin(self) -> None:
        ledger = self._ledger
        while True:
            await asyncio.sleep(0.02)
            if ledger.holder is None or ledger.timeline.now > ledger.held_since + TRANSACTION_MAX_S:
                break
        ledger.sqlite.rollback()
        ledger.sqlite.execute("BEGIN")
        ledger.holder, ledger.held_since, self.writes = self, ledger.timeline.now, []

    async def _end(self, error: BaseException | None) -> None:
        ledger, process = self._ledger, _this_process()
        ledger.service.on_call(process)
        await self._travel()
        ledger.sqlite.execute("COMMIT" if error is None else "ROLLBACK")
        ledger.holder = None
        for effect, key in self.writes if error is None else ():
            call = ledger.service.begin(effect, key)
            call.arrived = call.took_effect = True
            ledger.timeline.note(f"{process.name} commits {effect}")
        ledger.service.on_call(process)
        await asyncio.sleep(0.002)
        if self.writes and process.random.random() < ledger.service.failure_rate:
            raise TimeoutError("the commit got no answer")


class OutboxStore(SimulatedStore):
    """A simulated store that also implements ``Outbox``."""

    identity_query = "identity"

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self._ids = itertools.count(1)
        self._runs: dict[str, str] = {}

    def connect(self, process: Process) -> Backend:
        backend = super().connect(process)
        backend.outbox = outbox_access(cast(StoreLoop, backend.loop), self)
        return backend

    def _execute(self, process: Process, request: Any) -> Any:
        return request.call(0.0) if isinstance(request, OutboxCall) else super()._execute(process, request)

    def lose_writes(self, last_s: float, down_s: float) -> list[str]:
        """Also treat a run as lost if its outbox row was lost, and as not lost if its outbox row was restored."""
        vanished = super().lose_writes(last_s, down_s)
        restored = {run for key, run in self._runs.items() if key in self._rows}
        return [self._runs.get(key, key) for key in vanished if key not in restored]

    def commit(self, id: str, job: str, value: str) -> None:
        if self._timeline.now < self._down_until:
            raise tenure.Unavailable("the database is down")
        key = f"{OUTBOX}{next(self._ids)}"
        self._runs[key] = f"job/run/{job}/{id}"
        self._log.append(_Change(self._timeline.now, key, None, True))
        self._rows[key] = _Row(Document(key, value.encode(), holder=job), self.machine.wall())

    def wake(self, timeout: float) -> None:
        self._notify(self._waiting.newest(OUTBOX_LIST, 0, self._timeline.now), WAITING_LIST, OUTBOX_LIST)

    def insertion(self, job: str, values: Sequence[str]) -> tuple[str, ...]:
        (value,) = values
        return "insert", job, value

    def identity(self, timeout: float) -> str:
        return self.identity_query

    def rows(self, after: int, limit: int, timeout: float) -> list[OutboxRow]:
        epoch = self._info.epoch
        rows = sorted(
            OutboxRow(int(key.removeprefix(OUTBOX)), row.document.holder, row.written, row.document.value, epoch)
            for key, row in self._rows.items()
            if key.startswith(OUTBOX)
        )
        return [row for row in rows if row.id > after][:limit]

    def rows_with(self, job: str, text: str, limit: int, timeout: float) -> list[OutboxRow]:
        rows = self.rows(0, len(self._rows), timeout)
        return [row for row in rows if row.job == job and text.encode() in row.value][:limit]

    def delete(self, ids: Sequence[int], epoch: str, timeout: float) -> None:
        if epoch != self._info.epoch:
            return
        for key in (f"{OUTBOX}{id}" for id in ids):
            self._log.append(_Change(self._timeline.now, key, self._rows.pop(key, None), True))

    def backlog(self, timeout: float) -> dict[str, tuple[int, float]]:
        found: dict[str, tuple[int, float]] = {}
        for row in self.rows(0, len(self._rows), timeout):
            count, oldest = found.get(row.job, (0, row.written))
            found[row.job] = (count + 1, oldest)
        return found


class Order:
    """A fake connection whose transaction submits one run and commits."""

    dialect = "postgresql"

    def __init__(self, store: OutboxStore, id: str) -> None:
        self._store, self._id = store, id

    async def execute(self, sql: str, *values: str) -> Rows:
        await asyncio.sleep(0.002)
        if sql == "insert":
            self._store.commit(self._id, *values)
        return [(sql,)]


class TransactionalApplication(Application):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world.timeline, world.service, [], world.application.retention_s)
        self.specs = split({name: JOBS[name]})
        self.active_at = dict.fromkeys(self.specs, 0.0)
        self.ledger, self._server = Ledger(world.timeline, world.service), world.server

    def _job(self, coordinator: tenure.aio.Coordinator, name: str, version: int) -> AsyncJob:
        job: Any = super()._job(coordinator, name, version)
        submit, store = job.submit, self._server
        if isinstance(store, OutboxStore):
            job.submit = job.run = lambda id, **when: submit(id, connection=Order(store, id), **when)
        made: AsyncJob = job
        return made

    async def _step(self, job: AsyncJob, run: AsyncRun, effect: Effect) -> None:
        if effect.step != "credit":
            await super()._step(job, run, effect)
            return
        db, process = LedgerConnection(self.ledger), _this_process()

        async def do(key: str) -> str:
            db.writes.append((effect, key))
            await asyncio.sleep(5.0 if process.random.random() < self._service.failure_rate else 0.01)
            return key

        result = await run.step(effect.step, do, connection=db)
        if not any(call.key == result for call in self._service.calls[effect]):
            self._timeline.crashes.append(f"{effect} returned {result!r}, but was not committed")


class TransactionWorld(World):
    def __init__(self, backend: str, fault: str, seed: int, job: str, common: Sequence[str] | None = None) -> None:
        super().__init__(backend, fault, seed, ["charges"], common, faults_s=25.0)
        if backend == "store":
            self.server = OutboxStore(self.network)
        self.application = TransactionalApplication(self, job)
        self._ledger = self.application.ledger

    def run(self) -> Observer:
        with contextlib.ExitStack() as stack:
            stack.callback(self._ledger.sqlite.close)
            for module in ("attempt.steps", "transactions.outbox"):
                stack.enter_context(mock.patch(f"tenure.jobs.{module}.database_of", lambda given, blocks: given))
            return super().run()


def _this_process() -> Process:
    process: Any = asyncio.get_running_loop()
    found: Process = process
    return found
