"""Keeps a test's orphaned processes from disturbing the tests that run in parallel."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tenure.cli.guarded.guard import _PR_SET_CHILD_SUBREAPER, prctl
from tests.support.stalls import children


@pytest.fixture
def adopt_orphans() -> Iterator[None]:
    """Adopt the test's orphaned processes. Use this if they reset the witness's marker or belong to another user.

    Otherwise init adopts them. Because init is an ancestor of every holder, the witnesses of all other tests would have
    to wait for them before releasing a dead holder's leases.
    """
    before = set(children([os.getpid()]))
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1)
    yield
    assert prctl(_PR_SET_CHILD_SUBREAPER, 0)
    for orphan in set(children([os.getpid()])) - before:
        os.waitpid(orphan, os.WNOHANG)
