"""Tests that leases are still renewed while the action blocks its event loop or thread."""

from __future__ import annotations

import asyncio
import time

import pytest

import tenure
import tenure.electors

LEASE_S = 2.0
BUSY_S = 3.0
"""How long the action blocks. This exceeds the lease time, but only slightly so that the test stays fast."""


def busy() -> None:
    time.sleep(BUSY_S)


@pytest.mark.parametrize("form", ["loop", "thread"])
@pytest.mark.shows("A8")
def test_blocking_action_keeps_its_lease(form: str) -> None:
    options = tenure.ElectionOptions(lease_time=LEASE_S, auto_extend=True)

    async def blocks_its_loop() -> None:
        busy()

    with tenure.local() as coordinator:
        if form == "loop":
            elector = tenure.electors.AsyncLeaderElector(coordinator, options)
            result = asyncio.run(elector.run_if_leader_result("job", blocks_its_loop))
        else:
            result = tenure.LeaderElector(coordinator, options).run_if_leader_result("job", busy)
        assert isinstance(result, tenure.Elected), result
        assert coordinator.state("job").leader is None
