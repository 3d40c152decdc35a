"""Record requests: reads that bypass the log, and limits that keep large values from delaying lease renewals."""

from __future__ import annotations

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import (
    BATCH_MAX_BYTES,
    RECORD_REPLIES_UNSENT_MAX_BYTES,
    RECORD_WRITES_QUEUED_MAX_BYTES,
)
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tests.cluster.server.support import BIG, RawClient, acquire, committed, run_on_node, turns


def put(write: int, value: bytes, key: bytes = b"key") -> list[object]:
    return [int(Op.RECORD_PUT), write.to_bytes(16, "big"), key, value, b"", 0, None, None]


def get(key: bytes = b"key") -> list[object]:
    return [int(Op.RECORD_GET), key]


def test_read_returns_record_and_latest_token() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        grant = await raw.ask(acquire(b"t" * 16))
        assert await raw.ask(get()) == [Status.OK, grant[1]]
        version = (await raw.ask(put(1, b"value")))[1]
        assert await raw.ask(get()) == [Status.OK, version, version, 0, b"value", b""]

    run_on_node(scenario)


@pytest.mark.parametrize("fresh", [True, False])
@pytest.mark.shows("E2", "E16")
def test_read_bypasses_log_only_with_fresh_majority(fresh: bool) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        await raw.ask(put(1, b"value"))
        node.log.has_fresh_majority = lambda: fresh  # type: ignore[method-assign]
        before = committed(node)
        assert (await raw.ask(get()))[4] == b"value"
        assert committed(node) - before == (0 if fresh else 1)

    run_on_node(scenario)


class SlowLog:
    """A replacement for a node's log that applies proposals only when the test calls `apply_next`."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._index = committed(node)
        self._proposed: list[bytes] = []
        self.sizes: list[int] = []

    def propose(self, command: bytes) -> int | None:
        self._index += 1
        self._proposed.append(command)
        self.sizes.append(len(command))
        return self._index

    async def apply_next(self) -> None:
        await turns()
        if self._proposed:
            # The batcher has only one entry in flight, so the pending entry is also the latest.
            self._node.server.apply(self._index, self._node.log.term, self._proposed.pop())
        await turns()


@pytest.mark.shows("A9")
def test_large_values_do_not_starve_renewal() -> None:
    async def scenario(node: LocalNode) -> None:
        writer, holder = [await RawClient().open(node, who * 16) for who in (b"W", b"H")]
        grant = await holder.ask(acquire(b"h" * 16))
        slow = SlowLog(node)
        node.log.propose = slow.propose  # type: ignore[method-assign]
        count = 3 * RECORD_WRITES_QUEUED_MAX_BYTES // RECORD_VALUE_MAX_BYTES // 2
        writes = writer.send(*(put(number, BIG) for number in range(1, count + 1)))
        # Let the node read all the requests before the log commits anything.
        for _ in range(20):
            await turns()
        (extension,) = holder.send([int(Op.EXTEND), b"h" * 16, b"job", grant[1], 60_000])
        for _ in range(RECORD_WRITES_QUEUED_MAX_BYTES // BATCH_MAX_BYTES + 2):
            await slow.apply_next()
        # The renewal waits behind at most the queue limit, however much was sent before it.
        assert holder.answers[extension][0] == Status.OK
        assert max(slow.sizes) <= BATCH_MAX_BYTES
        refused = [writer.answers[number] for number in writes if writer.answers[number][0] != Status.OK]
        assert len(refused) > count // 4
        assert refused == [[Status.OVERLOADED, "RECORD_WRITES_QUEUED_MAX_BYTES"]] * len(refused)
        # All writes have been answered, so the queue accepts new ones again.
        (again,) = writer.send(put(count + 1, BIG))
        await slow.apply_next()
        assert writer.answers[again][0] == Status.OK

    run_on_node(scenario)


def test_burst_of_large_reads_is_throttled_without_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    # Handle all requests in one event loop iteration, even on a slow machine.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 60.0)

    async def scenario(node: LocalNode) -> None:
        reader = await RawClient().open(node, b"R" * 16)
        await reader.ask(put(1, BIG))
        slow = SlowLog(node)
        node.log.propose = slow.propose  # type: ignore[method-assign]
        node.log.has_fresh_majority = lambda: False  # type: ignore[method-assign]
        reads = reader.send(*[get()] * 200)
        for _ in range(20):
            await turns()
        # The reads fit in at most two batches.
        for _ in range(2):
            await slow.apply_next()
        assert not reader.ended
        good = sum(reader.answers[number][0] == Status.OK for number in reads)
        throttled = sum(
            reader.answers[number] == [Status.OVERLOADED, "RECORD_REPLIES_UNSENT_MAX_BYTES"] for number in reads
        )
        assert good + throttled == 200
        assert throttled > 0
        assert good >= RECORD_REPLIES_UNSENT_MAX_BYTES // RECORD_VALUE_MAX_BYTES
        (again,) = reader.send(get())
        await slow.apply_next()
        assert reader.answers[again][0] == Status.OK

    run_on_node(scenario)


@pytest.mark.parametrize(
    "operation",
    [
        [int(Op.RECORD_GET), b"-"],
        [int(Op.RECORD_GET)],
        [int(Op.RECORD_PUT), b"w" * 16, b"key", BIG + b"!", b"", 0, None, None],
        [int(Op.RECORD_PUT), b"w" * 15, b"key", b"", b"", 0, None, None],
        [int(Op.RECORD_PUT), b"w" * 16, b"key", b"", b"", 0, -1, None],
        [int(Op.RECORD_DELETE), b"w" * 16, b"key", "job", 1, None, None],
        [int(Op.RECORD_DELETE), b"w" * 16, b"key", b"", 0, None],
    ],
)
@pytest.mark.shows("G5")
def test_malformed_record_request_is_rejected(operation: list[object]) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        assert (await raw.ask(operation))[0] == Status.BAD_REQUEST

    run_on_node(scenario)
