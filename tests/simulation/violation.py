"""The exception that the simulation's checks raise."""

from __future__ import annotations


class Violation(AssertionError):
    """An invariant does not hold."""
