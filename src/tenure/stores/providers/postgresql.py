"""PostgreSQL 13 or later: one row for each document.

It uses psycopg 3, which reads URLs, ``PG…`` variables and TLS settings as ``psql`` does. Statements go through its layer ``pq``, because
only there can a client stop waiting for a server that hangs. Each is one transaction and none is prepared, so PgBouncer works.
"""

from __future__ import annotations

import math
import re
import select
import time
from collections.abc import Callable
from typing import Any, Final

from tenure.core.errors import AuthenticationError, Unavailable, UsageError
from tenure.core.promises import Promises
from tenure.core.runtime.extras import extra
from tenure.stores.connections import Connections, share
from tenure.stores.store import FIRST_EPOCH, Document, Seen, Store

with extra("postgresql"):
    import psycopg
    from psycopg.conninfo import conninfo_to_dict

PAGE: Final = 500
SETUP: Final = """\
CREATE TABLE tenure_documents (
    namespace text COLLATE "C", key text COLLATE "C", version text NOT NULL, token bigint NOT NULL, value text NOT NULL,
    PRIMARY KEY (namespace, key),
    -- This makes a grant wait for the transactions that have called tenure_fence. A renewal keeps the token, and does not wait.
    UNIQUE (namespace, key, token)
) WITH (fillfactor = 50);
-- A crash or a promotion empties an unlogged table. That is how tenure notices them.
CREATE UNLOGGED TABLE IF NOT EXISTS tenure_epoch (
    one boolean PRIMARY KEY DEFAULT true CHECK (one), id text NOT NULL DEFAULT gen_random_uuid(), first_file oid
);
INSERT INTO tenure_epoch (first_file) VALUES (pg_relation_filenode('tenure_documents')) ON CONFLICT DO NOTHING;
CREATE OR REPLACE FUNCTION tenure_fence(name text, token bigint, namespace text DEFAULT 'default', idle_ms integer DEFAULT 30000)
RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    PERFORM FROM tenure_documents d WHERE d.namespace = $3 AND d.key = 'n/' || $1 AND EXISTS (
        SELECT FROM json_array_elements(d.value::json -> 'body' -> 'holders') holder
        WHERE (holder ->> 'token')::bigint = $2 AND holder -> 'ended' IS NULL
    ) FOR KEY SHARE OF d;
    IF NOT FOUND THEN
        RAISE 'tenure_fence refused token % of %', $2, $1 USING ERRCODE = 'TN001';
    END IF;
    IF current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND $4 * interval '1ms' THEN
        PERFORM set_config('idle_in_transaction_session_timeout', $4::text, true);
    END IF;
END $$;
-- Supabase gives every new table to these roles, and so to its public API.
DO $$ BEGIN REVOKE ALL ON tenure_documents, tenure_epoch FROM anon, authenticated; EXCEPTION WHEN undefined_object THEN END $$;
-- If another role runs this: GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_documents, tenure_epoch TO your_role;"""

# TRUNCATE and a restored dump give the table another file.
_FACTS: Final = f"""extract(epoch FROM clock_timestamp()), (
    SELECT CASE WHEN first_file = file THEN '{FIRST_EPOCH}' ELSE '' END || id || '/' || file
    FROM tenure_epoch, pg_relation_filenode('tenure_documents') file)"""
_ROW: Final = "namespace = $1 AND key = $2"
# The server must give up, too. It does not notice a closed connection while it waits for a table, or for a fenced transaction.
_LIMIT: Final = b"SELECT set_config('lock_timeout', '1s', true)"
_ALLOWED: Final = "EXISTS (SELECT FROM tenure_epoch)"
_READ: Final = f"SELECT value, version, {_FACTS} FROM (SELECT) one LEFT JOIN tenure_documents ON {_ROW}"
_INSERT: Final = (
    f"INSERT INTO tenure_documents SELECT $1, $2, $3, $4::bigint, $5 WHERE {_ALLOWED} ON CONFLICT DO NOTHING"
)
_UPDATE: Final = (
    f"UPDATE tenure_documents SET version = $3, token = $4, value = $5 WHERE {_ROW} AND version = $6 AND {_ALLOWED}"
)
_DELETE: Final = f"DELETE FROM tenure_documents WHERE {_ROW} AND version = $3 AND {_ALLOWED}"
_SCAN: Final = f"""SELECT key, value, version FROM tenure_documents
    WHERE namespace = $1 AND key >= $2 AND key < $2 || '~' AND key > $3 ORDER BY key LIMIT {PAGE}"""
