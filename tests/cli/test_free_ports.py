"""Tests the choice of ports for child processes."""

from __future__ import annotations

import pytest

from tenure.testing import free_ports


def test_parallel_test_workers_never_get_the_same_port(monkeypatch: pytest.MonkeyPatch) -> None:
    def ports_of(worker: str) -> set[int]:
        monkeypatch.setenv("PYTEST_XDIST_WORKER", worker)
        return {free_ports(1)[0] for _ in range(400)}

    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "2")
    assert not ports_of("gw0") & ports_of("gw1")


def test_servers_that_have_not_started_yet_get_different_ports() -> None:
    assert all(len({free_ports(1)[0] for _ in range(30)}) == 30 for _ in range(300))
