"""Checks that the reports about elections take a bounded amount of storage."""

from __future__ import annotations

import tenure
from tenure.core.limits import ELECTION_RECORDS
from tenure.electors.leadership.backoff import LONGEST_S
from tenure.electors.reports import records as reports
from tenure.electors.reports import writer
from tests.electors.support_presence import Fleet, elections


def stored(coordinator: tenure.Coordinator) -> list[int]:
    return [len(record.value) for _, record in coordinator.records.list(ELECTION_RECORDS)]


def check_storage_with_many_names(fleet: Fleet, names: int) -> None:
    process = fleet.process("web")
    elector = tenure.LeaderElector(process)
    elector.run_if_leader("nightly-report", int)
    for number in range(names):
        elector.run_if_leader(f"order-{number}", int)
        if number % 1000 == 0:
            fleet.advance(writer.ELECTOR_DELAY_S)
    assert len(writer.writer_of(process._backend).uses) <= 2 * reports.ELECTOR_NAMES_KEPT
    fleet.close(process)
    found = elections(fleet.observer)
    assert len(found) == reports.ELECTOR_NAMES_KEPT
    assert "nightly-report" in found
    assert sum(stored(fleet.observer)) < 4096


def check_storage_with_short_lived_processes(fleet: Fleet, processes: int) -> None:
    fleet.stop(fleet.latch("first", "retired"))
    for number in range(processes):
        if number % 3:
            (fleet.stop if number % 3 == 1 else fleet.kill)(fleet.latch(f"web-{number}"))
        else:
            cron = fleet.process(f"cron-{number}")
            tenure.LeaderElector(cron).run_if_leader("report", int)
            fleet.close(cron)
        fleet.advance(4)
        assert len(sizes := stored(fleet.observer)) <= 6
        # One crash in every 12 seconds is remembered, in about 42 bytes, until it is ``LONGEST_S`` old.
        assert sum(sizes) < 2048 + 42 * min(number / 3, LONGEST_S / 12)
    found = elections(fleet.observer)
    assert sorted(found) == ["consumer", "report", "retired"]
    assert found["retired"].state == "stopped"
