"""At most so many at once, over all processes."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from typing import Any, Generic, TypeVar, cast

from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import RENEWED_LEASE_S
from tenure.electors.base import AnyCoordinator
from tenure.electors.blocking import LeaderGroupElector, Leading
from tenure.electors.callables import check_async, check_sync
from tenure.electors.options import ElectionOptions
from tenure.electors.tasks import AsyncLeaderGroupElector, AsyncLeading

B = TypeVar("B")
F = TypeVar("F", bound=Callable[..., Any])


def _options(at_most: int, wait_time: float) -> ElectionOptions:
    return ElectionOptions(max_leaders=at_most, wait_time=wait_time, lease_time=RENEWED_LEASE_S, auto_extend=True)


def _owner() -> object:
    """Return what enters and leaves a block: the frame of the ``with`` statement, or an exit stack.

    Each of them ends its blocks in reverse order. A thread or a task does not: its generators may take turns.
    """
    frame = sys._getframe(2)
    if frame.f_globals.get("__name__") == "contextlib" and isinstance(
        stack := frame.f_locals.get("self"), (ExitStack, AsyncExitStack)
    ):
        return stack
    return frame


class _Places(Generic[B]):
    """The places that were taken, and by whom."""

    def __init__(self) -> None:
        self._taken: list[tuple[object, B]] = []
        self._unclaimed = 0
        self._change = threading.RLock()

    def add(self, owner: object, place: B) -> None:
        with self._change:
            self._taken.append((owner, place))

    def discard(self, place: B) -> None:
        with self._change:
            self._taken = [each for each in self._taken if each[1] is not place]

    def take(self, owner: object, ended: list[list[B]]) -> None:
        """Append the list of places to end to ``ended``: the newest one of ``owner``.

        A caller that leaves from another function than it entered has none. Its place ends when no block is open any more. If a signal
        handler interrupts this method and ``ended`` is still empty, nothing has changed.
        """
        with self._change:
            taken = list(self._taken)
            own = [index for index, (each, _) in enumerate(taken) if each is owner]
            places = [taken.pop(own[-1])[1]] if own else []
            unclaimed = self._unclaimed + (not own)
            if unclaimed >= len(taken):
                places += [place for _, place in taken]
                taken, unclaimed = [], 0
            ended += [places]
            self._taken, self._unclaimed = taken, unclaimed


class Limit:
    """Let at most ``at_most`` callers in at once, over all processes: ``with limit:`` or ``@limit``. One object serves many threads.

    Enter and leave in one ``with`` statement or exit stack. Otherwise a place stays taken until no block of this object is open.
    Under a time limit that raises from a signal handler, prefer ``@limit``: ``with limit:`` keeps its place if the exception arrives
    just before the first instruction of ``__exit__``.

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

        @functools.wraps(function)
        def limited(*args: Any, **kwargs: Any) -> Any:
            with self._elector.leading(self._name):
                return function(*args, **kwargs)

        return cast(F, limited)

    def __enter__(self) -> Lease:
        body: Leading[Lease] = self._elector.leading(self._name)
        lease = body.__enter__()
        try:
            self._places.add(_owner(), body)
            return lease
        except BaseException:
            # A signal handler has raised. ``body`` releases its lease when it becomes unreachable.
            self._places.discard(body)
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        ended: list[list[Leading[Lease]]] = []
        try:
            self._places.take(_owner(), ended)
        finally:
            if not ended:
                # A signal handler has raised.
                self._places.take(_owner(), ended)
        with ExitStack() as ending:
            for place in ended[0]:
                ending.callback(place.__exit__, kind, error, trace)


class AsyncLimit:
    """``Limit`` for tasks: ``async with limit:``, or ``@limit`` above a coroutine function."""

    def __init__(self, coordinator: AnyCoordinator, name: str, at_most: int, *, wait_time: float = 30.0) -> None:
        self._elector = AsyncLeaderGroupElector(coordinator, _options(at_most, wait_time))
        self._name = name
        self._places: _Places[AsyncLeading[AsyncLease]] = _Places()

    def __call__(self, function: F) -> F:
        """Raises UsageError for a plain function. Use ``Limit`` for it."""
        check_async(function)

        @functools.wraps(function)
        async def limited(*args: Any, **kwargs: Any) -> Any:
            async with self._elector.leading(self._name):
                return await function(*args, **kwargs)

        return cast(F, limited)

    async def __aenter__(self) -> AsyncLease:
        body = self._elector.leading(self._name)
        lease = await body.__aenter__()
        try:
            self._places.add(_owner(), body)
            return lease
        except BaseException:
            # A signal handler has raised. ``body`` releases its lease when it becomes unreachable.
            self._places.discard(body)
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        ended: list[list[AsyncLeading[AsyncLease]]] = []
        try:
            self._places.take(_owner(), ended)
        finally:
            if not ended:
                # A signal handler has raised.
                self._places.take(_owner(), ended)
        async with AsyncExitStack() as ending:
            for place in ended[0]:
                ending.push_async_callback(place.__aexit__, kind, error, trace)
