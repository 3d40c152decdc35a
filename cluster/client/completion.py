"""What was done once: a record that says so, written under the token of who did it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final

from tenure.cluster.client import arguments
from tenure.cluster.client.values import Record
from tenure.cluster.errors import CoordinationError, UsageError
from tenure.cluster.protocol.limits import NAME_MAX_BYTES

_PREFIX: Final = "once/"


@dataclass(frozen=True, slots=True)
class Completion:
    """Who did it.

    Attributes:
        node_id: whose lease it was done under.
        token: of that lease.
        version: of the record: another number each time that it is done again.
    """

    node_id: str
    token: int
    version: int


def completion_key(name: str) -> str:
    """The key of the record for ``name``.

    Raises:
        UsageError: the name is not valid, or leaves no room for the prefix.
    """
    arguments.name(name)
    if len(name) > NAME_MAX_BYTES - len(_PREFIX):
        raise UsageError(
            f"{name!r} has {len(name)} characters, and the record that says it is done adds {len(_PREFIX)}",
            f"use at most {NAME_MAX_BYTES - len(_PREFIX)} characters",
        )
    return _PREFIX + name


def completion_value(node_id: str) -> bytes:
    """What the record holds."""
    return json.dumps({"done_by": node_id}).encode()


def read_completion(name: str, record: Record | None) -> Completion | None:
    """None: it was not done yet.

    Raises:
        CoordinationError: there is a record, but tenure did not write it. Whether it was done is not known.
    """
    if record is None:
        return None
    try:
        done_by = json.loads(record.value)["done_by"]
    except (ValueError, TypeError, KeyError):
        raise CoordinationError(
            f"the record {completion_key(name)!r} does not say whether {name!r} is done",
            "delete the record if it is not, and try again",
        ) from None
    return Completion(str(done_by), record.token or 0, record.version)
