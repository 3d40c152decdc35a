"""A crash, or a lost reply, before and after every write and every call of a job. None of them is left out."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

import tenure
from tenure.core.records import Records
from tenure.jobs import Job, Run
from tenure.testing import FakeCoordinator, JobDriver
from tests.contract.support_backend import plain
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, pages

KINDS = ("knows keys", "can be asked", "neither")


class Faults:
    """Counts the places that a job passes, and fails at the chosen ones."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.chosen: tuple[int, ...] = ()
        self.error: Callable[[], BaseException] = Killed
        self.passed = 0
        for verb in ("put", "delete"):
            monkeypatch.setattr(Records, verb, self.around(getattr(Records, verb)))

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def surrounded(*args: Any, **options: Any) -> Any:
            self._pass()
            result = function(*args, **options)
            self._pass()
            return result

        return surrounded

    def _pass(self) -> None:
        self.passed += 1
        if self.passed in self.chosen:
            raise self.error()

    def each(self, count: int, chosen: tuple[int, ...] = ()) -> Iterator[tuple[int, ...]]:
        """Every choice of ``count`` places. A later place lies in the recovery from the earlier one."""
        for place in itertools.count(max(chosen, default=0) + 1):
            self.chosen, self.passed = (*chosen, place), 0
            yield self.chosen
            if self.passed < place:
                return
            if count > 1:
                yield from self.each(count - 1, (*chosen, place))


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    return Faults(monkeypatch)


class Billing:
    """A job, its service, and a person who answers each doubt truthfully."""

    def __init__(self, coordinator: tenure.Coordinator, faults: Faults, kind: str, **job: Any) -> None:
        self.coordinator, self.service, self.doubts = coordinator, Service(knows_keys=kind == "knows keys"), 0
        self.results: set[str] = set()
        self._refuses = {2}
        self._charge = faults.around(self._call)
        self._terms: dict[str, Any] = {"key_ttl": DAY} if kind == "knows keys" else {}
        if kind == "can be asked":
            self._terms["lookup"] = self.service.by_key.get
        self.job: Job = tenure.job(coordinator, "job", options=replace(QUICK, poll=0.001), **job)(self._bill)

    def _call(self, who: int, key: str) -> str:
        if who in self._refuses:
            # So an item is set aside in every case.
            self._refuses.remove(who)
            raise tenure.NotDone
        return self.service.charge(who, key)

    def _bill(self, run: Run, who: int = 1) -> None:
        self.results.add(run.step("charge", lambda key: self._charge(who, key), **self._terms))

    def finish(self, work: Callable[[list[str]], object]) -> None:
        ids = ["night"]
        for _ in range(40):
            with contextlib.suppress(Killed, tenure.Indeterminate):
                work(ids)
                runs = list(self.coordinator.jobs.runs())
                if not runs:
                    return
                ids = [run.id for run in runs]
                for doubt in (run.doubt for run in runs if run.doubt):
                    self.doubts += 1
                    found = self.service.by_key.get(doubt.key)
                    self.coordinator.jobs.resolve(
                        "job", doubt.id, done=found is not None, result=found, token=doubt.token
                    )
        raise AssertionError(f"unfinished: {list(self.coordinator.jobs.runs())}")

    def check(self, people: list[int], kind: str, chosen: tuple[int, ...]) -> None:
        assert self.service.effects == dict.fromkeys(people, 1), chosen
        assert self.results == {f"charge-{who}" for who in people}, chosen
        assert self.coordinator.jobs.twice() == [], chosen
        assert kind != "knows keys" or not self.doubts, chosen


def submitted(
    backend: Callable[[], tenure.Coordinator], faults: Faults, count: int, kind: str, people: list[int]
) -> int:
    cases = 0
    for chosen in faults.each(count):
        with backend() as coordinator:
            billing = Billing(coordinator, faults, kind, each=pages(people) if len(people) > 1 else None)
            billing.finish(lambda ids, job=billing.job: [job.run(id) for id in ids])  # type: ignore[misc]
            billing.check(people, kind, chosen)
        cases += 1
    return cases


@pytest.mark.parametrize(("backend", "kind"), [(tenure.local, "neither"), *((plain, kind) for kind in KINDS)])
@pytest.mark.shows("K1")
def test_crash_anywhere_in_a_loop_charges_everybody_once(faults: Faults, backend: Any, kind: str) -> None:
    assert submitted(backend, faults, 1, kind, [1, 2, 3]) > 50


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.shows("K1")
def test_lost_reply_anywhere_in_a_loop_charges_everybody_once(faults: Faults, kind: str) -> None:
    faults.error = lambda: tenure.Indeterminate("no reply")
    assert submitted(plain, faults, 1, kind, [1, 2, 3]) > 50


@pytest.mark.shows("K1")
def test_second_crash_anywhere_in_the_recovery_charges_once(faults: Faults) -> None:
    assert submitted(plain, faults, 2, "neither", [1]) > 150


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", KINDS)
def test_every_pair_of_crashes_in_a_loop_charges_everybody_once(faults: Faults, kind: str) -> None:
    assert submitted(plain, faults, 2, kind, [1, 2, 3]) > 1000


def test_crash_anywhere_around_a_scheduled_time_neither_loses_nor_repeats_it(faults: Faults) -> None:
    cases = 0
    for chosen in faults.each(1):
        with FakeCoordinator() as coordinator:
            faults.chosen = ()
            billing = Billing(coordinator, faults, "knows keys", every=DAY)
            JobDriver(billing.job)
            faults.chosen, faults.passed = chosen, 0
            # Nobody runs when the job's very first time comes.
            coordinator.clock.advance(DAY)
            billing.finish(lambda ids, job=billing.job: JobDriver(job).advance(0))  # type: ignore[misc]
            billing.check([1], "knows keys", chosen)
        cases += 1
    assert cases > 20
