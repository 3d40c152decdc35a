"""Fencing for SQL databases: store the fencing token next to the data, and compare it in the statement that writes.

These functions build SQL for SQLite, PostgreSQL and MySQL, unless noted otherwise. They use placeholders, and never
interpolate values. There are two approaches:

- A token column. ``UPDATE stock SET amount = ?, fencing_token = ? WHERE id = ? AND fencing_token <= ?`` skips rows that
  have a newer token. Use this for rows that are only ever updated, because deleting a row loses its token.
- A separate table of tokens. Begin the transaction with ``raise_fence()``, and then run any statements, including
  inserts and deletes on several tables.

>>> import sqlite3
>>> db = sqlite3.connect(":memory:")
>>> _ = db.execute("CREATE TABLE stock (id INTEGER PRIMARY KEY, amount INTEGER, " + column_definition() + ")")
>>> _ = db.execute("INSERT INTO stock (id, amount) VALUES (1, 10)")
>>> statement = f"UPDATE stock SET amount = ?, {assignment()} WHERE id = ? AND {condition()}"
>>> with db:
...     confirm(db.execute(statement, (20, 9, 1, 9)).rowcount, "stock", 9)
>>> with db:  # doctest: +ELLIPSIS
...     confirm(db.execute(statement, (30, 7, 1, 7)).rowcount, "stock", 7)
Traceback (most recent call last):
...
tenure.errors.FencedError: 'stock': the write with token 7 did not change any row; ...
>>> db.close()
"""

from __future__ import annotations

import re
from typing import Final

from tenure.core.limits import NAME_MAX_BYTES
from tenure.runtime.errors import FencedError, UsageError

__all__ = ["add_column", "assignment", "column_definition", "condition", "confirm", "fences_schema", "raise_fence"]

COLUMN: Final = "fencing_token"
TABLE: Final = "tenure_fences"

_COLUMN = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")
_TABLE = re.compile(r"(?:[A-Za-z_][A-Za-z0-9_]{0,62}\.)?[A-Za-z_][A-Za-z0-9_]{0,62}")
_PLACEHOLDER = re.compile(r"\?|%s|[:$][0-9]+|:[A-Za-z_][A-Za-z0-9_]*|%\([A-Za-z_][A-Za-z0-9_]*\)s")


def _column(value: object) -> str:
    return _matching(
        value, _COLUMN, "column", "a plain SQL name", "use up to 63 letters, digits and _, not starting with a digit"
    )


def _table(value: object) -> str:
    return _matching(
        value, _TABLE, "table", "a plain SQL name", "use table or schema.table, with only letters, digits and _"
    )


def _placeholder(value: object) -> str:
    return _matching(
        value, _PLACEHOLDER, "placeholder", "a driver's placeholder", "write ?, %s, :1, $1, :token or %(token)s"
    )


def _matching(value: object, rule: re.Pattern[str], field: str, meaning: str, hint: str) -> str:
    if not isinstance(value, str) or rule.fullmatch(value) is None:
        raise UsageError(f"{field} {value!r} is not {meaning}", hint)
    return value


def column_definition(column: str = COLUMN) -> str:
    """Return the CREATE TABLE definition of the token column. Its default of 0 is lower than any real token.

    Raises:
        UsageError: the name is not a plain SQL identifier. The other functions in this module check this too.
    """
    return f"{_column(column)} BIGINT NOT NULL DEFAULT 0"


def add_column(table: str, column: str = COLUMN) -> str:
    """Return the statement that adds the column to an existing table.

    >>> add_column("stock")
    'ALTER TABLE stock ADD COLUMN fencing_token BIGINT NOT NULL DEFAULT 0'
    """
    return f"ALTER TABLE {_table(table)} ADD COLUMN {column_definition(column)}"


def assignment(column: str = COLUMN, *, placeholder: str = "?") -> str:
    """Return the SET assignment that stores the writer's token. Bind ``lease.token`` to its placeholder.

    >>> assignment(placeholder="%(token)s")
    'fencing_token = %(token)s'
    """
    return f"{_column(column)} = {_placeholder(placeholder)}"


def condition(column: str = COLUMN, *, placeholder: str = "?") -> str:
    """Return the WHERE condition that skips rows written by a newer holder. Bind ``lease.token`` to its placeholder.

    Always use it together with ``assignment``. If the statement changes no rows, roll back the transaction, because its
    locks could otherwise block the current holder.

    >>> condition(placeholder=":token")
    'fencing_token <= :token'
    """
    return f"{_column(column)} <= {_placeholder(placeholder)}"


def fences_schema(table: str = TABLE) -> str:
    """Return the statement that creates the token table for ``raise_fence``, unless it already exists."""
    return (
        f"CREATE TABLE IF NOT EXISTS {_table(table)} "
        f"(resource VARCHAR({NAME_MAX_BYTES}) NOT NULL PRIMARY KEY, fencing_token BIGINT NOT NULL)"
    )


def raise_fence(table: str = TABLE, *, resource: str = "?", token: str = "?") -> str:
    """Return a statement that records the writer's token for a resource, unless a newer token is already recorded.

    Run it as the first statement of the transaction, with the resource and the token as parameters, and pass its row
    count to ``confirm``. It locks the resource's row until the transaction ends, so two writers never overlap. Requires
    PostgreSQL, or SQLite 3.24 or newer.

    Args:
        table: as in ``fences_schema``.
        resource, token: the placeholders in your driver's parameter style.
    """
    name = _table(table)
    return (
        f"INSERT INTO {name} AS fence (resource, fencing_token) "
        f"VALUES ({_placeholder(resource)}, {_placeholder(token)}) "
        "ON CONFLICT (resource) DO UPDATE SET fencing_token = excluded.fencing_token "
        "WHERE fence.fencing_token <= excluded.fencing_token"
    )


def confirm(row_count: int, resource: str, token: int) -> None:
    """Check that a fenced statement changed at least one row.

    Args:
        row_count: ``cursor.rowcount`` after the statement.
        resource, token: only used in the error message.

    Raises:
        FencedError: no row was changed. Roll back the transaction.
        UsageError: the driver did not report a row count (-1), so it is unknown whether the write was rejected.
    """
    if isinstance(row_count, bool) or not isinstance(row_count, int) or row_count < 0:
        raise UsageError(
            f"{resource!r}: row_count must be a non-negative integer, got {row_count!r}",
            "pass cursor.rowcount after the UPDATE",
        )
    if row_count == 0:
        raise FencedError(
            f"{resource!r}: the write with token {token} did not change any row",
            "if the row exists, a newer lease holder has written it, so stop this work",
        )
