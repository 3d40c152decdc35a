"""Submissions that commit with the user's transaction. Each inserts a row into the outbox, and a worker turns that row into a run.

The transaction never writes the run's own record, because two transactions that submit the same two ids would deadlock.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Coroutine
from typing import Any, Final

from tenure.core.backend import OutboxRow
from tenure.core.errors import UsageError
from tenure.core.runtime.steps import without_loop
from tenure.jobs.codec import Unreadable, decode, encode
from tenure.jobs.records import StoredRun
from tenure.jobs.storage import JobStorage, Message
from tenure.jobs.transactions.databases import (
    Database,
    DjangoDatabase,
    database_of,
    is_in_test_case,
    is_open,
    on_django_thread,
)
from tenure.jobs.transactions.uncommitted import django_connections, open_django_connections

PAGE: Final = 100

Add = Callable[[JobStorage, StoredRun], Coroutine[Any, Any, bool]]
"""Creates a run immediately."""


async def submit_with(storage: JobStorage, run: StoredRun, connection: object, add: Add) -> bool:
    """Submit in the transaction of this connection. Raises UsageError if it does not lead to the store's own database."""
    database = database_of(connection, blocks=storage.blocks)
    if isinstance(database, DjangoDatabase) and (storage.shared.driven or await database.call(is_in_test_case)):
        return await _submit_on_commit(storage, run, database, add)
    if storage.shared.driven:
        return await add(storage, run)
    if not await _insert(storage, run, database):
        store = storage.backend.promises.store
        raise UsageError(
            "submit(connection=) needs tenure's store to be the PostgreSQL database of that connection, but "
            + (f"the store is {store}" if storage.backend.outbox is None else "it has another database or search_path"),
            "connect tenure to that database, or submit after the commit",
        )
    return True


async def submit_in_django(storage: JobStorage, run: StoredRun, add: Add) -> bool | None:
    """Let a submission follow the caller's open transaction. Returns None if there is none."""
    if not (opened := await on_django_thread(open_django_connections, awaits=not storage.blocks)):
        return None
    # Only PostgreSQL gets any statement from here.
    dialect: Any = opened[0].vendor
    database = DjangoDatabase(opened[0].alias, dialect, awaits=not storage.blocks)
    if not is_in_test_case(opened[0]) and await _insert(storage, run, database):
        return True
    return await _submit_on_commit(storage, run, database, add)


async def reaches_store(storage: JobStorage, database: Database) -> bool:
    """Whether this connection sees the store's own outbox. The query cannot fail, so it leaves the user's transaction intact."""
    outbox, shared = storage.backend.outbox, storage.shared
    if outbox is None or database.dialect != "postgresql":
        return False
    # The store is asked first, because it creates its tables at its first use.
    known = shared.outbox_identity or await storage.ask_outbox(outbox.identity)
    ((seen,),) = await database.execute(outbox.identity_query)
    # The identity changes when the server restarts.
    shared.outbox_identity = known if seen == known else await storage.ask_outbox(outbox.identity)
    return bool(seen == shared.outbox_identity)


async def _insert(storage: JobStorage, run: StoredRun, database: Database) -> bool:
    outbox = storage.backend.outbox
    if outbox is None or not await reaches_store(storage, database):
        return False
    await database.execute(*outbox.insertion(run.job, _as_text(run), str(Message("outbox", run.job))))
    return True


def _as_text(run: StoredRun) -> str:
    """ASCII passes through any client encoding."""
    return json.dumps(json.loads(encode(run)), separators=(",", ":"))


class _Deferred:
    """A callback for Django's ``on_commit``."""

    def __init__(self, storage: JobStorage, run: StoredRun, add: Add) -> None:
        self._storage, self._run, self._add = JobStorage(storage.coordinator.blocking), run, add
        self.called = False

    def __call__(self) -> None:
        if not self.called:
            self.called = True
            without_loop(self._add(self._storage, self._run))


async def _submit_on_commit(storage: JobStorage, run: StoredRun, database: DjangoDatabase, add: Add) -> bool:
    if not await database.in_transaction():
        return await add(storage, run)
    await database.call(lambda connection: connection.on_commit(_Deferred(storage, run, add)))
    return True


async def take_deferred(storage: JobStorage, database: Database) -> list[list[str]]:
    """Take the submissions that wait for this transaction's commit away from Django, so that a step can store them in its row."""

    def take(connection: Any) -> list[list[str]]:
        callbacks = [entry[1] for entry in connection.run_on_commit]
        found = [each for each in callbacks if isinstance(each, _Deferred) and not each.called]
        own = [each for each in found if each._storage.backend is storage.backend]
        for each in own:
            each.called = True
        return [[each._run.job, _as_text(each._run)] for each in own]

    return await database.call(take) if isinstance(database, DjangoDatabase) else []


async def submit_stored(storage: JobStorage, submissions: list[list[str]]) -> None:
    """Create the runs that ``take_deferred`` has returned. Repeating that is harmless."""
    for job, text in submissions:
        run = decode(StoredRun, "a row of tenure_steps", text.encode())
        run.job = job
        await storage.create(run)


def submit_deferred_in_test() -> bool:
    """A Django ``TestCase`` never commits, so submit the runs whose ``atomic`` blocks have succeeded. Returns whether there were any."""
    callbacks = [entry[1] for each in django_connections() if not is_open(each) for entry in each.run_on_commit]
    waiting = [each for each in callbacks if isinstance(each, _Deferred) and not each.called]
    for callback in waiting:
        callback()
    return bool(waiting)


class OutboxMover:
    """Turns the rows of all jobs into runs. Use it on the I/O thread.

    Attributes:
        wanted: set it when there may be new rows, and call ``drain`` unless that is in progress.
    """

    def __init__(self, storage: JobStorage) -> None:
        self._storage = storage
        self.wanted = False

    async def drain(self) -> None:
        # Each pass starts from the beginning, because rows commit out of order.
        while self.wanted:
            self.wanted, after = False, 0
            while after := await self._move_page(after):
                pass

    async def _move_page(self, after: int) -> int:
        """Returns the id after which the next page begins, or 0 if there is none."""
        storage, outbox = self._storage, self._storage.backend.outbox
        assert outbox is not None
        rows = await storage.ask_outbox(lambda timeout_s: outbox.rows(after, PAGE, timeout_s))
        moved: list[int] = []
        first: dict[tuple[str, str], StoredRun] = {}
        for row in rows:
            if (run := _run_of(row)) is not None:
                moved.append(row.id)
                first.setdefault((run.job, run.id), run)
        # If this worker dies before the deletion, the next one finds that the ids are taken.
        await storage.for_each(list(first.values()), storage.create)
        if moved:
            await storage.ask_outbox(lambda timeout_s: outbox.delete(moved, timeout_s))
        return rows[-1].id if len(rows) == PAGE else 0


def _run_of(row: OutboxRow) -> StoredRun | None:
    """A row that this release cannot read stays for a later one, and the health check reports it."""
    try:
        run = decode(StoredRun, f"tenure_outbox {row.id}", row.value)
    except Unreadable:
        return None
    run.job, run.outbox_written = row.job, row.written
    return run
