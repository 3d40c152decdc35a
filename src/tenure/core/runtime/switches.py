"""Switches in the environment. Commands and the library read them in this one way."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from tenure.core.errors import UsageError

_ON: Final = ("1", "true", "yes", "on")
_OFF: Final = ("0", "false", "no", "off")


def switch_is_on(variable: str, *, default: bool = False, environ: Mapping[str, str] = os.environ) -> bool:
    """Read a switch. An empty variable counts as not set. Raises UsageError for a value that is neither on nor off."""
    text = environ.get(variable, "").strip()
    if not text:
        return default
    if text.lower() not in _ON + _OFF:
        raise UsageError(f"{variable} {text!r}: it must be 1 or 0", f"on is {', '.join(_ON)}; off is {', '.join(_OFF)}")
    return text.lower() in _ON
