"""Run the simulation with clients that watch lease events. To reproduce a failure, call ``replay`` with its seed."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator

import pytest

from tenure.cluster.server import events
from tests.simulation.cluster.run import run
from tests.simulation.cluster.watchers import Watched
from tests.simulation.violation import Violation

SECONDS = 8.0
SMALL_BYTES = 4_000


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def replay(seed: int) -> Counter[str]:
    try:
        return run(seed, SECONDS, injector=Watched).counts
    except Violation as violation:
        raise AssertionError(
            f"{violation}\nto reproduce: python -c 'from tests.simulation.cluster.test_watchers import *; replay({seed})'"
        ) from violation


def play(seeds: range, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Run the seeds. For odd seeds the nodes keep few events, so that watchers fall behind."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        with monkeypatch.context() as patched:
            if seed % 2:
                patched.setattr(events, "EVENTS_KEPT_MAX_BYTES", SMALL_BYTES)
            counts += replay(seed)
    return counts


@pytest.mark.timeout(300)
@pytest.mark.shows("D9")
def test_watchers_receive_all_events_or_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = play(range(900_000, 900_012), monkeypatch)
    assert counts["events told"] > 1_000
    assert counts["gaps told"] > 0


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.shows("D9")
def test_many_watchers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert play(range(910_000, 910_300), monkeypatch)["gaps told"] > 0


@pytest.mark.timeout(300)
def test_hidden_gap_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    page = events.EventHistory.page

    def hiding(kept: events.EventHistory, after: int, prefix: bytes, *, extended: bool) -> events.Page:
        return page(kept, after, prefix, extended=extended)._replace(first=after + 1)

    monkeypatch.setattr(events.EventHistory, "page", hiding)
    with pytest.raises(AssertionError, match="without a gap"):
        play(range(900_001, 900_013, 2), monkeypatch)
