"""Argument validation. Invalid arguments raise ``UsageError`` before any request is sent to the backend."""

from __future__ import annotations

import functools
import json
import math
import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from tenure.core.limits import (
    ACQUIRE_ALL_MAX_NAMES,
    LEASE_MAX_MS,
    LEASE_MIN_MS,
    MAX_LEADERS_MAX,
    METADATA_DEPTH_MAX,
    METADATA_MAX_BYTES,
    NAME_MAX_BYTES,
    NODE_ID_MAX_BYTES,
    RECORD_VALUE_MAX_BYTES,
    TOKEN_MAX,
    WAIT_MAX_S,
    WORKER_VERSION_MAX_BYTES,
)
from tenure.runtime.errors import UsageError

Seconds = float | timedelta

is_valid_name: Final = re.compile(rb"[A-Za-z0-9][A-Za-z0-9_\-:./]{0,%d}" % (NAME_MAX_BYTES - 1)).fullmatch
_NAME_RULE: Final = "use 1 to 255 characters of A-Z a-z 0-9 _ - : . / and begin with a letter or digit"

WAIT_MAX_MS: Final = WAIT_MAX_S * 1000
TIMEOUT_MIN_S: Final = 0.001
TIMEOUT_MAX_S: Final = 24 * 3600.0

_METADATA_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)


class DefaultLeaseTime(float):
    """Tells the default from a ``lease_time=60`` that the caller has chosen, also in a copy of ``ElectionOptions``."""


DEFAULT_LEASE_TIME: Final[float] = DefaultLeaseTime(60.0)


def is_renewed(lease_time: object, auto_extend: object) -> bool:
    """A lease is renewed unless its caller has chosen a time for it, or says otherwise."""
    return isinstance(lease_time, DefaultLeaseTime) if auto_extend is None else flag(auto_extend, "auto_extend")


class AcquireSpec(NamedTuple):
    """The validated arguments of ``acquire`` (one name) or ``acquire_all``. Durations are in milliseconds."""

    names: tuple[bytes, ...]
    lease_ms: int
    wait_ms: int
    max_leaders: int
    min_ms: int
    auto_extend: bool
    metadata: bytes
    node_id: bytes
    free_early: bool
    # Whether to wait for the end of a store's grace period even after ``wait_ms``.
    outwaits_grace: bool = True
    # Whether the caller only wants to occupy a slot for ``min_ms``. A store then writes the release with the grant.
    ends_at_once: bool = False


def name(value: object, field: str = "name") -> bytes:
    if not isinstance(value, str):
        raise UsageError(f"{field} must be a string, got {type(value).__name__}", _NAME_RULE)
    encoded = value.encode("utf-8", "replace")
    if not is_valid_name(encoded):
        raise UsageError(f"{field} {_short(value)} is not a valid name", _NAME_RULE)
    return encoded


def names(values: Iterable[str]) -> tuple[bytes, ...]:
    if isinstance(values, (str, bytes)) or not isinstance(values, Iterable):
        raise UsageError(
            f"names must be a sequence of strings, got {type(values).__name__}", 'use acquire_all(["a", "b"])'
        )
    checked = tuple(name(value, "name") for value in values)
    if not 1 <= len(checked) <= ACQUIRE_ALL_MAX_NAMES:
        raise UsageError(f"names has {len(checked)} entries", f"pass 1 to {ACQUIRE_ALL_MAX_NAMES} names")
    if len(set(checked)) != len(checked):
        repeated = max(checked, key=checked.count).decode()
        raise UsageError(f"names contains {repeated!r} more than once", "pass each name only once")
    return checked


def prefix(value: object) -> bytes:
    if not isinstance(value, str):
        raise UsageError(f"prefix must be a string, got {type(value).__name__}", 'pass "" to match every name')
    encoded = value.encode("utf-8", "replace")
    if encoded and not is_valid_name(encoded):
        raise UsageError(f"prefix {_short(value)} cannot match any valid name", _NAME_RULE)
    return encoded


