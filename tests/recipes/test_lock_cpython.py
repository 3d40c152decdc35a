"""CPython's own tests of ``threading.Lock`` and ``threading.RLock``, run against ``tenure.Lock``."""

from __future__ import annotations

import contextvars
import importlib
import itertools
import unittest
from typing import Any

import pytest

import tenure

# Without CPython's test suite, CASES is empty and pytest skips the test. Skipping the whole module would also fail the
# campaign, which has no test here.
try:
    lock_tests: Any = importlib.import_module("test.lock_tests")
except ImportError:
    lock_tests = None

NOT_PORTABLE = {
    # These call private methods of CPython's locks.
    "test_at_fork_reinit",
    "test__is_owned",
    "test_recursion_count",
    "test_release_save_unacquired",
    # This expects the recursion count in the repr.
    "test_repr_count",
}

CASES = [
    (kind, name)
    for kind in ("LockTests", "RLockTests")
    if lock_tests
    for name in unittest.TestLoader().getTestCaseNames(getattr(lock_tests, kind))
    if name not in NOT_PORTABLE
]


@pytest.mark.parametrize(("kind", "name"), CASES)
def test_lock_behaves_like_that_of_threading(kind: str, name: str) -> None:
    numbers = itertools.count()
    coordinator = tenure.local()
    case: Any = getattr(lock_tests, kind)(name)
    case.locktype = lambda: tenure.Lock(coordinator, f"lock/{next(numbers)}", reentrant=kind == "RLockTests")
    try:
        # The cases count threads, so the coordinator's must be running before they begin.
        with case.locktype():
            pass
        # Some cases never release their lock, which would stay the current lease of later tests.
        contextvars.Context().run(case.debug)
    finally:
        coordinator.close(limit=0)
