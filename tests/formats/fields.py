"""Describes the fields of every record and message whose fields have names.

A field that has its default is not written, so a default is as much a part of the format as a name or a type.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.protocol.status import NodeStatus, Report
from tenure.core.codec import _defaults
from tenure.electors.candidates.roster import CandidateEntry
from tenure.electors.leadership import failures
from tenure.electors.reports import records, unfinished_keys
from tests.formats import job_samples, store_samples

KINDS: Final[dict[str, Any]] = {
    "report's header": records.Header,
    "report's entry": records.ElectionEntry,
    "request to step down": records.StepDown,
    "unfinished key": unfinished_keys.UnfinishedKey,
    "candidate": CandidateEntry,
    "failures of a leader": failures._Stored,
    **{f"message {kind.__name__}": kind for kind in (Report, Offer, GroupView, NodeStatus)},
    **{f"job record {type(each).__name__}": type(each) for each in job_samples.SAMPLES},
    **{f"document {type(each).__name__}": type(each) for each in store_samples.BODIES},
}


def samples() -> Iterator[tuple[str, Any]]:
    for label, kind in KINDS.items():
        yield from _fields(f"{label}: ", kind, ())


def _fields(path: str, kind: Any, outer: tuple[Any, ...]) -> Iterator[tuple[str, Any]]:
    hints, defaults = get_type_hints(kind), _defaults(kind)
    # Another release does not write a field that it lacks, so a new field cannot be required.
    yield f"{path}(required)", sorted(name for name, value in defaults.items() if value is dataclasses.MISSING)
    for name, default in defaults.items():
        suffix = "" if default is dataclasses.MISSING else f" = {_value(default)}"
        yield path + name, _type(hints[name]) + suffix
        for nested in _nested(hints[name]):
            if nested not in (*outer, kind):
                yield from _fields(f"{path}{name}.", nested, (*outer, kind))


def _has_fields(hint: Any) -> bool:
    return dataclasses.is_dataclass(hint) or hasattr(hint, "_fields")


def _nested(hint: Any) -> Iterator[Any]:
    if _has_fields(hint):
        yield hint
    for each in get_args(hint):
        yield from _nested(each)


def _type(hint: Any) -> str:
    """Describe a type in the same way on every version of Python, and without the names of tenure's classes."""
    origin, arguments = get_origin(hint), get_args(hint)
    if _has_fields(hint):
        return "object"
    if origin is Literal:
        return " | ".join(sorted(map(repr, arguments)))
    if not arguments:
        return "Any" if hint is Any else str(hint.__name__).removesuffix("Type")
    parts = [_type(each) for each in arguments if each is not ...]
    if origin in (list, tuple):
        return f"list[{', '.join(parts)}]"
    return " | ".join(parts) if "Union" in str(origin) else f"map[{', '.join(parts)}]"


def _value(default: object) -> str:
    return "{}" if _has_fields(default) else "[]" if default == () else repr(default)
