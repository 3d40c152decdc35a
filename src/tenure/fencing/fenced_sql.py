"""Fencing in an SQL database: the token is stored beside the data, and the writing statement compares it.

These functions make SQL text for SQLite, PostgreSQL and MySQL, unless they say otherwise. They never put a value into it. Choose
one of two ways:

- A column. ``UPDATE stock SET amount = ?, fencing_token = ? WHERE id = ? AND fencing_token <= ?`` changes no row that has a newer
  token. Use it for rows that exist and are only updated: a deleted row forgets its token.
- A table of fences. Begin the transaction with ``raise_fence()``. Then run any statements: inserts, deletes, several tables.

>>> import sqlite3
>>> db = sqlite3.connect(":memory:")
>>> _ = db.execute("CREATE TABLE stock (id INTEGER PRIMARY KEY, amount INTEGER, " + column_definition() + ")")
>>> _ = db.execute("INSERT INTO stock (id, amount) VALUES (1, 10)")
>>> statement = f"UPDATE stock SET amount = ?, {assignment()} WHERE id = ? AND {condition()}"
>>> with db:
...     confirm(db.execute(statement, (20, 9, 1, 9)).rowcount, "stock", 9)
>>> with db:
...     confirm(db.execute(statement, (30, 7, 1, 7)).rowcount, "stock", 7)
Traceback (most recent call last):
...
tenure.core.errors.FencedError: 'stock': no row took the write of token 7. stop this work if the row exists: a newer holder wrote it
>>> db.close()
"""

from __future__ import annotations

import re
from typing import Final

from tenure.core.errors import FencedError, UsageError
from tenure.core.limits import NAME_MAX_BYTES

COLUMN: Final = "fencing_token"
TABLE: Final = "tenure_fences"

_COLUMN = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")
_TABLE = re.compile(r"(?:[A-Za-z_][A-Za-z0-9_]{0,62}\.)?[A-Za-z_][A-Za-z0-9_]{0,62}")
_PLACEHOLDER = re.compile(r"\?|%s|[:$][0-9]+|:[A-Za-z_][A-Za-z0-9_]*|%\([A-Za-z_][A-Za-z0-9_]*\)s")


def _column(value: object) -> str:
    return _matching(
        value, _COLUMN, "column", "a plain SQL name", "use at most 63 letters, digits and _, no digit first"
    )


def _table(value: object) -> str:
    return _matching(value, _TABLE, "table", "a plain SQL name", "write table or schema.table: letters, digits and _")


def _placeholder(value: object) -> str:
    return _matching(
        value, _PLACEHOLDER, "placeholder", "a driver's placeholder", "write ?, %s, :1, $1, :token or %(token)s"
    )


def _matching(value: object, rule: re.Pattern[str], field: str, meaning: str, hint: str) -> str:
    if not isinstance(value, str) or rule.fullmatch(value) is None:
        raise UsageError(f"{field} {value!r} is not {meaning}", hint)
    return value


def column_definition(column: str = COLUMN) -> str:
    """Return the column for CREATE TABLE that keeps the largest token of each row. New rows have 0, which is below every token.

    Raises:
        UsageError: not a plain SQL name. All functions of this module raise it.
    """
    return f"{_column(column)} BIGINT NOT NULL DEFAULT 0"


def add_column(table: str, column: str = COLUMN) -> str:
    """Return the statement that adds the column to an existing table.

    >>> add_column("stock")
    'ALTER TABLE stock ADD COLUMN fencing_token BIGINT NOT NULL DEFAULT 0'
    """
    return f"ALTER TABLE {_table(table)} ADD COLUMN {column_definition(column)}"


def assignment(column: str = COLUMN, *, placeholder: str = "?") -> str:
    """Return the assignment for SET that stores the writer's token. Its value is ``lease.token``.

    >>> assignment(placeholder="%(token)s")
    'fencing_token = %(token)s'
    """
    return f"{_column(column)} = {_placeholder(placeholder)}"


def condition(column: str = COLUMN, *, placeholder: str = "?") -> str:
    """Return the condition for WHERE that excludes rows of a newer holder. Its value is ``lease.token``.

    Always use it together with ``assignment``. A refused statement has begun a transaction, too: roll it back, or its locks stop
    the holder.

    >>> condition(placeholder=":token")
    'fencing_token <= :token'
    """
    return f"{_column(column)} <= {_placeholder(placeholder)}"


def fences_schema(table: str = TABLE) -> str:
    """Return the statement that creates the table of fences, unless it exists."""
    return (
        f"CREATE TABLE IF NOT EXISTS {_table(table)} "
        f"(resource VARCHAR({NAME_MAX_BYTES}) NOT NULL PRIMARY KEY, fencing_token BIGINT NOT NULL)"
    )


def raise_fence(table: str = TABLE, *, resource: str = "?", token: str = "?") -> str:
    """Return the statement that admits this writer, and refuses older ones from then on. For SQLite 3.24 or newer, and PostgreSQL.

    Run it first in the transaction that writes, with the values resource and token. Give its row count to ``confirm``. It locks the
    fence until the transaction ends, so two writers of a resource never overlap.

    Args:
        table: as in ``fences_schema``.
        resource, token: the driver's placeholders.
    """
    name = _table(table)
    return (
        f"INSERT INTO {name} AS fence (resource, fencing_token) VALUES ({_placeholder(resource)}, {_placeholder(token)}) "
        "ON CONFLICT (resource) DO UPDATE SET fencing_token = excluded.fencing_token "
        "WHERE fence.fencing_token <= excluded.fencing_token"
    )


def confirm(row_count: int, resource: str, token: int) -> None:
    """Check a fenced statement by the number of rows that it changed (``cursor.rowcount``).

    Args:
        row_count: the driver's number.
        resource, token: for the text of the error.

    Raises:
        FencedError: no row was changed. Roll the transaction back.
        UsageError: the driver does not know the number (-1), so nobody knows whether the write was refused.
    """
    if isinstance(row_count, bool) or not isinstance(row_count, int) or row_count < 0:
        raise UsageError(
            f"{resource!r}: row count {row_count!r} is not a number of rows",
            "give the cursor's rowcount after the UPDATE",
        )
    if row_count == 0:
        raise FencedError(
            f"{resource!r}: no row took the write of token {token}",
            "stop this work if the row exists: a newer holder wrote it",
        )
