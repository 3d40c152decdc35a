"""Generates Cython source from the limits, codes and arguments in ``cluster/protocol``, for the compiled modules."""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from zlib import crc32

from tenure.cluster.protocol import codes, limits
from tenure.cluster.protocol.operations import ARGUMENTS, FIELDS, ID_BYTES, LOGGED, UINT_MAX, Field
from tenure.core import index
from tenure.core import limits as argument_limits
from tenure.core.values import Outcome

INT_MAX = (1 << 31) - 1
ENUMS: dict[type[IntEnum], str] = {
    codes.Op: "",
    codes.Status: "",
    codes.LimitCode: "LIMIT_",
    Outcome: "OUTCOME_",
    codes.Event: "EVENT_",
    codes.RowFlag: "FLAG_",
}
TYPES = {"uint": "uint64_t", "bytes": "Text", "name": "Text", "queue": "Text", "names": "NameList", "flag": "bint"}


def constants() -> Iterator[str]:
    """Generate constants for all codes and for the limits used in the Cython sources.

    Limits that are too large for a C enum become macros.
    """
    words = {
        word
        for source in Path(__file__).parent.rglob("*.p?[xdi]")
        for word in re.findall(r"\w+", source.read_text("utf-8"))
    }
    known = vars(argument_limits) | vars(index) | vars(limits)
    numbers = {name: value for name, value in known.items() if name in words and isinstance(value, int)}
    large = [name for name, value in numbers.items() if value > INT_MAX]
    yield "cdef enum:"
    yield f"    ID_BYTES = {ID_BYTES}"
    yield from (f"    {name} = {value}" for name, value in numbers.items() if name not in large)
    for enum, prefix in ENUMS.items():
        yield from (f"    {prefix}{member.name} = {member.value}" for member in enum)
    yield 'cdef extern from *:\n    """'
    yield from (f"    #define {name} INT64_C({numbers[name]})" for name in large)
    yield '    """'
    yield from (f"    const int64_t {name}" for name in large)


def read(name: str) -> str:
    """Return the Cython expression that reads an argument, and is false if the argument has the wrong type."""
    field = FIELDS[name]
    if field.optional and field.kind == "uint":
        return f"read_optional(c, &o.has_{name}, &o.{name})"
    reader = {"uint": "read_uint", "names": "read_names", "flag": "read_bool"}.get(field.kind, "read_text")
    return f"{reader}(c, &o.{name})"


def fault(name: str, field: Field) -> str:
    """Return the Cython expression that is true if an argument is out of range, or "" if all values are valid."""
    if field.kind in ("name", "queue"):
        return f"{f'o.{name}.size and ' if field.optional else ''}not is_{field.kind}(&o.{name})"
    if field.kind == "names":
        return f"not are_names(&o.{name})"
    if field.belongs_to:
        return f"(o.{name} == 0) != (o.{field.belongs_to}.size == 0)"
    value = f"o.{name}" if field.kind == "uint" else f"o.{name}.size"
    if field.low == field.high:
        return f"{value} != {field.low}"
    bounds = [f"{value} < {field.low}"] if field.low else []
    bounds += [f"{value} > o.{field.up_to}"] if field.up_to else []
    # Add the ULL suffix, because Cython would treat a large literal as a Python object.
    bounds += [f"{value} > {field.high}ULL"] if field.high < UINT_MAX else []
    return " or ".join(bounds)


def operations() -> Iterator[str]:
    logged = {code: arguments for code, arguments in ARGUMENTS.items() if code in LOGGED}
    yield "cdef struct Operation:\n    int code"
    for name in dict.fromkeys(name for arguments in logged.values() for name in arguments):
        yield f"    {TYPES[FIELDS[name].kind]} {name}"
        if FIELDS[name].optional and FIELDS[name].kind == "uint":
            yield f"    bint has_{name}"
    named = [code.name for code, arguments in logged.items() if "name" in arguments]
    yield "cdef inline bint has_name(int code) noexcept nogil:"
    yield f"    return {' or '.join(f'code == {name}' for name in named)}"
    yield "cdef bint read_arguments(Cursor *c, uint32_t count, Operation *o) noexcept nogil:"
    for code, arguments in logged.items():
        yield f"    if o.code == {code.name}:"
        yield f"        return {' and '.join([f'count == {len(arguments)}', *map(read, arguments)])}"
    yield "    return False"
    yield "cdef int bad_argument(const Operation *o) noexcept nogil:"
    yield '    """Return the 1-based position of the first out-of-range argument, or 0 if all are valid."""'
    for code, arguments in logged.items():
        yield f"    if o.code == {code.name}:"
        for place, name in enumerate(arguments, 1):
            if expression := fault(name, FIELDS[name]):
                yield f"        if {expression}:\n            return {place}"
        yield "        return 0"
    yield "    return 0"


def sources() -> dict[str, str]:
    """Return the generated files by name. Tests use the ``PROTOCOL`` checksum to detect outdated compiled modules."""
    texts = {"constants.pxi": "\n".join(constants()), "operations.pxi": "\n".join(operations())}
    checksum = crc32("\n".join(texts.values()).encode())
    return {name: f"# Written by ext/protocol.py.\n{text}\n" for name, text in texts.items()} | {
        "checksum.pxi": f"PROTOCOL = {checksum}\n"
    }


def write(directory: Path) -> None:
    """Write only the files that changed, because rewriting one recompiles every module that includes it."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in sources().items():
        file = directory / name
        if not file.exists() or file.read_text(encoding="utf-8") != text:
            file.write_text(text, encoding="utf-8")
