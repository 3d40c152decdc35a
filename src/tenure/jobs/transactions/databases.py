"""Adapters that give the application's database connection a common interface across drivers and ORMs.

All methods are coroutines, but they never suspend when the connection is a blocking one.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from importlib import import_module
from typing import Any, Final, Literal, TypeVar

from tenure.core.django_connections import has_own_django_thread, is_in_atomic, on_django_thread
from tenure.jobs.model.errors import NonRetryableError
from tenure.runtime.errors import UsageError
from tenure.runtime.steps import settled

T = TypeVar("T")
Dialect = Literal["postgresql", "sqlite", "mysql"]
Rows = list[tuple[Any, ...]]

_DIALECTS: Final[dict[str, Dialect]] = {
    "postgresql": "postgresql",
    "sqlite": "sqlite",
    "mysql": "mysql",
    "mariadb": "mysql",
}
# The libpq transaction statuses ACTIVE, INTRANS and INERROR.
_PQ_IN_TRANSACTION: Final = (1, 2, 3)
_PQ_IDLE_IN_TRANSACTION: Final = 2
_MYSQL_IN_TRANSACTION: Final = 1
# SQLSTATE prefixes for connection failures, terminated sessions and transaction timeouts.
_POSTGRESQL_DISCONNECTED: Final = ("08", "57P", "25P03", "25P04")
# MySQL's codes for a missing privilege, a lock timeout, a deadlock and a query timeout.
_MYSQL_STILL_CONNECTED: Final = frozenset((1142, 1205, 1213, 3024))
# A transaction id alone would count SELECT FOR UPDATE, and the lock alone an UPDATE that matched no row.
_AGE_OF_WRITES: Final = """SELECT extract(epoch FROM clock_timestamp() - now())
    WHERE txid_current_if_assigned() IS NOT NULL AND EXISTS (
        SELECT FROM pg_locks JOIN pg_class ON pg_class.oid = relation
        WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relkind = 'r' AND relpersistence <> 't'
        AND relnamespace <> 'pg_catalog'::regnamespace)"""
_SQLITE_BUSY: Final = 5


class Database(ABC):
    """Wraps a database connection that the application passed as ``connection=``.

    Attributes:
        is_async: True for an asyncio connection.
        identity: the Django database alias, or the connection of SQLAlchemy or a driver. The check for uncommitted
            writes uses it to ignore the transaction that tenure itself has opened.
        bound_to: the SQLAlchemy ``Connection`` that a session is bound to, if any.
    """

    dialect: Dialect
    is_async = False
    identity: object = None
    bound_to: Any = None

    @abstractmethod
    async def execute(self, sql: str, *values: object) -> Rows:
        """Execute one SQL statement that uses ``?`` placeholders, and return its rows."""

    @abstractmethod
    async def in_transaction(self) -> bool: ...
    @abstractmethod
    async def _begin(self) -> None: ...
    @abstractmethod
    async def _end(self, error: BaseException | None) -> None:
        """Commit, or roll back if ``error`` is set. The transaction must end even if the commit raises."""

    async def flush(self) -> None:
        """Flush any pending ORM changes to the database."""
        return

    async def age_of_writes(self) -> float | None:
        """Return the age of a driver's open transaction in seconds, or None if it has not written.

        The age is 0 if it is unknown.
        """
        if self.dialect != "postgresql":
            return None
        # An error, as from a server that only resembles PostgreSQL, must not abort the application's transaction.
        await self.execute("SAVEPOINT tenure_check")
        try:
            rows = await self.execute(_AGE_OF_WRITES)
        except Exception:
            await self.execute("ROLLBACK TO SAVEPOINT tenure_check")
            rows = []
        await self.execute("RELEASE SAVEPOINT tenure_check")
        return float(rows[0][0]) if rows else None

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        await self._begin()
        try:
            yield
        except GeneratorExit:
            # A coroutine that is being closed must not await.
            raise
        except BaseException as error:
            # The rollback fails if the connection is broken, in which case the server rolls back automatically.
            with contextlib.suppress(Exception):
                await self._end(error)
            raise
        await self._end(None)


def database_of(connection: Any, *, blocks: bool) -> Database:
    """Wrap a connection in the matching adapter, or raise UsageError if it is not supported.

    If ``blocks`` is true, the caller cannot await, so asyncio connections are rejected.
    """
    packages = {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}
    database: Database
    if "django" in packages and hasattr(connection, "in_atomic_block"):
        database = DjangoDatabase(connection.alias, _dialect(connection.vendor), is_async=not blocks)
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
            f"connection= does not accept an object of type {type(connection).__name__}",
            "pass a psycopg, asyncpg, sqlite3, aiosqlite, PyMySQL or Django connection, "
            "or a SQLAlchemy Connection or Session",
        )
    if blocks and database.is_async:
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
    """Return the PostgreSQL SQLSTATE or MySQL error codes of an exception, even if Django or SQLAlchemy wrapped it."""
    found: set[object] = set()
    for each in _with_causes(error):
        found.update(getattr(each, name, None) for name in ("sqlstate", "pgcode"))
        found.update(code for code in each.args[:1] if type(code) is int)
    return found


def may_have_disconnected(database: Database, error: BaseException) -> bool:
    """Return False if a driver's error is known to have left the connection open, as a lock timeout does."""
    codes = error_codes(error)
    if database.dialect == "postgresql":
        return not any(isinstance(code, str) and not code.startswith(_POSTGRESQL_DISCONNECTED) for code in codes)
    return database.dialect == "mysql" and not codes & _MYSQL_STILL_CONNECTED


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(4):
        if error is not None:
            yield error
            error = error.__cause__


