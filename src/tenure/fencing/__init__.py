"""Refuse the writes of a former leader, by its fencing token."""

from tenure.fencing import fenced_sql
from tenure.fencing.gate import FencingGate, fencing_headers

__all__ = [
    "FencingGate",
    "fenced_sql",
    "fencing_headers",
]
