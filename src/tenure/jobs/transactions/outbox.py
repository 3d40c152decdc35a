"""Transactional submission of runs, using the outbox pattern.

The application's transaction inserts a row into the outbox table, and a worker later turns that row into a run. The
transaction does not write the run's record directly, because two transactions that submit the same two ids in different
orders would deadlock.

The submitting process wakes a worker on tenure's own connection. It cannot know when the transaction will commit, so it
does that at once, and the worker keeps looking for a while. If the wake-up is lost, the next poll finds the row.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from tenure.core.backend import Outbox, OutboxRow
from tenure.core.django_connections import on_django_thread
from tenure.electors.context import AnyLease
from tenure.jobs.model.codec import Unreadable, decode
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage, keys
from tenure.jobs.transactions.courier import courier_of
from tenure.jobs.transactions.databases import Database, DjangoDatabase, database_of, is_in_test_case
from tenure.jobs.transactions.deferred import Deferred, Destination, as_text
from tenure.jobs.transactions.uncommitted import open_django_connections
from tenure.runtime.errors import CoordinationError, UsageError

PAGE: Final = 100
ROWS_PER_INSERT: Final = 1000
ROWS_PER_LOOKUP: Final = 100
# How long a backlog waits if the worker that is moving it freezes or dies.
MOVER_LEASE_S: Final = 5.0


async def submit_with(
    storage: JobStorage, runs: Sequence[StoredRun], connection: object, destination: Destination
) -> int:
    """Submit runs in the connection's transaction. Raises UsageError if the backend cannot follow that."""
    database = database_of(connection, blocks=storage.blocks)
    needs_outbox = not storage.shared.driven
    if isinstance(database, DjangoDatabase):
        needs_outbox = needs_outbox and destination.table is None and not await database.call(is_in_test_case)
        if not needs_outbox and await database.in_transaction():
            await _submit_in_django(storage, runs, database, destination)
            return len(runs)
    await destination.register(storage)
    if not needs_outbox:
        return await destination.add(storage, runs)
    if not await _insert(storage, runs[0].job, [as_text(run) for run in runs], database):
        store = storage.backend.promises.store
        raise UsageError(
            "submit(connection=) needs tenure's store to be the PostgreSQL database of that connection, but "
            + (f"the store is {store}" if storage.outbox is None else "the connection uses another database"),
            "connect tenure to that database, or submit after the commit",
        )
    return len(runs)


async def submit_in_django(storage: JobStorage, runs: Sequence[StoredRun], destination: Destination) -> bool:
    """Submit runs as part of the current Django transaction. Return False if no transaction is open."""
    if not (opened := await on_django_thread(open_django_connections, is_async=not storage.blocks)):
        return False
    # The vendor is not validated, because SQL is only executed here if it is PostgreSQL.
    dialect: Any = opened[0].vendor
    database = DjangoDatabase(opened[0].alias, dialect, is_async=not storage.blocks)
    await _submit_in_django(storage, runs, database, destination)
    return True


async def _submit_in_django(
    storage: JobStorage, runs: Sequence[StoredRun], database: DjangoDatabase, destination: Destination
) -> None:
    """Write the runs to the store's own outbox if the transaction reaches it, and otherwise defer them."""
    job = runs[0].job
    deferred = Deferred(storage, runs, destination, database)
    may_reach_outbox = storage.outbox is not None and database.dialect == "postgresql"
    # Finding out whether it does takes a request to the store, which is not worth waiting for in an outage.
    is_saved = may_reach_outbox and courier_of(storage).is_in_outage and await database.call(deferred.save)
    if may_reach_outbox and not is_saved and not await database.call(is_in_test_case):
        try:
            await destination.register(storage)
            if await _insert(storage, job, deferred.texts, database):
                return
        except CoordinationError as error:
            if not (is_saved := await database.call(deferred.save)):
                raise
            deferred.note_outage(error)
    await deferred.make_first_contact(storage)
    # In SQLite, a transaction that has read cannot wait for another writer, so its first write would often fail.
    saves_after_failure = database.dialect == "sqlite" and deferred.address
    if not is_saved and not saves_after_failure and not await database.call(deferred.save):
        await destination.register(storage)
    await database.call(deferred.register)


