"""Candidate requests: reads that bypass the log, fairness toward waiting clients, and validation."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import CANDIDATE_INFO_MAX_BYTES, CANDIDATE_REPLIES_UNSENT_MAX_BYTES
from tests.cluster.server.test_hostile_requests import U64_MAX, RawClient, acquire
from tests.cluster.server.test_records import SlowLog, committed
from tests.cluster.server.test_retries import run_on_node, turns

pytestmark = pytest.mark.quick

READ_CANDIDATES = [int(Op.CANDIDATES), b"job"]


def register(node_id: bytes = b"test:1", info: bytes = b"info") -> list[Any]:
    return [int(Op.CANDIDATE_REGISTER), b"job", node_id, 600_000, info]


def elect(acq_id: bytes, revision: int, count: int, node_id: bytes = b"test:1") -> list[Any]:
    return [int(Op.ELECT), acq_id, b"job", 60_000, 1, 0, 0, node_id, b"", revision, count, 0, 0, b""]


def test_candidates_reply_lists_candidates_and_lease_state() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        before = await raw.ask(READ_CANDIDATES)
        assert (before[2:6], before[7]) == ([0, 0, [], 0], [])
        revision = (await raw.ask(register()))[1]
        token = (await raw.ask(elect(b"t" * 16, revision, 1)))[1]
        _, now, newest, last_token, ((holder, free_in, limit),), _, event, (row,) = await raw.ask(READ_CANDIDATES)
        assert (newest, last_token, holder, 59_000 < free_in <= 60_000, limit) == (token, token, b"test:1", True, 1)
        assert event == before[6] + 1, "the grant adds one event"
        assert (row[:2], row[4:], 0 <= row[2] <= row[3] <= now) == ([b"test:1", b"info"], [None, 0, 0, row[3]], True)

    run_on_node(scenario)


@pytest.mark.parametrize("fresh", [True, False])
@pytest.mark.shows("E2", "E16")
def test_candidates_read_bypasses_log_only_with_fresh_majority(fresh: bool) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        await raw.ask(register())
        node.log.has_fresh_majority = lambda: fresh  # type: ignore[method-assign]
        before = committed(node)
        assert len((await raw.ask(READ_CANDIDATES))[7]) == 1
        assert committed(node) - before == (0 if fresh else 1)

    run_on_node(scenario)


@pytest.mark.shows("A1")
def test_elect_request_does_not_overtake_waiter() -> None:
    async def scenario(node: LocalNode) -> None:
        holder, waiter, candidate = [await RawClient().open(node, who * 16) for who in (b"H", b"W", b"C")]
        revision = (await candidate.ask(register()))[1]
        held = await holder.ask(acquire(b"h" * 16))
        (waiting,) = waiter.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        slow = SlowLog(node)
        node.log.propose = slow.propose  # type: ignore[method-assign]
        holder.send([int(Op.RELEASE), b"h" * 16, b"job", held[1], 1])
        await slow.apply_next()
        (claim,) = candidate.send(elect(b"c" * 16, revision, 1))
        await turns()
        assert claim not in candidate.answers, "an earlier copy of the request could be in flight"
        await slow.apply_next()
        assert waiter.answers[waiting][0] == Status.OK
        assert candidate.answers[claim][0] == Status.HELD

    run_on_node(scenario)


def test_burst_of_large_candidate_reads_is_throttled_without_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    # Handle all requests in one event loop iteration, even on a slow machine.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 60.0)

    async def scenario(node: LocalNode) -> None:
        reader = await RawClient().open(node, b"R" * 16)
        for number in range(64):
            await reader.ask(register(b"node-%d" % number, b"i" * CANDIDATE_INFO_MAX_BYTES))
        slow = SlowLog(node)
        node.log.propose = slow.propose  # type: ignore[method-assign]
        node.log.has_fresh_majority = lambda: False  # type: ignore[method-assign]
        reads = reader.send(*[READ_CANDIDATES] * 60)
        for _ in range(20):
            await turns()
        for _ in range(2):
            await slow.apply_next()
        assert not reader.ended
        good = sum(reader.answers[number][0] == Status.OK for number in reads)
        refusal = [Status.OVERLOADED, "CANDIDATE_REPLIES_UNSENT_MAX_BYTES"]
        assert good + sum(reader.answers[number] == refusal for number in reads) == 60
        assert CANDIDATE_REPLIES_UNSENT_MAX_BYTES // (70 * CANDIDATE_INFO_MAX_BYTES) <= good < 60
        (again,) = reader.send(READ_CANDIDATES)
        await slow.apply_next()
        assert reader.answers[again][0] == Status.OK

    run_on_node(scenario)


@pytest.mark.parametrize(
    "operation",
    [
        [int(Op.CANDIDATES), b"-"],
        [int(Op.CANDIDATES)],
        [int(Op.CANDIDATE_REGISTER), b"job", b"n" * 256, 1_000, b""],
        [int(Op.CANDIDATE_REGISTER), b"job", b"n", 1_000, b"i" * (CANDIDATE_INFO_MAX_BYTES + 1)],
        [int(Op.CANDIDATE_REFRESH), b"job", b"n", -1],
        [int(Op.CANDIDATE_UNREGISTER), b"job", "n"],
        elect(b"short", 1, 1),
        elect(b"c" * 16, -1, 1),
        [int(Op.WAIT), 1_000, elect(b"c" * 16, 1, 1)],
    ],
)
@pytest.mark.shows("G5")
def test_malformed_candidate_request_is_rejected(operation: list[Any]) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        assert (await raw.ask(operation))[0] == Status.BAD_REQUEST

    run_on_node(scenario)


@pytest.mark.shows("I7")
def test_elect_request_with_huge_numbers_is_rejected() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        revision = (await raw.ask(register()))[1]
        assert await raw.ask(elect(b"c" * 16, U64_MAX, U64_MAX)) == [Status.VERSION_DIFFERS, revision]
        claim = elect(b"c" * 16, revision, 1)
        assert await raw.ask([*claim[:11], U64_MAX, U64_MAX, b""]) == [Status.INVALID, 11]
        assert (await raw.ask(claim))[0] == Status.OK

    run_on_node(scenario)
