"""The placeholder that a completed step returns when its result could not be stored."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, FrameType, FunctionType
from typing import Any, Final, NamedTuple, NoReturn

from tenure.jobs.model.class_names import NotImportedYet, class_name, find_class
from tenure.jobs.model.errors import NonRetryableError
from tenure.runtime.text import option_value, program

_BINARY_OPERATORS: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_SPECIAL_METHODS: Final = (
    "setattr delattr bytes buffer fspath hash eq ne lt le gt ge int float complex index round neg pos abs invert "
    "len iter aiter next reversed contains setitem delitem call enter exit aenter aexit reduce_ex"
)
# The packages and modules that only show a value to a person: loggers, error reports and debuggers.
_VIEWERS: Final = frozenset(
    {"logging", "traceback", "reprlib", "sentry_sdk", "pdb", "_pydevd_bundle"}
    | {"tenure.runtime.masking", "tenure.jobs.attempt.observation"}
)

Description = dict[str, Any]


def describe_result(value: object, home: str = "", *, withheld: bool = False) -> Description:
    """Return what is stored instead of a result, so that its placeholder takes the same branches as the result.

    Args:
        withheld: no attempt gets the result, because it has keys that are not strings. Earlier releases turned those
            into strings, so code that looks up ``str(key)`` would silently find nothing in the real result.
    """
    if isinstance(value, MissingResult):
        return value._tenure.description
    classes = [class_name(each, home) for each in value.__class__.__mro__]
    description: Description = {"kind": "object", "classes": classes}
    match value:
        case _ if _is_sentinel(value, home):
            description["kind"] = "sentinel"
        case {}:
            description["kind"] = "mapping"
            # The call has taken effect, so an error in the result's own code must not put the step in doubt.
            with contextlib.suppress(Exception):
                description["bool"] = bool(value)
        case [*_]:
            description["kind"] = "sequence"
    if withheld:
        description["withheld"] = True
    return description


def is_withheld(description: Description | None) -> bool:
    return description is not None and "withheld" in description


def _is_sentinel(value: object, home: str) -> bool:
    """Return whether the value is of a kind that programs compare with ``is``."""
    kind = type(value)
    if kind is object or issubclass(kind, (Enum, type, FunctionType, BuiltinFunctionType)):
        return True
    # The first is the name of the class in Python 3.15, and the second in ``typing_extensions``.
    if value is ... or value is NotImplemented or kind.__name__ in ("sentinel", "Sentinel"):
        return True
    # What remains is a constant such as ``DECLINED = Declined()``, which has nothing but its identity.
    with contextlib.suppress(Exception):
        if kind.__base__ is object and not vars(value):
            modules = [sys.modules[name] for name in (kind.__module__, home) if name in sys.modules]
            return any(each is value for module in modules for each in list(vars(module).values()))
    return False


def contains(value: object, matches: Callable[[type], bool]) -> bool:
    """Return whether the type of the value matches, or that of anything in its lists, tuples and dicts."""
    seen = set()
    pending: list[Any] = [value]
    while pending:
        item = pending.pop()
        if matches(type(item)):
            return True
        if issubclass(type(item), (list, tuple, dict)) and id(item) not in seen:
            seen.add(id(item))
            pending += [*item, *dict.values(item)] if isinstance(item, dict) else item
    return False


def _nearest_class(names: list[str | None], home: str) -> type | None:
    """Given the names of a class and its bases, return a class for which ``isinstance`` gives the same answers.

    That is the class itself, or a base if the class is not imported. Returns None if there is no such class.
    """
    loaded = []
    for name in names:
        if name is None:
            return None
        try:
            found = find_class(name, home)
        except NotImportedYet:
            # No code can pass this class to ``isinstance`` before it is imported.
            continue
        except LookupError:
            return None
        if name == names[0]:
            return found
        loaded.append(found)
    return loaded[0] if loaded and set(loaded) <= set(loaded[0].__mro__) else None


class Absence(NamedTuple):
    """What is known about a step's result that an attempt does not get.

    Attributes:
        home: see ``class_names.py``.
        ending: given the error about a use of the placeholder, ends the attempt and returns the exception to raise.
    """

    step: str
    description: Description
    home: str
    ending: Callable[[Exception], BaseException]


class MissingResult:
    """Stands in for a step result that is unavailable, and ends the attempt on any use other than logging.

    A run that never uses the result can finish normally, while a run that needs it fails instead of continuing with a
    wrong value. ``isinstance`` gives the same answer as for the result, or counts as a use if that is not known.
    """

    __slots__ = ("_tenure", "_tenure_error")
    _tenure: Absence
    _tenure_error: tuple[type[Exception], str]

    def __init__(self, absence: Absence, kind: type[Exception], message: str) -> None:
        object.__setattr__(self, "_tenure", absence)
        object.__setattr__(self, "_tenure_error", (kind, message))

    # ``isinstance`` and ``match`` read this property. mypy objects that it is read-only, unlike ``object.__class__``.
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        if _is_being_viewed():
            return type(self)
        found = _nearest_class(self._tenure.description["classes"], self._tenure.home)
        if found is None:
            _refuse(self)
        return found

    def __repr__(self, *_: object) -> str:
        _refuse_unless_viewed(self)
        return f"<result of step {self._tenure.step!r}, which is not stored>"

    # A log message such as ``%(id)s`` looks up an item.
    __str__ = __format__ = __getitem__ = __repr__

    def __getattr__(self, name: str) -> NoReturn:
        _refuse_unless_viewed(self)
        raise AttributeError(name)

    def __bool__(self) -> bool:
        if "bool" in self._tenure.description:
            return bool(self._tenure.description["bool"])
        _refuse_unless_viewed(self)
        return True

    @staticmethod
    def permanent(absence: Absence) -> MissingResult:
        if is_withheld(absence.description):
            fault = ", because it has keys that are not strings"
            remedy = "strings as keys"
        else:
            fault = " and the call is not safe to repeat"
            remedy = "only an id"
        return _placeholder(
            absence,
            NonRetryableError,
            f"{fault}. Supply the result with '{program()} jobs resolve JOB ID --step{option_value(absence.step)} "
            f"--done --result JSON', and change the step to return {remedy}",
        )

    @staticmethod
    def temporary(absence: Absence, error: str) -> MissingResult:
        return _placeholder(absence, RuntimeError, f", and repeating the call to get it failed: {error}")

    @staticmethod
    def in_test(absence: Absence, why: str) -> MissingResult:
        return _placeholder(
            absence,
            NonRetryableError,
            f", so a retry would fail here. Change the step to return only what the job needs, such as an id ({why})",
        )


# ``match`` skips a mapping or sequence pattern without calling any method, unless the class is registered as one.
@Mapping.register
class _MissingMapping(MissingResult):
    __slots__ = ()


@Sequence.register
class _MissingSequence(MissingResult):
    __slots__ = ()


_CLASSES: Final = {"object": MissingResult, "mapping": _MissingMapping, "sequence": _MissingSequence}


def _placeholder(absence: Absence, kind: type[Exception], detail: str) -> MissingResult:
    """Return a placeholder, or raise its error at once if nothing can stand in for the result.

    That is so for a sentinel, because a placeholder cannot notice a comparison with ``is``. It is also so for a result
    that another release has described differently or not at all, because that may have been one.
    """
    message = f"step {absence.step!r} is done, but its result could not be stored{detail}"
    if absence.description.get("kind") not in _CLASSES:
        raise kind(message)
    return _CLASSES[absence.description["kind"]](absence, kind, message)


def _is_being_viewed() -> bool:
    """Return whether the job's code has reached the placeholder through one of the ``_VIEWERS``."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module in _VIEWERS or module.partition(".")[0] in _VIEWERS:
            return True
        if module == "tenure.jobs.definition":
            # This has called the job's function. Further out, a debugger may be running the whole program.
            return False
        frame = frame.f_back
    return False


def _refuse_unless_viewed(placeholder: MissingResult) -> None:
    if not _is_being_viewed():
        _refuse(placeholder)


def _refuse(self: MissingResult, *_: object, **__: object) -> NoReturn:
    kind, message = self._tenure_error
    # A viewer catches an ordinary exception, and the attempt goes on.
    raise kind(message) if _is_being_viewed() else self._tenure.ending(kind(message))


def is_placeholder(kind: type) -> bool:
    return issubclass(kind, MissingResult)


def refuse_if_missing(value: Any) -> None:
    if is_placeholder(type(value)):
        _refuse(value)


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
        refuse_if_missing(value)


for _method in (
    *_SPECIAL_METHODS.split(),
    *_BINARY_OPERATORS.split(),
    *(f"r{name}" for name in _BINARY_OPERATORS.split()),
):
    setattr(MissingResult, f"__{_method}__", _refuse)
