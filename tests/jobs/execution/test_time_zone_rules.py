"""Tests for workers whose time zone databases disagree, as after a country has changed its rules."""

from __future__ import annotations

import io
import struct
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_schedules import KINDS, Timeline, periodic

pytestmark = pytest.mark.shows("V34")

HOUR = 3600
DAY = 24 * HOUR


def zone(hours: float, name: str = "Test/City") -> ZoneInfo:
    """Load a zone from a TZif file that has one offset and no transitions."""
    file = struct.pack(">4s16x6l", b"TZif", 0, 0, 0, 0, 1, 4) + struct.pack(">lBB4s", int(hours * HOUR), 0, 0, b"TST")
    return ZoneInfo.from_file(io.BytesIO(file), key=name)


class Workers:
    """Lets workers take turns at one schedule, from midnight UTC on."""

    def __init__(self, fake: FakeCoordinator, kind: str = "job", catch_up: str = "latest") -> None:
        Timeline(fake, DAY)
        self._fake, self._kind, self._catch_up = fake, kind, catch_up
        self.ran: list[datetime] = []
        self.problems: list[str] = []

    def serve(self, hours: int, *schedules: tuple[str, ZoneInfo]) -> None:
        """Give a worker with each of the schedules a turn every half hour."""
        for _ in range(2 * hours):
            self._fake.clock.advance(HOUR / 2)
            for cron, rules in schedules:
                job = periodic(
                    self._fake, self._kind, self.ran.append, cron=cron, timezone=rules, catch_up=self._catch_up
                )
                with JobDriver(job) as driver:
                    driver.advance(0)
                    self.problems += [each.message for each in self._fake.jobs.problems()]

    def local_hours(self) -> list[int]:
        return [due.hour for due in self.ran]


@KINDS
@pytest.mark.parametrize("catch_up", ["latest", "all"])
@pytest.mark.parametrize("offsets", [(-7, -8), (-8, -7), (1, 0.5)])
def test_nightly_job_runs_once_a_night(
    tenure_fake: FakeCoordinator, kind: str, catch_up: str, offsets: tuple[float, float]
) -> None:
    workers = Workers(tenure_fake, kind, catch_up)
    workers.serve(48, *(("0 2 * * *", zone(hours)) for hours in offsets))
    assert workers.local_hours() == [2, 2]
    assert len({due.date() for due in workers.ran}) == 2
    assert (workers.problems, tenure_fake.jobs.state("job").skipped) == ([], ())


@pytest.mark.parametrize(("before", "after"), [(-7, -8), (-8, -7)])
@pytest.mark.parametrize("hour", [9, 10, 20])
def test_update_of_the_rules_repeats_and_loses_no_night(
    tenure_fake: FakeCoordinator, before: int, after: int, hour: int
) -> None:
    workers = Workers(tenure_fake)
    workers.serve(hour, ("0 2 * * *", zone(before)))
    workers.serve(48 - hour, ("0 2 * * *", zone(after)))
    assert len(workers.ran) == len({due.date() for due in workers.ran}) == 2
    assert (workers.problems, tenure_fake.jobs.state("job").skipped) == ([], ())


@pytest.mark.parametrize(("cron", "hours"), [("0 2,3 * * *", [2, 3]), ("0 */6 * * *", [18, 0, 6, 12])])
def test_each_of_several_local_times_runs_once(tenure_fake: FakeCoordinator, cron: str, hours: list[int]) -> None:
    workers = Workers(tenure_fake)
    workers.serve(24, (cron, zone(-8)), (cron, zone(-7)))
    assert workers.local_hours() == hours


def test_hourly_job_keeps_its_interval_through_an_update(tenure_fake: FakeCoordinator) -> None:
    workers = Workers(tenure_fake)
    workers.serve(3, ("0 * * * *", zone(-7)))
    workers.serve(3, ("0 * * * *", zone(-8)))
    assert [due.timestamp() % DAY / HOUR for due in workers.ran] == [1, 2, 3, 4, 5, 6]


def test_change_from_hourly_to_nightly_loses_no_night(tenure_fake: FakeCoordinator) -> None:
    workers = Workers(tenure_fake)
    workers.serve(1, ("0 * * * *", zone(0)))
    tenure_fake.clock.advance(HOUR)
    workers.serve(1, ("30 2 * * *", zone(0)))
    assert [f"{due:%H:%M}" for due in workers.ran] == ["01:00", "02:30"]


def test_move_to_another_zone_takes_effect_at_once(tenure_fake: FakeCoordinator) -> None:
    workers = Workers(tenure_fake)
    workers.serve(4, ("0 1-4 * * *", zone(0, "Test/East")))
    workers.serve(4, ("0 1-4 * * *", zone(-4, "Test/West")))
    assert workers.local_hours() == [1, 2, 3, 4] * 2
