"""Parses boolean environment variables, for both the command line and the library."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from tenure.runtime.errors import UsageError
from tenure.runtime.unexpanded import variable_text

_ON: Final = ("1", "true", "yes", "on", "t")
_OFF: Final = ("0", "false", "no", "off", "f")


def switch_is_on(variable: str, *, default: bool = False, environ: Mapping[str, str] = os.environ) -> bool:
    """Read a boolean environment variable. An empty value counts as unset, and an invalid one raises UsageError."""
    text = variable_text(variable, environ)
    if not text:
        return default
    if text.lower() not in _ON + _OFF:
        raise UsageError(
            f"{variable} must be a boolean, got {text!r}",
            f"use one of {', '.join(_ON)} to enable it, or one of {', '.join(_OFF)} to disable it",
        )
    return text.lower() in _ON
