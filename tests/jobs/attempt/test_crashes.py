"""Injects a crash or a lost response before and after every write and every step call of a job."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.index import RESERVATION_S
from tenure.jobs import Job, Run
from tenure.jobs.attempt import monitor
from tenure.jobs.decorators import definition_of
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.storage.encoding import decode_run
from tenure.jobs.worker import dispatcher
from tenure.jobs.worker.inline import InlineWorker
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.contract.support_backend import plain
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, open_keys
from tests.support import eventually

KINDS = ("idempotent", "has a lookup", "neither")
INTERVAL_S = 10
SEVERAL = [1, 2, 3]
# This timeout is only ever reached by advancing the fake clock.
TIMEOUT_S = 1000
CAMPAIGN = [pytest.mark.campaign, pytest.mark.timeout(1200)]


def lost_response() -> BaseException:
    return tenure.Indeterminate("no answer")


def memory() -> tenure.Coordinator:
    return tenure.connect(f"memory://{uuid4().hex}")


class Faults:
    """Counts the injection points that a job passes, and raises an error at the chosen ones."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.chosen: tuple[int, ...] = ()
        self.error: Callable[[], BaseException] = Killed
        self.passed = 0
        self._counting = True
        self._lock = threading.Lock()
        self._killed: list[BaseException] | None = None
        real = BackendAccess._write

        async def write(storage: BackendAccess, write: Write) -> Any:
            with self.around():
                return await real(storage, write)

        monkeypatch.setattr(BackendAccess, "_write", write)

    @contextlib.contextmanager
    def around(self) -> Iterator[None]:
        self._pass()
        try:
            yield
        except Exception:
            # An error response can be lost too.
            self._pass()
            raise
        self._pass()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        self._counting = False
        try:
            yield
        finally:
            self._counting = True

    @contextlib.contextmanager
    def one_process(self) -> Iterator[None]:
        """Make a simulated kill stop all of the job's threads at their next injection point, and wait for them."""
        others, self._killed = set(threading.enumerate()), []
        try:
            yield
        finally:
            for thread in set(threading.enumerate()) - others:
                if thread.name == "tenure job":
                    thread.join()
            self._killed = None

    def _pass(self) -> None:
        with self._lock:
            if self._killed:
                raise Killed
            if self._counting:
                self.passed += 1
                if self.passed in self.chosen:
                    error = self.error()
                    if self._killed is not None and isinstance(error, Killed):
                        self._killed.append(error)
                    raise error

    def each(self, count: int, chosen: tuple[int, ...] = ()) -> Iterator[tuple[int, ...]]:
        """Yield every combination of ``count`` injection points, including points reached during recovery."""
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


def survived() -> contextlib.suppress:
    return contextlib.suppress(Killed, tenure.Indeterminate)


