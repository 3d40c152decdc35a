"""One interface to the user's connection, whichever library it belongs to.

The methods are coroutines, which never suspend if the connection is a blocking one.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from importlib import import_module
from typing import Any, Final, Literal, TypeVar

from tenure.core.errors import UsageError
from tenure.core.runtime.steps import settled
from tenure.jobs.errors import NonRetryableError

T = TypeVar("T")
Dialect = Literal["postgresql", "sqlite", "mysql"]
Rows = list[tuple[Any, ...]]

_DIALECTS: Final[dict[str, Dialect]] = {
    "postgresql": "postgresql",
    "sqlite": "sqlite",
    "mysql": "mysql",
    "mariadb": "mysql",
}
# libpq's states for a statement in progress, an open transaction and a failed one.
_PQ_IN_TRANSACTION: Final = (1, 2, 3)
_MYSQL_IN_TRANSACTION: Final = 1


class Database(ABC):
    """The user's connection.

    Attributes:
        awaits: it belongs to asyncio.
        participant: what ``uncommitted`` must leave out while tenure's own transaction is open on it.
    """

    dialect: Dialect
    awaits = False
    participant: object = None

    @abstractmethod
    async def execute(self, sql: str, *values: object) -> Rows:
        """Run one statement, whose placeholders are question marks."""

    @abstractmethod
    async def in_transaction(self) -> bool: ...
    @abstractmethod
    async def _begin(self) -> None: ...
    @abstractmethod
    async def _end(self, error: BaseException | None) -> None:
        """Commit, or roll back after an error. If the commit raises, the transaction is over too."""

    async def flush(self) -> None:
        """Send the writes that an ORM is holding back."""
        return

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        await self._begin()
        try:
            yield
        except GeneratorExit:
            # A coroutine that is being closed must not await.
            raise
        except BaseException as error:
            # This fails if the connection is broken, and then the server rolls back by itself.
            with contextlib.suppress(Exception):
                await self._end(error)
            raise
        await self._end(None)


def database_of(connection: Any, *, blocks: bool) -> Database:
    """Raises UsageError for anything but a supported connection. ``blocks``: the caller cannot await."""
    packages = {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}
    database: Database
    if "django" in packages and hasattr(connection, "in_atomic_block"):
        database = DjangoDatabase(connection.alias, _dialect(connection.vendor), awaits=not blocks)
    elif "sqlalchemy" in packages and callable(connection) and hasattr(connection, "registry"):
        return database_of(connection(), blocks=blocks)
    elif "sqlalchemy" in packages and hasattr(connection, "in_transaction"):
        database = _SqlAlchemy(connection)
    elif "asyncpg" in packages and hasattr(connection, "is_in_transaction"):
        database = _Asyncpg(connection)
    elif packages & _DRIVERS.keys() and hasattr(connection, "cursor") and hasattr(connection, "commit"):
        database = _DRIVERS[min(packages & _DRIVERS.keys())](connection)
    else:
        raise UsageError(
            f"connection= does not accept a {type(connection).__name__}",
            "pass a connection of psycopg, asyncpg, sqlite3, aiosqlite, PyMySQL or Django, or a Connection or Session of SQLAlchemy",
        )
    if blocks and database.awaits:
        raise UsageError(
            f"a blocking job cannot use an asyncio connection ({type(connection).__name__})",
            "pass a blocking connection, or write the job as async def",
        )
    return database


def _dialect(name: str) -> Dialect:
    if name not in _DIALECTS:
        raise UsageError(f"connection= does not support {name}", "use PostgreSQL, SQLite or MySQL")
    return _DIALECTS[name]


def error_codes(error: BaseException) -> set[object]:
    """PostgreSQL's SQLSTATE or MySQL's error number, also from behind the wrappers of Django and SQLAlchemy."""
    found: set[object] = set()
    for each in _with_causes(error):
        found.update(getattr(each, name, None) for name in ("sqlstate", "pgcode"))
        found.update(code for code in each.args[:1] if type(code) is int)
    return found


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(4):
        if error is not None:
            yield error
            error = error.__cause__


def _numbered(sql: str, prefix: str) -> str:
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"{prefix}{next(numbers)}", sql)


class _DbApi(Database):
    """A driver with cursors, as in PEP 249, or its asyncio form."""

    _placeholder = "%s"
    _begin_sql = "BEGIN"

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.awaits = hasattr(connection, "__aenter__")

    async def execute(self, sql: str, *values: object) -> Rows:
        cursor = await settled(self._connection.cursor())
        try:
            await settled(cursor.execute(sql.replace("?", self._placeholder), values))
            rows = await settled(cursor.fetchall()) if cursor.description else ()
        finally:
            await settled(cursor.close())
        return [tuple(row.values() if isinstance(row, Mapping) else row) for row in rows]

    async def _begin(self) -> None:
        await self.execute(self._begin_sql)

    async def _end(self, error: BaseException | None) -> None:
        # In autocommit mode, the methods commit() and rollback() of some drivers do nothing.
        try:
            await self.execute("COMMIT" if error is None else "ROLLBACK")
        except Exception:
            if error is None and await self.in_transaction():
                await self.execute("ROLLBACK")
            raise


class _Sqlite(_DbApi):
    dialect = "sqlite"
    _placeholder = "?"
    _begin_sql = "BEGIN IMMEDIATE"

    async def in_transaction(self) -> bool:
        return bool(self._connection.in_transaction)


class _PyMySql(_DbApi):
    dialect = "mysql"

    async def in_transaction(self) -> bool:
        return bool(self._connection.server_status & _MYSQL_IN_TRANSACTION)


class _Psycopg2(_DbApi):
    dialect = "postgresql"

    async def in_transaction(self) -> bool:
        return self._connection.info.transaction_status in _PQ_IN_TRANSACTION

    async def _begin(self) -> None:
        if self._connection.autocommit:
            await super()._begin()

    async def _end(self, error: BaseException | None) -> None:
        if self._connection.autocommit:
            await super()._end(error)
        elif error is None:
            self._connection.commit()
        else:
            self._connection.rollback()


class _Psycopg(_Psycopg2):
    """Its own transaction block applies the connection's isolation level."""

    async def _begin(self) -> None:
        self._block = self._connection.transaction()
        await settled(self._block.__aenter__() if self.awaits else self._block.__enter__())

    async def _end(self, error: BaseException | None) -> None:
        leave = self._block.__aexit__ if self.awaits else self._block.__exit__
        await settled(leave(*_exception_info(error)))


