"""Helpers for tests of strategic elections."""

from __future__ import annotations

from typing import Any

import tenure
from tenure.core.limits import MAX_LEADERS_MAX
from tenure.electors.candidates.roster import roster_name
from tenure.strategic import Candidates, RankedStrategy


def candidates_of(coordinator: Any, name: str) -> Candidates:
    return tenure.StrategicLeaderElector(coordinator).candidates(name)


def candidate_ids(coordinator: Any, name: str) -> list[str]:
    return [info.node_id for info in candidates_of(coordinator, name)]


def standing(
    coordinator: Any, name: str, node_id: str, *, wait_time: float = 0, max_leaders: int = 1, **more: Any
) -> tenure.StrategicLeaderElector:
    """Return a ranked elector that is a candidate for ``name``, and that waits ten minutes for each better one."""
    options = tenure.ElectionOptions(wait_time=wait_time, node_id=node_id, max_leaders=max_leaders)
    more = {"strategy": RankedStrategy(), "claim_timeout": 600, **more}
    elector = tenure.StrategicLeaderElector(coordinator, options, **more)
    elector.stand(name)
    return elector


def dead_candidate(coordinator: Any, name: str, node_id: str, ttl: float = 600, **fields: Any) -> tenure.Lease:
    """Leave a registration that nobody renews, as a crashed process does."""
    metadata = {"ttl": ttl, "registered_at": candidates_of(coordinator, name).cluster_time, **fields}
    lease: tenure.Lease = coordinator.acquire(
        roster_name(name), lease_time=ttl, max_leaders=MAX_LEADERS_MAX, node_id=node_id, metadata=metadata
    )
    return lease
