"""Asyncio electors: the action runs as a child task of its caller."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Generic, Literal, ParamSpec, TypeVar, cast, overload

from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease
from tenure.core.values import LeaderGroupState, LeaderState
from tenure.electors import context
from tenure.electors.base import ElectorBase, GroupBase
from tenure.electors.callables import check_async, not_awaitable
from tenure.electors.cancellation import BodyCancel, find_holder, give_back, give_back_soon, lead
from tenure.electors.results import RunResult
from tenure.electors.run import ElectorRun, not_granted

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound="AsyncLease | None")


class AsyncState(ElectorBase):
    """An elector with a ``state`` to await."""

    async def state(self, name: str, *, consistent: bool = False) -> LeaderState:
        """Show who leads ``name`` now. See ``LeaderElector.state``."""
        return replace(await self._aio.state(self._full_name(name), consistent=consistent), name=name)


class AsyncLeaderElector(AsyncState):
    """Run a coroutine function only where its name is granted.

    Tasks and event loops may share an elector. It is not reentrant: a nested call for the same name competes with the outer one. The
    action runs in a child task: it sees your context variables, and you do not see what it sets.

    The arguments are those of ``LeaderElector``. ``on_lost="cancel"`` is the default: if the lease is lost, the action is cancelled.

    >>> import asyncio, tenure
    >>> async def report() -> str:
    ...     return "done"
    >>> async def main() -> str | None:
    ...     async with tenure.aio.local() as coordinator:
    ...         return await tenure.aio.LeaderElector(coordinator).run_if_leader("nightly-report", report)
    >>> asyncio.run(main())
    'done'
    """

    _cancellable = True

    async def run_if_leader(
        self, name: str, action: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """Await ``action(*args, **kwargs)`` if you are granted ``name`` within ``wait_time``, and release the name afterwards.

        Cancelling this call cancels the action, waits for its end, releases the name, and raises ``CancelledError``. This also holds
        if the action swallows its cancellation, or has just ended.

        The action is a coroutine function, or any callable that returns an awaitable, such as a lambda. The returned value and the errors
        are those of ``LeaderElector.run_if_leader``.
        """
        return (await self._run(name, action, args, kwargs)).value()

    async def run_if_leader_result(
        self, name: str, action: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> RunResult[T]:
        """Do the same, and return how the run ended, as ``LeaderElector.run_if_leader_result`` does."""
        run = await self._run(name, action, args, kwargs)
        if run.lease is None:
            await find_holder(run, self._aio)
        return run.result()

    @overload
    def leading(self, name: str, *, optional: Literal[False] = False) -> AsyncLeading[AsyncLease]: ...
    @overload
    def leading(self, name: str, *, optional: bool) -> AsyncLeading[AsyncLease | None]: ...
    def leading(
        self, name: str, *, optional: bool = False
    ) -> AsyncLeading[AsyncLease] | AsyncLeading[AsyncLease | None]:
        """Lead ``name`` for the length of an ``async with`` block: ``async with elector.leading("job") as lease:``.

        Arguments and errors are those of ``LeaderElector.leading``. If the lease is lost, the task is cancelled at its next ``await`` in
        the block. The block ends in ``LeaseLostError``, as a timeout of ``asyncio.timeout`` ends in ``TimeoutError``. With
        ``on_lost="signal"`` only ``lease.lost`` is set. On Python 3.10, another cancellation in the same turn of the loop cannot be told
        from this one.
        """
        return AsyncLeading(self, name, optional)

    async def _acquire(self, full_name: str) -> AsyncLease | None:
        return await self._aio.acquire(full_name, **self._request())

    async def _run(
        self, name: str, action: Callable[..., Awaitable[T]], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> ElectorRun[T]:
        check_async(action)
        run: ElectorRun[T] = self._new_run(name)

        async def work(run: ElectorRun[T], lease: AsyncLease) -> None:
            # If the child task is cancelled before its first step, the action never begins.
            if run.may_begin():
                awaitable = action(*args, **kwargs)
                if inspect.isawaitable(awaitable):
                    run.completed(await awaitable)
                else:
                    run.refused = not_awaitable(action, awaitable)

        await lead(run, self._acquire, work, cancels=self._cancels)
        return run


class AsyncLeaderGroupElector(GroupBase, AsyncLeaderElector):
    """``AsyncLeaderElector`` with ``group_state``. Without options, ``max_leaders`` is 2."""

    async def group_state(self, name: str, *, consistent: bool = False) -> LeaderGroupState:
        """Show who leads the slots of ``name`` now. See ``LeaderGroupElector.group_state``."""
        return self._as_configured(name, await self._aio.group_state(self._full_name(name), consistent=consistent))


class AsyncLeading(Generic[L]):
    """The context manager that ``leading`` of an asyncio elector returns. Use it once."""

    def __init__(self, elector: AsyncLeaderElector, name: str, optional: bool) -> None:
        self._elector = elector
        self._optional = optional
        self._run: ElectorRun[None] = elector._new_run(name)
        self._entered = False
        self._lease: AsyncLease | None = None
        self._cancel: BodyCancel | None = None

    async def __aenter__(self) -> L:
        if self._entered:
            raise UsageError(f"leading({self._run.name!r}) was entered twice", "call leading(name) for each with block")
        self._entered = True
        cancel = BodyCancel(self._run) if self._elector._cancels else None
        try:
            lease = await self._elector._acquire(self._run.name)
        except BaseException as error:
            self._run.unanswered(error)
            raise
        if lease is None:
            self._run.skipped()
            if not self._optional:
                raise not_granted(self._run.name)
            return cast(L, None)
        self._lease, self._cancel = lease, cancel
        try:
            self._run.granted(lease)
            if not self._run.may_begin():
                await give_back(self._run, lease)
                self._run.value()
            context.push(lease)
            if cancel is not None:
                cancel.arm(lease)
            return cast(L, lease)
        except BaseException:
            self._abort()
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        lease, run = self._lease, self._run
        if lease is None:
            return
        try:
            if error is None:
                run.completed(None)
            else:
                run.failed(error)
            by_us = self._cancel is not None and self._cancel.ended(error)
            context.remove(lease)
            if isinstance(error, GeneratorExit):
                # A coroutine that is being closed must not await.
                give_back_soon(run, lease)
                return
            await give_back(run, lease)
        except BaseException:
            self._abort()
            raise
        if error is None or by_us or run.given_up is not None:
            run.value()

    def _abort(self) -> None:
        """Finish an entry or exit that has raised, for example because of a signal handler. Does nothing after a complete exit."""
        if self._cancel is not None:
            self._cancel.disarm()
        if self._lease is not None:
            context.remove(self._lease)
            give_back_soon(self._run, self._lease)
