"""Refuse the writes of a former leader, by its fencing token."""

from tenure.fencing import fenced_sql
from tenure.fencing.gate import FencingGate, fencing_headers
from tenure.fencing.transaction import fence

__all__ = [
    "FencingGate",
    "fence",
    "fenced_sql",
    "fencing_headers",
]
