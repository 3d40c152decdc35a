"""The wrappers that ``leader_only`` puts around plain functions and coroutine functions."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, Literal, get_args

from tenure.core import arguments
from tenure.electors import context
from tenure.electors.callables import check_async, check_decorable, check_returned, check_sync, not_awaitable
from tenure.electors.context import NoLease
from tenure.electors.decorators.call_names import CallName, NameSource
from tenure.electors.observers import RunReport
from tenure.electors.results import RanWithoutLease, Skipped
from tenure.electors.runs.tasks import AsyncLeaderElector
from tenure.runtime import logs
from tenure.runtime.errors import OUTAGE, CoordinationError, UsageError

logger = logs.Logger(__name__)

Function = Callable[..., Any]
FailureMode = Literal["raise", "skip", "run_anyway"]


class _DecoratedFunction:
    """The configuration of one decorated function: its elector, its lease name and its failure mode."""

    def __init__(self, elector: Any, name: NameSource, mode: FailureMode, result: bool, function: Function) -> None:
        self._elector = elector
        self.result = result
        # The elector validates each name before contacting the backend, so an invalid name is never mistaken for an
        # outage.
        self.name = CallName(name, function, arguments.name if callable(elector) else elector._full_name)
        self._mode = mode

    @property
    def elector(self) -> Any:
        return self._elector() if callable(self._elector) else self._elector

    def raises(self, outage: CoordinationError) -> bool:
        """Return whether the error should be raised rather than handled as an outage.

        ``"run_anyway"`` does not apply if the backend responded with an error or this process closed its coordinator,
        because in those cases another process may well hold the lease.
        """
        return self._mode == "raise" or (self._mode == "run_anyway" and (outage.answered or not outage.retryable))

    def run(self) -> Function:
        run: Function = self.elector.run_if_leader_result if self.result else self.elector.run_if_leader
        return run

    def handle_outage(self, name: str, outage: CoordinationError) -> NoLease | None:
        """Log an outage, and return a placeholder lease to run with, or None to skip the run."""
        full_name = self.elector._full_name(name)
        if self._mode == "skip":
            RunReport(self.elector._listeners, full_name).settled("on_skipped", reason="unavailable", error=outage)
            logger.warning(
                "run.skipped name=%s: the backend is unavailable, and failure_mode is skip: %s", full_name, outage
            )
            return None
        logger.warning(
            "run.without_lease name=%s: the backend is unavailable, and failure_mode lets it run without a lease: %s",
            full_name,
            outage,
        )
        return NoLease(full_name)

    @contextlib.contextmanager
    def report_without_lease(self, placeholder: NoLease) -> Iterator[None]:
        """Report a run without a lease to the listeners."""
        report = RunReport(self.elector._listeners, placeholder.name)
        report.settled("on_unled")
        error: BaseException | None = None
        try:
            yield
        except BaseException as caught:
            error = caught
            raise
        finally:
            report.ended_without_lease(error)

    def skipped(self) -> Any:
        return Skipped("unavailable") if self.result else None


def decorator(
    elector: Any, name: NameSource, failure_mode: FailureMode, result: bool
) -> Callable[[Function], Function]:
    """Validate the arguments of ``leader_only``, and return the decorator."""
    if failure_mode not in get_args(FailureMode):
        raise UsageError(f"failure_mode={failure_mode!r} is not valid", 'pass "raise", "skip" or "run_anyway"')
    if not isinstance(result, bool):
        raise UsageError(f"result must be a boolean, got {type(result).__name__}", "pass True or False")

    def decorate(function: Function) -> Function:
        is_async = (
            inspect.iscoroutinefunction(function) if callable(elector) else isinstance(elector, AsyncLeaderElector)
        )
        wrap = _wrapper_for(function, is_async)
        return wrap(_DecoratedFunction(elector, name, failure_mode, result, function), function)

    return decorate


def _wrapper_for(function: Function, is_async: bool) -> Callable[[_DecoratedFunction, Function], Function]:
    check_decorable(function)
    if not is_async:
        check_sync(function)
        return _plain
    check_async(function)
    return _coroutine


def _function_name(function: Any) -> str:
    return getattr(function, "__qualname__", None) or type(function).__qualname__


def _plain(decorated: _DecoratedFunction, function: Function) -> Function:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        name = decorated.name(args, kwargs)
        begun: list[bool] = []

        @functools.wraps(function)
        def action() -> Any:
            begun.append(True)
            return function(*args, **kwargs)

        try:
            return decorated.run()(name, action)
        except OUTAGE as error:
            # If the function has started, the error came from its own code, so ``failure_mode`` does not apply.
            if begun or decorated.raises(error):
                raise
            # The traceback has only tenure's frames, and would form a cycle with this one.
            outage = error.with_traceback(None)
        placeholder = decorated.handle_outage(name, outage)
        if placeholder is None:
            return decorated.skipped()
        return _call_without_lease(decorated, placeholder, outage, functools.partial(function, *args, **kwargs))

    return call


def _call_without_lease(
    decorated: _DecoratedFunction, placeholder: NoLease, outage: CoordinationError, action: functools.partial[Any]
) -> Any:
    context.push(placeholder)
    try:
        with decorated.report_without_lease(placeholder):
            value = action()
    except Exception as error:
        if decorated.result:
            return RanWithoutLease(None, error, outage)
        raise
    finally:
        context.remove(placeholder)
    if (refused := check_returned(action, value)) is not None:
        raise UsageError(
            f"{_function_name(action.func)} ran without a lease and returned pending work instead of a result",
            refused.hint,
        )
    return RanWithoutLease(value, None, outage) if decorated.result else value


def _coroutine(decorated: _DecoratedFunction, function: Function) -> Function:
    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        name = decorated.name(args, kwargs)
        begun: list[bool] = []

        @functools.wraps(function)
        async def action() -> Any:
            begun.append(True)
            return await _awaited(function, args, kwargs)

        try:
            return await decorated.run()(name, action)
        except OUTAGE as error:
            if begun or decorated.raises(error):
                raise
            outage = error.with_traceback(None)
        placeholder = decorated.handle_outage(name, outage)
        if placeholder is None:
            return decorated.skipped()
        context.push(placeholder)
        try:
            with decorated.report_without_lease(placeholder):
                value = await _awaited(function, args, kwargs)
        except Exception as error:
            if decorated.result:
                return RanWithoutLease(None, error, outage)
            raise
        finally:
            context.remove(placeholder)
        return RanWithoutLease(value, None, outage) if decorated.result else value

    return call


async def _awaited(function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    work = function(*args, **kwargs)
    if not inspect.isawaitable(work):
        raise not_awaitable(function, work)
    return await work
