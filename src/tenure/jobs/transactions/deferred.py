"""Submits the runs of a Django transaction after its commit, for a backend that cannot take part in it.

The runs are saved as rows of the project's ``SubmissionTable``. An ``on_commit`` callback submits them and deletes the
rows. If it fails, the process's ``Courier`` keeps trying, and workers submit the rows that they find. If several submit
a run, its id drops the repeats.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple, Protocol

from tenure.core.backend import Backend
from tenure.core.django_connections import django_connections
from tenure.jobs.model.codec import decode, encode
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage
from tenure.jobs.transactions.courier import Errand, courier_of
from tenure.jobs.transactions.databases import Database, DjangoDatabase, is_in_test_case, is_open
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.masking import describe
from tenure.runtime.steps import without_loop

logger = logs.Logger(__name__)

# An outage must not tie up the web workers. So a request that has the table to fall back on waits only this long for
# the backend, and after a failure, not at all until the courier has had an answer.
SAVED_TIMEOUT_S: Final = 2.0
# The memory that a ``Deferred`` takes besides its runs.
OVERHEAD_BYTES: Final = 1100


class SubmissionTable(Protocol):
    """The table in a Django project's databases that keeps submitted runs until the backend has them."""

    def address_of(self, backend: Backend) -> str:
        """Return the ``keys.address_name`` of this backend, or "" if its runs are not saved in the table."""

    def insert(self, alias: str, backend: str, job: str, texts: Sequence[str], *, is_writable: bool) -> list[str]:
        """Insert a row for each run and return their ids, or none if this database has no table that it may write.

        ``is_writable`` says that the current transaction has already inserted a row.
        """

    def delete(self, alias: str, ids: Sequence[str]) -> None: ...

    def disconnect(self) -> None:
        """Close the connections of the current thread."""


class Destination(NamedTuple):
    """How the runs of one job reach its backend.

    Attributes:
        register: makes sure that the job is registered, and raises UsageError if the store would lose its runs.
        add: creates runs immediately, outside any transaction, and returns how many were new.
        table: None unless the job was declared through the Django integration.
        retention: how long the id of a finished run drops a repeat.
    """

    register: Callable[[JobStorage], Coroutine[Any, Any, None]]
    add: Callable[[JobStorage, Sequence[StoredRun]], Coroutine[Any, Any, int]]
    table: SubmissionTable | None
    retention: float


def as_text(run: StoredRun) -> str:
    """Serialize the run as ASCII-only JSON, which works with any client encoding."""
    return json.dumps(json.loads(encode(run)), separators=(",", ":"))


def from_text(job: str, text: str, source: str) -> StoredRun:
    run = decode(StoredRun, source, text.encode())
    run.job = job
    return run


