"""Checks that blocking electors get plain functions and asyncio electors get coroutine functions.

A coroutine returned to a blocking elector would run after the lease was released, and a plain function passed to an
asyncio elector would block the event loop. Such actions are rejected, if possible before the lease is acquired.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import os
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any

from tenure.runtime.errors import UsageError

_LAZY_CODE_FLAGS = (
    inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ITERABLE_COROUTINE | inspect.CO_ASYNC_GENERATOR
)
_CONTEXT_MANAGERS = (contextlib.AbstractContextManager, contextlib.AbstractAsyncContextManager)
# Fast path: values of these types are never pending work, unlike coroutines, generators and futures.
_PLAIN_RESULT_TYPES = frozenset((type(None), bool, int, float, str, bytes, list, tuple, dict, set))


def check_decorable(function: object) -> None:
    """Raise UsageError for an object that stops working if a decorator replaces it with a function."""
    if isinstance(function, (staticmethod, classmethod, property, type)):
        raise UsageError(
            f"a {type(function).__name__} cannot be decorated",
            "decorate the function itself, below @staticmethod, @classmethod or @property",
        )


def check_sync(action: Callable[..., object], tool: str = "LeaderElector") -> None:
    """Check that an action finishes its work before it returns. ``tool`` is the class that was given the action.

    Raises:
        UsageError: the action is not callable, or is a coroutine function or a generator function.
    """
    if _flags(action) == 0:
        return
    target = _innermost(action)
    if inspect.iscoroutinefunction(target) or inspect.iscoroutinefunction(_call_method(target)):
        raise UsageError(f"{_describe(action)} is a coroutine function", f"use tenure.aio.{tool} instead")
    _check_not_lazy(action, target, tool)


def check_async(action: Callable[..., object], tool: str = "LeaderElector") -> None:
    """Check that an asyncio elector can await an action.

    A plain ``def`` function is rejected immediately. Lambdas and other callables are accepted here, and their return
    value is checked later.

    Raises:
        UsageError: the action is not callable, or is a plain function or a generator function.
    """
    if _flags(action) == inspect.CO_COROUTINE:
        return
    target = _innermost(action)
    _check_not_lazy(action, target, tool)
    plain = inspect.isfunction(target) or inspect.ismethod(target)
    # Accept a plain wrapper around a coroutine function, because it returns that function's coroutine.
    is_async = any(map(inspect.iscoroutinefunction, (target, _innermost(inspect.unwrap(target)))))
    if plain and target.__name__ != "<lambda>" and not is_async:
        _check_not_lazy(action, inspect.unwrap(target), tool)
        raise UsageError(
            f"{_describe(action)} is not a coroutine function",
            f"write it as async def, or use the blocking {tool} for a plain function",
        )


def check_returned(action: Callable[..., object], value: object, tool: str = "LeaderElector") -> UsageError | None:
    """If an action returned pending work such as a coroutine, try to cancel that work and return an error."""
    if type(value) in _PLAIN_RESULT_TYPES:
        return None
    if inspect.iscoroutine(value):
        kind = "a coroutine"
        hint = f"it was closed before it ran; use tenure.aio.{tool} for coroutines"
    elif inspect.isgenerator(value):
        kind = "a generator"
        hint = f"it was closed before it ran: {_runs_later(tool)}"
    elif inspect.isasyncgen(value):
        kind = "an async generator"
        hint = f"it was not run: {_runs_later(tool)}"
    elif isinstance(value, (concurrent.futures.Future, asyncio.Future)):
        kind = "a future"
        hint = "it was cancelled so that it would not run without the lease; wait for the result before returning"
    elif isinstance(value, _CONTEXT_MANAGERS) and _is_generator_function(inspect.unwrap(_innermost(action))):
        kind = "a context manager"
        hint = _runs_later(tool)
    elif inspect.isawaitable(value):
        kind = "an awaitable"
        hint = f"use tenure.aio.{tool} instead"
    else:
        return None
    _cancel_work(value)
    return UsageError(f"{_describe(action)} returned {kind} to a {tool}, and the lease was released", hint)


def not_a_future(action: Callable[..., object], value: object) -> UsageError:
    """Return the error for a future elector's action that did not return a future, and cancel any pending work."""
    _cancel_work(value)
    return UsageError(
        f"{_describe(action)} was called and returned {type(value).__name__}, "
        "but FutureLeaderElector expects a concurrent.futures.Future",
        "return a future, or use ThreadLeaderElector for a function that finishes its work before it returns",
    )


def not_awaitable(action: Callable[..., object], value: object) -> UsageError:
    """Return the error for an asyncio action that did not return an awaitable, and cancel any pending work."""
    _cancel_work(value)
    return UsageError(
        f"{_describe(action)} was called and returned {type(value).__name__}, "
        "but tenure.aio.LeaderElector expects an awaitable",
        "write it as async def, or use LeaderElector for a plain function",
    )


def _flags(action: Any) -> int | None:
    """Return the coroutine and generator flags of an ordinary function, or None if ``inspect`` is needed."""
    function = action.__func__ if type(action) is MethodType else action
    # Skip functions with attributes, because decorators use those to mark coroutine functions and wrappers.
    if type(function) is FunctionType and not function.__dict__:
        return function.__code__.co_flags & _LAZY_CODE_FLAGS
    return None


def _innermost(action: Any) -> Any:
    while isinstance(action, (functools.partial, functools.partialmethod)):
        action = action.func
    return action


def _call_method(target: Any) -> Any:
    if inspect.isroutine(target) or inspect.isclass(target):
        return None
    return inspect.getattr_static(type(target), "__call__", None)


def _check_not_lazy(action: Any, target: Any, tool: str) -> None:
    if not callable(target):
        hint = "pass the function itself and its arguments after it: run_if_leader(name, function, argument)"
        if inspect.iscoroutine(target):
            target.close()
        raise UsageError(f"the action must be callable, got {type(target).__name__}", hint)
    if _is_generator_function(target) or _is_generator_function(_call_method(target)):
        raise UsageError(f"{_describe(action)} is a generator function", _runs_later(tool))


def _is_generator_function(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _runs_later(tool: str) -> str:
    if tool in ("leader", "Supervisor"):
        return "its body would never run, so do the work without yield"
    block = {"Lock": "lock", "Limit": "limit.slot()"}.get(tool, "elector.leading(name)")
    return f"its body would run later, without the lease, so put `with {block}:` inside it instead"


def _cancel_work(value: object) -> None:
    if inspect.iscoroutine(value) or inspect.isgenerator(value):
        value.close()
    elif isinstance(value, concurrent.futures.Future):
        value.cancel()
    elif isinstance(value, asyncio.Future) and not (loop := value.get_loop()).is_closed():
        loop.call_soon_threadsafe(value.cancel)


def origin_of(action: Any) -> str:
    """Return the file name and the name of a function, which are the same however the program was started."""
    target = inspect.unwrap(_innermost(action))
    code = getattr(target, "__code__", None)
    return type(target).__qualname__ if code is None else f"{os.path.basename(code.co_filename)}:{target.__qualname__}"


def place_of(action: Any) -> str:
    """Return ``origin_of`` with the line of the definition, which tells two functions of the same name apart."""
    code = getattr(inspect.unwrap(_innermost(action)), "__code__", None)
    return origin_of(action) if code is None else f"{origin_of(action)}:{code.co_firstlineno}"


def _describe(action: Any) -> str:
    target = _innermost(action)
    return f"action {getattr(target, '__qualname__', None) or type(target).__qualname__}"
