"""The adapter for MySQL and MariaDB: ``mysql://USER:PASSWORD@HOST:3306/DATABASE``.

The URL accepts ``unix_socket`` and the TLS options of the ``mysql`` command. The adapter uses PyMySQL, which installs
without a compiler. It detects failovers by recording the identity of the last server it used in the table
``tenure_epoch``.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from tenure.core.index import RESERVATION_S, QueueSize, Want
from tenure.core.promises import Promises
from tenure.runtime.errors import OTHER_RELEASE_HINT, AuthenticationError, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.tls_contexts import driver_context
from tenure.stores.connections import Connections
from tenure.stores.index import IndexEntry, first_due
from tenure.stores.providers._urls import parts
from tenure.stores.store import FIRST_EPOCH, Document, Listed, Reserved, Seen, Store

with extra("mysql"):
    import pymysql

PAGE: Final = 250
TABLES: Final = (
    """CREATE TABLE IF NOT EXISTS tenure_documents (
    namespace VARBINARY(40) NOT NULL, name VARBINARY(260) NOT NULL, version VARBINARY(16) NOT NULL, value MEDIUMBLOB NOT NULL,
    queue VARBINARY(128), queue_time BIGINT, level BIGINT, reserved BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, name), KEY queues (namespace, queue, queue_time, name, level)
) ENGINE=InnoDB""",  # noqa: E501
    """CREATE TABLE IF NOT EXISTS tenure_epoch (
    id INT PRIMARY KEY, server VARBINARY(300) NOT NULL, epoch VARBINARY(64) NOT NULL
) ENGINE=InnoDB""",
)
_SERVER: Final = "CAST(CONCAT(@@server_id, ' ', @@hostname) AS BINARY)"
_ROW: Final = "namespace = %(namespace)s AND name = %(key)s"
_WRITTEN: Final = """version = %(id)s, value = %(value)s,
    queue = %(queue)s, queue_time = %(at)s, level = %(level)s, reserved = 0"""
_READ: Final = f"""SELECT value, version, TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)),
    epoch, server = {_SERVER}, @@read_only
FROM (SELECT 1) one LEFT JOIN tenure_epoch ON id = 1 LEFT JOIN tenure_documents ON {_ROW}"""
_QUEUES: Final = "tenure_documents FORCE INDEX (queues) WHERE namespace = %s"
# The column "reserved" holds the server's time in microseconds.
_FREE: Final = f"ABS(reserved - %s) >= {round(RESERVATION_S * 1e6)}"
_HEADS: Final = f"""(SELECT queue, queue_time, name, version FROM {_QUEUES} AND queue = %s AND level <= %s AND {_FREE}
    ORDER BY queue_time, name LIMIT %s)"""
# Limit lock waits, so that a statement does not linger on the server after its client has timed out.
_SESSION: Final = "SET SESSION innodb_lock_wait_timeout = 5, lock_wait_timeout = 5"
_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_TLS: Final = ("ssl-mode", "ssl-ca", "ssl-cert", "ssl-key")
_DUPLICATE = 1062
_NO_TABLE = 1146
_NO_DATABASE = 1049
_WRONG_PASSWORD = (1045, 1698)
_NO_COLUMN: Final = 1054
_FORBIDDEN: Final = (1044, 1142, 1143)


class _Tls(NamedTuple):
    """The TLS options of the ``mysql`` command."""

    mode: str
    authority: str | None
    certificate: str | None
    key: str | None

    def arguments(self) -> dict[str, Any]:
        """Read the files, which may have been renewed, and return PyMySQL's arguments for a new connection."""
        if self.mode in ("DISABLED", "PREFERRED"):
            return {"ssl_disabled": self.mode == "DISABLED"}
        context = driver_context()
        context.check_hostname = self.mode == "VERIFY_IDENTITY"
        if self.mode == "REQUIRED":
            context.verify_mode = ssl.CERT_NONE
        else:
            context.load_verify_locations(self.authority)
        if self.certificate:
            context.load_cert_chain(self.certificate, self.key)
        return {"ssl": context}


def _tls(options: dict[str, str]) -> _Tls:
    mode, authority, certificate, key = (options.get(name) or options.get(name.replace("-", "_")) for name in _TLS)
    mode = (mode or ("VERIFY_IDENTITY" if authority else "REQUIRED" if certificate else "PREFERRED")).upper()
    if mode not in _MODES:
        raise UsageError(f"unknown ssl-mode {mode}", f"use one of {', '.join(_MODES)}")
    if mode in ("VERIFY_CA", "VERIFY_IDENTITY") and not authority:
        raise UsageError(f"ssl-mode={mode} requires ssl-ca", "set ssl-ca to the path of the CA certificate")
    return _Tls(mode, authority, certificate, key)


class _Connection(pymysql.Connection):  # type: ignore[misc]  # PyMySQL has no type annotations
    def _create_ssl_ctx(self, given: Any) -> Any:
        # PyMySQL recognizes a context by the class ``ssl.SSLContext``, which truststore replaces.
        return super()._create_ssl_ctx(given) if isinstance(given, dict) else given