_SETTINGS: Final = """SELECT to_regclass('tenure_documents') IS NOT NULL, pg_is_in_recovery(), pg_backend_pid(),
    current_setting('fsync') = 'off' OR current_setting('synchronous_commit') = 'off',
    EXISTS (SELECT FROM pg_stat_replication) AND current_setting('synchronous_standby_names') = '', (
    SELECT min(nspname::text) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'tenure_documents' AND nspname <> ALL (current_schemas(true)) AND has_table_privilege(c.oid, 'UPDATE'))"""
# Parameters for the pools of Prisma, Supabase and asyncpg.
_FOREIGN: Final = re.compile(r"(pgbouncer|connection_limit|pool_timeout|supa|(prepared_)?statement_cache_size)=")
_DUPLICATE: Final = (b"42P07", b"42710", b"23505")
_FORBIDDEN: Final = (b"42501", b"3F000")


class _Refused(Unavailable):
    """The server has rolled a statement back. ``state``: its SQLSTATE."""

    state: bytes | None = None


def _execute(
    connection: psycopg.Connection[Any], sql: str, values: tuple[object, ...], timeout: float
) -> list[list[Any]]:
    """Return the rows of the last statement, as bytes."""
    pq, until, poll = connection.pgconn, time.monotonic() + timeout, select.poll()

    def wait(events: int) -> None:
        poll.register(pq.socket, events)
        # An older libpq leaves the rest of a large TLS record in its buffer, where poll does not see it.
        if not poll.poll(20) and time.monotonic() > until:
            raise TimeoutError("no answer in time")
        pq.consume_input()

    if values:
        # Both statements go in one packet, and are one transaction.
        pq.enter_pipeline_mode()
        pq.send_query_params(_LIMIT, None)
        pq.send_query_params(sql.encode(), [each if isinstance(each, bytes) else str(each).encode() for each in values])
        pq.pipeline_sync()
    else:
        pq.send_query(sql.encode())
    while pq.flush():
        wait(select.POLLIN | select.POLLOUT)
    rows: list[list[Any]] = []
    while True:
        while pq.is_busy():
            wait(select.POLLIN)
        if (result := pq.get_result()) is None:
            if pq.status != psycopg.pq.ConnStatus.OK:
                raise ConnectionError("the connection was lost")
            if not values:
                return rows
        elif result.status == psycopg.pq.ExecStatus.PIPELINE_SYNC:
            pq.exit_pipeline_mode()
            return rows
        elif result.status == psycopg.pq.ExecStatus.FATAL_ERROR:
            field, text = psycopg.pq.DiagnosticField, result.error_message.decode("utf-8", "replace").partition("\n")[0]
            state = result.error_field(field.SQLSTATE)
            if result.error_field(field.SEVERITY_NONLOCALIZED) != b"ERROR" or (state or b"08").startswith(b"08"):
                raise ConnectionError(text)
            refused = _Refused(text)
            refused.state = state
            raise refused
        else:
            rows = [
                [result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)
            ]


