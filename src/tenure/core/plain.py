"""Converts the values that the public API returns into JSON-serializable data."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any


def plain(value: Any) -> Any:
    """Convert dataclasses to dicts, bytes to hex, datetimes to ISO 8601, and NaN and infinity to None.

    If a field's metadata has a function under ``"before_plain"``, it is applied to the field's value first.
    """
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(_value_of(value, field)) for field in dataclasses.fields(value)}
    if isinstance(value, (bytes, bytearray)):
        return bytes(value).hex()
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return [plain(item) for item in value]
    return value


def _value_of(instance: object, field: dataclasses.Field[Any]) -> Any:
    value = getattr(instance, field.name)
    convert = field.metadata.get("before_plain")
    return value if convert is None else convert(value)
