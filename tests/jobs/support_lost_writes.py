"""A sample application with every kind of job, for tests in which a server crashes or is restored."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any

import tenure
from tenure.core.backend import Write
from tenure.core.values import Record
from tenure.jobs import Job, Run, RunState
from tenure.jobs.model.states import HELD
from tenure.jobs.storage import JobStorage, queues
from tenure.jobs.storage.encoding import decode_run
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import DAY
from tests.support import eventually
from tests.support.losses import open_incident

PATIENCE_S = 40.0
# Most tests wait for this long at least once, but no lease may expire because the machine stalls for a moment.
LEASE_S = 4
EVERY_S = 1.0
PLAIN = ("keyed", "unkeyed", "accepting")
PARENTS = ("keyed-parent", "unkeyed-parent")
SCHEDULED = ("keyed-nightly", "unkeyed-nightly")
CUSTOMERS = (1, 2)


def until(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition, treating errors during an outage or grace period as the condition being false."""

    def holds() -> object:
        with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
            if condition():
                return True
        # Reading all jobs every few milliseconds would starve the workers.
        time.sleep(0.05)
        return False

    eventually(holds, PATIENCE_S, what)


class Shop:
    """The sample application's jobs and the fake services that count their calls. It outlives any coordinator.

    Args:
        no_key: the ``key_ttl`` for steps whose service does not support idempotency keys. Redis
            rejects 0, so those tests pass a tiny value, which has the same effect after a loss.

    Attributes:
        calls: the number of calls by job, run id and step.
        times: the scheduled times for which the schedule has run.
    """

    coordinator: tenure.Coordinator

    def __init__(self, no_key: float = 0) -> None:
        self._no_key = no_key
        self._keys: dict[tuple[str, str, str], set[str]] = {}
        self._halfway = False
        self._jobs: dict[str, Job] = {}
        self._submitted: list[str] = []
        self.calls: Counter[tuple[str, str, str]] = Counter()
        self.times: list[datetime] = []

    def _function(self, name: str) -> Callable[..., None]:
        key_ttl = DAY if name.startswith("keyed") else self._no_key

        def step(run: Run, step: str) -> None:
            def call(key: str) -> None:
                self._keys.setdefault((name, run.id, step), set()).add(key)
                self.calls[name, run.id, step] += 1

            run.step(step, call, key_ttl=key_ttl, at_least_once=name == "accepting")

        def function(run: Run, customer: int | None = None) -> None:
            if name in PARENTS and customer is None:
                self._jobs[name].submit_many((f"{run.id}:{each}", each) for each in CUSTOMERS)
                return
            step(run, "first")
            if name in PLAIN:
                if self._halfway:
                    raise ConnectionError("the second service is down")
                step(run, "second")

        return function

    @contextlib.contextmanager
    def working(self, target: Any) -> Iterator[None]:
        """Run one worker with all the jobs during the block."""
        timing: dict[str, Any] = {"every": EVERY_S, "catch_up": "all"}
        options: dict[str, dict[str, Any]] = {name: {} for name in PLAIN + PARENTS}
        options |= dict.fromkeys(SCHEDULED, timing)
        with tenure.connect(target, timeout=LEASE_S) as self.coordinator, contextlib.ExitStack() as stack:
            for name, own in options.items():
                define = tenure.job(
                    self.coordinator, name, max_attempts=1000, backoff=(0.2, 0.2), lease_time=LEASE_S, **own
                )
                self._jobs[name] = stack.enter_context(define(self._function(name)))
            stack.enter_context(
                tenure.scheduled(self.coordinator, "schedule", lease_time=LEASE_S, **timing)(self.times.append)
            )
            until(lambda: len(self.coordinator.jobs.names()) == len(options) + 1, "the jobs are registered")
            yield

    # Creating work.

    def submit(self, id: str, names: tuple[str, ...] = PLAIN + PARENTS) -> None:
        self._submitted.append(id)
        for name in names:
            until(lambda name=name: self._jobs[name].submit(id) or True, "the run is submitted")  # type: ignore[misc]  # a lambda's default

    def delay(self) -> None:
        """Submit a run that is not due until ``check_finished`` starts it."""
        until(lambda: self._jobs["unkeyed"].submit("delayed", delay=DAY) or True, "the delayed run is submitted")

    def open_runs(self) -> None:
        """Leave two runs unfinished until ``resume``: ``half`` after its first step, and ``new`` before it."""
        self.delay()
        self._halfway = True
        self.submit("half", PLAIN)
        until(lambda: all(self.calls[name, "half", "first"] for name in PLAIN), "the first steps are done")
        for name in PLAIN + PARENTS:
            self.coordinator.jobs.pause(name)
        until(lambda: [run.state for run in self.runs() if run.id == "half"] == ["waiting"] * 3, "the runs wait")
        self.submit("new")
        self.await_next_time()

    def resume(self) -> None:
        self._halfway = False
        for name in PLAIN + PARENTS:
            until(lambda name=name: self.coordinator.jobs.resume(name) or True, "the job is resumed")  # type: ignore[misc]  # a lambda's default

    def finish(self) -> None:
        self.resume()
        self.await_next_time()
        until(lambda: not self.runs(), "all runs have finished")

    def await_next_time(self) -> None:
        """Wait until the schedule and the scheduled jobs have run for a scheduled time later than now."""
        now = time.time()

        def newest(name: str) -> float:
            ids = [id for job, id, _ in list(self.calls) if job == name]
            return max((_due(id).timestamp() for id in ids), default=0)

        until(lambda: self.times and self.times[-1].timestamp() > now, "the schedule runs")
        until(lambda: all(newest(name) > now for name in SCHEDULED), "the scheduled jobs run")

    # Inspecting the results.

    def runs(self) -> list[RunState]:
        return [run for run in self.coordinator.jobs.runs() if run.state != "scheduled"]

    def stuck(self) -> list[RunState]:
        """Wait until the workers can make no more progress, and return the runs that are in doubt or have failed."""
        self.await_next_time()
        return self._settled(lambda run: run.state in ("failed", "in_doubt"))

    def held(self) -> set[str]:
        """Wait until an incident has stopped all that it will stop, and return the jobs whose runs it holds."""
        until(self.coordinator.jobs.incident, "an incident is open")

        def waits(run: RunState) -> bool:
            # If the schedule's cursor has not reached a run, no worker claims the run, so it is not marked as held.
            is_held = run.error == HELD or (run.job, run.error) == ("schedule", None)
            return run.state == "in_doubt" or (run.state == "ready" and is_held)

        runs = self._settled(waits)
        return {run.job for run in runs if run.job not in SCHEDULED and run.job != "schedule"}

    def _settled(self, waits: Callable[[RunState], bool]) -> list[RunState]:
        found: list[RunState] = []
        began = time.time()

        def is_new(run: RunState) -> bool:
            """The schedules keep starting runs, so a busy machine may never have a moment without one."""
            return run.job in (*SCHEDULED, "schedule") and _due(run.id).timestamp() > began

        def settled() -> bool:
            # List twice, because a listing is not a snapshot and can miss a child that is submitted just before its
            # parent finishes.
            for _ in range(2):
                found[:] = [run for run in self.runs() if waits(run) or not is_new(run)]
                if not all(map(waits, found)):
                    return False
            return True

        try:
            until(settled, "every run has finished or needs an operator")
        except AssertionError as error:
            raise AssertionError(f"these runs are still open: {[run for run in found if not waits(run)]}") from error
        return found

    def repeated(self) -> set[str]:
        """Return the names of the jobs that have repeated a call."""
        return {job for (job, _, _), count in list(self.calls.items()) if count > 1}

    def was_called(self, key: str) -> bool:
        return any(key in keys for keys in list(self._keys.values()))

    def skip_reasons(self) -> set[str]:
        return {each.reason for each in self.coordinator.jobs.state("schedule").skipped}

    def check_finished(self) -> None:
        """Assert that all work is done without unsafe duplicates, and that a new run completes without an operator."""
        self.submit("later")
        until(self.coordinator.ready, "the store grants leases")
        self.coordinator.jobs.retry("unkeyed", "delayed")
        assert self.stuck() == []

        def is_healthy() -> bool:
            # The schedule's lost periods wait for an operator. ``check_schedule`` judges those.
            self.coordinator.jobs.dismiss_skipped("schedule")
            return not self.coordinator.jobs.problems()

        until(is_healthy, "there is no problem")
        assert self.coordinator.jobs.run("unkeyed", "delayed").state == "done"
        for id in self._submitted:
            assert all(self.calls[name, id, step] for name in PLAIN for step in ("first", "second")), id
            assert id == "half" or all(
                self.calls[name, f"{id}:{each}", "first"] for name in PARENTS for each in CUSTOMERS
            ), id
        assert not self.repeated() & {"unkeyed", "unkeyed-parent", "unkeyed-nightly"}
        assert {len(keys) for keys in list(self._keys.values())} == {1}
        assert self.coordinator.jobs.duplicates() == []
        for name in SCHEDULED:
            ids = [id for job, id, _ in list(self.calls) if job == name]
            assert not _missing(sorted(_due(id) for id in ids)), name

    def check_schedule(self, interrupted: int) -> None:
        """Assert that each scheduled time ran once or was skipped, apart from up to ``interrupted`` runs."""
        times = list(self.times)
        skipped = self.coordinator.jobs.state("schedule").skipped
        assert times == sorted(set(times))
        lost = [due for due in _missing(times) if not any(each.first <= due <= each.last for each in skipped)]
        assert len(lost) <= interrupted, lost


