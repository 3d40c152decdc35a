"""Fixtures and helpers for jobs that use the application's transaction."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs.storage import JobStorage
from tenure.jobs.transactions import outbox
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import QUICK
from tests.jobs.support_transactions import Shop
from tests.support.postgres import running_postgres

PATIENCE_S = 60.0


def kinds(*names: str) -> pytest.MarkDecorator:
    """The quick tier only runs a test with Python's own SQLite driver."""
    marked = [pytest.param(name, marks=[] if name == "sqlite" else [pytest.mark.full]) for name in names]
    return pytest.mark.parametrize("kind", marked)


@pytest.fixture(scope="module")
def server() -> Iterator[Callable[[], str]]:
    """Provide a function that returns a PostgreSQL server's address, and starts the server on first use."""
    with contextlib.ExitStack() as stack:
        started: list[str] = []

        def address() -> str:
            started[:] = started or [stack.enter_context(running_postgres())]
            return started[0]

        yield address


@pytest.fixture
def kind() -> str:
    return "psycopg"


@pytest.fixture
def shop(kind: str, server: Callable[[], str], tmp_path: Path) -> Iterator[Shop]:
    with contextlib.closing(Shop(kind, server, tmp_path)) as opened:
        yield opened


@pytest.fixture
def fake() -> Iterator[FakeCoordinator]:
    with FakeCoordinator() as coordinator:
        yield coordinator


@pytest.fixture
def store(shop: Shop) -> Iterator[tenure.Coordinator]:
    """Provide a coordinator that uses the application's database as its store."""
    with tenure.connect(f"{shop.url}&grace=0", timeout=PATIENCE_S) as coordinator:
        yield coordinator


def crediting(shop: Shop, coordinator: tenure.Coordinator, results: list[Any] | None = None, **options: Any) -> Any:
    async def function(run: Any, db: Any) -> None:
        result = await shop.step(run, lambda: shop.credit(db, run.id), connection=db)
        (results if results is not None else []).append(result)

    return shop.job(coordinator, function, **QUICK | options)


def move(store: tenure.Coordinator) -> None:
    without_loop(outbox.OutboxMover(JobStorage(store)).drain())
