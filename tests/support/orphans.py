"""Keeps a test's orphaned processes from disturbing the tests that run in parallel."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cli.guard import _PR_SET_CHILD_SUBREAPER, prctl


def _children() -> set[int]:
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if int((process / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.add(int(process.name))
    return found


@pytest.fixture
def adopt_orphans() -> Iterator[None]:
    """Adopt the test's orphaned processes. Use this if they reset the witness's marker or belong to another user.

    Otherwise init adopts them. Because init is an ancestor of every holder, the witnesses of all other tests would have
    to wait for them before releasing a dead holder's leases.
    """
    before = _children()
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1)
    yield
    assert prctl(_PR_SET_CHILD_SUBREAPER, 0)
    for orphan in _children() - before:
        os.waitpid(orphan, os.WNOHANG)
