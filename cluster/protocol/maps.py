"""Converts named tuples to and from the maps that carry them, and checks what arrives against their annotations.

A field that has its default value is left out, and an unknown key is ignored, so a release can add fields.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from types import UnionType
from typing import Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

M = TypeVar("M", bound=NamedTuple)
_Reader = Callable[[Any], Any]


def to_map(message: NamedTuple) -> dict[str, Any]:
    """Return a message in a form that ``pack`` accepts. All of its fields must have defaults."""
    fields = zip(message._field_defaults.items(), message, strict=True)
    return {name: _plain(value) for (name, default), value in fields if value != default}


def _plain(value: Any) -> Any:
    if type(value) is tuple:
        return list(map(_plain, value))
    return to_map(value) if hasattr(value, "_fields") else value


def from_map(kind: type[M], fields: object) -> M:
    """Convert a decoded map to a message. Raises ValueError if anything in it has the wrong type."""
    readers = _readers(kind)
    make: Callable[..., M] = kind
    try:
        return make(**{name: readers[name](value) for name, value in _exactly(dict, fields).items() if name in readers})
    except ValueError as error:
        raise ValueError(f"malformed {kind.__name__}: {error}") from None


@cache
def _readers(kind: type) -> dict[str, _Reader]:
    return {name: _reader(annotation) for name, annotation in get_type_hints(kind).items()}


def _reader(annotation: Any) -> _Reader:
    """Return the reader for a scalar, a named tuple, a tuple, a ``Mapping`` or ``X | None``."""
    origin = get_origin(annotation)
    parts = [_reader(part) for part in get_args(annotation) if part is not ...]
    if origin is UnionType:
        return lambda value: None if value is None else parts[0](value)
    if origin is Mapping:
        return lambda value: {parts[0](key): parts[1](each) for key, each in _exactly(dict, value).items()}
    if origin is tuple and ... in get_args(annotation):
        return lambda value: tuple(map(parts[0], _exactly(list, value)))
    if origin is tuple:
        return lambda value: tuple(read(each) for read, each in zip(parts, _exactly(list, value), strict=True))
    return partial(from_map if issubclass(annotation, tuple) else _exactly, annotation)


def _exactly(kind: type, value: Any) -> Any:
    if type(value) is kind or (kind is float and type(value) is int):
        return value
    raise ValueError(f"expected {kind.__name__}, got {type(value).__name__}")
