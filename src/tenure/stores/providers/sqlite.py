"""The SQLite adapter, for processes on one machine: ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

It uses the standard library's ``sqlite3``. The file must not be on a network file system, where SQLite's locking is
unreliable.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sqlite3
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final
from urllib.parse import unquote

from tenure.core.index import NUMBER_MAX, RESERVATION_S, QueueSize, Want
from tenure.core.promises import Promises
from tenure.runtime import logs
from tenure.runtime.directories import sync_directory
from tenure.runtime.errors import OTHER_RELEASE_HINT, UsageError
from tenure.runtime.private_files import create_private
from tenure.stores.index import IndexEntry, first_due
from tenure.stores.providers._urls import parts
from tenure.stores.store import Answer, Document, Listed, Read, Reserved, Seen, Store, Swap

logger = logs.Logger(__name__)

PAGE: Final = 500
TABLE: Final = """CREATE TABLE IF NOT EXISTS tenure_documents (
    namespace TEXT NOT NULL, key TEXT NOT NULL, version TEXT NOT NULL,
    queue TEXT, queue_time INTEGER, level INTEGER, reserved REAL NOT NULL DEFAULT 0,
    value BLOB NOT NULL, PRIMARY KEY (namespace, key)
);"""
INDEX: Final = """CREATE INDEX IF NOT EXISTS tenure_documents_queues
    ON tenure_documents (namespace, queue, queue_time, key, level) WHERE queue IS NOT NULL;"""
_IS_CURRENT: Final = "SELECT 1 FROM pragma_table_info('tenure_documents') WHERE name = 'reserved'"
_QUEUES: Final = "tenure_documents INDEXED BY tenure_documents_queues WHERE namespace = :namespace"
_HEADS: Final = f"""SELECT queue, queue_time, key FROM {_QUEUES}
    AND queue = :queue AND level <= :level AND abs(:now - reserved) >= {RESERVATION_S}
    ORDER BY queue_time, key LIMIT :limit + 1"""
_IS_SHARED: Final = """SELECT 1 FROM sqlite_master
    WHERE type = 'table' AND name <> 'tenure_documents' AND name NOT GLOB 'sqlite_*' LIMIT 1"""
# Even in WAL mode, a file has only one writer at a time.
_SHARED: Final = "Transactions on the other tables in this file block lease renewals. Use a separate file for tenure"
_UNSYNCED: Final = (
    "The file system cannot sync directories, so a power failure can undo the last write. Move the file to a local disk"
)
_ROW: Final = "namespace = :namespace AND key = :key"
_READ: Final = f"SELECT CAST(value AS BLOB), version FROM tenure_documents WHERE {_ROW}"

# A connection that is open during a fork breaks SQLite's locking in the child. Each call therefore opens its own
# connection, and this lock delays any fork until that connection is closed.
_in_use: Final = threading.Lock()
os.register_at_fork(before=_in_use.acquire, after_in_parent=_in_use.release, after_in_child=_in_use.release)


def _can_sync_directory(path: str) -> bool:
    """Return False if the file system of this file cannot sync directories, as with some shared folders of VMs."""
    try:
        sync_directory(os.path.dirname(os.path.realpath(path)))
    except OSError as error:
        # Other errors may be temporary, and are left for SQLite to report.
        return error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS)
    return True


class SqliteStore(Store):
    """Stores each document as one row of the table ``tenure_documents``."""

    scans_in_order = True
    batches = True
    clock_source = "caller"

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        # The URL of a SQLAlchemy engine may have these, which concern only its own connections.
        parts(url, "check_same_thread", "timeout", "isolation_level", "detect_types", "cached_statements", "cache")
        path = unquote(url.partition(":///")[2].partition("?")[0])
        if path in ("", ":memory:"):
            raise UsageError("the URL has no file path", "use sqlite:///relative.db or sqlite:////absolute.db")
        self._path = os.path.abspath(path)
        self._syncs_directory = True

    @contextlib.contextmanager
    def _connected(self, timeout: float) -> Iterator[sqlite3.Connection]:
        with (
            _in_use,
            contextlib.closing(sqlite3.connect(self._path, timeout=timeout, isolation_level=None)) as connection,
        ):
            # SQLite commits by deleting its journal, and by default does not sync that deletion. After a power failure,
            # it would find the journal again and roll the transaction back. EXTRA adds that sync, but fails every
            # commit if the directory cannot be synced.
            level = "EXTRA" if self._syncs_directory else "FULL"
            connection.execute(f"PRAGMA synchronous = {level}")
            yield connection

    def _run(self, sql: str, timeout: float, **values: object) -> list[Any]:
        with self._connected(timeout) as connection:
            return connection.execute(sql, {"namespace": self.namespace, **values}).fetchall()

    def check_exists(self) -> None:
        """Raise UsageError if ``open`` would create the file."""
        if not os.path.exists(self._path):
            raise UsageError(
                f"{self._path} does not exist",
                "check the URL and the working directory, or start the application, which creates the file",
            )

    def open(self, timeout: float) -> Promises:
        if not os.path.isdir(os.path.dirname(self._path)):
            raise UsageError(
                f"the directory of {self._path} does not exist",
                "create the directory, or check the URL: an absolute path needs four slashes",
            )
        with _in_use:
            create_private(self._path)
        self._syncs_directory = _can_sync_directory(self._path)
        self._run(TABLE, timeout)
        if not self._run(_IS_CURRENT, timeout):
            raise UsageError(
                f"the table in {self._path} was created by an incompatible version of tenure",
                OTHER_RELEASE_HINT,
            )
        self._run(INDEX, timeout)
        warnings = [] if self._syncs_directory else [_UNSYNCED]
        if self._run(_IS_SHARED, timeout):
            logger.warning_once("store.shared_file path=%s hint=%s", self._path, _SHARED)
            warnings.append(_SHARED)
        return Promises("sqlite", poll_interval=1.0, warnings=tuple(warnings))

    def setup(self) -> str:
        return f"{TABLE}\n{INDEX}"

    def read(self, key: str, timeout: float) -> Seen:
        with self._connected(timeout) as connection:
            return self._read(connection, key)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        with self._connected(timeout) as connection:
            return self._swap(connection, Swap(key, version, new))

    def many(self, requests: Sequence[Read | Swap], timeout: float) -> list[Answer]:
        """Use one transaction, because a commit takes five syncs however many rows it has."""
        with self._connected(timeout) as connection:
            connection.execute("BEGIN IMMEDIATE" if any(isinstance(each, Swap) for each in requests) else "BEGIN")
            answers: list[Answer] = [
                self._swap(connection, each) if isinstance(each, Swap) else self._read(connection, each.key)
                for each in requests
            ]
            connection.execute("COMMIT")
        return answers

    def _read(self, connection: sqlite3.Connection, key: str) -> Seen:
        rows = connection.execute(_READ, {"namespace": self.namespace, "key": key}).fetchall()
        value, version = rows[0] if rows else (None, None)
        return Seen(value, version, time.time())

    def _swap(self, connection: sqlite3.Connection, request: Swap) -> tuple[bool, Seen]:
        key, version, new = request
        if new is None:
            sql = f"DELETE FROM tenure_documents WHERE {_ROW} AND version = :old"
        elif version is None:
            sql = """INSERT OR IGNORE INTO tenure_documents
                VALUES (:namespace, :key, :id, :queue, :at, :level, 0, :value)"""
        else:
            sql = f"""UPDATE tenure_documents
                SET version = :id, queue = :queue, queue_time = :at, level = :level, reserved = 0, value = :value
                WHERE {_ROW} AND version = :old"""
        value, written = (None, None) if new is None else (new.value, new.id)
        queue, at, level = new.position[:3] if new and new.position else (None, None, None)
        row = {"namespace": self.namespace, "key": key, "old": version, "id": written, "value": value}
        if connection.execute(sql, {**row, "queue": queue, "at": at, "level": level}).rowcount:
            return True, Seen(value, written, time.time())
        return False, self._read(connection, key)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        rows = self._run(
            "SELECT key, CAST(value AS BLOB), version FROM tenure_documents"
            " WHERE namespace = :namespace AND key >= :prefix AND key < :prefix || '~' AND key > :after"
            f" ORDER BY key LIMIT {PAGE}",
            timeout, prefix=prefix, after=cursor or "",
        )  # fmt: skip
        found = {key: Seen(value, version, None) for key, value, version in rows}
        return found, rows[-1][0] if len(rows) == PAGE else None

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        with self._connected(timeout) as connection:
            connection.execute("BEGIN IMMEDIATE")
            answers = [self._take(connection, want) for want in wants]
            connection.execute("COMMIT")
        return answers

    def _take(self, connection: sqlite3.Connection, want: Want) -> Reserved:
        values = {"namespace": self.namespace, "now": time.time(), "level": want.level, "limit": want.limit}
        heads = (row for queue in dict(want.queues) for row in connection.execute(_HEADS, {**values, "queue": queue}))
        chosen, next_in_s = first_due(want, (IndexEntry(*row) for row in heads))
        documents = {}
        for entry in chosen:
            values["key"] = entry.key
            connection.execute(f"UPDATE tenure_documents SET reserved = :now WHERE {_ROW}", values)
            value, version = connection.execute(_READ, values).fetchone()
            documents[entry.key] = Seen(value, version, None)
        return Reserved(documents, next_in_s)

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        return self._indexed_up_to(prefix, after, limit, NUMBER_MAX, timeout)

    def _indexed_up_to(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int, timeout: float
    ) -> list[Listed]:
        rows = self._run(
            f"SELECT queue, queue_time, key, CAST(value AS BLOB), version FROM {_QUEUES}"
            " AND (queue, queue_time, key) > (:queue, :at, :key) AND queue < :prefix || '~'"
            " AND level <= :level ORDER BY queue, queue_time, key LIMIT :limit",
            timeout, prefix=prefix, queue=after[0], at=after[1], key=after[2], limit=limit, level=level,
        )  # fmt: skip
        return [Listed(queue, at, key, Seen(value, version, None)) for queue, at, key, value, version in rows]

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        rows = self._run(
            f"SELECT queue, count(*), min(queue_time) FROM {_QUEUES}"
            " AND queue >= :prefix AND queue < :prefix || '~' GROUP BY queue",
            timeout, prefix=prefix,
        )  # fmt: skip
        return {queue: QueueSize(count, first) for queue, count, first in rows}

    def close(self) -> None:
        """Do nothing, because each call closes its own connection."""
