"""Application-side transaction code for each database library that ``connection=`` supports."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar
from uuid import uuid4

import pytest

import tenure
from tenure.runtime.steps import without_loop

T = TypeVar("T")

POSTGRESQL = [
    "psycopg",
    "psycopg-autocommit",
    "psycopg2",
    "psycopg2-autocommit",
    "connection+psycopg",
    "session+psycopg2",
    "scoped+psycopg",
    "async-psycopg",
    "async-asyncpg",
    "async-connection+psycopg",
    "async-session+asyncpg",
]
SQLITE = ["sqlite", "session+sqlite", "async-aiosqlite", "async-session+aiosqlite"]


async def awaited(value: Any) -> Any:
    return await value if isinstance(value, Awaitable) else value


class Shop:
    """A test database with an empty ``credits`` table, in its own PostgreSQL schema or SQLite file."""

    def __init__(self, kind: str, postgres: Callable[[], str], folder: Path) -> None:
        self.awaits, self._kind = kind.startswith("async-"), kind.removeprefix("async-")
        if "+" in kind:
            # As in an application, the import precedes the job's first call.
            pytest.importorskip("sqlalchemy.orm")
        self._path = None if kind not in SQLITE else str(folder / "shop.db")
        self.steps_table = "tenure_steps" if self._path else "tenure.tenure_steps"
        if self._path is None:
            self._server, self._schema = postgres(), f"s{uuid4().hex}"
            self.url = f"{self._server}&options=-csearch_path%3D{self._schema}"
            self.query(f"CREATE SCHEMA {self._schema}")
        self.query("CREATE TABLE credits (name text)")

    def close(self) -> None:
        if self._path is None:
            self.query(f"DROP SCHEMA IF EXISTS {self._schema}, tenure CASCADE")

    def query(self, sql: str) -> list[Any]:
        """Execute a statement on a separate connection, and return the first column of its result."""
        if self._path is None:
            connection = pytest.importorskip("psycopg").connect(self.url, autocommit=True)
        else:
            connection = sqlite3.connect(self._path, isolation_level=None)
        with contextlib.closing(connection):
            cursor = connection.execute(sql)
            return [row[0] for row in cursor.fetchall()] if cursor.description else []

    @property
    def credits(self) -> list[str]:
        return sorted(self.query("SELECT name FROM credits"))

    def do(self, steps: Coroutine[Any, Any, T]) -> T:
        return asyncio.run(steps) if self.awaits else without_loop(steps)

    def job(self, coordinator: tenure.Coordinator, function: Callable[..., Any], **options: Any) -> Any:
        """Define a job from ``async def function(run, db)``, blocking or async to match the connection."""

        async def call(run: Any, *_: object) -> None:
            async with self.connect() as db:
                await function(run, db)

        if self.awaits:
            return tenure.aio.job(coordinator, "job", **options)(call)
        return tenure.job(coordinator, "job", **options)(lambda *args: without_loop(call(*args)))

    async def step(self, run: Any, do: Callable[[], Any], name: str = "credit", **options: Any) -> Any:
        return await awaited(run.step(name, lambda key: do() if self.awaits else without_loop(do()), **options))

    async def execute(self, db: Any, sql: str) -> None:
        if "+" in self._kind:
            await awaited(db.execute(pytest.importorskip("sqlalchemy").text(sql)))
        elif self._kind.startswith("psycopg2"):
            db.cursor().execute(sql)
        else:
            await awaited(db.execute(sql))

    async def credit(self, db: Any, name: str = "ada") -> str:
        await self.execute(db, f"INSERT INTO credits VALUES ('{name}')")
        return name

    async def begin(self, db: Any) -> None:
        explicit = self._kind in ("asyncpg", "sqlite", "aiosqlite") or self._kind.endswith("autocommit")
        await self.execute(db, "BEGIN" if explicit else "SELECT 1")

    async def end(self, db: Any, method: str) -> None:
        """End the transaction. ``method`` is ``"commit"`` or ``"rollback"``."""
        explicit = self._kind == "asyncpg" or self._kind.endswith("autocommit")
        await (self.execute(db, method) if explicit else awaited(getattr(db, method)()))

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[Any]:
        form, _, driver = self._kind.rpartition("+")
        if not form:
            db = await awaited(self._driver_connection(driver))
        else:
            sqlalchemy, orm = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
            aio = pytest.importorskip("sqlalchemy.ext.asyncio")
            create = aio.create_async_engine if self.awaits else sqlalchemy.create_engine
            if self._path is not None:
                url = f"sqlite{'+aiosqlite' * self.awaits}:///{self._path}"
                engine = create(url, poolclass=sqlalchemy.NullPool)
            else:
                creator = {"async_creator" if self.awaits else "creator": lambda: self._driver_connection(driver)}
                engine = create(f"postgresql+{driver}://", poolclass=sqlalchemy.NullPool, **creator)
            if form == "connection":
                db = await awaited(engine.connect())
            elif form == "scoped":
                db = orm.scoped_session(orm.sessionmaker(engine))
            else:
                db = (aio.AsyncSession if self.awaits else orm.Session)(engine)
        try:
            yield db
        finally:
            await awaited(db.close())

    def _driver_connection(self, driver: str) -> Any:
        module = pytest.importorskip(
            driver.removesuffix("-autocommit").replace("sqlite", "sqlite3", driver == "sqlite")
        )
        if self._path is not None:
            return module.connect(self._path)
        if driver == "asyncpg":
            return module.connect(self._server, server_settings={"search_path": self._schema})
        if self.awaits:
            return module.AsyncConnection.connect(self.url)
        connection = module.connect(self.url)
        if driver == "psycopg-autocommit":
            connection.row_factory = pytest.importorskip("psycopg.rows").dict_row
        connection.autocommit = driver.endswith("autocommit")
        return connection
