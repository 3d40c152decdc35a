"""Tests for how long the dashboard caches the status of the Raft group."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("starlette")


def test_slow_status_response_is_not_cached_for_long() -> None:
    from tenure.web import snapshots

    now_s = 0.0

    class Slow:
        blocking = SimpleNamespace(monotonic=lambda: now_s)
        promises = SimpleNamespace(raft_group=True, poll_interval=0)
        _backends = None
        asked = 0

        async def status(self, *, timeout: float) -> Any:
            nonlocal now_s
            now_s += 0.9
            self.asked += 1
            return SimpleNamespace(term=self.asked, members=(), has_quorum=False)

    async def main(coordinator: Any) -> None:
        nonlocal now_s
        seen = snapshots.Snapshots(coordinator)
        assert (await seen.backend.get()).status.term == 1  # type: ignore[union-attr]
        now_s += 0.4
        assert (await seen.backend.get()).status.term == 1  # type: ignore[union-attr]
        now_s += 0.6
        assert (await seen.backend.get()).status.term == 2  # type: ignore[union-attr]

    asyncio.run(main(Slow()))
