"""Finds the step names that a job's code spells out. A step whose name has disappeared from them has been renamed."""

from __future__ import annotations

import contextlib
import dis
import inspect
import itertools
from collections.abc import Iterator
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Final, NamedTuple

from tenure.jobs.model.records import Spelling

_FILLERS: Final = ("EXTENDED_ARG", "NOP", "PUSH_NULL")


class StepNames(NamedTuple):
    """The string literals of a job's code.

    Attributes:
        in_calls: those that are the first argument of ``step``.
        anywhere: all of them, since a name may reach ``step`` through a wrapper or a variable.
    """

    in_calls: set[str]
    anywhere: set[str]

    def spelling(self, name: str) -> Spelling:
        return "call" if name in self.in_calls else "string" if name in self.anywhere else ""

    def has_lost(self, name: str, spelling: Spelling) -> bool:
        """Return whether a name that had this spelling is gone. A dict's key does not stand in for a call."""
        return bool(spelling) and name not in (self.in_calls if spelling == "call" else self.anywhere)


def step_names_of(function: object) -> StepNames:
    """Return the literals of a function, and of the plain functions of its package that it refers to."""
    found = StepNames(set(), set())
    seen: set[FunctionType] = set()
    pending = [function]
    while pending:
        item = pending.pop()
        # ``isinstance`` would evaluate a lazy object, such as Django's settings.
        if type(item) is partial:
            pending.append(item.func)
        elif type(item) is MethodType:
            pending.append(item.__func__)
        elif type(item) is FunctionType and item not in seen:
            seen.add(item)
            for code in _with_nested(item.__code__):
                found.in_calls.update(_names_in(code))
                found.anywhere.update(each for each in code.co_consts if isinstance(each, str))
                pending += _helpers(item, code.co_names)
            for cell in item.__closure__ or ():
                # The variable may not have been assigned yet.
                with contextlib.suppress(ValueError):
                    pending.append(cell.cell_contents)
    return found


def _helpers(function: FunctionType, names: tuple[str, ...]) -> list[FunctionType]:
    """Return the functions that these names may stand for, as in ``pay(run)`` or ``payments.pay(run)``."""
    named = [function.__globals__.get(name) for name in names]
    named += [vars(each).get(name) for each in named if type(each) is ModuleType for name in names]
    # Stay in the package, or this would read much of each library that the job uses.
    return [each for each in named if type(each) is FunctionType and _package(each) == _package(function)]


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield each string that is loaded right after the attribute ``step``."""
    if "step" not in code.co_names:
        return
    instructions = [each for each in dis.get_instructions(code) if each.opname not in _FILLERS]
    for method, argument in itertools.pairwise(instructions):
        is_step = method.opcode in dis.hasname and method.argval == "step"
        if is_step and argument.opcode in dis.hasconst and isinstance(argument.argval, str):
            yield argument.argval


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in filter(inspect.iscode, code.co_consts):
        yield from _with_nested(constant)


def _package(function: FunctionType) -> str:
    return str(function.__module__).partition(".")[0]
