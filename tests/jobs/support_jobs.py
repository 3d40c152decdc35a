"""Helpers for the tests of jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.runtime.steps import without_loop
from tenure.jobs import Doubt, Job, RunState
from tenure.jobs.decorators import definition_of
from tenure.jobs.records import StoredRun
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import Access
from tenure.jobs.sweep import sweep
from tenure.testing import FakeCoordinator

QUICK: dict[str, Any] = {"backoff": (0, 0)}
"""Options for a job that retries immediately: ``tenure.job(coordinator, "job", **QUICK)``."""
DAY = 24 * 3600


class Killed(BaseException):
    """Simulates kill -9. The attempt ends without saving its outcome."""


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


class Charges(Service):
    """A step's ``do`` that charges one customer."""

    def __call__(self, key: str) -> str:
        return self.charge("ada", key)

    def and_dies(self, key: str) -> None:
        kill(self(key))


def crash(job: Job, id: str = "a") -> None:
    """Make an attempt that must end with ``kill``."""
    with pytest.raises(Killed):
        job.run(id)


def frozen(fake: FakeCoordinator, meanwhile: Callable[[], object], then: Callable[[str], Any]) -> Callable[[str], Any]:
    """A call in ``job.run("a")`` that freezes after the last check of the lease, and loses it, while ``meanwhile`` happens."""

    def do(key: str) -> Any:
        assert fake.lose("job/job/a") == 1
        meanwhile()
        return then(key)

    return do


def doubt_of(coordinator: tenure.Coordinator) -> Doubt:
    doubt = only(coordinator).doubt
    assert doubt is not None
    return doubt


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
    return tenure.job(coordinator, "job", version=version, **QUICK)(lambda run: run.step(step, do, **terms))


def before_write(
    monkeypatch: pytest.MonkeyPatch, when: Callable[[str, bytes], bool], act: Callable[[], object], times: int = 1
) -> None:
    """Call ``act`` before the next writes for which ``when(key, value)`` is true. The value of a deletion is empty."""
    real, left = Access._write, [times]

    async def interrupted(self: Access, write: Write) -> Any:
        if left[0] and when(write.key.decode(), write.value or b""):
            left[0] -= 1
            act()
        return await real(self, write)

    monkeypatch.setattr(Access, "_write", interrupted)


def record_writes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns a list to which the key of every further write or deletion is appended."""
    keys: list[str] = []
    real = Access._write

    async def recorded(self: Access, write: Write) -> Any:
        keys.append(write.key.decode())
        return await real(self, write)

    monkeypatch.setattr(Access, "_write", recorded)
    return keys


def stored_keys(coordinator: tenure.Coordinator, *prefixes: str) -> list[str]:
    return sorted(key for prefix in prefixes for key, _ in coordinator.records.list(prefix))


def entries(coordinator: tenure.Coordinator) -> list[str]:
    """The keys of all queue entries, including those of runs that are due later or parked."""
    return stored_keys(coordinator, "job/queue/", "job/later/", "job/parked/")


def stored(coordinator: tenure.Coordinator, id: str = "a") -> StoredRun:
    """The record of a run, with everything that ``RunState`` does not show."""
    run = without_loop(JobStorage(coordinator).peek("job", id))
    assert run is not None
    return run


def sweep_now(job: Job) -> None:
    definition = definition_of(job)
    without_loop(sweep(definition, definition.storage))
