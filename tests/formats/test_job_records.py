"""Different releases can read each other's job records. ``jobs.json`` holds the stored samples."""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.index import TAKE_MAX, Position
from tenure.core.values import Record
from tenure.jobs.attempt.steps import idempotency_key
from tenure.jobs.model import records, values
from tenure.jobs.model.codec import NewerFormat, Part, Stored, Unreadable, decode, encode
from tenure.jobs.model.times import run_id
from tenure.jobs.storage import JobStorage, Message, keys, queues
from tenure.jobs.storage.encoding import decode_run, encode_run
from tenure.runtime.steps import without_loop
from tests.formats.job_samples import RUN, SAMPLES, stored
from tests.support import eventually

pytestmark = pytest.mark.shows("J3")

ADVICE = "open runs depend on these: see 'Change a format' in docs/internals/contributing.md"

OPEN = records.StoredRun("night", "b1", 1.5, 2, "in_doubt", wake_at=9.5, job="billing")

each_kind = pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: type(sample).__name__)


def parts_of(value: object) -> Iterator[Part]:
    if isinstance(value, Part):
        yield value
        value = [each for name, each in vars(value).items() if name != "unknown"]
    if isinstance(value, (list, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from parts_of(each)


def stored_fields(part: Any) -> list[dataclasses.Field[Any]]:
    return [each for each in dataclasses.fields(part) if each.metadata.get("stored", True)]


def test_samples_set_every_field_of_every_record() -> None:
    kinds = [each for each in vars(records).values() if isinstance(each, type) and issubclass(each, Part)]
    declared = {(kind, field.name) for kind in kinds for field in stored_fields(kind)}
    assert declared == {
        (type(part), field.name)
        for part in parts_of(SAMPLES)
        for field in stored_fields(part)
        if getattr(part, field.name) not in (field.default, [], {})
    }


@each_kind
def test_record_is_written_and_read_as_it_is_stored(sample: Stored) -> None:
    newest = stored()[type(sample).__name__][-1].encode()
    assert encode(sample) == newest, ADVICE
    assert decode(type(sample), "key", newest) == sample


@each_kind
def test_every_stored_sample_survives_a_save(sample: Stored) -> None:
    for text in stored()[type(sample).__name__]:
        assert json.loads(encode(decode(type(sample), "key", text.encode()))) == json.loads(text), ADVICE


def test_idempotency_keys_and_scheduled_run_ids_do_not_change() -> None:
    assert [idempotency_key(OPEN, "charge", 0), idempotency_key(OPEN, "charge", 1)] == [
        "5f1dc24f-f83d-5914-bbf7-746432d72800",
        "32964164-93c6-5ca3-8aca-c5b337da0ebb",
    ], ADVICE
    assert [run_id(1000), run_id(1001)] == ["1970-01-01T00:00:01Z", "1970-01-01T00:00:01.001Z"], ADVICE


def test_keys_and_notifications_do_not_change(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "billing")(print)
    job.submit("é")
    tenure_local.jobs.pause("billing")
    hashed = "_" * 24 + "4a99557e4033c3539de2eb65472017cad5f9557f"
    found = {key for key, _ in tenure_local.records.list()}
    assert {"job/about/billing", "job/control/billing", f"job/run/billing/{hashed}"} <= found
    merged = records.Intent(7, "host:1", 5.5, merged=True)
    assert keys.resolution_key(OPEN, "k2", merged) == "job/resolution/billing/b1/k2/7.merged"
    assert keys.resolution_key(OPEN, "k2", records.Intent(7, "host:1", 5.5)) == "job/resolution/billing/b1/k2/7"
    assert keys.run_lease_name(OPEN) == "job/billing/night"
    assert keys.worker_key("job/.worker/0a") == "job/worker/0a"
    assert [*keys.FOLDERS.values(), keys.INCIDENTS] == [
        f"job/{each}" for each in ("about/", "control/", "cursor/", "history/", "swept/", "control/.incidents")
    ]
    assert queues.position_of(OPEN, 9.0) == ("open/in_doubt/billing/", 9_500_000, 2, "job/billing")
    held = replace(OPEN, state="ready", work=replace(OPEN.work, held=True))
    assert queues.position_of(held, 9.0) == ("open/ready/billing/", 2**52 + 1_500_000, 2, "job/billing")
    message = Message("cancel", "job/run/billing/night")
    assert str(message) == "cancel,job/run/billing/night"
    assert Message.parse(f"{message},later") == message


@pytest.mark.parametrize(("parent", "data"), [("", b"done 11 b1 "), ("job/run/all/night", b"done 11 b1 all/night")])
def test_outcomes_do_not_change(parent: str, data: bytes) -> None:
    assert encode_run(replace(RUN, state="done", parent=parent, outcome_only=True)) == data, ADVICE
    found = decode_run(keys.key_of(RUN), Record(data, 1, None))
    assert (encode_run(found), found.parent) == (data, parent)


@each_kind
def test_unknown_field_survives_a_save_at_every_level(sample: Stored) -> None:
    for place in range(len(list(parts_of(sample)))):
        later = copy.deepcopy(sample)
        list(parts_of(later))[place].unknown = {"later": [place]}
        data = encode(later)
        assert b'"later"' in data
        found = decode(type(sample), "key", data)
        assert json.loads(encode(found)) == json.loads(data)


def change(coordinator: tenure.Coordinator, key: str, **fields: object) -> bytes:
    """Set fields of a stored record, as a later release would."""
    data = json.dumps({**read(coordinator, key), **fields}).encode()
    storage, position = JobStorage(coordinator), None
    if key.startswith("job/run/") and (run := without_loop(storage.peek(key))):
        position = queues.position_of(run, storage.now())
    without_loop(storage._write(Write(key.encode(), data, None, None, position=position)))
    return data


def read(coordinator: tenure.Coordinator, key: str) -> Any:
    found = coordinator.records.get(key)
    assert found is not None
    return json.loads(found.value)


def test_workers_and_operators_keep_unknown_fields(tenure_local: tenure.Coordinator) -> None:
    old = tenure.job(tenure_local, "billing")(print)
    old.submit("a")
    tenure_local.jobs.pause("billing")
    change(tenure_local, "job/run/billing/a", later=1, work={"later": 2})
    change(tenure_local, "job/about/billing", later=3)
    change(tenure_local, "job/control/billing", later=4, pauses=[{"start_ms": 1, "later": 5}])

    tenure_local.jobs.resume("billing")
    tenure_local.jobs.retry("billing", "a")
    with tenure.job(tenure_local, "billing", version=2, max_attempts=1)(lambda run: 1 / 0):
        eventually(lambda: tenure_local.jobs.run("billing", "a").state == "failed", 20)

    run, about, control = (
        read(tenure_local, f"job/{key}") for key in ("run/billing/a", "about/billing", "control/billing")
    )
    assert about["version"] == 2
    assert [part["later"] for part in (run, run["work"], about, control, control["pauses"][0])] == [1, 2, 3, 4, 5]


@each_kind
def test_each_kind_has_its_own_format_number(sample: Stored, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, before = type(sample), [encode(each) for each in SAMPLES]
    with monkeypatch.context() as later_release:
        later_release.setattr(kind, "FORMAT", max(kind.FORMAT, kind.FORMAT_WITH_TUPLES) + 1)
        after = [encode(each) for each in SAMPLES]
        assert decode(kind, "key", before[SAMPLES.index(sample)]) == sample
    (newer,) = set(after) - set(before)
    with pytest.raises(NewerFormat, match=r"later release.*[Uu]pgrade"):
        decode(kind, "key", newer)


@pytest.mark.parametrize("key", ["job/about/billing", "job/run/billing/a", "job/history/billing"])
def test_worker_skips_only_the_record_with_a_newer_format(key: str, tenure_local: tenure.Coordinator) -> None:
    ran: list[str] = []
    job = tenure.job(tenure_local, "billing", concurrency=1)(lambda run: ran.append(run.id))
    job.submit("a")
    job.submit("b")
    if tenure_local.records.get(key) is None:
        tenure_local.records.put(key, b"{}")
    newer = change(tenure_local, key, format=99)
    expected = ["b", "c"] if key.endswith("/a") else ["a", "b", "c"]
    with tenure.job(tenure_local, "billing", concurrency=1)(job.function) as worker:
        eventually(lambda: "b" in ran, 20)
        worker.submit("c")
        eventually(lambda: len(ran) == len(expected), 20)
    assert sorted(ran) == expected
    assert read(tenure_local, key) == json.loads(newer)
    assert [(each.kind, "later release" in each.message) for each in tenure_local.jobs.problems()] == [
        ("unreadable", True)
    ]


@pytest.mark.shows("V2")
def test_worker_leaves_a_run_with_an_unknown_kind_of_value_alone(tenure_local: tenure.Coordinator) -> None:
    ran: list[object] = []
    job = tenure.job(tenure_local, "billing", concurrency=1)(lambda run, *args: ran.append(run.id))
    job.submit("a")
    # A user's own dict may look like a tag.
    job.submit("b", {"$tenure": ["later", 1]})
    later = change(tenure_local, "job/run/billing/a", args=[{"items": [{"$tenure": ["later", 1]}]}])
    with job:
        eventually(lambda: ran, 20)
    assert ran == ["b"]
    assert read(tenure_local, "job/run/billing/a") == json.loads(later)
    (problem,) = tenure_local.jobs.problems()
    assert (problem.kind, "later release" in problem.message) == ("unreadable", True)


@pytest.mark.shows("V2")
def test_unknown_kind_of_result_means_a_later_release() -> None:
    later = {"$tenure": ["later", 1]}
    work = records.Work({"charge": records.Step("k1", 1, done=True, result=later)})
    for record in (replace(OPEN, work=work), records.Resolution(True, "operator", later)):
        with pytest.raises(NewerFormat):
            decode(type(record), "key", encode(record))
    # A result in the table of a step with ``connection=`` is not inside a record.
    with pytest.raises(tenure.UsageError, match="later release"):
        values.unpack(later)


def test_unknown_kind_of_return_value_leaves_the_run_readable(tenure_local: tenure.Coordinator) -> None:
    tenure.job(tenure_local, "billing")(print).run("a")
    change(tenure_local, "job/run/billing/a", result=[{"$tenure": ["later", 1]}])
    run = tenure_local.jobs.run("billing", "a")
    assert (run.state, run.has_result, run.result) == ("done", False, None)


@each_kind
def test_record_below_the_oldest_format_is_refused(sample: Stored) -> None:
    older = json.loads(encode(sample)) | {"format": sample.OLDEST_FORMAT - 1}
    with pytest.raises(Unreadable, match=r"earlier release of tenure, in format \d.*open runs with that release"):
        decode(type(sample), "key", json.dumps(older).encode())


@pytest.mark.parametrize("others", [0, TAKE_MAX])
@pytest.mark.parametrize("kind", ["run", "item"])
def test_open_run_in_a_queue_of_the_earlier_layout_is_reported(
    tenure_local: tenure.Coordinator, kind: str, others: int
) -> None:
    tenure.job(tenure_local, "billing")(print).submit_many((id,) for id in range(others))
    data = b'{"format":5,"id":"a","instance":"b1","created":1.5,"version":1}'
    position = Position(f"open/ready/billing/{kind}/", 1)
    without_loop(
        JobStorage(tenure_local)._write(Write(f"job/{kind}/billing/a".encode(), data, None, 0, position=position))
    )
    (problem,) = (each for each in tenure_local.jobs.problems() if each.kind == "unreadable")
    assert "earlier release" in problem.message
