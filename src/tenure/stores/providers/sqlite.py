"""The SQLite adapter, for processes on one machine: ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

It uses the standard library's ``sqlite3``. The file must not be on a network file system, where SQLite's locking is
unreliable.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import threading
import time
from typing import Any, Final
from urllib.parse import unquote

from tenure.core.errors import UsageError
from tenure.core.promises import Promises
from tenure.stores.store import Document, Seen, Store

PAGE: Final = 500
TABLE: Final = """CREATE TABLE IF NOT EXISTS tenure_documents (
    namespace TEXT NOT NULL, key TEXT NOT NULL, version TEXT NOT NULL, value BLOB NOT NULL, PRIMARY KEY (namespace, key)
);"""
_SHARED_WITHOUT_WAL: Final = """SELECT 1 FROM sqlite_master, pragma_journal_mode
    WHERE type = 'table' AND name <> 'tenure_documents' AND journal_mode <> 'wal' LIMIT 1"""
_READERS_BLOCK: Final = "Queries on the other tables in this file block lease renewals. Use a separate file for tenure"
_ROW: Final = "namespace = :namespace AND key = :key"

# A connection that is open during a fork breaks SQLite's locking in the child. Each call therefore opens its own
# connection, and this lock delays any fork until that connection is closed.
_in_use: Final = threading.Lock()
os.register_at_fork(before=_in_use.acquire, after_in_parent=_in_use.release, after_in_child=_in_use.release)


class SqliteStore(Store):
    """Stores each document as one row of the table ``tenure_documents``."""

    scans_in_order = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        path = unquote(url.partition(":///")[2].partition("?")[0])
        if path in ("", ":memory:"):
            raise UsageError("the URL has no file path", "use sqlite:///relative.db or sqlite:////absolute.db")
        self._path = os.path.abspath(path)

    def _run(self, sql: str, timeout: float, **values: object) -> tuple[list[Any], int]:
        with (
            _in_use,
            contextlib.closing(sqlite3.connect(self._path, timeout=timeout, isolation_level=None)) as connection,
        ):
            cursor = connection.execute(sql, {"namespace": self.namespace, **values})
            return cursor.fetchall(), cursor.rowcount

    def open(self, timeout: float) -> Promises:
        if not os.path.isdir(os.path.dirname(self._path)):
            raise UsageError(
                f"the directory of {self._path} does not exist",
                "create the directory, or check the URL: an absolute path needs four slashes",
            )
        self._run(TABLE, timeout)
        shared, _ = self._run(_SHARED_WITHOUT_WAL, timeout)
        return Promises("sqlite", poll_interval=1.0, warnings=(_READERS_BLOCK,) if shared else ())

    def setup(self) -> str:
        return TABLE

    def read(self, key: str, timeout: float) -> Seen:
        rows, _ = self._run(f"SELECT CAST(value AS BLOB), version FROM tenure_documents WHERE {_ROW}", timeout, key=key)
        value, version = rows[0] if rows else (None, None)
        return Seen(value, version, time.time())

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        if new is None:
            sql = f"DELETE FROM tenure_documents WHERE {_ROW} AND version = :old"
        elif version is None:
            sql = "INSERT OR IGNORE INTO tenure_documents VALUES (:namespace, :key, :id, :value)"
        else:
            sql = f"UPDATE tenure_documents SET version = :id, value = :value WHERE {_ROW} AND version = :old"
        value, written = (None, None) if new is None else (new.value, new.id)
        if self._run(sql, timeout, key=key, old=version, id=written, value=value)[1]:
            return True, Seen(value, written, time.time())
        return False, self.read(key, timeout)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        rows, _ = self._run(
            "SELECT key, CAST(value AS BLOB), version FROM tenure_documents"
            " WHERE namespace = :namespace AND key >= :prefix AND key < :prefix || '~' AND key > :after"
            f" ORDER BY key LIMIT {PAGE}",
            timeout, prefix=prefix, after=cursor or "",
        )  # fmt: skip
        found = {key: Seen(value, version, None) for key, value, version in rows}
        return found, rows[-1][0] if len(rows) == PAGE else None

    def close(self) -> None:
        """Do nothing, because each call closes its own connection."""
