"""Nodes without the compiled forms of functions that also exist in Python."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest.mock import patch

from tenure.cluster.platform.compiled import Reference


def in_python() -> AbstractContextManager[object]:
    """Nodes that start meanwhile use the functions in Python only."""
    return patch.object(Reference, "describes", return_value=False)