def to_seconds(value: object, field: str) -> float:
    """Convert a number or a timedelta to seconds. Booleans are rejected, since True would silently mean 1 second."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise UsageError(
            f"{field} must be a number of seconds or a timedelta, got {type(value).__name__}", "for example, pass 2.5"
        )
    try:
        seconds = float(value)
    except OverflowError:
        raise UsageError(f"{field} is too large", "pass a smaller number of seconds") from None
    if not math.isfinite(seconds):
        raise UsageError(f"{field}={seconds} s is not a finite duration", "pass a finite number of seconds")
    return seconds


def _rounded_ms(seconds: float) -> int:
    milliseconds = round(seconds * 1000)
    if milliseconds == 0 and seconds != 0:
        return 1
    return milliseconds


def duration_ms(value: object, field: str, low_ms: int, high_ms: int) -> int:
    """Validate a duration and convert it to milliseconds. A positive duration is never rounded down to zero."""
    # Fast path for a plain number that is in range. Everything else, including NaN, is checked below.
    if (type(value) is float or type(value) is int) and low_ms <= value * 1000 <= high_ms:
        return _rounded_ms(value)
    seconds = to_seconds(value, field)
    # Compare before rounding, so that a value just outside the range is not rounded into it.
    if not low_ms / 1000 <= seconds <= high_ms / 1000:
        raise UsageError(
            f"{field}={seconds:.10g} s is out of range", f"pass {low_ms / 1000:g} to {high_ms / 1000:.10g} seconds"
        )
    return _rounded_ms(seconds)


def lease_ms(value: object, field: str = "lease_time") -> int:
    return duration_ms(value, field, LEASE_MIN_MS, LEASE_MAX_MS)


def wait_s(value: object) -> float:
    return duration_ms(value, "wait_time", 0, WAIT_MAX_MS) / 1000


def timeout_s(
    value: object, field: str = "timeout", *, least: float = TIMEOUT_MIN_S, most: float = TIMEOUT_MAX_S
) -> float:
    seconds = to_seconds(value, field)
    if not least <= seconds <= most:
        raise UsageError(f"{field}={seconds:g} s is out of range", f"pass {least:g} to {most:g} seconds")
    return seconds


def limit_s(value: object, field: str) -> float:
    """Validate a timeout that may be zero, and return it in seconds."""
    return timeout_s(value, field, least=0.0)


def max_leaders(value: object, field: str = "max_leaders") -> int:
    hint = f"pass an integer from 1 to {MAX_LEADERS_MAX}"
    if not isinstance(value, int) or isinstance(value, bool):
        raise UsageError(f"{field} must be an integer, got {type(value).__name__}", hint)
    if not 1 <= value <= MAX_LEADERS_MAX:
        raise UsageError(f"{field}={value} is out of range", hint)
    return value


def _optional_int(value: object, below: int, field: str, meaning: str, hint: str) -> int | None:
    """Validate that the value is None or a non-negative integer less than ``below``."""
    if value is None or (type(value) is int and 0 <= value < below):
        return value
    raise UsageError(f"{field}={shown(value)} is not a valid {meaning}", hint)


def slot(value: object) -> int | None:
    return _optional_int(
        value, MAX_LEADERS_MAX, "slot", "slot", f"pass 0 to {MAX_LEADERS_MAX - 1}, or None for all slots"
    )


def token(value: object, slot: object) -> int | None:
    if value is not None and slot is not None:
        raise UsageError("slot and token cannot be used together", "pass only one of them")
    return _optional_int(value, TOKEN_MAX + 1, "token", "token", "pass a lease's fencing token, or None for any lease")


def sequence(value: object) -> int | None:
    hint = "pass the sequence number of the last event you received, or None for new events only"
    return _optional_int(value, 1 << 63, "after", "sequence number", hint)


def expected_version(value: object) -> int | None:
    hint = "pass record.version, or 0 if the record must not exist yet"
    return _optional_int(value, TOKEN_MAX + 1, "expected_version", "version", hint)


def flag(value: object, field: str) -> bool:
    if not isinstance(value, bool):
        raise UsageError(f"{field} must be a boolean, got {type(value).__name__}", f"pass {field}=True or False")
    return value


def node_id(value: object) -> bytes:
    return _text(value, "node_id", NODE_ID_MAX_BYTES, "omit it to use hostname:pid")


def worker_version(value: object) -> str:
    """Validate the application's version string, which is only used for display."""
    return _text(value, "worker_version", WORKER_VERSION_MAX_BYTES, 'for example "1.4.2"').decode("utf-8")


def _text(value: object, field: str, max_bytes: int, hint: str) -> bytes:
    if not isinstance(value, str):
        raise UsageError(f"{field} must be a string, got {type(value).__name__}", hint)
    data = value.encode("utf-8", "replace")
    if not 1 <= len(data) <= max_bytes or not value.isprintable():
        raise UsageError(f"{field} {_short(value)} is not valid", f"use 1 to {max_bytes} bytes of printable text")
    return data


