"""Helpers for the tests of ``Backend.losses`` and of incidents."""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from datetime import datetime, timezone

import tenure
from tenure.core.backend import Loss
from tenure.jobs.model.records import LostPeriod
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.support import eventually

PATIENCE_S = 30.0


def decided_losses(coordinator: tenure.Coordinator) -> tuple[Loss, ...]:
    """Wait until the backend has determined whether the last incident lost writes, and return the losses."""
    backend, found = coordinator._backend, []

    def decided() -> bool:
        with contextlib.suppress(tenure.Unavailable):
            found.append(backend.run(backend.losses(PATIENCE_S)))
        return bool(found)

    eventually(decided, PATIENCE_S, "the backend has determined its losses")
    assert backend.known_losses() == found[0]
    return found[0]


def assert_covers(loss: Loss, coordinator: tenure.Coordinator, version: int, moment: float, copy: bool = False) -> None:
    """Check that a loss covers the time ``moment`` and the write ``version``, but no write made from now on."""
    assert 0 < loss.since <= moment <= loss.until <= time.time()
    assert version < loss.first_version <= coordinator.records.put("after-the-loss", b"").version
    assert loss.copy == copy


def open_incident(coordinator: tenure.Coordinator, since: float = 0.0, *, copy: bool = False) -> None:
    """Open an incident on a backend that has lost nothing."""
    storage = JobStorage(coordinator)
    log = replace(without_loop(storage.read_incident_log()), noticed=LostPeriod(since, storage.now(), copy=copy))
    assert without_loop(storage.write_incident_log(log))


def declare_restore(jobs: tenure.jobs.Jobs, year: int = 2000) -> None:
    jobs.answer_incident("restored", restored_to=datetime(year, 1, 1, tzinfo=timezone.utc))
