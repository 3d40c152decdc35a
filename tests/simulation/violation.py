"""How the simulations report a failed check."""

from __future__ import annotations

from collections.abc import Sequence


class Violation(AssertionError):
    """An invariant does not hold."""


def raise_violations(safety: Sequence[str], liveness: Sequence[str]) -> None:
    """Raise the safety violations if there are any, and otherwise the liveness violations."""
    for kind, found in (("safety", safety), ("liveness", liveness)):
        if found:
            raise Violation(f"{kind}: " + "\n".join(found))