class Deferred:
    """A Django ``on_commit`` callback that submits runs, at most once. Call its methods on the connection's thread.

    Attributes:
        texts: the serialized runs.
        address: the name of the backend's address, or "" if the runs are not to be saved.
    """

    def __init__(
        self, storage: JobStorage, runs: Sequence[StoredRun], destination: Destination, database: DjangoDatabase
    ) -> None:
        self._storage = JobStorage(storage.coordinator.blocking)
        self._backend = storage.backend
        self._courier = courier_of(storage)
        self._created_at = storage.monotonic()
        self._job = runs[0].job
        self.texts = [as_text(run) for run in runs]
        self._destination = destination
        self._alias = database.alias
        self._is_sqlite = database.dialect == "sqlite"
        table = destination.table
        self.address = "" if table is None or storage.shared.driven else table.address_of(storage.backend)
        self._rows: list[str] = []
        self.called = False
        self._error: Exception | None = None
        # The number of earlier submissions in the transaction, which all precede the application's callbacks.
        self._position: int = 0

    def _impatient(self, storage: JobStorage) -> JobStorage:
        return JobStorage(storage.coordinator, min(SAVED_TIMEOUT_S, storage.backend.timeout_s))

    async def make_first_contact(self, storage: JobStorage) -> None:
        """Try to learn the backend's id and settings before the commit. Raises UsageError if it would lose runs."""
        if self.address and not self._courier.backend_id and not self._courier.is_in_outage:
            try:
                await self._register(self._impatient(storage))
            except UsageError:
                raise
            except CoordinationError as error:
                self.note_outage(error)

    def note_outage(self, error: Exception) -> None:
        """Record a failure before the commit, after which only a request without runs can be repeated."""
        self._courier.note_failure(self._job, error, Errand(lambda: without_loop(self._register(self._storage))))

    def save(self, connection: Any = None) -> bool:
        """Write the rows, and return whether that is possible in this database. Pass the connection before a commit."""
        if self.address and (table := self._destination.table) is not None:
            previous = None if connection is None else _last_deferred(connection)
            is_writable = previous is not None and bool(previous._rows)
            name = self._courier.backend_id or self.address
            self._rows = table.insert(self._alias, name, self._job, self.texts, is_writable=is_writable)
        return bool(self._rows)

    def _delete_rows(self) -> None:
        if self._rows and (table := self._destination.table) is not None:
            table.delete(self._alias, self._rows)

    def __call__(self) -> None:
        if self._error is not None:
            raise self._error
        self.submit()

    def submit(self) -> None:
        if self.called:
            return
        self.called = True
        try:
            self._submit_or_leave()
        except Exception as error:
            self._error = error
            raise

    def _submit_or_leave(self) -> None:
        """Raises the backend's error if the runs cannot be saved either, because they are then lost."""
        errand = Errand(self._send_late, OVERHEAD_BYTES + sum(map(len, self.texts)))
        if self._courier.is_in_outage and (self._rows or self._save_after_commit()):
            self._courier.add(errand)
            return
        try:
            self._send(self._impatient(self._storage) if self._rows else self._storage)
        except Exception as error:
            if not (self._rows or self._save_after_commit()):
                raise
            self._courier.note_failure(self._job, error, errand)
        else:
            self._try_to_delete_rows()

    def _save_after_commit(self) -> bool:
        try:
            return self.save()
        except Exception as error:
            logger.error("job.submission_not_saved name=%s error=%s", self._job, describe(error))
            return False

    async def _register(self, storage: JobStorage) -> None:
        await self._destination.register(storage)
        if self.address:
            await self._courier.introduce(storage, self.address)

    def _send(self, storage: JobStorage) -> None:
        without_loop(self._register(storage))
        # Submitting changes the runs, so each attempt needs its own.
        without_loop(self._destination.add(storage, [from_text(self._job, text, "a run") for text in self.texts]))

    def _try_to_delete_rows(self) -> None:
        # A worker deletes the rows otherwise.
        with contextlib.suppress(Exception):
            self._delete_rows()

    def _send_late(self) -> None:
        """Runs on the courier's thread."""
        storage = self._storage
        # A worker may have submitted the runs long ago, and only their ids can tell.
        if storage.backend is self._backend and storage.monotonic() < self._created_at + self._destination.retention:
            self._send(storage)
            # In SQLite, a second writer would make this process's own transactions fail.
            if not self._is_sqlite and (table := self._destination.table) is not None:
                self._try_to_delete_rows()
                table.disconnect()

    def register(self, connection: Any) -> None:
        """Submit the runs after the commit, even if one of the application's own callbacks raises.

        Django skips the remaining callbacks after an exception, so the runs are submitted ahead of them. An
        error is only logged at that point, and is raised from the usual position, after the earlier callbacks have run.
        """
        if self._rows and not connection.in_atomic_block:
            # Django has no callbacks for a transaction that the application commits by hand.
            return
        callbacks = connection.run_on_commit
        previous = _last_deferred(connection)
        self._position = 0 if previous is None else min(previous._position + 1, len(callbacks))
        # A ``TestCase`` finds new callbacks by their position, so they must stay in order there.
        if self._position < len(callbacks) and not is_in_test_case(connection):
            connection.on_commit(self.submit, robust=True)
            callbacks.insert(self._position, callbacks.pop())
        connection.on_commit(self)


def _last_deferred(connection: Any) -> Deferred | None:
    return next((call for _, call, _ in reversed(connection.run_on_commit) if isinstance(call, Deferred)), None)


async def take_deferred(storage: JobStorage, database: Database) -> list[list[str]]:
    """Cancel and return the transaction's pending ``on_commit`` submissions, so they can be stored with the step."""

    def take(connection: Any) -> list[list[str]]:
        callbacks = [entry[1] for entry in connection.run_on_commit]
        found = [each for each in callbacks if isinstance(each, Deferred) and not each.called]
        own = [each for each in found if each._storage.backend is storage.backend]
        for each in own:
            each.called = True
            each._delete_rows()
        return [[each._job, text] for each in own for text in each.texts]

    return await database.call(take) if isinstance(database, DjangoDatabase) else []


async def submit_stored(storage: JobStorage, submissions: list[list[str]]) -> None:
    """Create the runs returned by ``take_deferred``. This is idempotent."""
    for job, text in submissions:
        await storage.create(from_text(job, text, "a row of tenure_steps"))


def submit_deferred_in_test() -> bool:
    """Submit the runs whose ``atomic`` blocks have succeeded, and return whether there were any.

    This is needed because a Django ``TestCase`` never commits, so ``on_commit`` callbacks are never called.
    """
    callbacks = [entry[1] for each in django_connections() if not is_open(each) for entry in each.run_on_commit]
    waiting = [each for each in callbacks if isinstance(each, Deferred) and not each.called]
    for callback in waiting:
        callback()
    return bool(waiting)