class Billing:
    """A billing job, its payment service, and an operator who resolves each in-doubt step correctly.

    With a ``timeout``, the first call for customer 1 hangs before taking effect, and the first call for customer 3
    hangs afterwards, until ``hang_ends`` is set.
    """

    def __init__(
        self,
        coordinator: tenure.Coordinator,
        faults: Faults,
        kind: str,
        people: list[int],
        **options: Any,
    ) -> None:
        self.coordinator, self.faults = coordinator, faults
        self._kind, self._people = kind, people
        self._service, self._doubts = Service(knows_keys=kind == "idempotent"), 0
        self._results: set[str] = set()
        self._refuses = {2}
        self._hangs = {(1, "before"), (3, "after")} if "timeout" in options else set()
        self.hang_ends = threading.Event()
        self._terms: dict[str, Any] = {"key_ttl": DAY} if kind == "idempotent" else {}
        if kind == "has a lookup":
            self._terms["lookup"] = self._service.by_key.get
        self.job: Job = tenure.job(coordinator, "job", **{**QUICK, **options})(self._function)

    def _function(self, run: Run, who: int | None = None) -> None:
        if who is None:
            self._bill_everybody(run)
        else:
            self._bill(run, who)

    def _bill_everybody(self, run: Run) -> None:
        if len(self._people) == 1:
            self._bill(run, *self._people)
        else:
            self.job.submit_many((f"{run.id}:{who}", who) for who in self._people)

    def run_directly(self) -> None:
        self.job.run("night")
        for run in self.stored_runs():
            if run.parent and not run.finished:
                self.job.run(run.id, *run.args)

    def _charge(self, who: int, key: str) -> str:
        with self.faults.around():
            if who in self._refuses:
                # Reject one call, so that one of the runs is retried.
                self._refuses.remove(who)
                raise tenure.NotDone
            self._hang(who, "before")
            result = self._service.charge(who, key)
            self._hang(who, "after")
            return result

    def _hang(self, who: int, when: str) -> None:
        if (who, when) in self._hangs:
            self._hangs.remove((who, when))
            assert isinstance(self.coordinator, FakeCoordinator)
            self.coordinator.clock.advance(TIMEOUT_S + 1)
            assert self.hang_ends.wait(60)

    @property
    def has_begun(self) -> bool:
        return bool(self._service.effects)

    def _bill(self, run: Run, who: int) -> None:
        self._results.add(run.step("charge", lambda key: self._charge(who, key), **self._terms))

    def stored_runs(self) -> list[StoredRun]:
        """Read the run records directly, because ``coordinator.jobs.runs`` would depend on the queue being correct."""
        records = self.coordinator.records
        return [decode_run(*each) for each in records.list("job/run/")]

    def submit(self, delay: float | None = None) -> None:
        """Retry the submission only until the run's record exists, so that recovery relies on the queue."""
        while not self.stored_runs():
            with survived():
                self.job.submit("night", delay=delay)

    def resolve_doubts(self) -> None:
        for doubt in (run.doubt for run in self.coordinator.jobs.runs() if run.doubt):
            self._doubts += 1
            found = self._service.by_key.get(doubt.key)
            self.coordinator.jobs.resolve("job", doubt.id, done=found is not None, result=found, token=doubt.token)

    def is_finished(self) -> bool:
        runs = self.stored_runs()
        return bool(runs) and all(run.state == "done" for run in runs)

    def finish(self, work: Callable[[], object]) -> None:
        def is_finished() -> bool:
            if isinstance(self.coordinator, FakeCoordinator):
                # A worker may have reserved the run just before it was killed.
                self.coordinator.clock.advance(RESERVATION_S)
            with survived():
                work()
                if self.is_finished():
                    return True
                self.resolve_doubts()
            return False

        eventually(is_finished, 30, f"the runs finish after faults at {self.faults.chosen}")

    def finish_with_a_started_worker(self) -> None:
        def is_finished() -> bool:
            # The operator can lose a race with the worker.
            with survived(), contextlib.suppress(tenure.UsageError):
                self.resolve_doubts()
            return self.is_finished()

        with self.job:
            eventually(is_finished, 30, f"the runs finish after faults at {self.faults.chosen}")

    def check(self) -> None:
        chosen = self.faults.chosen
        assert self._service.effects == dict.fromkeys(self._people, 1), chosen
        assert self._results == {f"charge-{who}" for who in self._people}, chosen
        assert self.coordinator.jobs.duplicates() == [], chosen
        assert self._kind != "idempotent" or not self._doubts, chosen


class UnpaidInvoices(Billing):
    """Bills ``WHERE NOT paid`` on a schedule. While the service is down, its calls take effect but time out."""

    def __init__(self, coordinator: tenure.Coordinator, faults: Faults, kind: str, people: list[int]) -> None:
        self.unpaid, self.is_down = list(people), True
        options: dict[str, Any] = {"every": INTERVAL_S, "backoff": (4 * INTERVAL_S, 4 * INTERVAL_S)}
        super().__init__(coordinator, faults, kind, people, **options)

    def _bill_everybody(self, run: Run) -> None:
        self.job.submit_many((who, who) for who in self.unpaid)

    def _charge(self, who: int, key: str) -> str:
        result = super()._charge(who, key)
        if self.is_down:
            raise TimeoutError
        return result

    def _bill(self, run: Run, who: int) -> None:
        super()._bill(run, who)
        with self.faults.around():
            if who in self.unpaid:
                self.unpaid.remove(who)


# The different ways to execute a run and recover it after a fault.


def by_calls_of_run(billing: Billing) -> None:
    billing.finish(billing.run_directly)


def by_calls_of_run_with_threads(billing: Billing) -> None:
    """Execute with ``job.run`` on threads. A hung call returns only after its attempt has ended."""

    def work() -> None:
        billing.hang_ends.clear()
        with billing.faults.one_process():
            try:
                billing.run_directly()
            finally:
                billing.hang_ends.set()

    billing.finish(work)