async def reaches_store(storage: JobStorage, database: Database) -> bool:
    """Return whether the connection can see the store's outbox table.

    The query is written so that it cannot raise an SQL error, which would abort the application's transaction.
    """
    outbox = storage.outbox
    shared = storage.shared
    if outbox is None or database.dialect != "postgresql":
        return False
    # Query the store first, because it creates its tables on first use.
    known = shared.outbox_identity or await storage.call_outbox(outbox.identity)
    ((seen,),) = await database.execute(outbox.identity_query)
    # The identity changes when the server restarts, so refresh the cached value after a mismatch.
    shared.outbox_identity = known if seen == known else await storage.call_outbox(outbox.identity)
    return bool(seen == shared.outbox_identity)


async def _insert(storage: JobStorage, job: str, texts: Sequence[str], database: Database) -> bool:
    outbox = storage.backend.outbox
    if outbox is None or not await reaches_store(storage, database):
        return False
    for start in range(0, len(texts), ROWS_PER_INSERT):
        await database.execute(*outbox.table.insertion(job, texts[start : start + ROWS_PER_INSERT]))
    outbox.wake_soon()
    return True


async def waiting_run(storage: JobStorage, job: str, id: str) -> StoredRun | None:
    """Return the run that a worker will create from the outbox for this id, or None."""
    runs = map(_run_of, await _rows_of(storage, job, id))
    return next((run for run in runs if run is not None and run.id == id), None)


async def _rows_of(storage: JobStorage, job: str, id: str) -> list[OutboxRow]:
    """Let the database pick the rows that may have this id, so that a lookup does not fetch a whole backlog."""
    if (outbox := storage.outbox) is None:
        return []
    text = f'"id":{json.dumps(id)},"instance":'
    return await storage.call_outbox(partial(outbox.rows_with, job, text, ROWS_PER_LOOKUP))


class OutboxMover:
    """Turns the outbox rows of all jobs into runs."""

    def __init__(self, storage: JobStorage) -> None:
        self._storage = storage

    async def drain(self) -> None:
        """Move all rows, unless another worker is doing so.

        Any worker moves a few rows, but a full page needs a lease, or all workers would create the same runs. The
        holder looks again after releasing it, for the rows that others have left to it in the meantime.
        """
        while not await self._move(lambda run: True, stops_at=_is_backlog):
            if (lease := await self._storage.acquire(keys.OUTBOX_LEASE, MOVER_LEASE_S)) is None:
                return
            await self._move_backlog(lease)

    async def _move_backlog(self, lease: AnyLease) -> None:
        try:
            await self._move(lambda run: True, stops_at=lambda rows: lease.confidence == "lost")
            await self._storage.release(lease)
        finally:
            lease._release_soon()

    async def move_job(self, job: str) -> None:
        """Move the rows of one job, so that a command can select among its runs."""
        await self._move(lambda run: run.job == job, stops_at=lambda rows: False)

    async def move_run(self, job: str, id: str) -> None:
        if (outbox := self._storage.outbox) is not None:
            await self._move_page(outbox, await _rows_of(self._storage, job, id), lambda run: run.id == id)

    async def _move(self, selects: Callable[[StoredRun], bool], stops_at: Callable[[list[OutboxRow]], bool]) -> bool:
        """Move the selected rows, and return False if ``stops_at`` refused a page.

        Each pass starts from the lowest id, because rows can commit out of order.
        """
        outbox = self._storage.outbox
        after = 0
        while outbox is not None:
            if stops_at(rows := await self._storage.call_outbox(partial(outbox.rows, after, PAGE))):
                return False
            await self._move_page(outbox, rows, selects)
            if len(rows) < PAGE:
                break
            after = rows[-1].id
        return True

    async def _move_page(self, outbox: Outbox, rows: list[OutboxRow], selects: Callable[[StoredRun], bool]) -> None:
        storage = self._storage
        moved: list[int] = []
        first: dict[tuple[str, str], StoredRun] = {}
        for row in rows:
            if (run := _run_of(row)) is not None and selects(run):
                moved.append(row.id)
                first.setdefault((run.job, run.id), run)
        # If this worker dies before deleting the rows, the next worker sees that the runs exist and only deletes them.
        await storage.for_each(list(first.values()), storage.create)
        if moved:
            await storage.call_outbox(lambda timeout_s: outbox.delete(moved, rows[0].epoch, timeout_s))


def _is_backlog(rows: list[OutboxRow]) -> bool:
    return len(rows) == PAGE and any(_run_of(row) is not None for row in rows)


def _run_of(row: OutboxRow) -> StoredRun | None:
    """Decode an outbox row, or return None if this release cannot read it.

    An unreadable row is left for a newer release, and the health check reports it.
    """
    try:
        run = decode(StoredRun, f"tenure_outbox {row.id}", row.value)
    except Unreadable:
        return None
    run.job = row.job
    run.origin.outbox_written = row.written
    return run
