"""Keeps the arguments and results of runs from everyone but admins.

The views wrap these values in ``Confidential``, which only ``dumps`` can turn into text. The ids of runs also
appear in problems and lease names, so they are not confidential.
"""

from __future__ import annotations

import json
from contextvars import ContextVar
from typing import Final

from tenure.jobs.model.values import value_text

for_admin: Final = ContextVar("tenure.for_admin", default=False)
"""Whether the request that is being handled comes from an admin."""


class Confidential:
    """A value that an admin receives as a string of JSON, which keeps large integers exact, and others as null."""

    __slots__ = ("_value",)

    def __init__(self, value: object) -> None:
        self._value = value


def _reveal(value: object) -> str | None:
    if not isinstance(value, Confidential):
        raise TypeError(f"a {type(value).__name__} cannot be sent as JSON")
    return value_text(value._value) if for_admin.get() else None


def dumps(value: object) -> str:
    """Return ASCII-only JSON, because errors and run ids may contain surrogates that UTF-8 cannot encode."""
    return json.dumps(value, separators=(",", ":"), default=_reveal)
