"""Asyncio electors, which run the action in a child task of the caller."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Generic, Literal, ParamSpec, TypeVar, cast, overload

from tenure.core.api.interrupts import if_never_exited
from tenure.core.api.lease import AsyncLease, lost_during_work
from tenure.core.values import LeaderGroupState, LeaderState
from tenure.electors import context
from tenure.electors.callables import check_async, not_awaitable
from tenure.electors.results import RunResult
from tenure.electors.runs.base import ElectorBase, GroupBase
from tenure.electors.runs.cancellation import CancelOnLoss
from tenure.electors.runs.lead import find_holder, lead, release_and_wait
from tenure.electors.runs.run import ElectorRun, not_granted
from tenure.runtime.errors import UsageError

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound="AsyncLease | None")


class AsyncState(ElectorBase):
    """Adds the asyncio ``state`` method to an elector."""

    async def state(self, name: str, *, consistent: bool = False) -> LeaderState:
        """Return a snapshot of who holds ``name``. See ``LeaderElector.state``."""
        return replace(await self._aio.state(self._full_name(name), consistent=consistent), name=name)


class AsyncLeaderElector(AsyncState):
    """Runs a coroutine function, but only if this process acquires the lease.

    An elector can be shared between tasks and event loops. It is not reentrant: a nested call for the same name
    competes with the outer one. The action runs in a child task, so it sees your context variables, but its changes to
    them are not visible to you.

    The arguments are those of ``LeaderElector``. ``on_lost`` defaults to ``"cancel"``, which cancels the action if the
    lease is lost.

    >>> import asyncio, tenure
    >>> async def reindex() -> str:
    ...     return "done"
    >>> async def main() -> str | None:
    ...     async with tenure.aio.local() as coordinator:
    ...         return await tenure.aio.LeaderElector(coordinator).run_if_leader("reindex", reindex)
    >>> asyncio.run(main())
    'done'
    """

    _cancellable = True

    async def run_if_leader(
        self, name: str, action: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """Acquire the lease on ``name``, await ``action(*args, **kwargs)``, and release the lease.

        The action can be a coroutine function, or any other callable that returns an awaitable, such as a lambda. The
        return value and errors are those of ``LeaderElector.run_if_leader``.

        Cancelling this call cancels the action, waits for it to finish, releases the lease, and raises
        ``CancelledError``, even if the action swallowed the cancellation or had just finished.
        """
        return (await self._run(name, action, args, kwargs)).value()

    async def run_if_leader_result(
        self, name: str, action: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> RunResult[T]:
        """Like ``run_if_leader``, but return a result object. See ``LeaderElector.run_if_leader_result``."""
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
        """Hold the lease on ``name`` during a block: ``async with elector.leading("job") as lease:``.

        The arguments and errors are those of ``LeaderElector.leading``. If the lease is lost, the task is cancelled at
        its next ``await`` and the block raises ``LeaseLostError``, much as ``asyncio.timeout`` raises ``TimeoutError``.
        With ``on_lost="signal"``, the task is not cancelled and only ``lease.lost`` is set. On Python 3.10, an outside
        cancellation in the same loop iteration cannot be distinguished from this one.
        """
        return AsyncLeading(self, name, optional)

    async def _acquire(self, run: ElectorRun[Any]) -> AsyncLease | None:
        return await self._aio.acquire(run.name, **self._request(run))

    async def _after_run(self, run: ElectorRun[Any]) -> None:
        """Called when a run is over, and its lease has been released."""

    async def _run(
        self, name: str, action: Callable[..., Awaitable[T]], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> ElectorRun[T]:
        check_async(action)
        run: ElectorRun[T] = self._new_run(name)

        async def work(run: ElectorRun[T], lease: AsyncLease) -> None:
            # If the child task is cancelled before it first runs, the action is never called.
            if run.may_begin():
                awaitable = action(*args, **kwargs)
                if inspect.isawaitable(awaitable):
                    run.completed(await awaitable)
                else:
                    run.result_error = not_awaitable(action, awaitable)

        await lead(run, self._acquire, work, cancels=self._cancels)
        await self._after_run(run)
        return run


class AsyncLeaderGroupElector(GroupBase, AsyncLeaderElector):
    """A ``tenure.aio.LeaderElector`` for several concurrent leaders, with ``group_state``. It requires options."""

    async def group_state(self, name: str, *, consistent: bool = False) -> LeaderGroupState:
        """Return a snapshot of the current leaders of ``name``. See ``LeaderGroupElector.group_state``."""
        return self._as_configured(name, await self._aio.group_state(self._full_name(name), consistent=consistent))


class AsyncLeading(Generic[L]):
    """The single-use context manager that ``tenure.aio.LeaderElector.leading`` returns."""

    def __init__(self, elector: AsyncLeaderElector, name: str, optional: bool) -> None:
        self._elector = elector
        self._optional = optional
        self._run: ElectorRun[None] = elector._new_run(name)
        self._is_entered = False
        self._lease: AsyncLease | None = None
        self._cancel_on_loss: CancelOnLoss | None = None

    async def __aenter__(self) -> L:
        run = self._run
        if self._is_entered:
            raise UsageError(f"leading({run.name!r}) was entered twice", "call leading(name) for each with block")
        self._is_entered = True
        try:
            lease = self._lease = await self._elector._acquire(run)
            run.answered(lease)
            if lease is None:
                if not self._optional:
                    raise not_granted(run.name)
                return cast(L, None)
            if not run.may_begin():
                raise lost_during_work(lease)
            context.push(lease)
            if self._elector._cancels:
                self._cancel_on_loss = CancelOnLoss(lease)
            self._cancel_finalizer = if_never_exited(self, run.name, run.abandon)
            return cast(L, lease)
        except BaseException as error:
            run.acquire_failed(error)
            run.abandon()
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        run = self._run
        if self._lease is None:
            return
        try:
            self._cancel_finalizer()
            run.block_ended(error)
            if self._cancel_on_loss is not None:
                run.cancelled_on_loss = self._cancel_on_loss.end_block(error)
            if isinstance(error, GeneratorExit):
                # A coroutine that is being closed must not await.
                run.abandon()
                return
            context.remove(self._lease)
            await release_and_wait(run, self._lease)
        except BaseException:
            run.abandon()
            raise
        await self._elector._after_run(run)
        if error is None or run.cancelled_on_loss or run.interruption is not None:
            # This raises the caller's cancellation, or LeaseLostError.
            run.value()
        run.forget_errors()
