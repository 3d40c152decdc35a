"""Which worker takes the next run of a schedule after one has failed."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import datetime
from itertools import pairwise
from typing import Any, NamedTuple

import pytest

import tenure
from tenure.jobs.storage import JobStorage
from tests.simulation.jobs.scripts import finish
from tests.simulation.jobs.world import World

EVERY_S = 5
RUNS = 12


class Call(NamedTuple):
    node_id: str
    due: float
    delay_s: float


def calls_of(node_ids: list[str], fails_after_s: float = 0.0, every: int = EVERY_S, **options: Any) -> list[Call]:
    """Run a schedule on one worker for each node id. It fails on those whose id begins with "sick"."""
    calls: list[Call] = []

    async def start(node_id: str, coordinator: tenure.aio.Coordinator) -> None:
        @tenure.aio.scheduled(coordinator, "job", every=every, **options)
        async def work(due: datetime) -> None:
            calls.append(Call(node_id, due.timestamp(), JobStorage(coordinator).now() - due.timestamp()))
            if node_id.startswith("sick"):
                await asyncio.sleep(fails_after_s)
                raise ConnectionError

        work.start()

    with contextlib.closing(World("store", "common", 0, ["charges"], [])) as world:
        for node_id in node_ids:
            process, coordinator = world.connect(node_id)
            finish(process, start(node_id, coordinator))
            # The first worker is alone for a while, so that it is certain to get a run.
            finish(process, asyncio.sleep(0 if calls else every + 1))
        finish(process, asyncio.sleep(RUNS * every))
        assert not world.timeline.crashes
    return calls


@pytest.mark.parametrize(
    "node_ids",
    [["sick:1", "b:1", "c:1"], ["sick:1", "sick:2", "sick:3", "b:1"]],
    ids=["three replicas", "several workers"],
)
@pytest.mark.parametrize(
    "options",
    [{}, {"fails_after_s": 7.3}, {"fails_after_s": 1000, "timeout": 7.3}, {"fails_after_s": 7.3, "catch_up": "all"}],
    ids=["fast", "slow", "timeout", "backlog"],
)
@pytest.mark.shows("O12")
def test_another_replica_takes_the_run_after_a_failed_one(node_ids: list[str], options: dict[str, Any]) -> None:
    replicas = [call.node_id.partition(":")[0] for call in calls_of(node_ids, **options)]
    assert replicas[0] == "sick"
    assert ("sick", "sick") not in pairwise(replicas)
    assert len(replicas) > RUNS / 2


def test_another_worker_takes_the_run_if_there_is_no_other_replica() -> None:
    node_ids = [call.node_id for call in calls_of(["sick:1", "sick:2"], fails_after_s=7.3)]
    assert all(earlier != later for earlier, later in pairwise(node_ids))
    assert len(node_ids) > RUNS / 2


@pytest.mark.parametrize("node_ids", [["sick:1"], ["sick-a:1", "sick-b:1"]], ids=["alone", "everywhere"])
@pytest.mark.parametrize("every", [1, EVERY_S])
def test_failures_neither_skip_nor_delay_runs(node_ids: list[str], every: int) -> None:
    calls = calls_of(node_ids, every=every, catch_up="none")
    assert len(calls) >= RUNS
    assert {later.due - earlier.due for earlier, later in pairwise(calls)} == {every}
    assert max(call.delay_s for call in calls) < 1