class PostgresStore(Store):
    """See ``Store``."""

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        base, mark, query = url.partition(":")[2].partition("?")
        # asyncpg calls the parameter ``ssl``. libpq itself knows ``ssl=true``.
        kept = [re.sub("^ssl=(?!true$)", "sslmode=", each) for each in query.split("&") if not _FOREIGN.match(each)]
        try:
            given = conninfo_to_dict(f"postgresql:{base}{mark}{'&'.join(kept)}")
        except psycopg.Error as error:
            raise UsageError(f"the URL cannot be read: {str(error).strip()}", "write it as for psql") from None
        self._options: dict[str, Any] = {"fallback_application_name": "tenure", "keepalives_idle": 30, **given}
        self._hosts = str(given.get("host", "")).count(",") + 1
        if self._hosts > 1:
            self._options.setdefault("target_session_attrs", "read-write")
        self._connections = Connections(self._connect, psycopg.Connection.close)
        self._channel = f"tenure_{namespace}"

    def _connect(self, timeout: float) -> psycopg.Connection[Any]:
        options = {"connect_timeout": math.ceil(share(timeout, self._hosts)), **self._options}
        try:
            return psycopg.connect(**options, autocommit=True, prepare_threshold=None)
        except psycopg.OperationalError as error:
            if re.search("authentication failed|no password supplied|no pg_hba.conf entry", str(error)):
                raise AuthenticationError(" ".join(str(error).split()), "check the user and the password") from None
            raise

    def _run(self, sql: str, timeout: float, *values: object) -> list[list[Any]]:
        try:
            with self._connections.lend(timeout) as connection:
                return _execute(connection, sql, values, timeout)
        except _Refused as error:
            if error.state in _FORBIDDEN:
                raise UsageError(
                    error.detail, f"let an administrator run this, which tenure init --print also shows:\n{SETUP}"
                ) from None
            raise

    def open(self, timeout: float) -> Promises:
        with self._connections.lend(timeout) as connection:
            ((exists, replica, process, lazy, lagging, schema),) = _execute(connection, _SETTINGS, (), timeout)
            pooled = int(process) != connection.pgconn.backend_pid
        if replica == b"t":
            raise Unavailable("this server is a replica; give the URL of the primary")
        if exists == b"f" and schema:
            raise UsageError(
                f"tenure's tables are in the schema {schema.decode()}, which is not in this connection's search_path",
                "add it there to share the leases. To keep them apart, run the SQL of tenure init --print in your own schema",
            )
        if exists == b"f":
            try:
                self._run(SETUP, timeout)
            except _Refused as error:
                if error.state not in _DUPLICATE:
                    raise
        warnings = {
            "A pooler lies between, so waiters poll. Connect directly for a quicker hand-over": pooled,
            "A crash loses confirmed writes. Set fsync and synchronous_commit to on": lazy == b"t",
            "A failover loses the writes that a replica lacks. Set synchronous_standby_names if no job may repeat": lagging
            == b"t",
        }
        return Promises(
            "postgresql",
            loss="noticed",
            records="may_go_back" if b"t" in (lazy, lagging) else "durable",
            wakes="poll" if pooled else "push",
            fence_in_transaction=True,
            warnings=tuple(text for text, applies in warnings.items() if applies),
        )

    def setup(self) -> str:
        return SETUP

    def read(self, key: str, timeout: float) -> Seen:
        while True:
            ((value, version, now, epoch),) = self._run(_READ, timeout, self.namespace, key)
            if epoch is not None:
                return Seen(value, version and version.decode(), float(now), epoch.decode())
            self._run("INSERT INTO tenure_epoch (one) VALUES ($1) ON CONFLICT DO NOTHING", timeout, True)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        values: tuple[object, ...] = () if new is None else (new.id, new.token, new.value)
        values = (self.namespace, key, *values, *([] if version is None else [version]))
        sql = f"{_DELETE if new is None else _INSERT if version is None else _UPDATE} RETURNING {_FACTS}"
        if new is not None and new.wake:
            # Only when somebody waits: NOTIFY makes all commits of the server take turns.
            sql, values = f"{sql}, pg_notify('{self._channel}', ${len(values) + 1})", (*values, f"{key} {new.wake}")
        rows = self._run(sql, timeout, *values)
        if not rows:
            return False, self.read(key, timeout)
        value, written = (None, None) if new is None else (new.value, new.id)
        return True, Seen(value, written, float(rows[0][0]), rows[0][1].decode())

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        rows = self._run(_SCAN, timeout, self.namespace, prefix, cursor or "")
        found = {key.decode(): Seen(value, version.decode(), None) for key, value, version in rows}
        return found, rows[-1][0] if len(rows) == PAGE else None

    def listen(self, woken: Callable[[str, str], None]) -> None:
        with self._connect(5.0) as connection:
            _execute(connection, f'LISTEN "{self._channel}"', (), 5.0)
            woken("", "")
            while not self._connections.closed:
                for message in connection.notifies(timeout=0.5):
                    key, _, wake = message.payload.partition(" ")
                    woken(key, wake)

    def close(self) -> None:
        self._connections.close()
