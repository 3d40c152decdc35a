"""Serializes job records to and from JSON.

Unknown fields are preserved, so a new release can add a field without older workers erasing it. Each record type has
its own format number, which is incremented only for changes that an older worker would misinterpret.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import types
import typing
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Literal, TypeVar

from tenure.core.errors import UsageError
from tenure.jobs.values import Item, load_item, tagged

OLDEST_FORMAT: Final = 2
NOT_STORED: Final = {"stored": False}
"""Dataclass field metadata that excludes a field from serialization."""
_REQUIRED: Final = object()


class Unreadable(UsageError):
    """Raised for a record under ``job/`` that this release cannot decode."""


class NewerFormat(Unreadable):
    """Raised for a record that was written by a newer release of tenure."""


@dataclass
class Part:
    """Base class for JSON objects within a record. ``unknown`` preserves fields added by a newer release."""

    unknown: dict[str, Any] | None = field(default=None, kw_only=True, compare=False, metadata=NOT_STORED)


@dataclass
class Stored(Part):
    """Base class for records. ``revision`` is the version last read or written, or 0 if the record is new."""

    FORMAT: ClassVar[int] = OLDEST_FORMAT
    revision: int = field(default=0, kw_only=True, compare=False, metadata=NOT_STORED)


S = TypeVar("S", bound=Stored)
_Load = Callable[[Any], Any]


def encode(record: Stored) -> bytes:
    return _bytes_of({"format": record.FORMAT, **_fields_of(record)})


def size_of(part: Part) -> int:
    """Return the serialized size of ``part`` in bytes."""
    return len(_bytes_of(part))


def _bytes_of(value: object) -> bytes:
    return _ENCODER.encode(value).encode("utf-8", "surrogatepass")


def decode(kind: type[S], key: str, data: bytes, revision: int = 0) -> S:
    """Deserialize a record. Raises Unreadable if it is invalid, or NewerFormat if a newer release wrote it."""
    try:
        found = json.loads(data)
        number = found.pop("format")
        if OLDEST_FORMAT <= number <= kind.FORMAT:
            record: S = _load_part(kind, found)
            record.revision = revision
            return record
        newer = number > kind.FORMAT
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError):
        newer = False
    if newer:
        raise NewerFormat(f"the record {key!r} was written by a later release of tenure", "upgrade this process")
    raise Unreadable(
        f"the record {key!r} was not written by a job", "delete it, and keep your own records outside job/"
    )


def _as_json(value: object) -> object:
    """Convert a value for the JSON encoder. Apart from nested parts, only loop items can have non-JSON types."""
    return _fields_of(value) if isinstance(value, Part) else tagged(value)


_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, default=_as_json)


def _fields_of(part: Part) -> dict[str, Any]:
    """Return the fields that differ from their defaults, along with any unknown fields."""
    values = vars(part)
    kind: Any = type(part)
    found = {name: values[name] for name, default in _defaults(kind) if values[name] != default}
    return {**part.unknown, **found} if part.unknown else found


@functools.cache
def _defaults(kind: Any) -> list[tuple[str, object]]:
    def default(each: dataclasses.Field[Any]) -> object:
        if each.default_factory is not dataclasses.MISSING:
            return each.default_factory()
        return _REQUIRED if each.default is dataclasses.MISSING else each.default

    return [(each.name, default(each)) for each in dataclasses.fields(kind) if each.metadata.get("stored", True)]


@functools.cache
def _loaders(kind: Any) -> dict[str, _Load]:
    hints = typing.get_type_hints(kind)
    return {name: _loader(hints[name]) for name, _ in _defaults(kind)}


def _load_part(kind: Any, found: dict[str, Any]) -> Any:
    loaders = _loaders(kind)
    part = kind(**{name: loaders[name](value) for name, value in found.items() if name in loaders})
    if not loaders.keys() >= found.keys():
        part.unknown = {name: value for name, value in found.items() if name not in loaders}
    return part


def _loader(hint: Any) -> _Load:
    """Return a function that converts a JSON value to the type ``hint``, and raises TypeError if it does not match."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if hint is Any:
        return lambda value: value
    if hint == Item | None:
        return lambda value: None if value is None else load_item(value)
    if origin is list:
        item = _loader(arguments[0])
        return lambda value: [item(each) for each in _checked((list,), value)]
    if origin is dict:
        entry = _loader(arguments[1])
        return lambda value: {name: entry(each) for name, each in value.items()}
    if origin is Literal:
        return lambda value: arguments[arguments.index(value)]
    options = arguments if origin in (typing.Union, types.UnionType) else (hint,)
    if len(options) == 2 and options[1] is type(None):
        present = _loader(options[0])
        return lambda value: None if value is None else present(value)
    if dataclasses.is_dataclass(hint):
        return functools.partial(_load_part, hint)
    return functools.partial(_checked, (*options, int) if float in options else options)


# Reject numbers that would overflow in time arithmetic, which converts integers to floats.
_LIMITS: Final[dict[type, float]] = {float: 1e18, int: 1e300}


def _checked(allowed: tuple[type, ...], value: Any) -> Any:
    limit = _LIMITS.get(type(value))
    if type(value) not in allowed or (limit is not None and not -limit < value < limit):
        raise TypeError(value)
    return value