_DRIVERS: Final[dict[str, Callable[[Any], Database]]] = {
    "psycopg": _Psycopg,
    "psycopg2": _Psycopg2,
    "sqlite3": _Sqlite,
    "aiosqlite": _Sqlite,
    "pymysql": _PyMySql,
}


def _exception_info(error: BaseException | None) -> tuple[Any, Any, Any]:
    return (None, None, None) if error is None else (type(error), error, error.__traceback__)


class _Asyncpg(Database):
    dialect = "postgresql"
    awaits = True

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    async def execute(self, sql: str, *values: object) -> Rows:
        return [tuple(row) for row in await self._connection.fetch(_numbered(sql, "$"), *values)]

    async def in_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction())

    async def _begin(self) -> None:
        self._block = self._connection.transaction()
        await self._block.start()

    async def _end(self, error: BaseException | None) -> None:
        await (self._block.commit() if error is None else self._block.rollback())


def autocommits(connection: Any) -> bool:
    """Whether a ``Connection`` of SQLAlchemy commits each statement, although it reports a transaction."""
    driver = connection.connection.dbapi_connection
    return getattr(driver, "autocommit", None) is True or bool(connection._is_autocommit_isolation())


class _SqlAlchemy(Database):
    """A ``Connection`` or a ``Session``, or the asyncio form of either."""

    def __init__(self, given: Any) -> None:
        self._given = given
        self.awaits = hasattr(given, "run_sync")
        self._is_session = hasattr(given, "get_bind")
        self.dialect = _dialect((given.get_bind() if self._is_session else given).dialect.name)

    async def _call(self, function: Callable[[Any], T]) -> T:
        result: T = await self._given.run_sync(function) if self.awaits else function(self._given)
        return result

    def _connection(self, target: Any) -> Any:
        return target.connection() if self._is_session else target

    async def execute(self, sql: str, *values: object) -> Rows:
        statement = sys.modules["sqlalchemy"].text(_numbered(sql, ":p"))
        parameters = {f"p{number}": value for number, value in enumerate(values, 1)}

        def execute(target: Any) -> Rows:
            result = self._connection(target).execute(statement, parameters)
            return [tuple(row) for row in result] if result.returns_rows else []

        return await self._call(execute)

    async def in_transaction(self) -> bool:
        return bool(self._given.in_transaction())

    async def flush(self) -> None:
        if self._is_session:
            await self._call(lambda session: session.flush())

    async def _begin(self) -> None:
        def begin(target: Any) -> None:
            target.begin()
            try:
                self.participant = self._connection(target)
                if autocommits(self.participant):
                    raise NonRetryableError(
                        "a step's connection= is in AUTOCOMMIT mode: pass one that has transactions"
                    )
            except BaseException:
                target.rollback()
                raise

        await self._call(begin)

    async def _end(self, error: BaseException | None) -> None:
        def end(target: Any) -> None:
            try:
                if error is None:
                    target.commit()
            finally:
                target.rollback()

        await self._call(end)