def _due(id: str) -> datetime:
    return datetime.fromisoformat(id.replace("Z", "+00:00"))


def _missing(times: list[datetime]) -> list[datetime]:
    step = timedelta(seconds=EVERY_S)
    return [due for number in range((times[-1] - times[0]) // step) if (due := times[0] + number * step) not in times]


def write_back(fake: FakeCoordinator, records: dict[str, Record]) -> None:
    for key, record in records.items():
        position = queues.position_of(decode_run(key, record), 0.0) if key.startswith("job/run/") else None
        without_loop(JobStorage(fake)._write(Write(key.encode(), record.value, None, None, position=position)))


class Backup:
    """A copy of all job records."""

    def __init__(self, fake: FakeCoordinator) -> None:
        fake.clock.advance(1)
        self._fake, self._records = fake, dict(fake.records.list("job/"))
        self.taken = datetime.fromtimestamp(round(JobStorage(fake).now(), 3), timezone.utc)

    def put_back(self) -> None:
        fake = self._fake
        fake.clock.advance(1)
        for key, _ in list(fake.records.list("job/")):
            fake.records.delete(key)
        write_back(fake, self._records)

    def restore(self, *, answer: bool = True, copy: bool = False) -> None:
        self.put_back()
        open_incident(self._fake, self.taken.timestamp(), copy=copy)
        if answer:
            self.answer()
        self._fake.clock.advance(1)

    def answer(self) -> None:
        self._fake.jobs.answer_incident("restored", restored_to=self.taken)
