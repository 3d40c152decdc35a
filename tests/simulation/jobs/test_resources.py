"""One customer's backlog, in a job whose runs hold resources of their own, with the product's timings."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

import pytest

import tenure
from tenure.jobs import AsyncJob, AsyncRun
from tenure.jobs.admin.api import job_problems
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.worker.lines import LISTING_PAUSE_S
from tests.simulation.jobs import run as simulation
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.scripts import finish
from tests.simulation.jobs.world import World

pytestmark = pytest.mark.shows("V36")

LEASE_S = 30.0


class Call(NamedTuple):
    id: str
    customer: int
    at: float
    process: Process


def of_customer(customer: int, seconds: float) -> list[str]:
    return [f"customer/{customer}"]


class Exports:
    """A job whose arguments are a customer and a duration."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.operator, self.coordinator = world.connect("operator")
        self.calls: list[Call] = []
        self._numbers = itertools.count()
        if isinstance(world.server, SimulatedStore):
            # As on PostgreSQL.
            world.server.notifies = world.server._indexes = world.server._batches = world.server._in_order = True
            world.server._page = 500

    def _define(self, coordinator: tenure.aio.Coordinator, **options: Any) -> AsyncJob:
        @tenure.aio.job(coordinator, "export", **{"resources": of_customer, "lease_time": LEASE_S, **options})
        async def export(run: AsyncRun, customer: int, seconds: float) -> None:
            process: Any = asyncio.get_running_loop()
            self.calls.append(Call(run.id, customer, self.world.timeline.now, process))
            await asyncio.sleep(seconds)

        return export

    def start_worker(self, **options: Any) -> Process:
        process, coordinator = self.world.connect("worker")
        process.call_soon(self._define(coordinator, **options).start)
        return process

    def submit(self, customer: int, seconds: float, count: int = 1) -> None:
        runs = [(f"{next(self._numbers):04}", customer, seconds) for _ in range(count)]
        finish(self.operator, self._define(self.coordinator).submit_many(runs))

    def wait(self, seconds: float) -> None:
        finish(self.operator, asyncio.sleep(seconds))

    def seconds_until(self, condition: Callable[[], object]) -> float:
        timeline = self.world.timeline
        began = timeline.now
        while not condition():
            assert timeline.now < began + 5000
            timeline.step()
        return timeline.now - began

    def hold(self, name: str) -> tenure.aio.Lease:
        lease = finish(self.operator, self.coordinator.acquire(name))
        assert lease is not None
        return lease

    def problems(self) -> list[str]:
        return [f"{each.kind}: {each.message}" for each in finish(self.operator, job_problems(self.coordinator))]


@contextlib.contextmanager
def exports_on(backend: str) -> Iterator[Exports]:
    with contextlib.closing(World(backend, "common", 0, ["charges"], [])) as world:
        yield Exports(world)


@pytest.fixture(params=["store", "local"])
def exports(request: pytest.FixtureRequest) -> Iterator[Exports]:
    with exports_on(request.param) as found:
        yield found


