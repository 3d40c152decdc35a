"""Tests for the background event loop and thread pools that all latches and future electors in a process share."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure.electors.runs import background as _background
from tenure.runtime.thread_pool import ThreadPool
from tests.support import eventually


def test_blocking_latch_callbacks_do_not_starve_other_latches_or_futures(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    home = _background.background()
    # Make the shared pool too small for the three latches.
    monkeypatch.setattr(home, "workers", ThreadPool("tenure-worker", 2))
    over = threading.Event()
    working: list[str] = []

    def work(lease: Any) -> None:
        working.append(lease.name)
        over.wait(20)

    with tenure.local() as coordinator, ThreadPoolExecutor(1) as pool:
        latches = [tenure.LeaderLatch(coordinator, f"job-{number}", on_elected=work) for number in range(3)]
        for latch in latches:
            latch.start()
        try:
            eventually(lambda: len(working) == 3, 10, "all three callbacks are running")
            assert (
                tenure.electors.FutureLeaderElector(coordinator).run_if_leader("other", pool.submit, abs, -1).result(10)
                == 1
            )
        finally:
            over.set()
            for latch in latches:
                latch.close()