def by_fresh_workers(billing: Billing) -> None:
    """Execute with new workers, which can only find the runs through the queue or the schedule."""
    fake = billing.coordinator
    assert isinstance(fake, FakeCoordinator)

    def work() -> None:
        with JobDriver(billing.job, raise_errors=False) as driver:
            driver.advance(0)

    billing.finish(work)
    assert open_keys(fake) == [], billing.faults.chosen


def by_submit_and_fresh_workers(billing: Billing) -> None:
    billing.submit()
    by_fresh_workers(billing)


def by_fresh_workers_after_a_delay(billing: Billing) -> None:
    fake = billing.coordinator
    assert isinstance(fake, FakeCoordinator)
    billing.submit(delay=DAY)
    for seconds in (0, DAY - 60, 59):
        fake.clock.advance(seconds)
        with survived(), JobDriver(billing.job) as driver:
            driver.advance(0)
    assert not billing.has_begun, billing.faults.chosen
    fake.clock.advance(2)
    by_fresh_workers(billing)


def by_run_and_then_fresh_workers(billing: Billing) -> None:
    with survived():
        billing.job.run("night")
    by_submit_and_fresh_workers(billing)


def by_a_started_worker_after_the_crash(billing: Billing) -> None:
    billing.submit()
    doomed = InlineWorker(definition_of(billing.job).copy())
    with survived():
        without_loop(doomed.work())
    doomed.stop()
    with billing.faults.suspended():
        billing.finish_with_a_started_worker()


def by_a_started_worker(billing: Billing) -> None:
    billing.submit()
    billing.finish_with_a_started_worker()


def count_cases(
    backend: Callable[[], tenure.Coordinator],
    faults: Faults,
    way: Callable[[Billing], None],
    kind: str,
    people: list[int],
    faults_per_case: int = 1,
    application: type[Billing] = Billing,
    **options: Any,
) -> int:
    cases = 0
    for _ in faults.each(faults_per_case):
        with backend() as coordinator:
            billing = application(coordinator, faults, kind, people, **options)
            way(billing)
            billing.check()
        cases += 1
    return cases


@pytest.mark.parametrize("error", [Killed, lost_response])
@pytest.mark.parametrize("backend", [plain, *(pytest.param(each, marks=CAMPAIGN) for each in (memory, tenure.local))])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.shows("K1")
def test_fault_anywhere_in_a_parent_or_its_children_charges_each_customer_once(
    faults: Faults, error: Any, backend: Any, kind: str
) -> None:
    faults.error = error
    assert count_cases(backend, faults, by_calls_of_run, kind, SEVERAL) > 45


@pytest.mark.parametrize("error", [Killed, lost_response])
@pytest.mark.parametrize(
    "way", [by_submit_and_fresh_workers, pytest.param(by_run_and_then_fresh_workers, marks=CAMPAIGN)]
)
@pytest.mark.parametrize("kind", [*(pytest.param(kind, marks=CAMPAIGN) for kind in KINDS[:2]), "neither"])
@pytest.mark.shows("K1")
def test_fresh_worker_finishes_a_parent_and_its_children_through_the_queue_after_a_fault_anywhere(
    faults: Faults, error: Any, way: Any, kind: str
) -> None:
    faults.error = error
    assert count_cases(FakeCoordinator, faults, way, kind, SEVERAL) > 45


@pytest.mark.parametrize(
    ("backend", "people"),
    [(memory, [1]), *(pytest.param(each, SEVERAL, marks=CAMPAIGN) for each in (memory, plain, tenure.local))],
)
@pytest.mark.shows("K1")
def test_started_worker_finishes_after_a_crash_anywhere(faults: Faults, backend: Any, people: list[int]) -> None:
    assert count_cases(backend, faults, by_a_started_worker_after_the_crash, "neither", people) > 20


@pytest.mark.timeout(600)
@pytest.mark.parametrize("backend", [memory, pytest.param(tenure.local, marks=CAMPAIGN)])
@pytest.mark.parametrize("kind", [*(pytest.param(kind, marks=CAMPAIGN) for kind in KINDS[:2]), "neither"])
def test_started_worker_survives_lost_response_anywhere(
    faults: Faults, monkeypatch: pytest.MonkeyPatch, backend: Any, kind: str
) -> None:
    monkeypatch.setattr(dispatcher, "POLL_S", 0.1)
    faults.error = lost_response
    assert count_cases(backend, faults, by_a_started_worker, kind, SEVERAL, lease_time=3) > 45


