"""Tests for which callables the electors accept as actions."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tenure.electors.callables import check_async, check_returned, check_sync, not_a_future, not_awaitable
from tenure.runtime.errors import UsageError


def plain(value: int = 0) -> int:
    return value


async def coroutine(value: int = 0) -> int:
    return value


def generator() -> Iterator[int]:
    yield 1


async def async_generator() -> AsyncIterator[int]:
    yield 1


@functools.wraps(coroutine)
def wrapper(*args: Any) -> Any:
    return coroutine(*args)


@functools.wraps(coroutine)
def runner(*args: Any) -> int:
    return asyncio.run(coroutine(*args))


@functools.wraps(plain)
async def adapter(*args: Any) -> int:
    return plain(*args)


class Object:
    def plain(self) -> int:
        return 0

    async def coroutine(self) -> int:
        return 0


class Plain:
    def __call__(self) -> int:
        return 0


class Coroutine:
    async def __call__(self) -> int:
        return 0


BOTH_REFUSE: list[Any] = [generator, async_generator, functools.partial(generator), None, "name", 7]
PLAIN: list[Callable[..., Any]] = [plain, functools.partial(plain, 1), Object().plain, Plain(), print, int, lambda: 1]
ASYNC: list[Callable[..., Any]] = [coroutine, functools.partial(coroutine, 1), Object().coroutine, Coroutine()]


@pytest.mark.parametrize("action", [*PLAIN, runner])
@pytest.mark.shows("D7")
def test_sync_elector_accepts_plain_callables(action: Callable[..., Any]) -> None:
    check_sync(action)


@pytest.mark.parametrize("action", [*ASYNC, *BOTH_REFUSE])
@pytest.mark.shows("D7")
def test_sync_elector_rejects_coroutines_generators_and_non_callables(action: Any) -> None:
    with pytest.raises(UsageError):
        check_sync(action)


@pytest.mark.parametrize("action", [*ASYNC, wrapper, adapter, lambda: coroutine(1), AsyncMock()])
@pytest.mark.shows("D7")
def test_async_elector_accepts_callables_returning_awaitables(action: Callable[..., Any]) -> None:
    check_async(action)


@pytest.mark.parametrize("action", [plain, functools.partial(plain, 1), Object().plain, *BOTH_REFUSE])
@pytest.mark.shows("D7")
def test_async_elector_rejects_plain_functions(action: Any) -> None:
    with pytest.raises(UsageError):
        check_async(action)


@pytest.mark.shows("D7")
def test_coroutine_object_is_rejected_as_action() -> None:
    for check in (check_sync, check_async):
        # The check closes the rejected coroutine, so Python does not warn that it was never awaited.
        with pytest.raises(UsageError, match="run_if_leader"):
            check(coroutine(1))  # type: ignore[arg-type]


@pytest.mark.parametrize("value", [None, 0, [], "text", plain])
@pytest.mark.shows("D7")
def test_ordinary_return_value_is_accepted(value: object) -> None:
    assert check_returned(plain, value) is None


@pytest.mark.shows("D7")
def test_returned_coroutine_generator_or_future_is_rejected_and_cleaned_up() -> None:
    made = coroutine(1)
    assert "tenure.aio.LeaderElector" in str(check_returned(plain, made))
    with pytest.raises(RuntimeError, match="cannot reuse already awaited"):
        made.send(None)
    lazy = generator()
    assert "generator" in str(check_returned(plain, lazy))
    assert list(lazy) == []
    assert "async generator" in str(check_returned(plain, async_generator()))
    future: concurrent.futures.Future[int] = concurrent.futures.Future()
    assert "future" in str(check_returned(plain, future))
    assert future.cancelled()


@pytest.mark.parametrize("error", [not_a_future, not_awaitable])
@pytest.mark.shows("D7")
def test_rejected_generator_is_closed(error: Callable[..., UsageError]) -> None:
    lazy = generator()
    assert "generator" in str(error(plain, lazy))
    assert list(lazy) == []


@pytest.mark.shows("D7")
def test_async_elector_cancels_returned_concurrent_future() -> None:
    future: concurrent.futures.Future[int] = concurrent.futures.Future()
    assert "expects an awaitable" in str(not_awaitable(plain, future))
    assert future.cancelled()


@pytest.mark.shows("D7")
def test_task_returned_by_plain_function_is_cancelled() -> None:
    async def main() -> bool:
        task = asyncio.ensure_future(asyncio.Event().wait())
        assert "future" in str(check_returned(plain, task))
        await asyncio.wait({task})
        return task.cancelled()

    assert asyncio.run(main())