def is_open(connection: Any) -> bool:
    """Whether one of Django's connections is in a transaction. The one with which a ``TestCase`` surrounds its tests does not count."""
    if connection.in_atomic_block:
        return not all(block._from_testcase for block in connection.atomic_blocks)
    return connection.connection is not None and not connection.autocommit


def is_in_test_case(connection: Any) -> bool:
    return any(block._from_testcase for block in connection.atomic_blocks)


def has_own_django_thread() -> bool:
    """Whether the current task's queries run on a thread that no other task shares, as they do in a request."""
    bridge = sys.modules.get("asgiref.sync")
    return bridge is not None and bridge.SyncToAsync.thread_sensitive_context.get(None) is not None


async def on_django_thread(function: Callable[[], T], *, awaits: bool) -> T:
    """Django's connections belong to threads, and asyncio code reaches them through ``sync_to_async``."""
    result: T = await sys.modules["asgiref.sync"].sync_to_async(function)() if awaits else function()
    return result


class DjangoDatabase(Database):
    def __init__(self, alias: str, dialect: Dialect, *, awaits: bool) -> None:
        self.participant, self.dialect, self.awaits = alias, dialect, awaits

    async def call(self, function: Callable[[Any], T]) -> T:
        """Pass this thread's or task's connection to ``function``."""
        connections = sys.modules["django.db"].connections
        return await on_django_thread(lambda: function(connections[self.participant]), awaits=self.awaits)

    async def execute(self, sql: str, *values: object) -> Rows:
        def execute(connection: Any) -> Rows:
            with connection.cursor() as cursor:
                cursor.execute(sql.replace("?", "%s"), values or None)
                return list(cursor.fetchall()) if cursor.description else []

        return await self.call(execute)

    async def in_transaction(self) -> bool:
        return await self.call(is_open)

    async def _begin(self) -> None:
        if self.awaits and not has_own_django_thread():
            raise NonRetryableError(
                "this asyncio job shares Django's connection with other tasks: declare it with tenure.integrations.django.job"
            )
        self._block = import_module("django.db.transaction").atomic(using=self.participant)
        await self.call(lambda _: self._block.__enter__())

    async def _end(self, error: BaseException | None) -> None:
        await self.call(lambda _: self._block.__exit__(*_exception_info(error)))