@pytest.mark.parametrize("backend", [pytest.param("store", marks=pytest.mark.campaign), "local"])
def test_requests_grow_linearly_with_a_customers_backlog(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = [0]

    def counted(real: Callable[..., Any]) -> Callable[..., Any]:
        def request(*args: Any, **options: Any) -> Any:
            requests[0] += 1
            return real(*args, **options)

        return request

    for method in ("_call", "acquire", "release"):
        monkeypatch.setattr(BackendAccess, method, counted(getattr(BackendAccess, method)))
    acquire_all = BackendAccess.acquire_all
    monkeypatch.setattr(BackendAccess, "acquire_all", counted(acquire_all))

    def requests_per_run(count: int) -> float:
        with exports_on(backend) as exports:
            for _ in range(4):
                exports.start_worker()
            exports.wait(2)
            requests[0] = 0
            exports.submit(1, 0.25, count)
            exports.seconds_until(lambda: len(exports.calls) == count)
            gaps = [after.at - before.at - 0.25 for before, after in itertools.pairwise(exports.calls)]
            assert 0 < min(gaps) <= max(gaps) < 1
            assert len({each.id for each in exports.calls}) == count
            return requests[0] / count

    few, many = requests_per_run(50), requests_per_run(500)
    assert many < min(1.3 * few, 20)


def test_another_customer_does_not_wait_behind_a_thousand_runs(exports: Exports) -> None:
    for _ in range(4):
        exports.start_worker()
    exports.submit(1, 4, 1000)
    exports.wait(3)
    exports.submit(2, 0)
    assert exports.seconds_until(lambda: exports.calls[-1].customer == 2) < 1
    assert exports.problems() == []


def test_a_single_slot_alternates_between_a_backlog_and_other_customers(exports: Exports) -> None:
    lease = exports.hold("customer/1")
    exports.start_worker(concurrency=1)
    exports.submit(1, 1, 20)
    exports.wait(2)
    finish(exports.operator, lease.release())
    exports.submit(1, 1, 20)
    for customer in range(2, 6):
        exports.submit(customer, 1)
    exports.seconds_until(lambda: len(exports.calls) == 44)
    assert [each.customer == 1 for each in exports.calls[:8]] == [True, False] * 4
    backlog = [each.id for each in exports.calls if each.customer == 1]
    assert backlog == sorted(backlog)


def test_runs_do_not_depend_on_the_worker_that_has_postponed_them(exports: Exports) -> None:
    first = exports.start_worker()
    exports.submit(1, 1, 10)
    exports.wait(2.5)
    first.kill()
    exports.start_worker()
    assert exports.seconds_until(lambda: len({each.id for each in exports.calls}) == 10) < LEASE_S + 20


def test_a_worker_without_a_free_slot_keeps_neither_the_name_nor_its_runs(exports: Exports) -> None:
    lease = exports.hold("customer/1")
    exports.start_worker(concurrency=1)
    exports.submit(1, 0, 5)
    exports.submit(2, 3600)
    exports.seconds_until(lambda: exports.calls)
    finish(exports.operator, lease.release())
    exports.wait(2)
    finish(exports.operator, exports.hold("customer/1").release())
    exports.start_worker()
    assert exports.seconds_until(lambda: len(exports.calls) == 6) < LISTING_PAUSE_S


def test_runs_that_are_each_granted_a_name_of_the_other_finish(exports: Exports) -> None:
    leases = []
    for name, customers in (("b", (1, 2)), ("a", (3, 4))):
        leases.append(exports.hold(name))
        if name == "b":
            exports.start_worker(resources=lambda customer, seconds: ["a", "b"])
        for customer in customers:
            exports.submit(customer, 0)
            exports.wait(1)
    for lease in leases:
        exports.operator.spawn(lease.release())
    assert exports.seconds_until(lambda: len(exports.calls) == 4) < 10


def test_runs_that_need_a_long_held_name_do_not_each_wait_for_it_with_another(exports: Exports) -> None:
    exports.start_worker(resources=lambda customer, seconds: ["api", f"customer/{customer}"])
    customer, api = exports.hold("customer/1"), exports.hold("api")
    exports.submit(1, 0, 30)
    exports.wait(2)
    exports.submit(2, 0)
    exports.wait(2)
    finish(exports.operator, api.release())
    assert exports.seconds_until(lambda: exports.calls) < 10
    finish(exports.operator, customer.release())
    assert exports.seconds_until(lambda: len(exports.calls) == 31) < 10


def test_a_backlog_does_not_hide_a_run_that_keeps_failing(exports: Exports) -> None:
    exports.start_worker(backoff=(7200, 7200), late_after=100)
    exports.submit(1, cast(float, "not a duration"))
    exports.wait(110)
    exports.submit(2, 10, 150)
    exports.wait(10)
    (problem,) = exports.problems()
    assert problem.startswith("retrying: Run 0000 keeps failing")


def test_names_do_not_pass_back_and_forth_on_a_store_without_notifications() -> None:
    assert simulation.run(World("store", "store crash", 14, ["exports", "syncs"]))["ended"] > 0


def test_waiting_runs_finish_after_the_function_is_removed(exports: Exports) -> None:
    exports.hold("customer/1")
    first = exports.start_worker()
    exports.submit(1, 0, 3)
    exports.wait(2)
    first.kill()
    exports.start_worker(resources=(), lease_time=600)
    assert exports.seconds_until(lambda: len(exports.calls) == 3) < 1210


def test_a_pause_stops_the_waiting_runs_until_the_job_is_resumed(exports: Exports) -> None:
    lease = exports.hold("customer/1")
    exports.start_worker()
    exports.submit(1, 0, 3)
    exports.wait(2)
    finish(exports.operator, exports.coordinator.jobs.pause("export"))
    exports.wait(1)
    finish(exports.operator, lease.release())
    exports.wait(20)
    assert exports.calls == []
    finish(exports.operator, exports.coordinator.jobs.resume("export"))
    assert exports.seconds_until(lambda: len(exports.calls) == 3) < 2


def test_a_wait_is_reported_once_it_is_late_even_beside_a_younger_backlog(exports: Exports) -> None:
    lease = exports.hold("customer/1")
    exports.start_worker(late_after=100)
    exports.submit(1, 0)
    exports.wait(90)
    exports.submit(2, 4, 150)
    exports.wait(5)
    assert exports.problems() == []
    exports.wait(30)
    (problem,) = exports.problems()
    assert problem.startswith("overdue: Run 0000 is late.")
    assert "It has had to wait for the resource customer/1." in problem
    finish(exports.operator, lease.release())
    exports.wait(1)
    assert exports.problems() == []
