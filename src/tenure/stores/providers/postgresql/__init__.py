"""The adapter for PostgreSQL 13 or later.

It uses psycopg 3, which handles URLs, ``PG*`` environment variables and TLS settings in the same way as ``psql``. Each
call is one transaction and leaves no session state behind, so the adapter also works behind a pooler such as PgBouncer.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from tenure.core.index import NUMBER_MAX, WAITING_S, QueueSize, Want
from tenure.core.limits import FIRST_PAGE
from tenure.core.postgresql import CREATE_SCHEMA, CREATE_STEPS, SCHEMA_FORBIDDEN, as_permanent_role
from tenure.core.promises import Promises
from tenure.runtime import logs
from tenure.runtime.errors import OTHER_RELEASE_HINT, AuthenticationError, Unavailable, UsageError
from tenure.runtime.text import program
from tenure.stores.connections import Connections, connecting, timeout_per_host
from tenure.stores.index import LISTING_SKIPS_MAX
from tenure.stores.providers.postgresql import epoch, schema, settings, take
from tenure.stores.providers.postgresql.batch import RequestBatch
from tenure.stores.providers.postgresql.connection import Cancelled, PostgresConnection, RolledBack, Rows, parse_url
from tenure.stores.providers.postgresql.outbox import PostgresOutbox
from tenure.stores.providers.postgresql.unconfirmed import Unconfirmed
from tenure.stores.store import Answer, Document, EpochInfo, Listed, Read, Reserved, Seen, Store, Swap

logger = logs.Logger(__name__)

PAGE: Final = 500
HEARTBEAT_S: Final = 5.0
# No new connection is used while this many abandoned ones are still waiting for the server's disk.
STALLED_MAX: Final = 2
_ABANDONED_KEPT: Final = 32
_CLOSE_WAIT_S: Final = 0.5
# How long to wait for a locked row. The wait is shorter in a batch, because it delays the other requests too.
_ROW_WAIT_IN_BATCH: Final = "50ms"
_ROW_WAIT_ALONE: Final = "1s"

_BATCH: Final = f"CALL {schema.BATCH_PROCEDURE}($1, $2, $3, $4, NULL)"
_SCAN: Final = f"""SELECT key, value, version, ({schema.CURRENT_EPOCH}) FROM tenure.tenure_documents
    WHERE namespace = $1 AND key >= $2 AND key < $2 || '~' AND key > $3 ORDER BY key LIMIT $4"""
_TAKE: Final = f"CALL {schema.TAKE_PROCEDURE}($1, $2, $3, $4, NULL)"
_INDEXED: Final = f"""SELECT key, value, version, ({schema.CURRENT_EPOCH}), queue, queue_time
    FROM tenure.tenure_documents
    WHERE namespace = $1 AND queue < $2 || '~' AND (queue, queue_time, key) > ($3, $4, $5)
    ORDER BY queue, queue_time, key LIMIT $6"""
# The rows keep the order of the subquery. With another ORDER BY, the planner would prepare to read all of them.
_INDEXED_UP_TO: Final = f"""SELECT key, value, version, ({schema.CURRENT_EPOCH}), queue, queue_time
    FROM (SELECT key, value, version, queue, queue_time, level,
            row_number() OVER (ORDER BY queue, queue_time, key ROWS UNBOUNDED PRECEDING) AS place
        FROM tenure.tenure_documents
        WHERE namespace = $1 AND queue < $2 || '~' AND (queue, queue_time, key) > ($3, $4, $5)
        ORDER BY queue, queue_time, key) listed
    WHERE level <= $7 OR place > {LISTING_SKIPS_MAX} LIMIT $6"""
_QUEUE_SIZES: Final = """SELECT queue, count(*), min(queue_time) FROM tenure.tenure_documents
    WHERE namespace = $1 AND queue >= $2 AND queue < $2 || '~' GROUP BY queue"""
# A commit waits for the standby only if the transaction wrote to a logged table, so this writes a dummy row.
_REPLICATE: Final = """SET LOCAL client_min_messages = warning;
    INSERT INTO tenure.tenure_documents (namespace, key, version, token, value)
    VALUES ('', pg_backend_pid(), '', 0, '');
    DELETE FROM tenure.tenure_documents WHERE namespace = '' AND key = pg_backend_pid()::text"""
_TERMINATE: Final = f"""SELECT pg_terminate_backend(pid) FROM pg_locks
    WHERE locktype = 'advisory' AND mode = 'ShareLock' AND granted AND objsubid = 1 AND database = {schema.DATABASE_OID}
    AND (classid::bigint << 32 | objid::bigint) IN (
        SELECT {schema.fence_lock("$1", "$2", "token")} FROM unnest(string_to_array($3, ',')) token)"""
# Lists the schemas that contain tenure's tables, and whether these have the current layout and an outbox.
_INSTALLATIONS: Final = f"""SELECT quote_ident(nspname),
        CASE WHEN nspname = 'tenure' THEN to_regproc('{schema.BATCH_PROCEDURE}') IS NOT NULL ELSE false END,
        (SELECT count(*) = 2 FROM pg_class WHERE relnamespace = n.oid
            AND relname IN ('tenure_outbox', 'tenure_waiting'))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'tenure_documents'"""

_STALLED: Final = """SELECT pid FROM pg_stat_activity
    WHERE pid = ANY (string_to_array($1, ',')::int[]) AND state = 'active' AND wait_event ILIKE 'wal%'"""
_PUBLICATIONS: Final = "SELECT DISTINCT pubname FROM pg_publication_tables WHERE tablename = 'tenure_documents'"

_MISSING: Final = ("42P01", "42883", "3F000")
_DUPLICATE: Final = ("42P07", "42710", "23505")
_FORBIDDEN: Final = "42501"
_LOCK_TIMEOUT: Final = "55P03"


class PostgresStore(Store):
    """Stores each document as one row of the table ``tenure_documents``."""

    batches = True
    scans_in_order = True
    delivers_wake = True
    keeps_waiting_lists = True
    fences_transactions = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        given = parse_url(url)
        self._options: dict[str, Any] = {"fallback_application_name": "tenure", "keepalives_idle": 30, **given}
        self._hosts = str(given.get("host", "")).count(",") + 1
        if self._hosts > 1:
            self._options.setdefault("target_session_attrs", "read-write")
        self._connections = Connections(self._connect, PostgresConnection.close)
        self._closing = threading.Event()
        self._activity = threading.Condition()
        self._statements = 0
        # The server processes of connections that were closed because they did not respond to a cancel request.
        self._abandoned: deque[int] = deque(maxlen=_ABANDONED_KEPT)
        self._unconfirmed = Unconfirmed()
        self._commit_levels: set[str] = set()
        self._pooled = False
        # This client's name on the waiting lists, which is also the channel on which it is woken.
        self._client = f"tenure.{os.urandom(8).hex()}"
        self._expire_waiters_at = 0.0

    def open(self, timeout: float) -> Promises:
        deadline = time.monotonic() + timeout
        with self._connections.lend(timeout) as connection:
            ((process,),) = connection.execute("SELECT pg_backend_pid()", (), time.monotonic() + timeout)
            self._pooled = int(process) != connection.backend_pid
        promises = self.refresh(deadline - time.monotonic())
        installations = self._run(_INSTALLATIONS, deadline)
        if not installations:
            self._create(CREATE_SCHEMA, deadline)
            self._create(as_permanent_role(schema.SETUP), deadline)
            for (publication,) in self._run(_PUBLICATIONS, deadline):
                logger.warning(
                    "store.tables_published publication=%s hint=logical replication stops until the subscribers "
                    "also have tenure's new tables. Run the SQL from '%s init --print' on each subscriber",
                    publication.decode(errors="replace"),
                    program(),
                )
        for name, is_current, has_outbox in installations:
            if is_current == b"f":
                raise UsageError(
                    f"the tables in the schema {name.decode()} were created by an incompatible version of tenure",
                    OTHER_RELEASE_HINT,
                )
            if has_outbox == b"f":
                self._create(as_permanent_role(schema.OUTBOX_SETUP), deadline)
        return promises

    def _create(self, sql: str, deadline: float) -> None:
        """Run setup SQL, ignoring duplicate-object errors because another process may be running it concurrently."""
        try:
            self._run(sql, deadline)
        except RolledBack as error:
            if error.state == SCHEMA_FORBIDDEN:
                raise UsageError(error.detail, "tenure then creates its tables in that schema") from None
            if error.state not in _DUPLICATE:
                raise

    def refresh(self, timeout: float) -> Promises:
        (row,) = self._run(settings.QUERY, time.monotonic() + timeout)
        levels, self._commit_levels = self._commit_levels, set()
        promises, self.durability = settings.interpret(row, levels.copy(), self._pooled)
        return promises

    def setup(self) -> str:
        grants = "".join(f"\n-- If another role runs this: {grant}" for grant in schema.GRANTS)
        tables = schema.SETUP + CREATE_STEPS.format(table="tenure.tenure_steps")
        return f"{CREATE_SCHEMA};\n\n{as_permanent_role(tables)};\n{grants}"

    def many(self, requests: Sequence[Read | Swap], timeout: float) -> list[Answer]:
        return self._many(requests, time.monotonic() + timeout, _ROW_WAIT_IN_BATCH)

    def read(self, key: str, timeout: float) -> Seen:
        seen: Seen = self._one(Read(key), timeout)
        return seen

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        answer: tuple[bool, Seen] = self._one(Swap(key, version, new), timeout)
        return answer

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        limit = PAGE if cursor else FIRST_PAGE
        found, rows = self._list(_SCAN, timeout, prefix, str(cursor or ""), str(limit))
        return found, rows[-1][0].decode() if len(rows) == limit else None

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        read_at = time.monotonic()
        deadline = read_at + timeout
        if expire := read_at >= self._expire_waiters_at:
            self._expire_waiters_at = read_at + WAITING_S
        args = (self.namespace, take.encode(wants), self._client, str(expire))
        while (reply := self._run(_TAKE, deadline, *args)[0][0]) is None:
            self._run(epoch.ESTABLISH, deadline)
        answers = take.decode(wants, reply)
        self._confirm((item for each in answers for item in each.documents.items()), read_at, deadline)
        return answers

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        return self._indexed_up_to(prefix, after, limit, NUMBER_MAX, timeout)

    def _indexed_up_to(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int, timeout: float
    ) -> list[Listed]:
        values = (prefix, *map(str, after), str(limit))
        if level == NUMBER_MAX:
            found, rows = self._list(_INDEXED, timeout, *values)
        else:
            found, rows = self._list(_INDEXED_UP_TO, timeout, *values, str(level))
        return [Listed(queue.decode(), int(at), key.decode(), found[key.decode()]) for key, *_, queue, at in rows]

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        rows = self._run(_QUEUE_SIZES, time.monotonic() + timeout, self.namespace, prefix)
        return {queue.decode(): QueueSize(int(count), int(first)) for queue, count, first in rows}

    def clear(self, timeout: float) -> None:
        super().clear(timeout)
        self._run("DELETE FROM tenure.tenure_waiting WHERE namespace = $1", time.monotonic() + timeout, self.namespace)

    def _list(self, sql: str, timeout: float, *values: str) -> tuple[dict[str, Seen], Rows]:
        """Run a query whose rows start with a key, a value, a version and the epoch. Return the documents and rows."""
        read_at = time.monotonic()
        deadline = read_at + timeout
        while (rows := self._run(sql, deadline, self.namespace, *values)) and not rows[0][3]:
            self._run(epoch.ESTABLISH, deadline)
        found = {key.decode(): Seen(value, version.decode(), None, at.decode()) for key, value, version, at, *_ in rows}
        self._confirm(found.items(), read_at, deadline)
        return found, rows

    def _confirm(self, found: Iterable[tuple[str, Seen]], read_at: float, deadline: float) -> None:
        """Make sure that this process's own writes among the documents have reached the synchronous standby."""
        if unconfirmed := self._unconfirmed.possibly_visible((key, seen.version) for key, seen in found):
            self._replicate(deadline)
            self._unconfirmed.replicated(unconfirmed, read_at)

    def describe_epoch(self, timeout: float) -> EpochInfo | None:
        deadline = time.monotonic() + timeout
        current = self.read("epoch", timeout).epoch
        rows = self._run(epoch.DESCRIBE, deadline, self.namespace, current)
        if not rows:
            raise Unavailable("the server crashed, failed over or was restored again during the call")
        began, last_write, database, timeline, examined_to = rows[0]
        return EpochInfo(
            current,
            float(began),
            last_write and float(last_write),
            database.decode(),
            timeline.decode(),
            examined_to and examined_to.decode(),
        )

    def outbox(self) -> PostgresOutbox:
        return PostgresOutbox(self.namespace, self._run)

    def end_transactions(self, key: str, tokens: tuple[int, ...], timeout: float) -> None:
        try:
            self._run(_TERMINATE, time.monotonic() + timeout, self.namespace, key, ",".join(map(str, tokens)))
        except UsageError as error:
            refused = Unavailable(
                f"cannot terminate the fenced transaction of an expired lease on {key} ({error.detail})",
                "tenure's role must be a member of pg_signal_backend or of the role that runs the transaction, "
                "and only a superuser can terminate a superuser's session",
            )
            refused.answered = True
            raise refused from None

    def listen(self, woken: Callable[[str, str], None]) -> None:
        subscribe = schema.listen(self.namespace, self._client)
        # Leave the pooled connections for renewals, because a full server would refuse to replace them.
        with connecting():
            connection = self._connect(HEARTBEAT_S)
        with contextlib.closing(connection):
            connection.execute(subscribe, (), time.monotonic() + HEARTBEAT_S)
            woken("", "")
            checked = time.monotonic()
            while not self._connections.closed:
                if time.monotonic() > checked + HEARTBEAT_S:
                    # Repeating LISTEN changes nothing, but it fails if the connection has died silently.
                    connection.execute(subscribe, (), time.monotonic() + HEARTBEAT_S)
                    checked = time.monotonic()
                for payload in connection.notifications(0.5):
                    key, _, wake = payload.partition(" ")
                    woken(key, wake)

    def trim(self) -> None:
        self._connections.trim()

    def close(self) -> None:
        self._closing.set()
        self._connections.close()
        # The process may be about to exit, so allow a moment for running statements to be cancelled on the server.
        with self._activity:
            self._activity.wait_for(lambda: not self._statements, _CLOSE_WAIT_S)

    def _connect(self, timeout: float) -> PostgresConnection:
        deadline = time.monotonic() + timeout
        connection = PostgresConnection(
            {"connect_timeout": math.ceil(timeout_per_host(timeout, self._hosts)), **self._options}, self._closing
        )
        try:
            self._check_not_stalled(connection, deadline)
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_not_stalled(self, connection: PostgresConnection, deadline: float) -> None:
        """Raise Unavailable while earlier commits are stuck on the server's disk.

        Their server processes ignore cancel requests and closed sockets, so each retry would occupy another one of the
        server's connection slots. Behind a pooler, the process ids are unknown, but the pool's size is the limit.
        """
        if len(pids := self._abandoned.copy()) >= STALLED_MAX and not self._pooled:
            stalled = connection.execute(_STALLED, [",".join(map(str, pids))], deadline)
            if len(stalled) >= STALLED_MAX:
                raise Unavailable(
                    "earlier commits are still waiting for PostgreSQL's disk", "check the server's storage"
                )
            if not stalled:
                self._abandoned.clear()

    def _run(self, sql: str, deadline: float, *values: str | bytes) -> Rows:
        """Run one transaction. ``Unavailable`` and ``UsageError`` mean that it had no effect."""
        failure: Exception = Unavailable("timed out waiting for a response")
        if self._closing.is_set() or deadline <= time.monotonic():
            raise failure
        # An exception inside this block closes all pooled connections, so errors that leave them usable are raised
        # after it.
        with self._connections.lend(deadline - time.monotonic()) as connection:
            with self._activity:
                self._statements += 1
            try:
                if not self._closing.is_set() and deadline > time.monotonic():
                    return connection.execute(sql, values, deadline)
            except Cancelled as error:
                # Keep the connection, because an overloaded server may have no slot for a new one.
                failure = error
            except TimeoutError:
                self._abandoned.append(connection.backend_pid)
                raise
            except RolledBack as error:
                if error.state == _FORBIDDEN:
                    hint = "\n".join(("ask an administrator to run this SQL for your role:", *schema.GRANTS))
                    raise UsageError(error.detail, hint) from None
                if error.state in _MISSING:
                    # Do not recreate the tables here, because that would conflict with a restore that is in progress.
                    raise Unavailable(
                        f"tenure's tables are missing; run {program()} init to recreate them ({error.detail})"
                    ) from None
                if error.state != _LOCK_TIMEOUT:
                    raise
                failure = error
            finally:
                with self._activity:
                    self._statements -= 1
                    self._activity.notify_all()
        raise failure

    def _one(self, request: Read | Swap, timeout: float) -> Any:
        (answer,) = self._many([request], time.monotonic() + timeout, _ROW_WAIT_ALONE)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def _many(self, requests: Sequence[Read | Swap], deadline: float, row_wait: str) -> list[Answer]:
        batch = RequestBatch(requests)
        read_at = time.monotonic()
        while (reply := self._send(batch, deadline, row_wait)) is None:
            self._run(epoch.ESTABLISH, deadline)
        answers, commit_level = batch.decode(reply)
        self._commit_levels.add(commit_level)
        unconfirmed = self._unconfirmed.possibly_visible(
            (request.key, (answer if isinstance(answer, Seen) else answer[1]).version)
            for request, answer in zip(requests, answers, strict=True)
            if not isinstance(answer, Exception)
        )
        if not unconfirmed:
            return answers
        try:
            if not (batch.durable and any(map(_swapped, answers))):
                self._replicate(deadline)
        except Unavailable as error:
            keys = {write.key for write in unconfirmed}
            for index, request in enumerate(requests):
                if request.key in keys and not _swapped(answers[index]):
                    answers[index] = error
        else:
            self._unconfirmed.replicated(unconfirmed, read_at)
        return answers

    def _send(self, batch: RequestBatch, deadline: float, row_wait: str) -> bytes | None:
        """Return the procedure's reply, or None if it did nothing because ``tenure_epoch`` is empty or outdated."""
        writes = self._unconfirmed.add(batch.durable)
        try:
            rows = self._run(_BATCH, deadline, self.namespace, batch.encoded, "t" if writes else "f", row_wait)
        except (Unavailable, UsageError, AuthenticationError):
            self._unconfirmed.remove(writes)
            raise
        self._unconfirmed.remove(writes)
        reply: bytes | None = rows[0][0]
        return reply

    def _replicate(self, deadline: float) -> None:
        """Commit a dummy write synchronously, which guarantees that all earlier commits have reached the standby."""
        try:
            self._run(_REPLICATE, deadline)
        except Exception as error:
            raise Unavailable(f"an earlier write may not have reached the synchronous standby: {error}") from None


def _swapped(answer: Answer) -> bool:
    return isinstance(answer, tuple) and answer[0] is True