def _numbered(sql: str, prefix: str) -> str:
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"{prefix}{next(numbers)}", sql)


class _DbApi(Database):
    """Adapter for PEP 249 (DB-API) drivers and their asyncio equivalents."""

    _placeholder = "%s"
    _begin_sql = "BEGIN"

    def __init__(self, connection: Any) -> None:
        self._connection = self.identity = connection
        self.is_async = hasattr(connection, "__aenter__")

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
        # Use SQL statements, because some drivers ignore commit() and rollback() in autocommit mode.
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

    async def age_of_writes(self) -> float | None:
        # A database without a file is the attempt's scratch space.
        if not self._connection.total_changes or not any(row[2] for row in await self.execute("PRAGMA database_list")):
            return None
        # Those changes may be from earlier transactions. Python does not expose whether this one has written, but
        # SQLite refuses to begin a backup then.
        statuses = []

        def stop(status: int, *_: int) -> None:
            statuses.append(status)
            raise InterruptedError

        target = sys.modules["sqlite3"].connect(":memory:", check_same_thread=False)
        with contextlib.closing(target), contextlib.suppress(InterruptedError):
            await settled(self._connection.backup(target, pages=1, progress=stop))
        return 0.0 if statuses == [_SQLITE_BUSY] else None


class _PyMySql(_DbApi):
    dialect = "mysql"

    async def in_transaction(self) -> bool:
        return bool(self._connection.server_status & _MYSQL_IN_TRANSACTION)


class _Psycopg2(_DbApi):
    dialect = "postgresql"

    async def in_transaction(self) -> bool:
        return self._connection.info.transaction_status in _PQ_IN_TRANSACTION

    async def age_of_writes(self) -> float | None:
        # A query would wait for a COPY or a stream that the job has not finished.
        is_idle = self._connection.info.transaction_status == _PQ_IDLE_IN_TRANSACTION
        return await super().age_of_writes() if is_idle else None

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
    """Adapter for psycopg 3. It uses ``connection.transaction()``, which applies the configured isolation level."""

    async def _begin(self) -> None:
        self._block = self._connection.transaction()
        await settled(self._block.__aenter__() if self.is_async else self._block.__enter__())

    async def _end(self, error: BaseException | None) -> None:
        leave = self._block.__aexit__ if self.is_async else self._block.__exit__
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
    is_async = True

    def __init__(self, connection: Any) -> None:
        self._connection = self.identity = connection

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
    """Return whether a SQLAlchemy ``Connection`` is in autocommit mode. Its ``in_transaction()`` does not show this."""
    driver = connection.connection.dbapi_connection
    return getattr(driver, "autocommit", None) is True or bool(connection._is_autocommit_isolation())