@pytest.mark.shows("K1")
def test_second_crash_anywhere_in_the_recovery_charges_once(faults: Faults) -> None:
    assert count_cases(plain, faults, by_calls_of_run, "neither", [1], 2) > 150


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("backend", "way", "kind"),
    [*((plain, by_calls_of_run, kind) for kind in KINDS), (FakeCoordinator, by_submit_and_fresh_workers, "neither")],
)
def test_every_pair_of_crashes_in_a_parent_or_its_children_charges_each_customer_once(
    faults: Faults, backend: Any, way: Any, kind: str
) -> None:
    assert count_cases(backend, faults, way, kind, SEVERAL, 2) > 1000


FAULTS_AND_KINDS = [
    (Killed, "neither"),
    pytest.param(lost_response, "neither", marks=CAMPAIGN),
    *(pytest.param(error, kind, marks=CAMPAIGN) for error in (Killed, lost_response) for kind in KINDS[:2]),
]


@pytest.mark.parametrize(("error", "kind"), FAULTS_AND_KINDS)
@pytest.mark.parametrize("people", [[1], pytest.param(SEVERAL, marks=CAMPAIGN)])
@pytest.mark.shows("K34")
def test_fault_anywhere_around_a_timeout_charges_each_customer_once(
    faults: Faults, monkeypatch: pytest.MonkeyPatch, error: Any, kind: str, people: list[int]
) -> None:
    monkeypatch.setattr(monitor, "WAIT_MAX_S", 0.002)
    faults.error = error
    options: dict[str, Any] = {"timeout": TIMEOUT_S, "lease_time": 3600}
    assert count_cases(FakeCoordinator, faults, by_calls_of_run_with_threads, kind, people, **options) > 20


@pytest.mark.parametrize(("error", "kind"), FAULTS_AND_KINDS)
def test_fault_anywhere_neither_loses_a_delayed_run_nor_starts_it_early(faults: Faults, error: Any, kind: str) -> None:
    faults.error = error
    assert count_cases(FakeCoordinator, faults, by_fresh_workers_after_a_delay, kind, [1]) > 20


def by_the_schedule(billing: Billing) -> None:
    assert isinstance(billing.coordinator, FakeCoordinator)
    with billing.faults.suspended(), JobDriver(billing.job):
        pass
    # No worker is running when the job is first due.
    billing.coordinator.clock.advance(DAY)
    by_fresh_workers(billing)


@pytest.mark.parametrize("error", [Killed, lost_response])
def test_fault_anywhere_neither_loses_nor_repeats_scheduled_run(faults: Faults, error: Any) -> None:
    faults.error = error
    assert count_cases(FakeCoordinator, faults, by_the_schedule, "idempotent", [1], every=DAY) > 20


def by_the_schedule_through_an_outage(billing: Billing) -> None:
    fake = billing.coordinator
    assert isinstance(fake, FakeCoordinator)
    assert isinstance(billing, UnpaidInvoices)
    with billing.faults.suspended(), JobDriver(billing.job):
        pass
    for _ in range(2):
        fake.clock.advance(INTERVAL_S)
        with survived(), JobDriver(billing.job, raise_errors=False) as driver:
            driver.advance(0)
    billing.is_down = False

    def work() -> None:
        fake.clock.advance(4 * INTERVAL_S)
        with JobDriver(billing.job, raise_errors=False) as driver:
            driver.advance(0)

    billing.finish(work)
    assert billing.unpaid == [], billing.faults.chosen


@pytest.mark.parametrize(("error", "kind"), FAULTS_AND_KINDS)
@pytest.mark.parametrize("invoices", [[1], pytest.param(SEVERAL, marks=CAMPAIGN)])
@pytest.mark.shows("L10")
def test_fault_anywhere_in_an_outage_that_outlasts_the_interval_charges_each_invoice_once(
    faults: Faults, error: Any, kind: str, invoices: list[int]
) -> None:
    faults.error, way = error, by_the_schedule_through_an_outage
    assert count_cases(FakeCoordinator, faults, way, kind, invoices, application=UnpaidInvoices) > 45
