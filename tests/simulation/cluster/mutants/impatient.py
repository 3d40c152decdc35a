"""A mutant that breaks the cleanup after a cancelled acquire request."""

from __future__ import annotations

from typing import Any

from tenure.cluster.client.acquire import AcquireRequest, Phase
from tests.simulation.mutant import Patch, replaced


def _forgotten(original: Any) -> Any:
    """Do not notify the server of a cancelled request, so that a late grant is never released."""

    def abandon(attempt: AcquireRequest) -> None:
        attempt.phase = Phase.OVER

    return abandon


PATCHES: dict[str, Patch] = {
    "what was given up is not abandoned": replaced(AcquireRequest, "_abandon", _forgotten),
}
