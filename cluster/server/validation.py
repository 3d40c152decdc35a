"""Validates the type and length of each argument outside the fast path. The lease table checks numeric ranges."""

from __future__ import annotations

from typing import Any

from tenure.cluster._wire import is_valid_name, is_valid_queue
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.operations import ARGUMENTS, FIELDS, NOT_FOR_CLIENTS, UINT_MAX, Field
from tenure.core.index import NUMBER_MAX, TAKE_MAX, WANT_QUEUES_MAX, WANTS_MAX
from tenure.core.limits import ACQUIRE_ALL_MAX_NAMES


def is_uint(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= UINT_MAX


def _is_name(value: Any) -> bool:
    return isinstance(value, bytes) and is_valid_name(value)


def _is_queue(value: Any) -> bool:
    return isinstance(value, bytes) and is_valid_queue(value)


def _is_up_to(value: Any, highest: int) -> bool:
    return type(value) is int and 0 <= value <= highest


def _is_cutoff(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and _is_queue(value[0]) and _is_up_to(value[1], NUMBER_MAX)


def _is_want(value: Any) -> bool:
    if not isinstance(value, list) or len(value) != 5:
        return False
    name, queues, level, limit, wait = value
    return (
        (name == b"" or _is_queue(name))
        and isinstance(queues, list)
        and len(queues) <= WANT_QUEUES_MAX
        and all(map(_is_cutoff, queues))
        and _is_up_to(level, NUMBER_MAX)
        and _is_up_to(limit, TAKE_MAX)
        and isinstance(wait, bool)
    )


def _fits(value: Any, field: Field) -> bool:
    kind = field.kind
    if kind == "uint":
        return is_uint(value) or (field.optional and value is None)
    if kind == "bytes":
        return isinstance(value, bytes) and field.low <= len(value) <= field.high
    if kind == "name":
        return _is_name(value) or (field.optional and value == b"")
    if kind == "names":
        return isinstance(value, list) and 1 <= len(value) <= ACQUIRE_ALL_MAX_NAMES and all(map(_is_name, value))
    if kind == "queue":
        return _is_queue(value) or (field.optional and value == b"")
    if kind == "wants":
        return isinstance(value, list) and len(value) <= WANTS_MAX and all(map(_is_want, value))
    if kind == "text":
        return isinstance(value, str) and len(value.encode("utf-8", "replace")) <= field.high
    return isinstance(value, bool if kind == "flag" else list)


def fault(operation: Any) -> str:
    """Return an error message for the client if a decoded operation is malformed, or an empty string if it is valid."""
    if not isinstance(operation, list) or not operation or not is_uint(operation[0]):
        return "an operation must be an array that starts with the operation code"
    code = operation[0]
    arguments = ARGUMENTS.get(code)
    if arguments is None or code in NOT_FOR_CLIENTS:
        return f"operation {code} is unknown or not available to clients"
    if len(operation) != len(arguments) + 1:
        return f"operation {code} takes {len(arguments)} arguments, got {len(operation) - 1}"
    for name, value in zip(arguments, operation[1:], strict=True):
        if not _fits(value, FIELDS[name]):
            return f"operation {code}: {name} has the wrong type or length"
    if code == Op.WAIT:
        inner = operation[2]
        if inner and inner[0] in (Op.ACQUIRE, Op.ACQUIRE_ALL):
            return fault(inner)
        return "WAIT must contain an ACQUIRE or ACQUIRE_ALL operation"
    return ""
