"""Lets a worker submit the rows of ``tenure_submission`` that their ``on_commit`` callbacks have left.

Workers do not coordinate, so that one which hangs or cannot read a row holds up no other. Each has at most one request
in flight for each of its two threads, and a run's id drops the repeats.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

from django.db import DEFAULT_DB_ALIAS, DatabaseError, Error, connections
from django.db.models import F, Min

from tenure.integrations.django._settings import in_tests
from tenure.integrations.django._submissions import READ_ONLY, ROWS_PER_STATEMENT, age_s, is_routed_to, model, table
from tenure.jobs.adding import add_run
from tenure.jobs.definition import Definition
from tenure.jobs.model.codec import Unreadable
from tenure.jobs.model.records import Registration
from tenure.jobs.storage import JobStorage
from tenure.jobs.submission import Submitter, check_store_keeps_runs
from tenure.jobs.transactions.courier import courier_of
from tenure.jobs.transactions.databases import error_codes
from tenure.jobs.transactions.deferred import from_text
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError
from tenure.runtime.masking import describe
from tenure.runtime.steps import without_loop
from tenure.runtime.threads import DaemonThread, call_user_code

logger = logs.Logger(__name__)

# The default database is polled on a connection that stays open. The others rarely have rows, and there may be many.
DEFAULT_POLL_S: Final = 5.0
OTHERS_POLL_S: Final = 15.0
# Another database that lacks the table, or cannot be reached, may never be meant for it.
TABLE_CHECK_S: Final = 300.0
# Rows for another backend are reported at this age, because that backend's own workers should have taken them.
FOREIGN_AFTER_S: Final = 600.0


class Relay:
    """Polls either the default database or all others, on a thread that lives while this process has started jobs.

    Args:
        declared: returns the project's jobs, including those that this process does not run.
    """

    def __init__(self, declared: Callable[[], Iterable[Definition]], *, polls_default: bool) -> None:
        self._declared = declared
        self._polls_default = polls_default
        self._lock = threading.Lock()
        # The thread runs for as long as this has an entry.
        self._started: list[Definition] = []

    def serve(self, job: Definition) -> None:
        if in_tests() or job.options.single_attempt:
            return
        with self._lock:
            if not self._started:
                DaemonThread("tenure submissions", call_user_code, self._run).start()
            self._started.append(job)

    def _running_job(self) -> Definition | None:
        with self._lock:
            self._started = [job for job in self._started if not job.local.stopping.is_set()]
            return self._started[0] if self._started else None

    def _run(self) -> None:
        throttle = logs.LogThrottle(time.monotonic)
        readers = [_Reader(alias, self._declared, throttle) for alias in connections]
        try:
            while (job := self._running_job()) is not None:
                for reader in readers:
                    self._poll(reader, job)
                job.local.stopping.wait(DEFAULT_POLL_S if self._polls_default else OTHERS_POLL_S)
        finally:
            connections.close_all()

    def _poll(self, reader: _Reader, job: Definition) -> None:
        storage = JobStorage(job.storage.coordinator.blocking)
        keeps_connection = False
        try:
            if job.local.stopping.is_set():
                return
            # A PostgreSQL store is usually the default database, whose transactions then use the store's own outbox.
            is_default = reader.alias == DEFAULT_DB_ALIAS and storage.outbox is None
            if is_default == self._polls_default:
                reader.submit_rows(storage, job.local.stopping)
                keeps_connection = is_default and not connections[reader.alias].settings_dict["OPTIONS"].get("pool")
        except Exception as error:
            reader.report("", error)
        for connection in connections.all(initialized_only=True):
            if connection.alias == reader.alias and not keeps_connection:
                with contextlib.suppress(Error):
                    connection.close()


class _Reader:
    """Submits the rows of one database."""

    def __init__(self, alias: str, declared: Callable[[], Iterable[Definition]], throttle: logs.LogThrottle) -> None:
        self.alias = alias
        self._declared = declared
        self._throttle = throttle
        self._has_table = False
        self._next_table_check = 0.0
        self._reported_backends: set[str] = set()

    def report(self, job: str, error: Exception) -> None:
        # A database that was never seen to have the table may have nothing to do with tenure.
        if self._has_table and self._throttle.should_log((self.alias, job)):
            logger.warning("job.submission_waiting name=%s database=%s error=%s", job, self.alias, describe(error))

    def submit_rows(self, storage: JobStorage, stopping: threading.Event) -> None:
        """Submit the rows for this backend. If there are none, this takes one query."""
        address = table.address_of(storage.backend)
        if not address or not self._connect_to_table():
            return
        rows = model().objects.using(self.alias)
        courier = courier_of(storage)
        if not courier.backend_id:
            # Learn the id early, to pass it on if the backend is wiped.
            with contextlib.suppress(CoordinationError):
                without_loop(courier.introduce(storage, address))
        for name, oldest in rows.values_list("backend").annotate(Min("id")):
            without_loop(courier.introduce(storage, address))
            if name not in (address, courier.backend_id) and not without_loop(storage.has_address(name)):
                self._report_foreign(name, oldest, courier.backend_id)
            elif _is_writable(rows.filter(id=oldest)):
                self._submit_all(storage, rows.filter(backend=name), stopping)

    def _connect_to_table(self) -> bool:
        if not self._has_table and self.alias != DEFAULT_DB_ALIAS:
            if time.monotonic() < self._next_table_check:
                return False
            self._next_table_check = time.monotonic() + TABLE_CHECK_S
        connection = connections[self.alias]
        given = connection.settings_dict
        is_real = given["ENGINE"] != "django.db.backends.dummy" and not given["TEST"]["MIRROR"]
        if not is_real or not is_routed_to(self.alias):
            return False
        if not connection.get_autocommit():
            connection.set_autocommit(True)
        if not self._has_table:
            self._has_table = model()._meta.db_table in connection.introspection.table_names()
        return self._has_table

    def _report_foreign(self, name: str, oldest: str, own: str) -> None:
        if name not in self._reported_backends and age_s(oldest) > FOREIGN_AFTER_S:
            self._reported_backends.add(name)
            hint = f"if that backend was wiped or replaced by this one, set their column backend to {own}"
            logger.warning("job.submission_for_other_backend database=%s backend=%s hint=%s", self.alias, name, hint)

    def _submit_all(self, storage: JobStorage, rows: Any, stopping: threading.Event) -> None:
        """Submit the rows in order. One that fails stays, and holds up at most the later rows of its own job."""
        submitters = {job.name: Submitter(job) for job in self._declared()}
        refused: set[str] = set()
        after = ""
        while not stopping.is_set():
            page = list(rows.filter(id__gt=after).exclude(job__in=refused).order_by("id")[:ROWS_PER_STATEMENT])
            submitted = []
            for row in page:
                if row.job in refused or stopping.is_set():
                    continue
                try:
                    without_loop(_submit(storage, row, submitters.get(row.job)))
                    submitted.append(row.id)
                except Exception as error:
                    self.report(row.job, error)
                    if isinstance(error, CoordinationError) and not isinstance(error, Unreadable):
                        refused.add(row.job)
            table.delete(self.alias, submitted)
            if len(page) < ROWS_PER_STATEMENT:
                return
            after = page[-1].id


def _is_writable(rows: Any) -> bool:
    """Return False for a read replica, whose rows may be long gone, and could not be deleted."""
    try:
        rows.update(job=F("job"))
    except DatabaseError as error:
        if error_codes(error) & READ_ONLY:
            return False
        raise
    return True


async def _submit(storage: JobStorage, row: Any, submitter: Submitter | None) -> None:
    run = from_text(row.job, row.run, f"tenure_submission {row.id}")
    if submitter is not None:
        await submitter.register(storage)
    elif await storage.read(Registration, row.job) is None:
        # The health check reports the run of a job that has no worker, but only if it knows the job.
        await storage.write(row.job, Registration(row.job, "job"))
    check_store_keeps_runs(storage, row.job)
    await add_run(storage, run)
