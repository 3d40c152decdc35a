"""A rate limit on a store whose responses are late."""

from __future__ import annotations

from typing import Any

import pytest

import tenure
from tenure.stores import Seen
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules import grants
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import real_swap
from tests.stores.support_memory import url as url


def is_admitted(coordinator: tenure.Coordinator) -> bool:
    try:
        with tenure.Limit(coordinator, "api", 10, per=3600, wait_time=0):
            return True
    except tenure.LockTimeout:
        return False


@pytest.mark.parametrize("meanwhile", [1, 5, 9])
def test_call_with_a_late_response_takes_one_slot(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch, meanwhile: int
) -> None:
    admitted: list[bool] = []

    def late(store: MemoryStore, key: str, *rest: Any) -> tuple[bool, Seen]:
        answer = real_swap(store, key, *rest)
        if key == "n/api":
            monkeypatch.setattr(MemoryStore, "swap", real_swap)
            admitted.extend(is_admitted(other) for _ in range(meanwhile))
            monkeypatch.setattr(grants, "CALL_CONFIRM_S", 0.0)
        return answer

    with tenure.connect(url, timeout=30) as other:
        monkeypatch.setattr(MemoryStore, "swap", late)
        admitted.append(is_admitted(coordinator))
        admitted.extend(is_admitted(other) for _ in range(10 - meanwhile))
    assert admitted == [True] * 10 + [False]
