"""The load generator's requests and error handling."""

from __future__ import annotations

import pytest

from bench.build import NoLoadGenerator, Phase, load_generator, run_load
from tests.bench.fake_node import FakeNode


@pytest.fixture(autouse=True)
def _built() -> None:
    try:
        load_generator()
    except NoLoadGenerator as reason:
        pytest.skip(str(reason))


@pytest.mark.parametrize(("connections", "in_flight"), [(1, 1), (1, 16), (20, 1), (4, 100)])
def test_frames_are_valid_and_all_leases_are_released(connections: int, in_flight: int) -> None:
    with FakeNode(push=True) as node:
        phases = [("acquire", 100), ("renew", 100), ("release", 60_000)]
        acquire, renew, release = run_load(node.address, connections, in_flight, phases, warmup_ms=0)
    assert node.faults == []
    assert len(node.clients) == connections
    assert node.tokens == {}
    assert node.seen[1] == node.seen[5] > 0
    assert node.seen[3] > 0
    assert [phase.kind for phase in (acquire, renew, release)] == ["acquire", "renew", "release"]
    # Requests that are still in flight at the end of a phase are not counted, which can be all of them.
    assert acquire.ops <= node.seen[1]
    assert renew.ops <= node.seen[3]
    assert 0 < release.ops <= node.seen[5]
    assert release.held == 0
    assert release.pushes > 0


def test_held_max_limits_the_number_of_leases() -> None:
    with FakeNode() as node:
        options = ["--held-max", "50"]
        acquire, release = run_load(
            node.address, 2, 8, [("acquire", 60_000), ("release", 60_000)], warmup_ms=0, options=options
        )
    assert (node.seen[1], node.seen[5]) == (50, 50)
    assert isinstance(acquire, Phase)
    assert release.held == 0


@pytest.mark.parametrize(
    ("leading", "status", "message"),
    [
        (False, 0, "not the Raft leader"),
        (True, 32, "acquire answered with status 32"),
        (True, 1, "acquire answered with status 1"),
    ],
)
def test_error_reply_aborts_the_run(leading: bool, status: int, message: str) -> None:
    with FakeNode(leading=leading, status=status) as node, pytest.raises(RuntimeError, match=message):
        run_load(node.address, 2, 2, [("acquire", 100)])


def test_connection_refused() -> None:
    with FakeNode() as node:
        address = node.address
    with pytest.raises(RuntimeError, match="refused"):
        run_load(address, 1, 1, [("acquire", 100)])


@pytest.mark.parametrize(
    "phases", [[], [("echo", 0)], [("sing", 1)], [("echo", 1), ("acquire", 1)], [("echo", 1)] * 17]
)
def test_invalid_phases_are_rejected(phases: list[tuple[str, int]]) -> None:
    with pytest.raises(RuntimeError, match="loadgen: "):
        run_load("127.0.0.1:1", 1, 1, phases)
