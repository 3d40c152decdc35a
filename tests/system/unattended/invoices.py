"""The application's table of invoices. It is a SQLite file, so that it is available with every backend."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

BUSY_TIMEOUT_S = 60


@dataclass(frozen=True)
class Invoices:
    """Invoices are numbered from 1."""

    path: Path

    def _sql(self, statement: str, *values: object) -> list[int]:
        with closing(sqlite3.connect(self.path, BUSY_TIMEOUT_S, isolation_level=None)) as database:
            database.execute("PRAGMA synchronous = OFF")
            database.execute("CREATE TABLE IF NOT EXISTS invoices (id INTEGER PRIMARY KEY, paid NOT NULL)")
            return [row[0] for row in database.execute(statement, values)]

    def issue(self, count: int) -> None:
        self._sql(f"INSERT INTO invoices (paid) VALUES {', '.join(['(false)'] * count)}")

    def issued(self) -> list[int]:
        return self._sql("SELECT id FROM invoices")

    def unpaid(self) -> list[int]:
        return self._sql("SELECT id FROM invoices WHERE NOT paid")

    def mark_paid(self, invoice: int) -> None:
        self._sql("UPDATE invoices SET paid = true WHERE id = ?", invoice)
