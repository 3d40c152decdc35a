"""One sample of each kind of job record, with every field set.

``python -m tests.formats`` adds new samples to ``jobs.json``.
"""

from __future__ import annotations

import json
from pathlib import Path

from tenure.jobs.model import records as r
from tenure.jobs.model.codec import Stored, encode

STORED = Path(__file__).with_name("jobs.json")

INTENT = r.Intent(7, "host:1", 5.5)
MERGED = r.Intent(7, "host:1", 5.5, merged=True)
OWNER = r.Owner("job/.worker/0a", 6)
FAILURE = r.Failure(4.5, "ValueError: why", "host:1", '  File "a.py", line 1, in f\n')
STEPS = {
    "charge": r.Step("k1", 2, done=True, result={"id": "é"}, spelling="call"),
    "print": r.Step("k3", 2, done=True, result_missing=True, first_sent=5.5),
    "book": r.Step("k4", 2, may_have_committed=True),
    "mail": r.Step(
        "k2", 2, new_keys=1, intents=[MERGED], key_ttl=60.0, noticed=6.5, checked_until=3.5, has_lookup=True
    ),
}
# A real run never has all of these fields at once.
RUN = r.StoredRun(
    "night",
    "b1",
    1.5,
    2,
    state="running",
    parent="job/run/all/night",
    submitted={"bill": r.Submitted(3, 2, "night:")},
    updated=8.5,
    wake_at=9.5,
    ended=10.5,
    owner=OWNER,
    args=["a"],
    result=[{"url": "b"}],
    error="ValueError: why",
    traceback=FAILURE.traceback,
    failures=[FAILURE],
    origin=r.Origin(
        single_attempt=True,
        due_ms=1000,
        requested=True,
        bypassed_pause=900,
        unverified=True,
        inherited_age=r.Age(0.5, 2, 500, True, 0.25, 0.75),
        outbox_written=1.25,
        delayed_until=1.75,
        traceparent=f"00-{1:032x}-{2:016x}-01",
        made_up=True,
        deadline=12.5,
    ),
    work=r.Work(
        STEPS,
        attempts=2,
        attempt=3,
        deaths=1,
        interrupted=True,
        held=True,
        failing_since=4.5,
        no_slot_since=5.5,
        resource_wait=r.ResourceWait("customer/17", 6.5, 66.5),
        checked_until=3.5,
    ),
    execution=r.Execution(2.5, 7.5, "host:1", 7, has_hung=True, ahead=True),
    first_revision=3,
    trimmed=True,
    job="billing",
)
SUMMARY = r.Summary("night", "failed", 10.5, 2.5, 1000, "host:1", 7, "ValueError: why")
SAMPLES: list[Stored] = [
    RUN,
    r.Resolution(
        True, "operator", {"id": 1}, result_missing=True, new_key=True, run="job/run/billing/night", later_steps=True
    ),
    r.Duplicate("billing", "night:4", "mail", "k2", INTENT, 11.5),
    r.Registration(
        "billing",
        "job",
        "@daily Asia/Seoul",
        1000,
        "@daily",
        "Asia/Seoul",
        500,
        2,
        "beat",
        ["invoices"],
        90.0,
        30.0,
        retention=600.0,
        keeps_repeats=True,
        resources_per_run=True,
    ),
    r.Control([r.Pause(100, 200), r.Pause(900)], 2, 3000, ["night"], [100]),
    r.Cursor(
        1000,
        2000,
        3000,
        "night",
        [r.Skip(100, 200, "paused", True)],
        "eve",
        [r.FailedTimes(300, 400)],
        r.LocalTime(1000, "Europe/Berlin", 3600),
    ),
    r.JobHistory([SUMMARY], r.Streak(2, FAILURE, r.Failure(10.5, "again"), over=True), 11.5),
    r.Swept(12.5),
    r.WorkerRecord(OWNER, "host:1", {"billing": 2}, 77, {"mail": 20}, ["billing"]),
    r.IncidentLog([3], 3.5, r.LostPeriod(0.5, 4.5, 4, 5.5, copy=True), [r.LostPeriod(1.5, 2.5, 3, 3.5, copy=True)]),
]


def samples() -> dict[str, str]:
    return {type(sample).__name__: encode(sample).decode() for sample in SAMPLES}


def stored() -> dict[str, list[str]]:
    """Return every stored sample by its kind, oldest first."""
    found: dict[str, list[str]] = json.loads(STORED.read_text())
    return found
