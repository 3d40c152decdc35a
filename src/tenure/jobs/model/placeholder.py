"""The placeholder that a completed step returns when its result could not be stored."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from types import FunctionType
from typing import Any, Final, NoReturn

from tenure.jobs.model.class_names import NotImportedYet, class_name, find_class
from tenure.jobs.model.errors import NonRetryableError
from tenure.runtime.text import program

_BINARY_OPERATORS: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_SPECIAL_METHODS: Final = (
    "getattr str repr format bytes fspath bool hash eq ne lt le gt ge int float complex index round neg pos abs invert "
    "len iter aiter next reversed contains getitem setitem delitem call enter exit reduce_ex"
)


Description = dict[str, Any]


def describe_result(value: object) -> Description:
    """Return what is stored instead of a result, so that its placeholder takes the same branches as the result."""
    if isinstance(value, MissingResult):
        return value._tenure_description
    description: Description = {"kind": "object", "classes": [class_name(each) for each in value.__class__.__mro__]}
    match value:
        case Enum():
            description["kind"] = "enum"
        case {}:
            description["kind"] = "mapping"
            # The call has taken effect, so an error in the result's own code must not put the step in doubt.
            with contextlib.suppress(Exception):
                description["bool"] = bool(value)
        case [*_]:
            description["kind"] = "sequence"
    return description


def _nearest_class(names: list[str | None]) -> type | None:
    """Given the names of a class and its bases, return a class for which ``isinstance`` gives the same answers.

    That is the class itself, or a base if the class is not imported. Returns None if there is no such class.
    """
    loaded = []
    for name in names:
        if name is None:
            return None
        try:
            found = find_class(name)
        except NotImportedYet:
            # No code can pass this class to ``isinstance`` before it is imported.
            continue
        except LookupError:
            return None
        if name == names[0]:
            return found
        loaded.append(found)
    return loaded[0] if loaded and set(loaded) <= set(loaded[0].__mro__) else None


class MissingResult:
    """Stands in for a step result that is unavailable, and raises an exception on any use.

    A run that never uses the result can finish normally, while a run that needs it fails instead of continuing with a
    wrong value. ``isinstance`` gives the same answer as for the result, or raises if that answer is not known.
    """

    __slots__ = ("_tenure_description", "_tenure_error")

    def __init__(self, description: Description, kind: type[Exception], message: str) -> None:
        self._tenure_description = description
        self._tenure_error = (kind, message)

    # ``isinstance`` and ``match`` read this property. mypy objects that it is read-only, unlike ``object.__class__``.
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        found = _nearest_class(self._tenure_description["classes"])
        if found is None:
            _refuse(self)
        return found

    @staticmethod
    def permanent(step: str, description: Description | None) -> MissingResult:
        return _placeholder(
            description,
            NonRetryableError,
            f"step {step!r} is done, but its result could not be stored and the call is not safe to repeat. Supply "
            f"the result with '{program()} jobs resolve JOB ID --step {step} --done --result JSON', and change the "
            "step to return only an id",
        )

    @staticmethod
    def temporary(step: str, description: Description | None, error: str) -> MissingResult:
        return _placeholder(
            description,
            RuntimeError,
            f"step {step!r} is done, but its result could not be stored, and repeating the call to get it failed: "
            f"{error}",
        )


# ``match`` skips a mapping or sequence pattern without calling any method, unless the class is registered as one.
@Mapping.register
class _MissingMapping(MissingResult):
    __slots__ = ()

    def __bool__(self) -> bool:
        # A logger tests a mapping that is its only argument, outside the code that catches errors in formatting.
        if "bool" not in self._tenure_description:
            _refuse(self)
        return bool(self._tenure_description["bool"])


@Sequence.register
class _MissingSequence(MissingResult):
    __slots__ = ()


_CLASSES: Final = {"object": MissingResult, "mapping": _MissingMapping, "sequence": _MissingSequence}


def _placeholder(description: Description | None, kind: type[Exception], message: str) -> MissingResult:
    """Return a placeholder, or raise its error at once if nothing can stand in for the result.

    That is so for an enum member, because a placeholder cannot notice a comparison with ``is``. It is also so for a
    result that another release has described differently or not at all, because that may have been an enum member.
    """
    if description is None or description["kind"] not in _CLASSES:
        raise kind(message)
    return _CLASSES[description["kind"]](description, kind, message)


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
        if issubclass(type(value), MissingResult):
            _refuse(value)


for _method in (
    *_SPECIAL_METHODS.split(),
    *_BINARY_OPERATORS.split(),
    *(f"r{name}" for name in _BINARY_OPERATORS.split()),
):
    setattr(MissingResult, f"__{_method}__", _refuse)
