"""Checks and calls the function of a leader or supervisor. Without ``pause``, its last argument is ``stop``."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable
from typing import Literal

from tenure.core.api.lease import AsyncLease
from tenure.electors.callables import check_async, check_returned, check_sync
from tenure.electors.leadership.calls import EndlessCall, current_call
from tenure.electors.leadership.service import on_thread
from tenure.electors.leadership.stop_events import CoroutineStop, ThreadStop
from tenure.runtime.errors import UsageError
from tenure.runtime.thread_pool import ThreadPool

Tool = Literal["leader", "Supervisor"]


def check_function(tool: Tool, name: str, function: Callable[..., object], *, is_async: bool, is_endless: bool) -> None:
    """Raise UsageError unless the function is of the right kind, and has the right parameters."""
    (check_async if is_async else check_sync)(function, tool)
    keyword = "async def" if is_async else "def"
    keys = ("key",) if tool == "Supervisor" else ()
    repeated_form = f"'{keyword} work({', '.join(keys)})'"
    endless_form = f"'{keyword} work({', '.join((*keys, 'stop'))})'"
    what = f"the {tool.lower()} function for {name!r}"
    if not is_endless:
        hint = (
            f"unless pause is None, tenure runs the loop, so define it as {repeated_form}; "
            f"to run your own loop as {endless_form}, pass pause=None"
        )
        check_parameters(what, function, keys, hint)
        return
    loop = "while not await stop.wait(1)" if is_async else "while not stop.wait(1)"
    hint = (
        f"when pause is None, define it as {endless_form} with a loop such as '{loop}', "
        "or pass pause=SECONDS to have it called again and again"
    )
    check_parameters(what, function, (*keys, "stop"), hint)


def check_parameters(what: str, function: Callable[..., object], names: tuple[str, ...], hint: str) -> None:
    """Raise UsageError unless the function can take one positional argument for each of the names."""
    try:
        signature = _signature(function)
        bound = signature.bind(*names)
    except ValueError:
        # Some built-in functions have no signature.
        return
    except TypeError:
        raise UsageError(f"{what} has the wrong parameters", hint) from None
    for parameter, argument in bound.arguments.items():
        # In ``def work(dry_run=False)``, the event would silently pass for True.
        is_optional = signature.parameters[parameter].default is not inspect.Parameter.empty
        if argument == "stop" and is_optional and "stop" not in parameter:
            hint = f"if it is meant for that, remove its default or name it stop; {hint}"
            raise UsageError(f"{what} would receive its stop event in the parameter {parameter!r}", hint)


def _signature(function: Callable[..., object]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        import annotationlib

        # Do not evaluate the annotations, whose names may be imported only for type checkers.
        return inspect.signature(function, follow_wrapped=False, annotation_format=annotationlib.Format.STRING)
    return inspect.signature(function, follow_wrapped=False)


def call_coroutine(function: Callable[..., Awaitable[object]]) -> Awaitable[object]:
    return function(*_stop_argument(CoroutineStop))


async def call_blocking(
    function: Callable[..., object], lease: AsyncLease, *, tool: Tool = "leader", pool: ThreadPool | None = None
) -> None:
    """Call the function through ``on_thread``, unless the lease has ended by then."""
    stop_argument = _stop_argument(ThreadStop)

    def call() -> object:
        lease.check()
        return function(*stop_argument)

    if refused := check_returned(function, await on_thread(call, lease, pool=pool), tool):
        raise refused


def _stop_argument(kind: type[CoroutineStop | ThreadStop]) -> tuple[object, ...]:
    """Give the current call its ``stop`` and return that, or return nothing if its function has a ``pause``."""
    call = current_call.get()
    if not isinstance(call, EndlessCall):
        return ()
    call.stop = kind(call)
    return (call.stop,)
