"""Helpers that use fencing tokens to reject writes from a former lease holder."""

from tenure.fencing import fenced_sql
from tenure.fencing.gate import FencingGate, fencing_headers
from tenure.fencing.transaction import fence

__all__ = [
    "FencingGate",
    "fence",
    "fenced_sql",
    "fencing_headers",
]
