"""Helpers for the job tests."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs import Doubt, Job, RunState
from tenure.jobs.attempt.claim import AttemptListener
from tenure.jobs.decorators import definition_of
from tenure.jobs.definition import Definition
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage, queues
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.sweep import sweep
from tenure.runtime.io_thread import on_io_thread
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator

QUICK: dict[str, Any] = {"backoff": (0, 0)}
"""Options for a job that retries immediately: ``tenure.job(coordinator, "job", **QUICK)``."""
DAY = 24 * 3600


class Killed(BaseException):
    """Simulates kill -9. The attempt ends without saving its outcome."""


def kill(*_: object) -> Any:
    raise Killed


class Service:
    """A fake external service that counts its side effects. With ``knows_keys``, it deduplicates by idempotency key."""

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
    """A step function that charges one customer."""

    def __call__(self, key: str) -> str:
        return self.charge("ada", key)

    def and_dies(self, key: str) -> None:
        kill(self(key))


def crash(job: Job, id: str = "a") -> None:
    """Make one attempt, and assert that it is interrupted by ``kill``."""
    with pytest.raises(Killed):
        job.run(id)


def frozen(fake: FakeCoordinator, meanwhile: Callable[[], object], then: Callable[[str], Any]) -> Callable[[str], Any]:
    """Return a step function that simulates a worker freezing inside ``job.run("a")``, after its last lease check.

    The worker loses its lease, ``meanwhile`` is called, and then ``then`` makes the actual call.
    """

    def do(key: str) -> Any:
        assert fake.lose("job/job/a") == 1
        meanwhile()
        return then(key)

    return do


def doubt_of(coordinator: tenure.Coordinator) -> Doubt:
    doubt = only(coordinator).doubt
    assert doubt is not None
    return doubt


def only(coordinator: tenure.Coordinator, name: str = "job") -> RunState:
    (run,) = coordinator.jobs.runs(name)
    return run


def states(coordinator: tenure.Coordinator, name: str = "job") -> dict[str, str]:
    return {run.id: run.state for run in coordinator.jobs.runs(name)}


def stepping(
    coordinator: tenure.Coordinator, do: Callable[[str], Any], step: str = "charge", version: int = 1, **terms: Any
) -> Job:
    """Define a job with a single step. Each call simulates a separate process's copy of the job."""
    return tenure.job(coordinator, "job", version=version, **QUICK)(lambda run: run.step(step, do, **terms))


def before_write(
    monkeypatch: pytest.MonkeyPatch, when: Callable[[str, bytes], bool], act: Callable[[], object], times: int = 1
) -> None:
    """Call ``act`` before the next ``times`` writes that match ``when(key, value)``. Deletions have an empty value.

    ``act`` may block, because it never runs on the I/O thread.
    """
    real, left = BackendAccess._write, [times]

    async def interrupted(self: BackendAccess, write: Write) -> Any:
        if left[0] and when(write.key.decode(), write.value or b""):
            left[0] -= 1
            await asyncio.to_thread(act) if on_io_thread() else act()
        return await real(self, write)

    monkeypatch.setattr(BackendAccess, "_write", interrupted)


def record_writes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the key of every subsequent write or deletion."""
    keys: list[str] = []
    real = BackendAccess._write

    async def recorded(self: BackendAccess, write: Write) -> Any:
        keys.append(write.key.decode())
        return await real(self, write)

    monkeypatch.setattr(BackendAccess, "_write", recorded)
    return keys


def stored_keys(coordinator: tenure.Coordinator, *prefixes: str) -> list[str]:
    return sorted(key for prefix in prefixes for key, _ in coordinator.records.list(prefix))


def open_keys(coordinator: tenure.Coordinator) -> list[str]:
    """Return the keys of all unfinished runs, as the index lists them."""

    async def read() -> list[str]:
        return sorted([run.key async for run in JobStorage(coordinator).runs(queues.OPEN)])

    return without_loop(read())


def stored(coordinator: tenure.Coordinator, id: str = "a") -> StoredRun:
    """Return a run's stored record, which includes the fields that ``RunState`` does not expose."""
    run = without_loop(JobStorage(coordinator).find("job", id))
    assert run is not None
    return run


def at_each_step(monkeypatch: pytest.MonkeyPatch, job: Job, point: str, action: Callable[[], object]) -> None:
    """Call ``action`` ``"before"`` or ``"after"`` each step's call of this job object, on any worker."""

    def reached(listener: AttemptListener, definition: Definition, when: str, step: str) -> None:
        if definition is definition_of(job) and when == point:
            action()

    monkeypatch.setattr(AttemptListener, "reached", reached)


def sweep_now(job: Job) -> None:
    definition = definition_of(job)
    without_loop(sweep(definition, definition.storage))
