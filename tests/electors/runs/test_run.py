"""Unit tests for ``ElectorRun``, which determines the result and the release outcome of a run."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from tenure.core.values import Outcome
from tenure.electors.results import ActionFailed, Elected, LeaseLost, RunResult, Skipped
from tenure.electors.runs.run import ElectorRun
from tests.electors.stub_coordinator import StubLost, lost_run


@dataclass
class Stub:
    name: str = "job"
    node_id: str = "me"
    token: int = 7
    slot: int = 0
    lost: StubLost = field(default_factory=StubLost)
    warnings: int = 0
    _state: SimpleNamespace = field(default_factory=SimpleNamespace)

    def lose(self, lost: bool = True) -> None:
        if lost:
            self.lost.set()


def begun(lease: Stub | None = None) -> ElectorRun[Any]:
    run: ElectorRun[Any] = ElectorRun("job")
    granted: Any = lease or Stub()
    run.answered(granted)
    assert run.may_begin()
    return run


@pytest.mark.shows("rule 1")
def test_action_starts_once_and_only_after_grant() -> None:
    run: ElectorRun[int] = ElectorRun("job")
    assert not run.may_begin()
    lease: Any = Stub()
    run.answered(lease)
    assert run.may_begin()
    assert not run.may_begin()


@pytest.mark.shows("rule 3")
def test_failed_run_reraises_original_exception() -> None:
    run, error = begun(), ValueError("mine")
    run.failed(error)
    assert run.outcome() is Outcome.FAILED
    assert run.result() == ActionFailed(error, 7)
    run = begun()
    run.failed(error)
    with pytest.raises(ValueError, match="mine") as caught:
        run.value()
    assert caught.value is error
    # Compare with ``sys.exc_info()`` rather than None, because the interrupt tests can leave an exception set.
    assert caught.value.__context__ is sys.exc_info()[1]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(), GeneratorExit(), asyncio.CancelledError()])
@pytest.mark.shows("rule 5")
def test_base_exception_is_raised_instead_of_returned(error: BaseException) -> None:
    for lost in (False, True):
        for ending in ("result", "value"):
            lease = Stub()
            run = begun(lease)
            run.failed(error)
            lease.lose(lost)
            assert run.outcome() is (Outcome.LOST if lost else Outcome.CANCELLED)
            with pytest.raises(type(error)) as caught:
                getattr(run, ending)()
            assert caught.value is error


@pytest.mark.shows("rule 5")
def test_callers_cancellation_overrides_any_result() -> None:
    mine = ValueError("mine")
    endings: list[Callable[[ElectorRun[Any]], None]] = [
        lambda run: run.completed(1),
        lambda run: run.failed(mine),
        lambda run: None,
    ]
    for lost in (False, True):
        for ending in endings:
            lease = Stub()
            run, cancelled = begun(lease), asyncio.CancelledError()
            ending(run)
            cause = run.error
            run.interruption = cancelled
            lease.lose(lost)
            with pytest.raises(asyncio.CancelledError) as caught:
                run.result()
            assert caught.value is cancelled
            assert caught.value.__cause__ is cause


@pytest.mark.shows("rule 7")
def test_loss_after_work_finished_is_ignored() -> None:
    lease = Stub()
    run = begun(lease)
    run.completed(1)
    assert run.outcome() is Outcome.COMPLETED
    lease.lose()
    assert run.outcome() is Outcome.COMPLETED
    assert run.result() == Elected(1, "me", 7)


def test_results_support_pattern_matching() -> None:
    endings: list[RunResult[int]] = [
        Elected(1, "me", 7),
        Skipped("held", "you"),
        ActionFailed(ValueError(), 7),
        lost_run(2, None, 7),
    ]
    seen: list[tuple[object, ...]] = []
    for result in endings:
        match result:
            case Elected(value, node_id, token):
                seen.append((value, node_id, token))
            case Skipped(reason, holder):
                seen.append((reason, holder))
            case ActionFailed(cause, token):
                seen.append((type(cause), token))
            case LeaseLost(late, why, token):
                seen.append((late, why, token))
    assert seen == [(1, "me", 7), ("held", "you"), (ValueError, 7), (2, None, 7)]


def test_results_are_immutable() -> None:
    with pytest.raises(AttributeError):
        Elected(1, "me", 7).value = 2  # type: ignore[misc]
