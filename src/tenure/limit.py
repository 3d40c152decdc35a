"""At most so many at once, over all processes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import AsyncContextDecorator, ContextDecorator
from typing import Any, Generic, TypeVar

from tenure._callables import check_async, check_sync
from tenure._elector_base import AnyCoordinator
from tenure.aio_elector import AsyncLeaderGroupElector, AsyncLeading
from tenure.cluster.client import AsyncLease, Lease
from tenure.elector import LeaderGroupElector, Leading
from tenure.options import ElectionOptions

B = TypeVar("B")
F = TypeVar("F", bound=Callable[..., Any])


def _options(at_most: int, wait_time: float) -> ElectionOptions:
    return ElectionOptions(max_leaders=at_most, wait_time=wait_time, lease_time=10.0, auto_extend=True)


class _Places(Generic[B]):
    """The places that were taken, and by which thread or task."""

    def __init__(self) -> None:
        self._taken: list[tuple[object, B]] = []
        self._change = threading.RLock()

    def add(self, who: object, place: B) -> None:
        with self._change:
            self._taken.append((who, place))

    def take(self, who: object) -> B:
        """The newest place of ``who``, or else any. FastAPI leaves a dependency's ``with`` on another thread than it entered."""
        with self._change:
            own = [index for index, (owner, _) in enumerate(self._taken) if owner == who]
            return self._taken.pop(own[-1] if own else -1)[1]


class Limit(ContextDecorator):
    """Let at most ``at_most`` callers in at once, over all processes: ``with limit:`` or ``@limit``. One object serves many threads.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``.
        name: what is limited, such as ``api/stripe``. All callers with one name should give the same number; the smallest one counts.
        at_most: 1 to 1,024.
        wait_time: seconds to wait for a place, 30 by default.

    Raises:
        NotLeaderError: on entry, if no place was free in time.
        LeaseLostError: on exit, if the place was lost meanwhile.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     limit = tenure.recipes.Limit(coordinator, "api/stripe", 5)
    ...     with limit:
    ...         print("one of five")
    one of five
    """

    def __init__(self, coordinator: AnyCoordinator, name: str, at_most: int, *, wait_time: float = 30.0) -> None:
        self._elector = LeaderGroupElector(coordinator, _options(at_most, wait_time))
        self._name = name
        self._places: _Places[Leading[Lease]] = _Places()

    def __call__(self, function: F) -> F:
        """Raises UsageError for a coroutine function, which would run after the place was given back. Use ``AsyncLimit`` for it."""
        check_sync(function)
        return super().__call__(function)

    def __enter__(self) -> Lease:
        body: Leading[Lease] = self._elector.leading(self._name)
        lease = body.__enter__()
        self._places.add(threading.get_ident(), body)
        return lease

    def __exit__(self, *raised: object) -> bool | None:
        return self._places.take(threading.get_ident()).__exit__(*raised)  # type: ignore[arg-type, func-returns-value]


class AsyncLimit(AsyncContextDecorator):
    """``Limit`` for tasks: ``async with limit:``, or ``@limit`` above a coroutine function."""

    def __init__(self, coordinator: AnyCoordinator, name: str, at_most: int, *, wait_time: float = 30.0) -> None:
        self._elector = AsyncLeaderGroupElector(coordinator, _options(at_most, wait_time))
        self._name = name
        self._places: _Places[AsyncLeading[AsyncLease]] = _Places()

    def __call__(self, function: F) -> F:
        """Raises UsageError for a plain function. Use ``Limit`` for it."""
        check_async(function)
        return super().__call__(function)

    async def __aenter__(self) -> AsyncLease:
        body = self._elector.leading(self._name)
        lease = await body.__aenter__()
        self._places.add(asyncio.current_task(), body)
        return lease

    async def __aexit__(self, *raised: object) -> bool | None:
        return await self._places.take(asyncio.current_task()).__aexit__(*raised)  # type: ignore[arg-type, func-returns-value]
