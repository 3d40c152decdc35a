"""The health check sees the elections of every earlier release, and does not pass while it cannot see a later one's."""

from __future__ import annotations

import json
import zlib
from typing import Any

import pytest

from tenure.core.backend import Write
from tenure.electors.reports import records as reports
from tenure.electors.reports.editing import forget_election
from tenure.electors.reports.progress import ExpectedInterval
from tenure.runtime.errors import UsageError
from tenure.runtime.steps import without_loop
from tests.electors.support_presence import Fleet, elections
from tests.electors.support_presence import fleet as fleet
from tests.formats.shared_samples import report_of

pytestmark = [pytest.mark.quick, pytest.mark.shows("V1")]

ARCHIVES = {1: b"tenure.election/past", 2: b"tenure.election/archive", 3: b"tenure.election/archive"}
PROCESS = b"tenure.election/process/0a"


def store(fleet: Fleet, key: bytes, format: int, name: str, *, ended: bool = False) -> bytes:
    """Store a report whose leader has failed five times."""
    requests = fleet.observer._requests("elections")
    now = without_loop(reports.backend_time(requests))
    failures = {"node_id": "old", "message": "KeyError: 'url'", "total": 5, "first": now - 9, "times": [now - 1]}
    entry = {"name": name, "kind": "leader", "node_id": "old", "at": now, "active": 1, "failures": failures}
    header = {"format": format, "at": now, "ended": ended}
    value = f"{json.dumps(header)}\n".encode() + zlib.compress(json.dumps(entry).encode())
    without_loop(requests.write_record(Write(key, value, None, None)))
    return value


def stored_keys(fleet: Fleet) -> set[bytes]:
    return {key.encode() for key, _ in fleet.observer.records.list("tenure.election/")}


@pytest.mark.parametrize("format", ARCHIVES)
def test_failing_leader_of_every_format_is_reported(format: int, fleet: Fleet) -> None:
    store(fleet, PROCESS, format, "consumer")
    assert fleet.problems() == ["election/consumer:failing"]


@pytest.mark.parametrize("format", ARCHIVES)
def test_archive_of_every_format_is_kept_and_extended(format: int, fleet: Fleet) -> None:
    store(fleet, ARCHIVES[format], format, "retired", ended=True)
    store(fleet, PROCESS, format, "crashed", ended=True)
    assert sorted(elections(fleet.observer)) == ["crashed", "retired"]
    fleet.latch("new")
    assert not stored_keys(fleet) & {PROCESS, ARCHIVES[1]}
    assert fleet.problems() == ["election/crashed:failing", "election/retired:failing"]
    without_loop(forget_election(fleet.observer, "retired"))
    assert sorted(elections(fleet.observer)) == ["consumer", "crashed"]


@pytest.mark.parametrize("format", ARCHIVES)
def test_election_is_forgotten_before_any_process_has_been_upgraded(format: int, fleet: Fleet) -> None:
    store(fleet, ARCHIVES[format], format, "retired", ended=True)
    without_loop(forget_election(fleet.observer, "retired"))
    assert not elections(fleet.observer)
    fleet.latch("new")
    assert list(elections(fleet.observer)) == ["consumer"]


@pytest.mark.parametrize(
    ("format", "fields", "expected"),
    [
        (1, {"obstacle": "why"}, {"acquire_error": "why"}),
        (
            1,
            {"pace": {"pause": 1, "late_after": 600}, "paced": 5},
            {"expected_interval": ExpectedInterval(1, 600), "expected_since": 5},
        ),
        (
            2,
            {"terms": [{"token": 7, "slot": 0, "joined": 1, "began": 2, "starting": True}]},
            {"terms": (reports.ReportedTerm(7, 0, 1, 2, healthy_s=0.0),)},
        ),
        (3, {"added_later": 1}, {}),
    ],
)
def test_fields_keep_their_meaning(format: int, fields: dict[str, Any], expected: dict[str, Any]) -> None:
    report = report_of(json.dumps({"format": format, "at": 9}), json.dumps({"name": "a", "kind": "command", **fields}))
    assert list(report.entries(9)) == [reports.ElectionEntry("a", "command", **expected)]


def test_running_process_of_a_later_release_is_a_problem_and_its_report_stays(fleet: Fleet) -> None:
    store(fleet, PROCESS, reports.FORMAT + 1, "consumer")
    (problem,) = fleet.observer.problems()
    assert "later release" in problem.message
    fleet.advance(reports.SILENT_S + 1)
    fleet.latch("rolled-back")
    assert fleet.problems() == []
    assert PROCESS in stored_keys(fleet)


def test_archive_of_a_later_release_is_left_alone(fleet: Fleet) -> None:
    later = store(fleet, reports.ARCHIVE, reports.FORMAT + 1, "retired", ended=True)
    assert fleet.problems() == []
    store(fleet, PROCESS, reports.FORMAT, "crashed", ended=True)
    fleet.latch("rolled-back")
    with pytest.raises(UsageError, match="later release"):
        without_loop(forget_election(fleet.observer, "crashed"))
    assert dict(fleet.observer.records.list("tenure.election/"))[reports.ARCHIVE.decode()].value == later
