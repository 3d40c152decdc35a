"""Fixtures and checks for the requests and rows that a run costs on real servers."""

from __future__ import annotations

import queue
import statistics
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import pytest

import tenure
from tenure.core.index import Want
from tenure.jobs.decorators import definition_of
from tenure.jobs.execution import slots
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.worker import dispatcher, ring
from tenure.jobs.worker.cleaner import Cleaner
from tenure.testing import eventually
from tests.jobs.support_queue import Counts, add_idle_runs, backend, workers


@pytest.fixture(scope="module", params=["postgresql", "redis", "raft"])
def targets(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], str]]:
    with backend(request.param, tmp_path_factory.mktemp("queue")) as make:
        yield make


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Provide a unique job name, because the tests on Raft share one group."""
    return str(request.node.originalname[-60:].strip("_")) + str(request.node.callspec.indices.get("count", ""))


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Counts:
    return Counts(monkeypatch)


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable polling, so that workers can only react to notifications."""
    monkeypatch.setattr(dispatcher, "POLL_S", 3600.0)
    monkeypatch.setattr(ring, "REFRESH_S", 3600.0)


@pytest.fixture
def finished(monkeypatch: pytest.MonkeyPatch) -> queue.SimpleQueue[None]:
    """Receive an entry after each attempt's last write, so that a test can wait for it without a request."""
    found, real = queue.SimpleQueue[None](), Cleaner.attempt_ended

    def ended(*args: Any) -> None:
        real(*args)
        found.put(None)

    monkeypatch.setattr(Cleaner, "attempt_ended", ended)
    return found


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> dict[object, set[str]]:
    """Collect the waiting lists that each backend was on after its last ``take``, in the order of those requests."""
    found, real = dict[object, set[str]](), BackendAccess.take

    async def take(access: BackendAccess, wants: Sequence[Want]) -> Any:
        can_wait, answers = access.backend.is_woken_remotely(), await real(access, wants)
        lists = found[access.backend] = found.pop(access.backend, set())
        for want, taken in zip(wants, answers, strict=True):
            stays = can_wait and want.wait and not 0 < want.limit == len(taken.records)
            (lists.add if stays else lists.discard)(want.name)
        return answers

    monkeypatch.setattr(BackendAccess, "take", take)
    return found


def until_waiting(waiting: dict[object, set[str]], name: str, count: int) -> None:
    eventually(lambda: sum(name in each for each in list(waiting.values())) == count, 60, "the workers are waiting")


def one_step(coordinator: tenure.Coordinator, name: str, do: Callable[[str], object], **options: Any) -> Any:
    return tenure.job(coordinator, name, **options)(lambda run: run.step("call", lambda key: do(run.id), key_ttl=3600))


class Cost(NamedTuple):
    requests: float
    rows: float
    notifications: float


def is_lease_traffic(request: str) -> bool:
    """Return whether the request keeps a worker's lease or waits for its neighbor's, which an idle worker does too."""
    return request.endswith(("Refresh ", "root")) or "job/.worker/" in request or "SESSION_RENEW" in request


def check_cost_with_many_workers(
    targets: Callable[[], str],
    name: str,
    counts: Counts,
    count: int,
    finished: queue.SimpleQueue[None],
    waiting: dict[object, set[str]],
) -> None:
    def cost_with(name: str, count: int) -> Cost:
        """Return the median, because a few runs also pay for the job's history or a check of the capacity."""
        costs = []
        with workers(targets(), count, lambda each: [one_step(each, name, str)]) as client:
            until_waiting(waiting, f"job/{name}", count)
            job = one_step(client, name, str)
            for number in range(21):
                sent, rows, notifications = len(counts.sent), counts.rows, counts.notifications
                job.submit(str(number))
                finished.get(timeout=20)
                requests = [each for each in counts.sent[sent:] if not is_lease_traffic(each)]
                costs.append((len(requests), counts.rows - rows, counts.notifications - notifications))
            assert {client.jobs.run(name, str(number)).state for number in range(21)} == {"done"}
        return Cost(*map(statistics.median, zip(*costs, strict=True)))

    few, many = cost_with(f"{name}-few", 2), cost_with(f"{name}-many", count)
    assert 0 < few.requests <= 7
    assert 0 < many.requests <= 7
    assert (few.rows, few.notifications) == (many.rows, many.notifications) == (1, 1)


def check_cost_with_a_backlog(
    targets: Callable[[], str],
    name: str,
    counts: Counts,
    count: int,
    waiting: dict[object, set[str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A tenth as many runs are failed, delayed or done. The runs after the first 80 wait for the costs to be noted."""
    # How many runs a worker reserves in advance depends on the machine's speed.
    monkeypatch.setattr(slots, "SHORT_S", 0.0)
    runs, concurrency = 80, 2

    def cost_with(name: str, backlog: int) -> Cost:
        called, may_end = list[str](), threading.Event()

        def call(id: str) -> None:
            called.append(id)
            if int(id) >= runs:
                may_end.wait(60)

        jobs: list[Any] = []

        def define(coordinator: tenure.Coordinator) -> list[Any]:
            jobs.append(one_step(coordinator, name, call, concurrency=concurrency))
            return jobs[-1:]

        with workers(targets(), 2, define) as client:
            until_waiting(waiting, f"job/{name}", 2)
            client.jobs.pause(name)
            eventually(lambda: all(definition_of(job).io.control(name).paused for job in jobs), 60, "all have paused")
            add_idle_runs(client, name, range(backlog // 10))
            one_step(client, name, call).submit_many([(str(number),) for number in range(backlog)])
            sent, rows, notifications = len(counts.sent), counts.rows, counts.notifications
            try:
                client.jobs.resume(name)
                eventually(lambda: sum(int(id) >= runs for id in called) == 2 * concurrency, 60, "all slots are busy")
                requests = [each for each in counts.sent[sent:] if not is_lease_traffic(each)]
                totals = len(requests), counts.rows - rows, counts.notifications - notifications
                return Cost(*(total / len(called) for total in totals))
            finally:
                client.jobs.pause(name)
                may_end.set()

    for cost in (cost_with(f"{name}-short", 100), cost_with(f"{name}-long", count)):
        assert 0 < cost.requests <= 6
        assert 1 <= cost.rows <= 1.5
        assert cost.notifications <= 0.25
