"""The rules of the jobs' health check, as a table of stored facts and the problems that they mean."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tenure.jobs.admin.health import findings
from tenure.jobs.admin.status import JobStatus
from tenure.jobs.model.records import (
    Control,
    Cursor,
    Execution,
    JobHistory,
    Origin,
    Owner,
    Pause,
    Registration,
    Skip,
    StoredRun,
    Summary,
    Work,
    WorkerRecord,
)

pytestmark = pytest.mark.shows("L19")

NOW = 1_000_000.0
OWNER = Owner("worker", 1)
WORKER = WorkerRecord(OWNER, "web-1", {"job": 1})
SLOWED = replace(WORKER, slowed=["job"])
JOB = Registration("job", "job")
SCHEDULE = replace(JOB, times="every 10 s")
PAUSED = Control([Pause(1)])


def ago_ms(seconds: float) -> int:
    return round((NOW - seconds) * 1000)


def job(*runs: StoredRun, about: Registration = JOB, **facts: Any) -> JobStatus:
    return JobStatus(about, open=list(runs), **{"workers": [WORKER], **facts})


def ready(age: float, **fields: Any) -> StoredRun:
    return replace(StoredRun("a", "a", NOW - age, 1, updated=NOW - age), **fields)


def running(age: float, **fields: Any) -> StoredRun:
    execution = Execution(attempt_began=NOW - age, node_id="web-1:17")
    return ready(age, state="running", owner=OWNER, execution=execution, **fields)


def delayed(age: float, due_in: float) -> StoredRun:
    return ready(age, state="scheduled", wake_at=NOW + due_in)


def waiting(**work: Any) -> StoredRun:
    return ready(1, state="waiting", wake_at=NOW + 1, error="OSError: down", work=Work(**work))


def child(age: float, deadline: float = NOW + 1, **fields: Any) -> StoredRun:
    return ready(age, parent="job/run/parent/a", origin=Origin(deadline=deadline), **fields)


def due_again(age: float, **work: Any) -> StoredRun:
    """Return a child whose next attempt has been waiting behind those of other children."""
    return child(age, state="waiting", wake_at=NOW - age, work=Work(**work))


def schedule(due: float, *runs: StoredRun, about: Registration = SCHEDULE, **facts: Any) -> JobStatus:
    return job(*runs, about=about, cursor=Cursor(ago_ms(max(due, 0) + 10), ago_ms(due)), **facts)


def skipping(first: float, last: float, reason: Any = "missed", **facts: Any) -> JobStatus:
    cursor = Cursor(ago_ms(last), ago_ms(-10), skipped=[Skip(ago_ms(first), ago_ms(last), reason)])
    return job(about=SCHEDULE, cursor=cursor, **facts)


def finished(age: float, due_ms: int | None) -> JobHistory:
    return JobHistory([Summary("b", "done", NOW - age, NOW - age - 0.01, due_ms)])


# Each case has the facts, and for each expected kind of problem a part of its message.
CASES: dict[str, tuple[JobStatus, dict[str, str]]] = {
    "idle": (job(), {}),
    "idle without a worker": (job(workers=[]), {}),
    # Late runs.
    "behind full slots": (job(ready(599), running(45)), {}),
    "late behind full slots": (job(ready(601), running(45)), {"overdue": "601 s. All slots are busy"}),
    "late with idle workers": (job(ready(601)), {"overdue": "not starting runs"}),
    "late for a resource": (job(ready(601), about=replace(JOB, resources=["r"])), {"overdue": "its resources"}),
    "late by its own setting": (job(ready(6), about=replace(JOB, late_after=5)), {"overdue": "Run a is late"}),
    "patient by its own setting": (job(ready(3599), running(3599), about=replace(JOB, late_after=3600)), {}),
    "delayed": (job(delayed(9000, -599)), {}),
    "delayed and late": (job(delayed(9000, -601)), {"overdue": "601 s"}),
    "paused": (job(ready(9000), waiting(failing_since=1.0), control=PAUSED, workers=[], outbox=(1, 1.0)), {}),
    "just resumed": (job(ready(9000), control=Control([Pause(1, ago_ms(119))]), workers=[]), {}),
    "no slot of a limit": (job(waiting(no_slot_since=NOW - 599)), {}),
    "never a slot of a limit": (job(waiting(no_slot_since=NOW - 601)), {"overdue": "slot of a Limit"}),
    "a slot at last": (job(running(300, work=Work(no_slot_since=NOW - 800))), {}),
    "in the outbox": (job(outbox=(2, NOW - 599)), {}),
    "late in the outbox": (job(outbox=(2, NOW - 601)), {"overdue": "2 submitted runs are still in the table"}),
    # The backlog of a parent.
    "children behind a busy one": (job(child(9000), running(599)), {}),
    "children between two runs": (job(child(9000), history=finished(599, None)), {}),
    "children that stand still": (job(child(9000), history=finished(601, None)), {"overdue": "not starting runs"}),
    "children behind a hung one": (job(child(9000), running(601)), {"overdue": "busy", "too_long": "601 s"}),
    "children just past their deadline": (job(child(9000, NOW - 599), running(1)), {}),
    "children long past their deadline": (job(child(9000, NOW - 601), running(1)), {"overdue": "Add workers"}),
    "children without a deadline": (job(child(601, 0.0), running(1)), {"overdue": "must cover its whole list"}),
    "children behind a circuit breaker": (job(child(9000), workers=[SLOWED]), {}),
    "late behind a circuit breaker": (job(ready(601), workers=[SLOWED]), {"overdue": "circuit breaker"}),
    "doubts that opened a circuit breaker": (
        job(ready(1, state="in_doubt"), workers=[WORKER, SLOWED]),
        {"in_doubt": "slowed down on 1 worker"},
    ),
    "child that found no slot": (job(due_again(9000, no_slot_since=NOW - 9000), history=finished(1, None)), {}),
    "children that find no slot": (job(due_again(9000, no_slot_since=NOW - 9000), running(1)), {"overdue": "Limit"}),
    "child that keeps failing alone": (
        job(due_again(1, attempts=3, failing_since=NOW - 601), history=finished(1, None)),
        {"retrying": "Run a keeps failing"},
    ),
    "children in an outage": (
        job(
            due_again(9000, attempts=1, failing_since=NOW - 9000),
            due_again(5, attempts=1, failing_since=NOW - 5),
            child(9000),
            running(1),
            unread=Counter(waiting=99_998),
        ),
        {"retrying": "100000 runs keep failing"},
    ),
    # Late schedules.
    "schedule behind a long run": (schedule(599, running(45)), {}),
    "schedule late behind a long run": (schedule(601, running(45)), {"overdue": "earlier run is still in progress"}),
    "schedule with jitter": (schedule(699, about=replace(SCHEDULE, jitter_ms=100_000)), {}),
    "schedule late despite jitter": (schedule(701, about=replace(SCHEDULE, jitter_ms=100_000)), {"overdue": "lease"}),
    "late entry of a scheduler": (
        schedule(601, about=replace(SCHEDULE, owner="beat"), workers=[]),
        {"overdue": "scheduler is running"},
    ),
    "one time skipped long ago": (skipping(9000, 9000), {}),
    "some times skipped": (skipping(599, 0), {}),
    "all times skipped": (skipping(601, 0), {"overdue": "were all skipped"}),
    "skipped beside submitted runs": (skipping(601, 0, history=finished(1, None)), {"overdue": "were all skipped"}),
    "skipped during a run that has ended": (skipping(601, 0, history=finished(1, 1)), {}),
    "skipped in a pause": (skipping(9000, 0, "paused"), {}),
    "requested": (job(control=Control(requested_ms=ago_ms(599))), {}),
    "requested and late": (job(control=Control(requested_ms=ago_ms(601))), {"overdue": "requested run"}),
    # Missing workers.
    "waiting for the first worker": (job(ready(119), workers=[]), {}),
    "no worker": (job(ready(121), workers=[]), {"no_worker": "No worker has this job"}),
    "deployment": (job(ready(500), workers=[], worker_left=NOW - 119), {}),
    "no worker since a deployment": (job(ready(500), workers=[], worker_left=NOW - 121), {"no_worker": "Run a"}),
    "late during a deployment": (job(ready(601), workers=[], worker_left=NOW), {"overdue": "No worker has this job"}),
    "no worker for a delayed run": (job(delayed(121, 9000), workers=[]), {"no_worker": "Run a is waiting"}),
    "no worker for a schedule": (schedule(111, workers=[]), {"no_worker": "scheduled runs will not start"}),
    "no worker for the outbox": (job(workers=[], outbox=(1, NOW - 121)), {"no_worker": "tenure_outbox"}),
    "no worker is needed for job.run": (job(running(300), workers=[]), {}),
    "old worker": (job(ready(121, version=2)), {"no_worker": "version 1, but version 2"}),
    "grace period": (job(ready(599), workers=[], in_grace_period=True), {}),
    "long grace period": (job(ready(601), workers=[], in_grace_period=True), {"overdue": "grace period"}),
    "saturated worker": (
        job(ready(601), workers=[], saturated=[replace(WORKER, jobs={}, saturated={"job": 20})]),
        {"overdue": "too many calls hang", "too_long": "Restart it"},
    ),
    # Calls without progress.
    "much slower than earlier runs": (job(running(599), history=finished(700, None)), {}),
    "no progress": (job(running(601)), {"too_long": "no progress on web-1:17 for 601 s"}),
    "within its timeout": (job(running(3599), about=replace(JOB, timeout=3600)), {}),
    "beyond its timeout": (job(running(3601), about=replace(JOB, timeout=3600)), {"too_long": "3601 s"}),
    "timeout suspended by a limit": (job(running(599), about=replace(JOB, timeout=30)), {}),
    # Failures.
    "short outage": (job(waiting(failing_since=NOW - 599)), {}),
    "long outage": (job(waiting(failing_since=NOW - 601)), {"retrying": "keeps failing: OSError"}),
    "long attempt after an outage": (job(running(300, work=Work(attempts=5, failing_since=NOW - 800))), {}),
    "another attempt in an outage": (
        job(running(1, work=Work(attempts=5, failing_since=NOW - 800))),
        {"retrying": "keeps failing"},
    ),
    "failed": (job(ready(0, state="failed", error="why"), control=PAUSED), {"failed": "Run a has failed: why"}),
    "in doubt": (job(ready(9000, state="in_doubt", error="why"), workers=[]), {"in_doubt": "in doubt: why"}),
}


@pytest.mark.parametrize("case", CASES)
def test_facts_decide_the_problems(case: str) -> None:
    facts, expected = CASES[case]
    found = {each.kind: each.message for each in findings(facts, NOW)}
    assert list(found) == list(expected)
    assert all(part in message for part, message in zip(expected.values(), found.values(), strict=True)), found
