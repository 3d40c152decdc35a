"""The placeholder that a completed step returns when its result could not be stored."""

from __future__ import annotations

import contextlib
from functools import partial
from types import FunctionType
from typing import Final, NoReturn

from tenure.jobs.model.errors import NonRetryableError
from tenure.runtime.text import program

_BINARY_OPERATORS: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_SPECIAL_METHODS: Final = (
    "getattr str repr format bytes fspath bool hash eq ne lt le gt ge int float complex index round neg pos abs invert "
    "len iter aiter next reversed contains getitem setitem delitem call enter exit reduce_ex"
)


class MissingResult:
    """Stands in for a step result that is unavailable, and raises an exception on any use.

    A run that never uses the result can finish normally, while a run that needs it fails instead of continuing with a
    wrong value.
    """

    __slots__ = ("_tenure_error",)

    def __init__(self, kind: type[Exception], message: str) -> None:
        self._tenure_error = (kind, message)

    @classmethod
    def permanent(cls, step: str) -> MissingResult:
        return cls(
            NonRetryableError,
            f"step {step!r} is done, but its result could not be stored and the call is not safe to repeat. Supply "
            f"the result with '{program()} jobs resolve JOB ID --step {step} --done --result JSON', and change the "
            "step to return only an id",
        )

    @classmethod
    def temporary(cls, step: str, error: str) -> MissingResult:
        return cls(
            RuntimeError,
            f"step {step!r} is done, but its result could not be stored, and repeating the call to get it failed: "
            f"{error}",
        )


def _refuse(self: MissingResult, *_: object, **__: object) -> NoReturn:
    kind, message = self._tenure_error
    raise kind(message)


def refuse_if_captured(do: object) -> None:
    """Raise the placeholder's error if ``do`` has captured a ``MissingResult``.

    Failing before the call is safer, because an error inside ``do`` would leave the step's outcome unknown.
    """
    values = [*do.args, *do.keywords.values()] if isinstance(do, partial) else []
    if isinstance(do, FunctionType):
        values += do.__defaults__ or ()
        for cell in do.__closure__ or ():
            # The variable may not have been assigned yet.
            with contextlib.suppress(ValueError):
                values.append(cell.cell_contents)
    for value in values:
        if type(value) is MissingResult:
            _refuse(value)


for _method in (
    *_SPECIAL_METHODS.split(),
    *_BINARY_OPERATORS.split(),
    *(f"r{name}" for name in _BINARY_OPERATORS.split()),
):
    setattr(MissingResult, f"__{_method}__", _refuse)
