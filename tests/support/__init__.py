"""Helpers that every test may use."""

from __future__ import annotations

from tenure.testing import eventually

__all__ = ["eventually"]
