"""Run nodes on the Python implementations of functions that also have a compiled version."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest.mock import patch

from tenure.cluster.platform.compiled import Reference


def in_python() -> AbstractContextManager[object]:
    """Disable the compiled fast path for nodes that start inside this context."""
    return patch.object(Reference, "describes", return_value=False)
