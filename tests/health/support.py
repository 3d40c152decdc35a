from __future__ import annotations

import tenure
from tenure.types import Problem
from tests.support import eventually

WITHIN_S = 60.0


def await_problems(coordinator: tenure.Coordinator, *expected: tuple[str, str]) -> list[Problem]:
    """Wait until these subjects and kinds are the only problems, and return them."""
    found: list[Problem] = []

    def matches() -> bool:
        found[:] = coordinator.problems()
        return [(each.subject, each.kind) for each in found] == list(expected)

    try:
        eventually(matches, WITHIN_S)
    except AssertionError:
        raise AssertionError(f"expected {expected}, but found {found}") from None
    return found