def record_value(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise UsageError(f"value must be bytes, got {type(value).__name__}", "encode it first, for example as JSON")
    if len(value) > RECORD_VALUE_MAX_BYTES:
        raise UsageError(
            f"value is too large ({len(value)} bytes)",
            f"a record holds at most {RECORD_VALUE_MAX_BYTES} bytes, so store larger data elsewhere",
        )
    return value


def metadata(value: object) -> bytes:
    """Encode a mapping as compact JSON. None is encoded as empty bytes."""
    if value is None:
        return b""
    if not isinstance(value, Mapping) or not all(isinstance(key, str) for key in value):
        raise UsageError(
            f"metadata must be a mapping with string keys, got {shown(value)}", "its values must be JSON-serializable"
        )
    try:
        data = _metadata_json(dict(value))
    except (TypeError, ValueError, RecursionError) as error:
        if type(error).__module__ != "builtins":
            raise  # The error did not come from ``json``, so a signal handler may have raised it.
        raise UsageError(
            f"metadata is not JSON-serializable: {error}", "use only strings, finite numbers, lists and mappings"
        ) from None
    if len(data) > METADATA_MAX_BYTES:
        raise UsageError(
            f"metadata is too large ({len(data)} bytes as JSON)", f"reduce it to at most {METADATA_MAX_BYTES} bytes"
        )
    return data


def read_metadata(data: bytes) -> dict[str, Any]:
    """Decode stored metadata. Invalid data is treated as empty, because other clients can store arbitrary bytes."""
    if not data:
        return {}
    try:
        value = json.loads(data)
        _metadata_json(value)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def _metadata_json(value: object) -> bytes:
    """Encode a value as strict JSON. Raises TypeError, ValueError or RecursionError if that is not possible."""
    data = _METADATA_ENCODER.encode(value).encode("utf-8")
    if data.count(b"[") + data.count(b"{") > METADATA_DEPTH_MAX and _depth(value) > METADATA_DEPTH_MAX:
        raise ValueError(f"it is nested more than {METADATA_DEPTH_MAX} levels deep")
    return data


def _depth(value: object) -> int:
    if not isinstance(value, (dict, list, tuple)):
        return 0
    children = value.values() if isinstance(value, dict) else value
    return 1 + max(map(_depth, children), default=0)


def acquire_spec(
    names: tuple[bytes, ...],
    lease_time: object,
    wait_time: object,
    leaders: object,
    min_lease_time: object,
    auto_extend: object,
    meta: object,
    node: object,
    default_node: bytes,
    free_early: object = True,
) -> AcquireSpec:
    """Validate the arguments of ``acquire``, except for ``names``, which must already be valid."""
    given = (lease_time, wait_time, leaders, min_lease_time, auto_extend)
    can_be_cached = _HASHABLE.issuperset(map(type, given))
    numbers = _checked_numbers(*given) if can_be_cached else grant_numbers(*given)
    return AcquireSpec(
        names, *numbers, metadata(meta), default_node if node is None else node_id(node), flag(free_early, "free_early")
    )


def grant_numbers(
    lease_time: object, wait_time: object, leaders: object, min_lease_time: object, auto_extend: object
) -> tuple[int, int, int, int, bool]:
    lease = lease_ms(lease_time)
    minimum = duration_ms(min_lease_time, "min_lease_time", 0, LEASE_MAX_MS)
    if minimum > lease:
        raise UsageError(
            f"min_lease_time={minimum / 1000:g} s is longer than lease_time={lease / 1000:g} s",
            "lower min_lease_time or raise lease_time",
        )
    return (
        lease,
        duration_ms(wait_time, "wait_time", 0, WAIT_MAX_MS),
        max_leaders(leaders),
        minimum,
        is_renewed(lease_time, auto_extend),
    )


_HASHABLE: Final = frozenset((int, float, bool, timedelta, type(None), DefaultLeaseTime))
# Applications tend to pass the same few values repeatedly, so cache the validation. ``typed=True`` caches True and 1
# separately, because only one of them may be valid.
_checked_numbers = functools.lru_cache(maxsize=128, typed=True)(grant_numbers)


def watch_spec(prefixed: object, after: object, extended: object) -> tuple[bytes, int | None, bool]:
    return prefix(prefixed), sequence(after), flag(extended, "extended")


def id_text(id: object, what: str = "run id") -> str:
    """Convert an id to the string under which it is stored, so ``17`` and ``"17"`` identify the same thing."""
    if isinstance(id, bool) or not isinstance(id, (str, int, UUID)):
        raise UsageError(
            f"{what} must be a string, an integer or a UUID, got {type(id).__name__}", 'for example, "order-17"'
        )
    if id == "":
        raise UsageError(f"{what} must not be empty, got {shown(id)}", 'for example, "order-17"')
    return str.__str__(id) if isinstance(id, str) else str(int(id) if isinstance(id, int) else id)


def shown(value: object) -> str:
    """Format any invalid value for an error message, truncating it if it is long."""
    try:
        return _short(value) if isinstance(value, str) else repr(value)[:60]
    except ValueError:
        # Python refuses to convert very large integers to strings.
        return f"an {type(value).__name__} with thousands of digits"


def _short(value: str) -> str:
    if len(value) <= 60:
        return repr(value)
    return f"{value[:60]!r}… ({len(value)} characters)"
