"""Finds the plain database connections in the variables of a job's function, because their drivers keep no list."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Final

_DRIVERS: Final = frozenset(("aiosqlite", "asyncpg", "psycopg", "psycopg2", "sqlite3"))


def connections_in_variables(step: object, outermost: CodeType) -> list[object]:
    """Return the connections that the step's function holds, or a caller below the call of ``outermost``."""
    values = [*_captured_by(step), *_variables_below(outermost)]
    kinds: set[type] = {type(value) for value in values}
    wanted = set(filter(_is_connection, kinds))
    return list({id(value): value for value in values if type(value) in wanted}.values())


def surrounds(connection: object, function: Callable[..., object]) -> bool:
    """Return whether the connection is a variable of the code around the job's function, such as its module."""
    function = inspect.unwrap(function)
    return _is_among(connection, [*_captured_by(function), *getattr(function, "__globals__", {}).values()])


def belongs_to_a_module(connection: object) -> bool:
    """Return whether any module holds the connection. This is slow."""
    modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
    return any(_is_among(connection, list(vars(module).values())) for module in modules)


def _is_among(connection: object, values: list[object]) -> bool:
    # A test may have replaced the function that connects with one that returns its own connection.
    return any(each is connection for value in values for each in (value, *_captured_by(value)))


@functools.lru_cache(maxsize=1024)
def _is_connection(kind: type) -> bool:
    is_from_driver = any(str(base.__module__).partition(".")[0] in _DRIVERS for base in kind.__mro__)
    return is_from_driver and (hasattr(kind, "commit") or hasattr(kind, "is_in_transaction"))


def _variables_below(outermost: CodeType) -> list[object]:
    frames = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not outermost:
        if not frame.f_globals.get("__name__", "").startswith("tenure."):
            frames.append(frame)
        frame = frame.f_back
    # A step on another thread or task has other callers.
    return [] if frame is None else [value for each in frames for value in each.f_locals.values()]


def _captured_by(function: object) -> Iterator[object]:
    if type(function) is functools.partial:
        yield from (*function.args, *function.keywords.values(), *_captured_by(function.func))
    elif type(function) is MethodType:
        yield from _captured_by(function.__func__)
    elif type(function) is FunctionType:
        yield from function.__defaults__ or ()
        for cell in function.__closure__ or ():
            # The variable may not have been assigned yet.
            with contextlib.suppress(ValueError):
                yield cell.cell_contents
