"""Concurrency limits and rate limits across processes."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar, cast

from tenure.core import arguments
from tenure.core.arguments import Seconds
from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import LEASE_MAX_MS, RENEWED_LEASE_S
from tenure.electors.base import AnyCoordinator
from tenure.electors.blocking import LeaderGroupElector, Leading
from tenure.electors.callables import check_async, check_sync
from tenure.electors.options import ElectionOptions
from tenure.electors.tasks import AsyncLeaderGroupElector, AsyncLeading

B = TypeVar("B")
F = TypeVar("F", bound=Callable[..., Any])
E = TypeVar("E", LeaderGroupElector, AsyncLeaderGroupElector)

WAIT_S: Final = 30.0
# A store keeps all slots of a name in one document, and a rate limit occupies them all.
STORE_RATE_MAX: Final = 256


class _Electors(Generic[E]):
    """A rate limit releases each lease immediately, and ``min_lease_time`` keeps its slot occupied for the rest of the period."""

    def __init__(
        self, kind: type[E], coordinator: AnyCoordinator, at_most: int, per: Seconds | None, wait_time: Seconds | None
    ) -> None:
        period = 0.0 if per is None else arguments.duration_ms(per, "per", 1, LEASE_MAX_MS) / 1000
        options = ElectionOptions(
            max_leaders=at_most,
            wait_time=WAIT_S + period if wait_time is None else wait_time,
            lease_time=max(RENEWED_LEASE_S, period),
            auto_extend=per is None,
        )
        self.limits_rate, self._coordinator = per is not None, coordinator
        self._too_large_for_a_store = per is not None and at_most > STORE_RATE_MAX
        self._plain: E = kind(coordinator, options)
        self._paced: E = kind(coordinator, replace(options, min_lease_time=period))

    def current(self) -> E:
        if self._too_large_for_a_store and not self._coordinator.promises.raft_group:
            raise UsageError(
                f"on a store, a Limit with per= admits at most {STORE_RATE_MAX} callers in each period",
                "choose a shorter period, such as at_most=100, per=360 for 1,000 an hour",
            )
        return self._paced if self.limits_rate and not self._coordinator._backend.skips_rate_limits else self._plain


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
    """Limit concurrency or a rate across all processes: ``with limit:`` or ``@limit``. One object serves many threads.

    Without ``per``, at most ``at_most`` callers are inside concurrently. With ``per``, at most ``at_most`` enter within any period of
    that length, however long they stay. The block then holds no lease, and the one that ``with`` returns is already released.

    Enter and leave in one ``with`` statement or exit stack. Otherwise a place stays taken until no block of this object is open.
    Under a time limit that raises from a signal handler, prefer ``@limit``: ``with limit:`` keeps its place if the exception arrives
    just before the first instruction of ``__exit__``.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``.
        name: what is limited, such as ``api/stripe``. All callers with one name should pass the same numbers.
        at_most: 1 to 1,024. With ``per`` on a store, up to 256.
        per: seconds or a ``timedelta``, up to 7 days. Each entry costs two requests, so this suits tens of calls per second.
        wait_time: how long to wait for a place. The default is 30 seconds plus ``per``.

    Raises:
        NotLeaderError: on entry, if no place was free in time.
        LeaseLostError: on exit, if the place was lost meanwhile. With ``per``, that can only happen on entry.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     limit = tenure.recipes.Limit(coordinator, "api/stripe", 5)
    ...     with limit:
    ...         print("one of five")
    one of five
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        name: str,
        at_most: int,
        *,
        per: Seconds | None = None,
        wait_time: Seconds | None = None,
    ) -> None:
        self._electors = _Electors(LeaderGroupElector, coordinator, at_most, per, wait_time)
        self._name = name
        self._places: _Places[Leading[Lease]] = _Places()

    def __call__(self, function: F) -> F:
        """Raises UsageError for a coroutine function, which would run after the place was given back. Use ``AsyncLimit`` for it."""
        check_sync(function)

        @functools.wraps(function)
        def limited(*args: Any, **kwargs: Any) -> Any:
            with self if self._electors.limits_rate else self._electors.current().leading(self._name):
                return function(*args, **kwargs)

        return cast(F, limited)

    def __enter__(self) -> Lease:
        body: Leading[Lease] = self._electors.current().leading(self._name)
        if self._electors.limits_rate:
            with body as lease:
                return lease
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

    def __init__(
        self,
        coordinator: AnyCoordinator,
        name: str,
        at_most: int,
        *,
        per: Seconds | None = None,
        wait_time: Seconds | None = None,
    ) -> None:
        self._electors = _Electors(AsyncLeaderGroupElector, coordinator, at_most, per, wait_time)
        self._name = name
        self._places: _Places[AsyncLeading[AsyncLease]] = _Places()

    def __call__(self, function: F) -> F:
        """Raises UsageError for a plain function. Use ``Limit`` for it."""
        check_async(function)

        @functools.wraps(function)
        async def limited(*args: Any, **kwargs: Any) -> Any:
            body = self._electors.current().leading(self._name)
            try:
                async with self if self._electors.limits_rate else body:
                    return await function(*args, **kwargs)
            except BaseException:
                # A signal handler may have raised at the first instruction of ``__aexit__``.
                body._abort()
                raise

        return cast(F, limited)

    async def __aenter__(self) -> AsyncLease:
        body = self._electors.current().leading(self._name)
        try:
            if self._electors.limits_rate:
                async with body as lease:
                    return lease
            lease = await body.__aenter__()
            self._places.add(_owner(), body)
            return lease
        except BaseException:
            # A signal handler may have raised after the grant.
            self._places.discard(body)
            body._abort()
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        ended: list[list[AsyncLeading[AsyncLease]]] = []
        try:
            self._places.take(_owner(), ended)
            async with AsyncExitStack() as ending:
                for place in ended[0]:
                    ending.push_async_callback(place.__aexit__, kind, error, trace)
        except BaseException:
            # A signal handler may have raised.
            if not ended:
                self._places.take(_owner(), ended)
            for place in ended[0]:
                place._abort()
            raise
