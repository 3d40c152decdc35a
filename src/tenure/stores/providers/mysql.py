"""The adapter for MySQL and MariaDB: ``mysql://USER:PASSWORD@HOST:3306/DATABASE``.

The URL accepts ``unix_socket`` and the TLS options of the ``mysql`` command. The adapter uses PyMySQL, which installs
without a compiler. It detects failovers by recording the identity of the last server it used in the table
``tenure_epoch``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlsplit

from tenure.core.errors import AuthenticationError, UsageError
from tenure.core.promises import Promises
from tenure.core.runtime.extras import extra
from tenure.stores.connections import Connections
from tenure.stores.providers._urls import parts
from tenure.stores.store import FIRST_EPOCH, Document, Seen, Store

with extra("mysql"):
    import pymysql

PAGE: Final = 250
TABLES: Final = (
    """CREATE TABLE IF NOT EXISTS tenure_documents (
    namespace VARBINARY(40) NOT NULL, name VARBINARY(260) NOT NULL, version VARBINARY(16) NOT NULL, value MEDIUMBLOB NOT NULL,
    PRIMARY KEY (namespace, name)
) ENGINE=InnoDB""",  # noqa: E501
    """CREATE TABLE IF NOT EXISTS tenure_epoch (
    id INT PRIMARY KEY, server VARBINARY(300) NOT NULL, epoch VARBINARY(64) NOT NULL
) ENGINE=InnoDB""",
)
_SERVER: Final = "CAST(CONCAT(@@server_id, ' ', @@hostname) AS BINARY)"
_ROW: Final = "namespace = %(namespace)s AND name = %(key)s"
_READ: Final = f"""SELECT value, version, TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)),
    epoch, server = {_SERVER}, @@read_only
FROM (SELECT 1) one LEFT JOIN tenure_epoch ON id = 1 LEFT JOIN tenure_documents ON {_ROW}"""
# Limit lock waits, so that a statement does not linger on the server after its client has timed out.
_SESSION: Final = "SET SESSION innodb_lock_wait_timeout = 5, lock_wait_timeout = 5"
_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_TLS: Final = ("ssl-mode", "ssl-ca", "ssl-cert", "ssl-key")
_DUPLICATE, _NO_TABLE, _NO_DATABASE, _WRONG_PASSWORD = 1062, 1146, 1049, (1045, 1698)
_FORBIDDEN: Final = (1044, 1142, 1143)


def _tls(options: dict[str, str]) -> dict[str, Any]:
    """Convert the TLS options of the ``mysql`` command to PyMySQL arguments."""
    mode, authority, certificate, key = (options.get(name) or options.get(name.replace("-", "_")) for name in _TLS)
    mode = (mode or ("VERIFY_IDENTITY" if authority else "REQUIRED" if certificate else "PREFERRED")).upper()
    if mode not in _MODES:
        raise UsageError(f"unknown ssl-mode {mode}", f"use one of {', '.join(_MODES)}")
    if mode in ("DISABLED", "PREFERRED"):
        return {"ssl_disabled": mode == "DISABLED"}
    if mode != "REQUIRED" and not authority:
        raise UsageError(f"ssl-mode={mode} requires ssl-ca", "set ssl-ca to the path of the CA certificate")
    checks = {"verify_mode": mode != "REQUIRED", "check_hostname": mode == "VERIFY_IDENTITY"}
    return {"ssl": {"ca": authority, **checks, **({"cert": certificate, "key": key} if certificate else {})}}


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
            **_tls(found.options),
        }  # fmt: skip
        self._connections: Connections[Any] = Connections(self._connect, lambda connection: connection.close())

    def _connect(self, timeout: float) -> Any:
        with self._translate_error():
            return pymysql.connect(
                **self._arguments, autocommit=True, init_command=_SESSION, program_name="tenure",
                connect_timeout=timeout, read_timeout=timeout, write_timeout=timeout,
            )  # fmt: skip

    @contextlib.contextmanager
    def _translate_error(self) -> Iterator[None]:
        try:
            yield
        except pymysql.MySQLError as error:
            code, text = error.args[0], str(error.args[-1])
            if code in _WRONG_PASSWORD:
                raise AuthenticationError(text, "check the user and the password in the URL") from None
            if code == _NO_DATABASE:
                raise UsageError(text, "create the database, or specify a different one in the URL") from None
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
            sql = "INSERT INTO tenure_documents VALUES (%(namespace)s, %(key)s, %(id)s, %(value)s)"
        else:
            sql = f"UPDATE tenure_documents SET version = %(id)s, value = %(value)s WHERE {_ROW} AND version = %(old)s"
        value, written = (None, None) if new is None else (new.value, new.id)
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

    def trim(self) -> None:
        self._connections.trim()

    def close(self) -> None:
        self._connections.close()