class MysqlStore(Store):
    """Stores each document as one row of the table ``tenure_documents``."""

    scans_in_order = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, *_TLS, *(name.replace("-", "_") for name in _TLS), "unix_socket", "charset")
        if not found.path:
            raise UsageError("the URL has no database name", "use mysql://USER:PASSWORD@HOST/DATABASE")
        address = urlsplit(f"//{found.hosts}")
        self._arguments: dict[str, Any] = {
            "host": address.hostname, "port": address.port or 3306, "unix_socket": found.options.get("unix_socket"),
            "user": found.user or None, "password": found.password.encode(), "database": found.path,
        }  # fmt: skip
        self._tls = _tls(found.options)
        self._connections: Connections[Any] = Connections(self._connect, lambda connection: connection.close())

    def _connect(self, timeout: float) -> Any:
        with self._translate_error():
            return _Connection(
                **self._arguments, **self._tls.arguments(),
                autocommit=True, init_command=_SESSION, program_name="tenure",
                connect_timeout=timeout, read_timeout=timeout, write_timeout=timeout,
            )  # fmt: skip

    @contextlib.contextmanager
    def _translate_error(self) -> Iterator[None]:
        try:
            yield
        except pymysql.MySQLError as error:
            code = error.args[0]
            text = str(error.args[-1])
            if code in _WRONG_PASSWORD:
                raise AuthenticationError(text, "check the user and the password in the URL") from None
            if code == _NO_DATABASE:
                raise UsageError(text, "create the database, or specify a different one in the URL") from None
            if code == _NO_COLUMN:
                raise UsageError(
                    "the tables were created by an incompatible version of tenure",
                    OTHER_RELEASE_HINT,
                ) from None
            if code in (*_FORBIDDEN, _NO_TABLE):
                raise UsageError(text, f"ask an administrator to run this SQL:\n{self.setup()}") from None
            raise

    @contextlib.contextmanager
    def _cursor(self, timeout: float) -> Iterator[Any]:
        with self._translate_error(), self._connections.lend(timeout) as connection:
            # PyMySQL has no public way to change the timeouts of an open connection.
            connection._read_timeout = connection._write_timeout = timeout
            yield connection.cursor()

    def open(self, timeout: float) -> Promises:
        with self._cursor(timeout) as cursor:
            cursor.execute("SHOW TABLES LIKE 'tenure%'")
            if not {("tenure_documents",), ("tenure_epoch",)} <= set(cursor.fetchall()):
                for table in TABLES:
                    cursor.execute(table)
            # This fails if the table has another layout.
            cursor.execute("SELECT reserved FROM tenure_documents LIMIT 0")
            self._read(cursor, "root")
        return self.refresh(timeout)

    def refresh(self, timeout: float) -> Promises:
        with self._cursor(timeout) as cursor:
            cursor.execute(
                "SHOW GLOBAL VARIABLES WHERE variable_name IN ('innodb_flush_log_at_trx_commit', 'wsrep_on')"
            )
            settings = dict(cursor.fetchall())
        warnings = []
        if settings["innodb_flush_log_at_trx_commit"] in ("0", "2"):
            warnings.append("A server crash can silently lose leases. Set innodb_flush_log_at_trx_commit=1.")
        if settings.get("wsrep_on") == "ON":
            warnings.append("This is a Galera cluster. Send all of tenure's connections to one node.")
        return Promises("mysql", poll_interval=1.0, loss="noticed", records="may_lose_writes", warnings=tuple(warnings))

    def setup(self) -> str:
        grants = [
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_{table} TO '{self._arguments['user'] or 'USER'}'"
            for table in ("documents", "epoch")
        ]
        return "".join(f"{statement};\n" for statement in (*TABLES, *grants))

    def _read(self, cursor: Any, key: str) -> Seen:
        while True:
            cursor.execute(_READ, {"namespace": self.namespace, "key": key})
            value, version, microseconds, epoch, same_server, read_only = cursor.fetchone()
            if read_only not in (0, "OFF"):
                # Do not raise ``Unavailable``, which means "not applied", since a write may have succeeded just before
                # this read. The exception also closes the pooled connections to the former primary.
                raise ConnectionError("the server is read-only and may be a replica; use the URL of the primary")
            if same_server:
                return Seen(value, None if version is None else version.decode(), microseconds / 1e6, epoch.decode())
            if epoch is None:
                cursor.execute(
                    f"INSERT IGNORE INTO tenure_epoch VALUES (1, {_SERVER}, CONCAT('{FIRST_EPOCH}', UUID()))"
                )
            else:
                cursor.execute(
                    f"UPDATE tenure_epoch SET server = {_SERVER}, epoch = UUID() WHERE epoch = %s", (epoch.decode(),)
                )

    def read(self, key: str, timeout: float) -> Seen:
        with self._cursor(timeout) as cursor:
            return self._read(cursor, key)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        if new is None:
            sql = f"DELETE FROM tenure_documents WHERE {_ROW} AND version = %(old)s"
        elif version is None:
            sql = f"INSERT INTO tenure_documents SET namespace = %(namespace)s, name = %(key)s, {_WRITTEN}"
        else:
            sql = f"UPDATE tenure_documents SET {_WRITTEN} WHERE {_ROW} AND version = %(old)s"
        value, written = (None, None) if new is None else (new.value, new.id)
        queue, at, level = new.position[:3] if new and new.position else (None, None, None)
        with self._cursor(timeout) as cursor:
            try:
                swapped = cursor.execute(
                    sql,
                    {
                        "namespace": self.namespace,
                        "key": key,
                        "old": version,
                        "id": written,
                        "value": value and value.decode(),
                        "queue": queue,
                        "at": at,
                        "level": level,
                    },
                )
            except pymysql.IntegrityError as error:
                if error.args[0] != _DUPLICATE:
                    raise
                swapped = 0
            # Reading on the same connection reaches the same server, so it returns the epoch of the write.
            return (
                (True, self._read(cursor, "")._replace(value=value, version=written))
                if swapped
                else (False, self._read(cursor, key))
            )

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        with self._cursor(timeout) as rows:
            epoch = self._read(rows, "").epoch
            rows.execute(
                "SELECT name, value, version FROM tenure_documents"
                f" WHERE namespace = %s AND name >= %s AND name < %s AND name > %s ORDER BY name LIMIT {PAGE}",
                (self.namespace, prefix, prefix + "~", cursor or ""),
            )
            found = {
                key.decode(): Seen(value, version.decode(), None, epoch) for key, value, version in rows.fetchall()
            }
        return found, max(found) if len(found) == PAGE else None

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        with self._cursor(timeout) as cursor:
            server = self._read(cursor, "")
            now = round((server.now or 0) * 1e6)
            # Most queues of an idle worker are empty, so one query rules those out.
            probes = [want._replace(limit=0) for want in wants]
            in_use = {entry.queue for entry in self._heads(cursor, probes, now)}
            narrowed = [
                want._replace(queues=tuple(each for each in want.queues if each[0] in in_use)) for want in wants
            ]
            return [self._take(cursor, want, now, server.epoch) for want in narrowed]

    def _heads(self, cursor: Any, wants: Sequence[Want], now: int) -> dict[IndexEntry, bytes]:
        """Return the first entries of each queue, as ``first_due`` needs them, with their versions."""
        parts = [
            cursor.mogrify(_HEADS, (self.namespace, queue, want.level, now, want.limit + 1))
            for want in wants
            for queue, _ in want.queues
        ]
        if not parts:
            return {}
        cursor.execute(" UNION ALL ".join(parts))
        return {IndexEntry(queue.decode(), at, key.decode()): version for queue, at, key, version in cursor.fetchall()}

    def _take(self, cursor: Any, want: Want, now: int, epoch: str) -> Reserved:
        """Reserve with a conditional update, because ``SKIP LOCKED`` would let a frozen client hold locks."""
        heads = self._heads(cursor, [want], now)
        chosen, next_in_s = first_due(want, heads)
        if not chosen:
            return Reserved({}, next_in_s)
        table = "tenure_documents FORCE INDEX (PRIMARY)"
        rows = "namespace = %s AND name IN %s AND version IN %s"
        values = (self.namespace, [each.key for each in chosen], [heads[each].decode() for each in chosen], now)
        cursor.execute(f"UPDATE {table} SET reserved = %s WHERE {rows} AND {_FREE}", (now, *values))
        cursor.execute(
            f"SELECT name, value, version FROM {table} WHERE {rows} AND reserved = %s ORDER BY queue_time, name", values
        )
        found = {key.decode(): Seen(value, version.decode(), None, epoch) for key, value, version in cursor.fetchall()}
        return Reserved(found, next_in_s)

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        queue, at, key = after
        with self._cursor(timeout) as cursor:
            epoch = self._read(cursor, "").epoch
            # MySQL does not use an index for a comparison of rows.
            cursor.execute(
                f"SELECT queue, queue_time, name, value, version FROM {_QUEUES} AND queue < %s"
                " AND (queue > %s OR queue = %s AND (queue_time > %s OR queue_time = %s AND name > %s))"
                " ORDER BY queue, queue_time, name LIMIT %s",
                (self.namespace, prefix + "~", queue, queue, at, at, key, limit),
            )
            return [
                Listed(queue.decode(), at, key.decode(), Seen(value, version.decode(), None, epoch))
                for queue, at, key, value, version in cursor.fetchall()
            ]

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        with self._cursor(timeout) as cursor:
            cursor.execute(
                f"SELECT queue, COUNT(*), MIN(queue_time) FROM {_QUEUES} AND queue >= %s AND queue < %s GROUP BY queue",
                (self.namespace, prefix, prefix + "~"),
            )
            return {queue.decode(): QueueSize(count, first) for queue, count, first in cursor.fetchall()}

    def trim(self) -> None:
        self._connections.trim()

    def close(self) -> None:
        self._connections.close()
