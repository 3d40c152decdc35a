"""Tests for ``tenure lock --cron``. tests/docs/test_once.py runs it in a real cron."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli.guarded.cron import KEPT_CLAIMS, claim_minute
from tenure.core.api.records import AsyncRecords
from tests.cli.support_cli import is_one_line
from tests.cli.support_lock import Locks
from tests.cli.support_lock import locks as locks
from tests.support.nodes import NodeGroup

pytestmark = pytest.mark.shows("V18")

KEY = "tenure/cron/backup"
YEAR_S = 365 * 86400


@pytest.fixture(scope="module")
def group(tenure_group: NodeGroup) -> NodeGroup:
    tenure_group.start()
    return tenure_group


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[tenure.Coordinator]:
    with tenure.connect(f"sqlite:///{tmp_path}/tenure.db") as coordinator:
        yield coordinator


def claim(coordinator: tenure.Coordinator, *times: float) -> list[bool]:
    async def in_turn() -> list[bool]:
        return [await claim_minute(coordinator.aio.records, KEY, each) for each in times]

    return asyncio.run(in_turn())


def test_each_minute_is_claimed_once_however_close_the_starts(coordinator: tenure.Coordinator) -> None:
    assert claim(coordinator, 1, 59.9, 60, 119, 120, 2) == [True, False, True, False, True, False]


def test_one_of_many_concurrent_claims_wins(coordinator: tenure.Coordinator) -> None:
    async def together() -> list[bool]:
        return await asyncio.gather(*(claim_minute(coordinator.aio.records, KEY, at) for at in [0, 60] * 5))

    won = asyncio.run(together())
    assert (sum(won[::2]), sum(won[1::2])) == (1, 1)


def test_clock_far_ahead_does_not_stop_the_others(coordinator: tenure.Coordinator) -> None:
    assert all(claim(coordinator, *range(YEAR_S, YEAR_S + 60 * KEPT_CLAIMS, 60)))
    assert claim(coordinator, 0, 1, 60) == [True, False, True]
    record = coordinator.records.get(KEY)
    assert record is not None
    assert len(json.loads(record.value)["claims"]) == KEPT_CLAIMS


def test_stored_claims_are_read_and_other_records_are_refused(coordinator: tenure.Coordinator) -> None:
    coordinator.records.put(KEY, b'{"claims": [["1", "0123456789abcdef"]]}')
    assert claim(coordinator, 60, 120) == [False, True]
    coordinator.records.put(KEY, b"17")
    with pytest.raises(tenure.CoordinationError, match="unexpected format"):
        claim(coordinator, 180)


@pytest.mark.parametrize("is_applied", [True, False])
def test_write_without_an_answer_does_not_lose_the_run(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    async def unanswered(records: AsyncRecords, *args: Any, **kwargs: Any) -> None:
        monkeypatch.undo()
        if is_applied:
            await records.put(*args, **kwargs)
        raise tenure.Indeterminate("the write timed out")

    monkeypatch.setattr(AsyncRecords, "put", unanswered)
    assert claim(coordinator, 0, 1) == [True, False]


def test_later_machine_exits_silently(locks: Locks, group: NodeGroup) -> None:
    with tenure.connect(group.endpoints) as coordinator:
        # Claim the next minutes too, in case one begins during the test.
        assert all(claim(coordinator, *(time.time() + ahead for ahead in (0, 60, 120))))
    result = locks.run("backup", "--cron", "--", "echo", "ran")
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_run_that_the_previous_one_blocks_is_reported(locks: Locks, group: NodeGroup) -> None:
    with tenure.connect(group.endpoints) as coordinator, tenure.Lock(coordinator, "slow"):
        result = locks.run("slow", "--cron", "--", "echo", "ran")
    assert (result.returncode, result.stdout) == (75, "")
    assert is_one_line(result.stderr)
    assert "held by" in result.stderr


def test_name_too_long_for_its_record_is_refused(locks: Locks) -> None:
    result = locks.run("n" * 250, "--cron", "--", "true")
    assert (result.returncode, "at most 243 characters" in result.stderr) == (2, True), result.stderr
