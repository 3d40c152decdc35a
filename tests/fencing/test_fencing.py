"""Tests for ``FencingGate`` and ``fencing_headers``."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import tenure
from tenure import FencedError, LeaseLostError, UsageError
from tenure.fencing import FencingGate, fencing_headers

pytestmark = pytest.mark.quick


@pytest.mark.shows("A2")
def test_smaller_token_is_rejected() -> None:
    gate = FencingGate()
    gate.check("stock", 7)
    gate.check("stock", 7)
    gate.check("stock", 9)
    with pytest.raises(
        FencedError, match=r"'stock' rejected token 8 because it has already seen token 9; stop this work"
    ):
        gate.check("stock", 8)
    assert gate.largest("stock") == 9
    gate.check("stock", 9)


@pytest.mark.shows("F6")
def test_resources_are_tracked_separately() -> None:
    gate = FencingGate()
    gate.check("job", 9)
    gate.check("job/1", 1)
    gate.check("job-1", 1)
    assert (gate.largest("job"), gate.largest("job/1"), gate.largest("other"), len(gate)) == (9, 1, None, 3)


@pytest.mark.shows("A7")
def test_old_token_is_accepted_until_newer_token_is_seen() -> None:
    gate = FencingGate()
    with tenure.local() as coordinator:
        first = coordinator.acquire("stock")
        assert first is not None
        gate.check("stock", first.token)
        first.release()
        second = coordinator.acquire("stock")
        assert second is not None
        gate.check("stock", first.token)
        gate.check("stock", second.token)
        with pytest.raises(FencedError):
            gate.check("stock", first.token)
        second.release()


def test_guard_blocks_other_writers() -> None:
    gate = FencingGate()
    seen: list[str] = []

    def successor() -> None:
        with gate.guard("stock", 9):
            seen.append("successor")

    thread = threading.Thread(target=successor)
    with gate.guard("stock", 7):
        gate.check("stock", 7)
        gate.check("other", 1)
        thread.start()
        thread.join(0.05)
        assert not seen
        seen.append("first")
    thread.join(10)
    assert seen == ["first", "successor"]
    with pytest.raises(FencedError), gate.guard("stock", 7):
        seen.append("stale")
    assert seen == ["first", "successor"]


def test_guard_releases_lock_after_exception() -> None:
    gate = FencingGate()
    with pytest.raises(RuntimeError, match="disk"), gate.guard("stock", 7):
        raise RuntimeError("disk")
    thread = threading.Thread(target=gate.check, args=("stock", 8))
    thread.start()
    thread.join(10)
    assert gate.largest("stock") == 8


@pytest.mark.shows("D5")
def test_concurrent_writes_are_accepted_in_token_order() -> None:
    gate = FencingGate()
    written: list[int] = []

    def write(start: int) -> None:
        for token in range(start, 4000, 8):
            try:
                with gate.guard("stock", token):
                    written.append(token)
            except FencedError:
                continue

    threads = [threading.Thread(target=write, args=(start,)) for start in range(1, 9)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert written == sorted(written)
    assert gate.largest("stock") == max(written) == 3999


def test_forget_during_guard_preserves_mutual_exclusion() -> None:
    gate = FencingGate()
    inside: list[int] = []
    together: list[int] = []

    def write() -> None:
        with gate.guard("stock", 9):
            inside.append(1)
            together.append(len(inside))
            inside.pop()

    threads = [threading.Thread(target=write) for _ in range(4)]
    with gate.guard("stock", 7):
        for thread in threads:
            thread.start()
        gate.forget("stock")
    for thread in threads:
        thread.join(10)
    assert together == [1, 1, 1, 1]
    assert gate.largest("stock") == 9


def test_gate_rejects_resources_beyond_its_limit() -> None:
    gate = FencingGate(resources_max=2)
    gate.check("a", 5)
    gate.check("b", 5)
    with pytest.raises(UsageError, match=r"cannot track 'c': this gate is at its limit of 2.*forget"):
        gate.check("c", 6)
    with pytest.raises(FencedError):
        gate.check("a", 4)
    gate.forget("b")
    gate.check("c", 6)
    assert len(gate) == 2


@pytest.mark.parametrize("token", [0, -1, True, 1.0, "7", None, 1 << 53])
def test_invalid_token_is_rejected(token: Any) -> None:
    gate = FencingGate()
    with pytest.raises(UsageError, match="is not a fencing token"):
        gate.check("stock", token)
    assert len(gate) == 0


def test_invalid_resource_and_limit_are_rejected() -> None:
    for resource in ("", None, b"stock"):
        with pytest.raises(UsageError, match="resource"):
            FencingGate().check(resource, 1)  # type: ignore[arg-type]
    for limit in (0, -1, True, 1.5):
        with pytest.raises(UsageError, match="resources_max"):
            FencingGate(resources_max=limit)  # type: ignore[arg-type]
    FencingGate(resources_max=1).check("stock", (1 << 53) - 1)


def test_headers_contain_token_until_lease_is_released() -> None:
    with tenure.local() as coordinator:
        lease = coordinator.acquire("tenant:acme:stock", max_leaders=2)
        assert lease is not None
        assert fencing_headers(lease) == {
            "Tenure-Name": "tenant:acme:stock",
            "Tenure-Slot": "0",
            "Tenure-Token": str(lease.token),
        }
        lease.release()
        with pytest.raises(LeaseLostError, match="released"):
            fencing_headers(lease)


def test_headers_accept_async_lease() -> None:
    async def run() -> dict[str, str]:
        async with tenure.aio.local() as coordinator:
            lease = await coordinator.acquire("stock")
            assert lease is not None
            async with lease:
                return fencing_headers(lease)

    assert asyncio.run(run())["Tenure-Name"] == "stock"
