"""Simulation tests of steps with ``connection=`` and of the outbox, including detection of injected bugs."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.jobs.transactions import outbox
from tenure.jobs.transactions.step_table import StepTransaction
from tests.simulation.jobs.transactions import JOBS, TransactionWorld
from tests.simulation.jobs.world import WORLDS

_lock_row = StepTransaction._lock_row


def violations(backend: str, fault: str, seed: int, job: str, common: list[str] | None = None) -> list[str]:
    found = TransactionWorld(backend, fault, seed, job, common).run()
    return [*found.unsafe, *found.stuck, *found.hidden]


def test_no_violation() -> None:
    assert violations("store", "lost writes", 0, "credits") == []


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("backend", "fault"), WORLDS)
def test_no_violation_in_many_seeds(backend: str, fault: str) -> None:
    for seed, job in enumerate([*JOBS] * 2):
        assert violations(backend, fault, seed, job) == [], f"seed {seed}, {job}"


async def _nothing(*_: object) -> None:
    pass


async def _ignore_row(transaction: StepTransaction) -> None:
    await _lock_row(transaction)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("owner", "attribute", "broken", "world", "violation"),
    [
        (StepTransaction, "_lock_row", _ignore_row, ("local", "common", "credits", ["service errors"]), "not listed"),
        (StepTransaction, "_is_same_run", _nothing, ("store", "lost writes", "fees", []), "not listed"),
        (outbox.OutboxMover, "drain", _nothing, ("store", "common", "credits", []), "is not finished"),
    ],
    ids=["the row is ignored", "a lost run's row is ignored", "the outbox is not read"],
)
def test_detects_injected_bug(
    monkeypatch: pytest.MonkeyPatch, owner: object, attribute: str, broken: Any, world: Any, violation: str
) -> None:
    monkeypatch.setattr(owner, attribute, broken)
    backend, fault, job, common = world
    assert any(violation in each for seed in range(100) for each in violations(backend, fault, seed, job, common))
