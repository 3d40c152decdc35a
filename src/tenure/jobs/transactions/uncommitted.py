"""Detects open application transactions, whose rollback would undo the writes of a step that is recorded as done.

Django's connections can be inspected directly. SQLAlchemy has no list of connections, so event listeners track the ones
that each call of a job's function uses. The connections of plain drivers are looked for in the function's variables.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from types import CodeType
from typing import Any, Final

from tenure.core.backend import Backend
from tenure.core.django_connections import django_connections, has_own_django_thread, on_django_thread
from tenure.jobs.transactions.databases import Database, autocommits, database_of, is_open
from tenure.jobs.transactions.variables import belongs_to_a_module, connections_in_variables, surrounds
from tenure.runtime.env import boot_clock
from tenure.runtime.task_context import context_of

_WRITES: Final = re.compile(
    r"\s*(?:(?:--[^\n]*\n|/\*.*?\*/)\s*)*"
    r"(?:(?:insert|update|delete|merge|replace|truncate|call)\b|with\b.*?[()]\s*(?:insert|update|delete|merge)\b)",
    re.IGNORECASE | re.DOTALL,
).match


class _Usage:
    """One call of the job's function, and the SQLAlchemy connections and sessions that it uses.

    Attributes:
        caller: the code that calls the function.
        began: the connections on which the call has started a transaction.
        written: for each connection, the transaction in which the call has written.
    """

    def __init__(self, function: Callable[..., object], caller: CodeType) -> None:
        self.function = function
        self.caller = caller
        self.started_at = boot_clock()
        self.began: list[Any] = []
        self.written: dict[Any, Any] = {}
        self.sessions: list[Any] = []


_usage: Final[ContextVar[_Usage | None]] = ContextVar("tenure_sqlalchemy_usage", default=None)
_listening: Final[set[str]] = set()
_listening_lock: Final = threading.Lock()


def watch(function: Callable[..., object], caller: CodeType) -> None:
    """Start tracking a call in the current context. Call this just before ``caller`` calls the job's function."""
    _usage.set(_Usage(function, caller))
    _listen()


async def uncommitted(*, blocks: bool, ignore: object = None, step: object = None) -> str | None:
    """Describe an open Django transaction or other uncommitted writes, or return None if there are none.

    ``ignore`` is a ``Database.identity`` to exclude from the check, and ``step`` is the step's function.
    """
    # The job's function may have imported SQLAlchemy since the last check.
    _listen()
    if (usage := _usage.get()) is not None:
        written = any(each.is_active for connection, each in list(usage.written.items()) if connection is not ignore)
        if written or any(map(_has_changes, usage.sessions)):
            return "SQLAlchemy has uncommitted writes"
        if driver := await _driver_with_writes(usage, step, ignore, blocks=blocks):
            return f"a connection of {driver} has uncommitted writes"
    if "django.db" in sys.modules and (blocks or has_own_django_thread()):
        for connection in await on_django_thread(open_django_connections, is_async=not blocks):
            if connection.alias != ignore:
                return f"Django's database {connection.alias!r} is in a transaction"
    return None


async def _driver_with_writes(usage: _Usage, step: object, ignore: object, *, blocks: bool) -> str | None:
    """Return the driver of a connection with uncommitted writes. An error, as from a closed one, means none."""
    with contextlib.suppress(Exception):
        for connection in connections_in_variables(step, usage.caller):
            with contextlib.suppress(Exception):
                if connection is not ignore and await _has_own_writes(connection, usage, blocks=blocks):
                    return type(connection).__module__.partition(".")[0]
    return None


async def _has_own_writes(connection: object, usage: _Usage, *, blocks: bool) -> bool:
    """Return whether a driver's connection has uncommitted writes in a transaction that belongs to this call."""
    database = database_of(connection, blocks=blocks)
    if not await database.in_transaction():
        return False
    # Other threads may be using such a connection, so do not query it.
    if surrounds(connection, usage.function) or any(connection is each.connection for each in django_connections()):
        return False
    # If another task used the connection during the queries, asyncpg would raise, or a commit would end the savepoint.
    if database.is_async and database.dialect == "postgresql" and _has_other_tasks(usage):
        return False
    age_s = await database.age_of_writes()
    return age_s is not None and age_s <= boot_clock() - usage.started_at and not belongs_to_a_module(connection)


def _has_other_tasks(usage: _Usage) -> bool:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    return any(context_of(task).get(_usage) is usage for task in others)


async def has_outer_transaction(database: Database, backend: Backend) -> bool:
    """Return whether a step on this connection would join an open transaction instead of committing its own.

    A test on the ``local`` backend may bind its sessions to a transaction that it began before the job was called.
    """
    if await database.in_transaction():
        return True
    if (outer := database.bound_to) is None or not outer.in_transaction():
        return False
    usage = _usage.get()
    return backend.promises.store != "local" or (usage is not None and outer in usage.began)


def open_django_connections() -> list[Any]:
    """Return the Django connections that are in a transaction, with the default database first."""
    return sorted(filter(is_open, django_connections()), key=lambda each: each.alias != "default")


def _has_changes(session: Any) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def _listen() -> None:
    for module, name, listeners in (
        ("sqlalchemy", "Engine", {"begin": _began, "after_cursor_execute": _executed}),
        (
            "sqlalchemy.orm",
            "Session",
            {"after_transaction_create": _used, "after_attach": _used, "after_commit": _committed},
        ),
    ):
        if module not in _listening and (target := getattr(sys.modules.get(module), name, None)) is not None:
            with _listening_lock:
                if module not in _listening:
                    for event, listener in listeners.items():
                        sys.modules["sqlalchemy.event"].listen(target, event, listener)
                    _listening.add(module)


def _began(connection: Any) -> None:
    if (usage := _usage.get()) is not None:
        usage.began = [*(each for each in usage.began if each.in_transaction()), connection]


def _executed(connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, executemany: bool) -> None:
    if (usage := _usage.get()) is not None and _WRITES(statement) and not autocommits(connection):
        written = {**usage.written, connection: connection.get_transaction()}
        usage.written = {key: each for key, each in written.items() if each is not None and each.is_active}


def _used(session: Any, _: Any) -> None:
    if (usage := _usage.get()) is not None and session not in usage.sessions:
        usage.sessions = [*(each for each in usage.sessions if each.in_transaction()), session]


def _committed(session: Any) -> None:
    """Treat a session's commit as real even if the session is bound to an outer transaction.

    Test fixtures commonly use such a transaction and roll it back at the end of the test.
    """
    if (usage := _usage.get()) is not None and session.bind not in usage.began and not session.in_nested_transaction():
        usage.written.pop(session.bind, None)
