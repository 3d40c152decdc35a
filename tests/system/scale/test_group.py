"""A Raft group with many leases, many spares, or a long life."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster.client.link.direct import KEPT_MAX
from tenure.cluster.client.renewal import RENEW_SPREAD, RenewSessionRequest
from tenure.core.lease_state import RENEW_AT
from tenure.runtime.env import boot_clock
from tests.cluster.net.proc_counters import cpu_times_of
from tests.cluster.support_many_leases import acquire_many
from tests.simulation.cluster import growth
from tests.simulation.group.costs import check_cost_of_forming, check_cost_per_spare
from tests.support.nodes import NodeGroup

LEADER_CPU_MAX = 0.05


@pytest.mark.timeout(3600)
def test_resources_stay_bounded_for_a_day(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL", "tenure")  # Captured records would look like a leak.
    growth.play(hours=24)


@pytest.mark.timeout(1800)
def test_cost_per_spare_is_constant_up_to_a_thousand() -> None:
    check_cost_per_spare(100, 1000)


@pytest.mark.timeout(1800)
def test_cost_of_forming_grows_in_proportion_up_to_five_hundred() -> None:
    """A group of up to ``KEPT_MAX`` is no baseline, because its bootstrap nodes can keep all their connections open."""
    check_cost_of_forming(2 * KEPT_MAX, 500)


@pytest.mark.skipif(sys.platform != "linux", reason="reads CPU times from /proc")
@pytest.mark.timeout(600)
def test_ten_thousand_leases_for_five_minutes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lease_s = 60.0
    renewals: list[float] = []
    operation = RenewSessionRequest.operation

    def counted(call: RenewSessionRequest, now: float) -> Any:
        renewals.append(now)
        return operation(call, now)

    monkeypatch.setattr(RenewSessionRequest, "operation", counted)
    with NodeGroup(tmp_path, options=()) as group:
        coordinator = tenure.connect(group.endpoints)
        leases = asyncio.run(acquire_many(coordinator, 10_000, lease_s))
        assert None not in leases
        leader = group.leader()
        renewals.clear()
        before = coordinator.status()
        used = cpu_times_of(leader.pid).ran_s
        own = time.process_time()
        begun = boot_clock()
        time.sleep(300)
        lasted = boot_clock() - begun
        sent = len(renewals)
        entries = coordinator.status().commit_index - before.commit_index
        figures = {
            "seconds": round(lasted, 1),
            "renewals": sent,
            "entries": entries,
            "leader_cpu": round((cpu_times_of(leader.pid).ran_s - used) / lasted, 5),
            "client_cpu": round((time.process_time() - own) / lasted, 5),
        }
        # Both the holder and the group must still see every lease, with the same tokens.
        assert "lost" not in {lease.confidence for lease in leases}, figures
        held = {info.name: info.token for info in coordinator.leases("many/")}
        assert held == {lease.name: lease.token for lease in leases}
        # There must be one renewal per third of the lease time for all leases together, and no other log entries.
        third_s = lease_s * RENEW_AT
        assert lasted / (third_s * (1 + RENEW_SPREAD)) - 2 <= sent <= lasted / third_s + 1, figures
        if coordinator.status().term == before.term:
            assert entries <= sent + 2, figures
        assert figures["leader_cpu"] < LEADER_CPU_MAX, figures
        coordinator.close(limit=0)