def _reject_commit(session: Any) -> None:
    """Stop a step from committing its session, which would save its writes without recording the step as done."""
    if not session.in_nested_transaction():
        raise NonRetryableError(
            "a step with connection= must not commit or roll back by itself. Nothing was committed: replace "
            "session.commit() with session.flush(), and retry the run"
        )


@functools.cache
def _sample_write() -> Any:
    """Return a statement that makes a session choose its primary engine if it routes reads and writes separately.

    It is an UPDATE, because the routing example in SQLAlchemy's documentation does not check for INSERT.
    """
    sqlalchemy = sys.modules["sqlalchemy"]
    return sqlalchemy.Table("tenure_steps", sqlalchemy.MetaData()).update()


class _SqlAlchemy(Database):
    """Adapter for a SQLAlchemy ``Connection`` or ``Session``, blocking or asyncio."""

    def __init__(self, given: Any) -> None:
        self._given = given
        self.is_async = hasattr(given, "run_sync")
        self._is_session = hasattr(given, "get_bind")
        try:
            bind = given.get_bind() if self._is_session else given
        except sys.modules["sqlalchemy"].exc.UnboundExecutionError:
            raise UsageError(
                "connection= needs a session that is bound to one database, but this session has no default engine",
                "create it with Session(engine), and write only to that database",
            ) from None
        self.dialect = _dialect(bind.dialect.name)
        self.bound_to = bind if self._is_session and hasattr(bind, "in_transaction") else None

    async def _call(self, function: Callable[[Any], T]) -> T:
        result: T = await self._given.run_sync(function) if self.is_async else function(self._given)
        return result

    def _connection(self, target: Any) -> Any:
        return target.connection(bind_arguments={"clause": _sample_write()}) if self._is_session else target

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
                self.identity = self._connection(target)
                if autocommits(self.identity):
                    raise NonRetryableError(
                        "a step's connection= is in AUTOCOMMIT mode: pass a connection with another isolation level"
                    )
            except BaseException:
                target.rollback()
                raise
            if self._is_session:
                sys.modules["sqlalchemy"].event.listen(target, "before_commit", _reject_commit)

        await self._call(begin)

    async def _end(self, error: BaseException | None) -> None:
        def end(target: Any) -> None:
            try:
                if self._is_session:
                    sys.modules["sqlalchemy"].event.remove(target, "before_commit", _reject_commit)
                if error is None:
                    target.commit()
            finally:
                target.rollback()

        await self._call(end)


def is_open(connection: Any) -> bool:
    """Return whether a Django connection is in a transaction, ignoring the one that ``TestCase`` wraps tests in."""
    if connection.in_atomic_block:
        return is_in_atomic(connection)
    return connection.connection is not None and not connection.autocommit


def is_in_test_case(connection: Any) -> bool:
    return any(block._from_testcase for block in connection.atomic_blocks)


class DjangoDatabase(Database):
    def __init__(self, alias: str, dialect: Dialect, *, is_async: bool) -> None:
        self.identity = self.alias = alias
        self.dialect = dialect
        self.is_async = is_async

    async def call(self, function: Callable[[Any], T]) -> T:
        """Call ``function`` with the Django connection of the current thread or task."""
        connections = sys.modules["django.db"].connections
        return await on_django_thread(lambda: function(connections[self.identity]), is_async=self.is_async)

    async def execute(self, sql: str, *values: object) -> Rows:
        def execute(connection: Any) -> Rows:
            with connection.cursor() as cursor:
                cursor.execute(sql.replace("?", "%s"), values or None)
                return list(cursor.fetchall()) if cursor.description else []

        return await self.call(execute)

    async def in_transaction(self) -> bool:
        return await self.call(is_open)

    async def _begin(self) -> None:
        if self.is_async and not has_own_django_thread():
            raise NonRetryableError(
                "this asyncio job shares Django's connection with other tasks: "
                "declare it with tenure.integrations.django.job"
            )
        self._block = import_module("django.db.transaction").atomic(using=self.identity)
        await self.call(lambda _: self._block.__enter__())

    async def _end(self, error: BaseException | None) -> None:
        await self.call(lambda _: self._block.__exit__(*_exception_info(error)))
