"""Which callables an elector takes: a blocking elector takes no coroutine functions, an asyncio elector nothing else.

A mistake would run work without its lease. A coroutine that a blocking elector returned would run after the release, and a plain
function would block the event loop. So a wrong callable is refused, if possible before anything is acquired.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any

from tenure.core.errors import UsageError

_LAZY = "its body would run later, without the lease"
_LATER = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ITERABLE_COROUTINE | inspect.CO_ASYNC_GENERATOR
# Types of values that are no unfinished work, whatever they contain.
_DONE = frozenset((type(None), bool, int, float, str, bytes, list, tuple, dict, set))


def check_sync(action: Callable[..., object]) -> None:
    """Refuse a callable whose work is not done when it returns.

    Raises:
        UsageError: not callable, a coroutine function, or a generator function. Nothing was acquired.
    """
    if _flags(action) == 0:
        return
    target = _innermost(action)
    if inspect.iscoroutinefunction(target) or inspect.iscoroutinefunction(_call_method(target)):
        raise UsageError(f"{_shown(action)} is a coroutine function", "use AsyncLeaderElector for it")
    _check_not_lazy(action, target)


def check_async(action: Callable[..., object]) -> None:
    """Refuse a callable that an asyncio elector cannot await.

    A ``def`` function is refused, since you can write it as ``async def``. A lambda or another object is judged by what it returns.

    Raises:
        UsageError: not callable, a plain function, or a generator function. Nothing was acquired.
    """
    if _flags(action) == inspect.CO_COROUTINE:
        return
    target = _innermost(action)
    _check_not_lazy(action, target)
    plain = inspect.isfunction(target) or inspect.ismethod(target)
    # A wrapper of a coroutine function returns that function's coroutines.
    named = any(map(inspect.iscoroutinefunction, (target, _innermost(inspect.unwrap(target)))))
    if plain and target.__name__ != "<lambda>" and not named:
        raise UsageError(
            f"{_shown(action)} is not a coroutine function",
            "write it as async def, or use LeaderElector for a plain function",
        )


def check_returned(action: Callable[..., object], value: object) -> UsageError | None:
    """Return an error if a plain function returned work that has not run yet. That work is cancelled, if possible."""
    if type(value) in _DONE:
        return None
    if inspect.iscoroutine(value):
        kind, hint = "a coroutine", "it was closed before it ran; use AsyncLeaderElector for it"
    elif inspect.isgenerator(value):
        kind, hint = "a generator", f"it was closed before it ran: {_LAZY}"
    elif inspect.isasyncgen(value):
        kind, hint = "an async generator", f"it was not run: {_LAZY}"
    elif isinstance(value, (concurrent.futures.Future, asyncio.Future)):
        kind, hint = (
            "a future",
            "its work would go on without the lease, so it was cancelled; return when the work is done",
        )
    elif inspect.isawaitable(value):
        kind, hint = "an awaitable", "use AsyncLeaderElector for it"
    else:
        return None
    _call_off(value)
    return UsageError(f"{_shown(action)} returned {kind} to a LeaderElector, and the lease was released", hint)


def not_a_future(action: Callable[..., object], value: object) -> UsageError:
    """Return the error for an action of a future elector that returned no future. Work that has not run yet is cancelled."""
    _call_off(value)
    return UsageError(
        f"{_shown(action)} returned {type(value).__name__} to a FutureLeaderElector, not a concurrent.futures.Future; it ran once",
        "return the future of the work, or use ThreadLeaderElector for a function whose work is done when it returns",
    )


def not_awaitable(action: Callable[..., object], value: object) -> UsageError:
    """Return the error for an action of an asyncio elector that returned nothing to await. Work that has not run yet is
    cancelled."""
    _call_off(value)
    return UsageError(
        f"{_shown(action)} returned {type(value).__name__} to an AsyncLeaderElector, which cannot await it; it ran once",
        "write it as async def, or use LeaderElector for a plain function",
    )


def _flags(action: Any) -> int | None:
    """Return the kind of an ordinary function or method, as nearly all actions are. None: it takes ``inspect`` to tell."""
    function = action.__func__ if type(action) is MethodType else action
    # An attribute may mark a function as something else.
    return function.__code__.co_flags & _LATER if type(function) is FunctionType and not function.__dict__ else None


def _innermost(action: Any) -> Any:
    while isinstance(action, (functools.partial, functools.partialmethod)):
        action = action.func
    return action


def _call_method(target: Any) -> Any:
    return (
        None
        if inspect.isroutine(target) or inspect.isclass(target)
        else inspect.getattr_static(type(target), "__call__", None)
    )


def _check_not_lazy(action: Any, target: Any) -> None:
    if not callable(target):
        hint = "pass the function itself and its arguments after it: run_if_leader(name, function, argument)"
        if inspect.iscoroutine(target):
            target.close()
        raise UsageError(f"the action is {type(target).__name__}, not a callable", hint)
    if inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target):
        raise UsageError(
            f"{_shown(action)} is a generator function",
            f"{_LAZY}; iterate inside `with elector.leading(name):` instead",
        )


def _call_off(value: object) -> None:
    if inspect.iscoroutine(value) or inspect.isgenerator(value):
        value.close()
    elif isinstance(value, concurrent.futures.Future):
        value.cancel()
    elif isinstance(value, asyncio.Future) and not (loop := value.get_loop()).is_closed():
        loop.call_soon_threadsafe(value.cancel)


def _shown(action: Any) -> str:
    target = _innermost(action)
    return f"action {getattr(target, '__qualname__', None) or type(target).__qualname__}"
