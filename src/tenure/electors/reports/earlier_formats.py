"""Converts what earlier releases have stored about elections to the current format. This module does no I/O."""

from __future__ import annotations

from typing import Any, Final

_RENAMED_SINCE_FORMAT_1: Final = {"obstacle": "acquire_error", "pace": "expected_interval", "paced": "expected_since"}


def upgraded_entry(stored: dict[str, Any], format: int) -> dict[str, Any]:
    """Return the fields of an ``ElectionEntry`` from a report of this ``format``."""
    if format < 2:
        stored = {_RENAMED_SINCE_FORMAT_1.get(name, name): value for name, value in stored.items()}
    if format < 3:
        for term in stored.get("terms", ()):
            # Format 2 only says that a command has yet to pass its first health check.
            if term.pop("starting", False):
                term["healthy_s"] = 0.0
    return stored


def upgraded_step_down(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a ``StepDown``, whose record has no format number."""
    return {"backoff_s" if name == "aside_s" else name: value for name, value in stored.items()}
