"""Run the simulation with clients that watch lease events."""

from __future__ import annotations

import pytest

from tenure.cluster.server.watches import events
from tests.simulation.runner import run_seeds


@pytest.mark.shows("D9")
def test_watchers_receive_all_events_or_a_gap() -> None:
    counts = run_seeds("cluster", "watchers", range(900_000, 900_012))
    assert counts["events told"] > 1_000
    assert counts["gaps told"] > 0


def test_hidden_gap_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    page = events.EventHistory.page

    def hiding(kept: events.EventHistory, after: int, prefix: bytes, *, extended: bool) -> events.Page:
        return page(kept, after, prefix, extended=extended)._replace(first=after + 1)

    monkeypatch.setattr(events.EventHistory, "page", hiding)
    with pytest.raises(AssertionError, match="without a gap"):
        run_seeds("cluster", "watchers", range(900_001, 900_013, 2))
