"""For the tests of jobs: a service that counts, and both forms of a job behind one blocking face."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest

import tenure
from tenure.core.records import Records
from tenure.jobs import Job, RunState

QUICK = tenure.JobOptions(backoff=(0, 0), poll=0.01)
DAY = 24 * 3600


class Killed(BaseException):
    """Stands for kill -9: a job writes nothing after it."""


def kill(*_: object) -> Any:
    raise Killed


class Service:
    """Counts its effects. If it knows keys, it has one effect for each key."""

    def __init__(self, *, knows_keys: bool = False) -> None:
        self.effects: Counter[object] = Counter()
        self.by_key: dict[str, str] = {}
        self._knows_keys = knows_keys

    def charge(self, who: object, key: str) -> str:
        if not (self._knows_keys and key in self.by_key):
            self.effects[who] += 1
            self.by_key[key] = f"charge-{who}"
        return self.by_key[key]


def pages(items: Iterable[Any], size: int = 2) -> Callable[[Any, Any], list[Any]]:
    return lambda run, after: [item for item in items if after is None or item > after][:size]


def only(coordinator: tenure.Coordinator, name: str = "job") -> RunState:
    (run,) = coordinator.jobs.runs(name)
    return run


def states(coordinator: tenure.Coordinator, name: str = "job") -> dict[str, str]:
    return {run.id: run.state for run in coordinator.jobs.runs(name)}


def stepping(
    coordinator: tenure.Coordinator, do: Callable[[str], Any], step: str = "charge", version: int = 1, **terms: Any
) -> Job:
    """One process's copy of a job with one step."""
    return tenure.job(coordinator, "job", version=version, options=QUICK)(lambda run: run.step(step, do, **terms))


def before_write(
    monkeypatch: pytest.MonkeyPatch, when: Callable[[str, bytes], bool], act: Callable[[], object], times: int = 1
) -> None:
    put, left = Records.put, [times]

    def interrupted(self: Records, key: str, value: bytes, **options: Any) -> Any:
        if left[0] and when(key, value):
            left[0] -= 1
            act()
        return put(self, key, value, **options)

    monkeypatch.setattr(Records, "put", interrupted)
