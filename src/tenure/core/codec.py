"""Converts job records and store documents to JSON objects and back, following their type annotations.

Fields that have their default value are omitted. Unknown fields are kept in the attribute ``unknown`` and written
again, so a new release can add a field without older processes rejecting or erasing it.
"""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, TypeVar

NOT_STORED: Final = {"stored": False}
"""Dataclass field metadata that excludes a field from serialization."""
MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)
"""The errors that parsing and loading invalid data can raise."""
# Reject numbers that would overflow in time arithmetic, which converts integers to floats.
_LIMITS: Final[dict[type, float]] = {float: 1e18, int: 1e300}

T = TypeVar("T", bound=tuple[Any, ...])
_Convert = Callable[[Any], Any]


class Codec:
    """Converts one named tuple or dataclass, and those nested in it. A dataclass must declare ``unknown``.

    Args:
        check_types: whether ``load`` rejects values that do not match their annotations.
    """

    def __init__(self, kind: Any, *, check_types: bool) -> None:
        self._kind = kind
        self._check_types = check_types
        hints = typing.get_type_hints(kind)
        defaults = _defaults(kind)
        converters = {name: self._converters(hints[name]) for name in defaults}
        self._names = frozenset(defaults)
        self._dumpers = [(name, defaults[name], dump) for name, (dump, _) in converters.items()]
        self._loaders = [(name, load) for name, (_, load) in converters.items() if load is not None]

    def dump(self, instance: Any) -> dict[str, Any]:
        stored = {}
        for name, default, dump in self._dumpers:
            value = getattr(instance, name)
            if value is default or value == default:
                continue
            if dump is not None and value is not None:
                value = dump(value)
            stored[name] = value
        unknown = getattr(instance, "unknown", None)
        return {**unknown, **stored} if unknown else stored

    def load(self, stored: dict[str, Any]) -> Any:
        """Build an instance from ``stored``, which is modified. Raises one of ``MALFORMED`` if it is invalid."""
        for name, load in self._loaders:
            if name in stored:
                stored[name] = load(stored[name])
        if self._names.issuperset(stored):
            return self._kind(**stored)
        unknown = {name: stored.pop(name) for name in list(stored) if name not in self._names}
        instance = _with_unknown(self._kind)(**stored)
        instance.unknown = unknown
        return instance

    def _converters(self, hint: Any) -> tuple[_Convert | None, _Convert | None]:
        """Return the functions that dump and load a value of this type, or None where there is nothing to do."""
        origin = typing.get_origin(hint)
        arguments = typing.get_args(hint)
        if origin in (list, tuple):
            dump, load = self._converters(arguments[0])
            if dump is not None:
                dump = _list_dumper(dump)
            if load is None:
                return dump, origin
            return dump, _list_loader(origin, load)
        if origin in (dict, Mapping):
            dump, load = self._converters(arguments[1])
            return _each_value(dump), _each_value(load)
        options = arguments if origin in (typing.Union, types.UnionType) else (hint,)
        if options[1:] == (type(None),):
            dump, load = self._converters(options[0])
            return dump, _unless_none(load)
        if dataclasses.is_dataclass(hint) or hasattr(hint, "_fields"):
            if hint is self._kind:
                return self.dump, self.load
            nested = Codec(hint, check_types=self._check_types)
            return nested.dump, nested.load
        if not self._check_types:
            return None, None
        return None, _type_check(hint, options)


def _type_check(hint: Any, options: tuple[Any, ...]) -> _Convert:
    """Return a loader that only accepts values of the plain type ``hint``, which is the union of ``options``."""
    if hint is Any:
        return lambda value: value
    if typing.get_origin(hint) is Literal:
        literals = typing.get_args(hint)
        return lambda value: literals[literals.index(value)]
    if float in options:
        options = (*options, int)
    return functools.partial(_checked, options)


def _defaults(kind: Any) -> dict[str, object]:
    """Return the default of each stored field, or ``MISSING`` if it is required."""
    if hasattr(kind, "_fields"):
        return dict.fromkeys(kind._fields, dataclasses.MISSING) | dict(kind._field_defaults)
    defaults: dict[str, object] = {}
    for each in dataclasses.fields(kind):
        if not each.metadata.get("stored", True):
            continue
        if each.default_factory is dataclasses.MISSING:
            defaults[each.name] = each.default
        else:
            defaults[each.name] = each.default_factory()
    return defaults


def keep_unknown(old: T, new: T) -> T:
    """Return the named tuple ``new`` with the unknown fields of ``old``."""
    unknown = getattr(old, "unknown", None)
    made: Any = tuple.__new__(type(old), new)
    if unknown:
        made.unknown = unknown
    return typing.cast(T, made)


@functools.cache
def _with_unknown(kind: Any) -> Any:
    """Return a class like ``kind`` that has room for the attribute ``unknown``.

    For a named tuple, this is a subclass that still compares and hashes by the known fields.
    """

    def replace(self: Any, **changes: Any) -> Any:
        return keep_unknown(self, kind._replace(self, **changes))

    if not hasattr(kind, "_fields"):
        return kind
    return type(kind.__name__, (kind,), {"_replace": replace})


def _list_dumper(convert: _Convert) -> _Convert:
    return lambda items: list(map(convert, items))


def _list_loader(collect: _Convert, convert: _Convert) -> _Convert:
    def converted(items: Any) -> Any:
        if type(items) is not list:
            raise TypeError(items)
        return collect(map(convert, items))

    return converted


def _unless_none(convert: _Convert | None) -> _Convert | None:
    if convert is None:
        return None
    return lambda value: None if value is None else convert(value)


def _each_value(convert: _Convert | None) -> _Convert | None:
    if convert is None:
        return None
    return lambda mapping: {name: convert(each) for name, each in mapping.items()}


def _checked(allowed: tuple[type, ...], value: Any) -> Any:
    limit = _LIMITS.get(type(value))
    out_of_range = limit is not None and not -limit < value < limit
    if type(value) not in allowed or out_of_range:
        raise TypeError(value)
    return value
