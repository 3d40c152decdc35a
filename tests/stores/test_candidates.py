"""Strategic elections on a store, where they differ from the contract of all backends."""

from __future__ import annotations

import tenure
from tenure.strategic import CandidateInfo, FifoStrategy
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import url as url


def test_nobody_waits_for_a_candidate_whose_lease_has_expired(coordinator: tenure.Coordinator) -> None:
    for node_id in ("dead", "me"):
        coordinator.register_candidate("job", CandidateInfo(node_id), 600)
    assert coordinator.acquire_elected("job", FifoStrategy(), node_id="dead", lease_time=0.5, wait_time=30)
    assert coordinator.acquire_elected("job", FifoStrategy(), node_id="me", claim_timeout=600, wait_time=30)
