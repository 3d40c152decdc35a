"""Unit tests for computing scheduled times and deciding which of them run or are skipped."""

from __future__ import annotations

import time
from datetime import datetime, timezone
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import tenure
from tenure.jobs.execution.ticker import MISSED_AFTER_MS, Decision, Gap, decide, gaps_of
from tenure.jobs.model.incidents import Incidents
from tenure.jobs.model.records import Control, LostPeriod, Pause, Skip
from tenure.jobs.model.times import Cron, Every, Plan, moment, zone_of
from tenure.runtime.errors import UsageError
from tenure.testing import FakeCoordinator

HOUR_MS = 3_600_000
# 2026-12-01 00:00 UTC.
MIDNIGHT_MS = 1_796_083_200_000
ZONES = pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"])


def ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


def test_interval_schedule_is_aligned_to_epoch() -> None:
    ticks = Every(1000)
    assert [ticks.newest(at) for at in (5000, 5001, 5999)] == [5000] * 3
    assert [ticks.after(at) for at in (5000, 5001, 5999)] == [6000] * 3


def test_cron_next_and_previous_time() -> None:
    ticks = Cron("30 4 * * *", timezone.utc)
    at = MIDNIGHT_MS + 4 * HOUR_MS + HOUR_MS // 2
    assert [ticks.after(MIDNIGHT_MS + 7), ticks.after(at - 1), ticks.after(at)] == [at, at, at + 24 * HOUR_MS]
    assert [ticks.newest(at + 5), ticks.newest(at), ticks.newest(at - 1)] == [at, at, at - 24 * HOUR_MS]


def first_run(cron: str, zone: object = "UTC") -> str:
    """Return the first scheduled time after noon on 28 March 2026, the day before Europe switches to summer time."""
    noon_ms = ms(datetime(2026, 3, 28, 12, tzinfo=timezone.utc))
    return f"{moment(Cron(cron, zone_of(zone)).after(noon_ms), timezone.utc):%Y-%m-%d %H:%M}"


@pytest.mark.shows("J23")
def test_cron_aliases() -> None:
    found = [first_run(name) for name in ("@hourly", "@daily", "@weekly", "@monthly", "@yearly")]
    assert found == ["2026-03-28 13:00", "2026-03-29 00:00", "2026-03-29 00:00", "2026-04-01 00:00", "2027-01-01 00:00"]


@pytest.mark.shows("J23")
@pytest.mark.parametrize("cron", ["30 4 * * * *", "0 30 4 * * * 2026", "@reboot"])
def test_cron_without_five_fields_is_refused(cron: str) -> None:
    with pytest.raises(UsageError, match="five fields"):
        first_run(cron)


@pytest.mark.shows("V21")
@pytest.mark.parametrize("weekdays", ["MON-SUN", "sat-sun", "1-0", "WED,FRI-MON"])
def test_range_of_weekdays_past_saturday_gets_advice_that_works(weekdays: str) -> None:
    with pytest.raises(UsageError, match=r"MON-7.*FRI-7,MON") as raised:
        first_run(f"0 9 * * {weekdays}")
    assert "minute hour" not in str(raised.value)
    assert first_run("0 9 * * MON-7") == first_run("0 9 * * *")
    assert first_run("0 9 * * FRI-7,MON") == first_run("0 9 * * FRI,SAT,SUN,MON")


@pytest.mark.shows("V34")
@pytest.mark.parametrize("declare", [tenure.job, tenure.scheduled])
@pytest.mark.parametrize("days", ["1-7 * sat", "1,2,3,4,5,6,7 * 6", "8-14 1,7 TUE", "1-7,15-21 * 1-5", "25-31 * FRI"])
def test_week_of_the_month_with_a_weekday_is_refused(tenure_fake: FakeCoordinator, declare: Any, days: str) -> None:
    with pytest.raises(UsageError, match=r"SAT#1.*6L"):
        declare(tenure_fake, "job", cron=f"0 22 {days}")(lambda run: None)


@pytest.mark.shows("V34")
@pytest.mark.parametrize(
    ("days", "first"),
    [
        ("* * SAT#1", "04-04"),
        ("* * SAT#1,SAT#3", "04-04"),
        ("* * 6L", "03-28"),
        ("1-7 * *", "04-01"),
        ("1-7 * */7", "04-05"),
        ("1,15 * FRI", "04-01"),
        ("L * FRI", "03-31"),
    ],
)
def test_other_combinations_of_days_are_accepted(tenure_fake: FakeCoordinator, days: str, first: str) -> None:
    tenure.job(tenure_fake, "job", cron=f"0 22 {days}")(lambda run: None)
    assert first_run(f"0 22 {days}") == f"2026-{first} 22:00"


@pytest.mark.shows("V34")
def test_refused_days_that_an_earlier_release_has_registered_can_be_read() -> None:
    assert first_run("0 22 1-7 * sat") == "2026-03-28 22:00"


@pytest.mark.parametrize("cron", ["0 9 * * 12", "9 30 * * MON-FRI"])
def test_misplaced_field_gets_advice_about_the_order(cron: str) -> None:
    with pytest.raises(UsageError, match="minute hour day month weekday"):
        first_run(cron)


@pytest.mark.shows("J23")
def test_pytz_zone_follows_daylight_saving_time() -> None:
    assert first_run("0 9 * * *", pytest.importorskip("pytz").timezone("Europe/Berlin")) == "2026-03-29 07:00"


@pytest.mark.shows("J23")
def test_offset_of_the_local_zone_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "Europe/Berlin")
            time.tzset()
            with pytest.raises(UsageError, match="offset of the local time zone"):
                zone_of(datetime.now().astimezone().tzinfo)
            assert zone_of(timezone.utc) is timezone.utc
    finally:
        time.tzset()


# Daylight saving time.


@ZONES
@pytest.mark.parametrize("catch_up", ["latest", "none", "all"])
def test_daily_schedule_runs_once_per_local_day_all_year(zone: str, catch_up: str) -> None:
    plan = Plan(None, "30 2 * * *", 0, catch_up, zone_of(zone))
    last_ms = now_ms = ms(datetime(2026, 1, 1, tzinfo=plan.zone))
    moved = []
    for day in range(1, 366):
        waiting_since_ms, now_ms = now_ms, plan.after(now_ms)
        assert decide(plan, last_ms, now_ms, [], waiting_since_ms) == Decision(now_ms, now_ms, [])
        local = moment(last_ms := now_ms, plan.zone)
        assert local.timetuple().tm_yday == day
        if (local.hour, local.minute) != (2, 30):
            moved.append((local.hour, local.minute))
        # Each run takes 40 minutes, so one of them ends in the repeated hour.
        now_ms += 40 * 60_000
        assert decide(plan, last_ms, now_ms, [], now_ms) == Decision(None, last_ms, [])
    # Lord Howe's clocks jump from 2:00 to 2:30. The other zones skip 2:30, so the job runs right after the change.
    assert moved == ([] if zone == "Australia/Lord_Howe" else [(3, 0)])


@pytest.mark.parametrize("catch_up", ["latest", "all"])
def test_daily_time_is_caught_up_once_during_the_repeated_hour(catch_up: str) -> None:
    yesterday, today, now, tomorrow = (
        ms(datetime.fromisoformat(f"2026-10-{text}"))
        for text in ("24 02:30+02:00", "25 02:30+02:00", "25 02:10+01:00", "26 02:30+01:00")
    )
    plan = Plan(None, "30 2 * * *", 0, catch_up, zone_of("Europe/Berlin"))
    assert decide(plan, yesterday, now, [], now) == Decision(today, today, [])
    assert decide(plan, today, now + HOUR_MS, [], now).due_ms is None
    assert plan.after(now) == tomorrow


# Catching up.


@pytest.mark.parametrize(
    ("catch_up", "last", "due", "skipped"),
    [
        ("latest", 10, 15, [(11, 14)]),
        ("latest", 14, 15, []),
        ("all", 10, 11, []),
        ("none", 10, None, [(11, 15)]),
        *((catch_up, last, None, []) for catch_up in ("latest", "all", "none") for last in (15, 17)),
    ],
)
def test_catch_up_decision_for_late_worker(
    catch_up: str, last: int, due: int | None, skipped: list[tuple[int, int]]
) -> None:
    now_ms = 15 * HOUR_MS + 60_000
    decision = decide(Plan(3600, None, 0, catch_up), last * HOUR_MS, now_ms, [], now_ms)
    assert decision.due_ms == (due and due * HOUR_MS)
    assert decision.skipped == [Skip(first * HOUR_MS, end * HOUR_MS, "missed") for first, end in skipped]


def test_catch_up_none_leaves_recent_time_to_waiting_worker() -> None:
    plan, patience_ms = Plan(3600, None, 60, "none"), 60_000 + MISSED_AFTER_MS
    now_ms = HOUR_MS + patience_ms - 1
    assert decide(plan, 0, now_ms, [], HOUR_MS + 1) == Decision(None, 0, [])
    assert decide(plan, 0, now_ms, [], HOUR_MS - 1) == Decision(HOUR_MS, HOUR_MS, [])
    assert decide(plan, 0, now_ms + 1, [], HOUR_MS + 1).skipped == [Skip(HOUR_MS, HOUR_MS, "missed")]


def test_pauses_include_both_ends_and_a_loss_covers_everything_before_its_end() -> None:
    gaps = gaps_of(Control([Pause(5000, 7000)]), Incidents(None, (LostPeriod(1.0, 2.0, 1, 3.0),)), single_attempt=True)
    plan = Plan(1, None, 0, "all")
    assert decide(plan, 0, 9000, gaps, 0) == Decision(4000, 4000, [Skip(1000, 3000, "lost_writes")])
    assert decide(plan, 4000, 9000, gaps, 0) == Decision(8000, 8000, [Skip(5000, 7000, "paused")])


# Generate multiples of 30 seconds plus or minus 1 ms, because bugs are most likely at the boundaries of a range.
SPANS = st.builds(lambda halves, off: max(0, halves * 30_000 + off), st.integers(0, 12), st.integers(-1, 1))
PLANS = st.builds(
    lambda times, jitter, catch_up: Plan(times[0], times[1], jitter, catch_up),
    st.sampled_from([(60, None), (None, "0,1,2,5,11,12,20 * * * *")]),
    st.sampled_from([0, 90]),
    st.sampled_from(["latest", "all", "none"]),
)
GAPS = st.builds(
    lambda start, length, reason: Gap(MIDNIGHT_MS + 3 * start, MIDNIGHT_MS + 3 * start + length, reason),
    SPANS,
    SPANS,
    st.sampled_from(["paused", "lost_writes"]),
)


@settings(max_examples=200)
@given(PLANS, st.lists(GAPS, max_size=3), st.lists(st.tuples(SPANS, st.booleans()), min_size=1, max_size=6))
def test_every_time_up_to_the_cursor_has_run_or_is_in_exactly_one_skipped_range(
    plan: Plan, gaps: list[Gap], wakeups: list[tuple[int, bool]]
) -> None:
    last_ms = now_ms = MIDNIGHT_MS
    ran: list[int] = []
    skipped: list[Skip] = []
    for slept_ms, was_waiting in wakeups:
        waiting_since_ms, now_ms = now_ms if was_waiting else now_ms + slept_ms, now_ms + slept_ms
        while (decision := decide(plan, last_ms, now_ms, gaps, waiting_since_ms)).last_ms != last_ms:
            assert last_ms < decision.last_ms <= now_ms
            last_ms, skipped = decision.last_ms, skipped + decision.skipped
            if decision.due_ms is not None:
                assert plan.catch_up != "none" or decision.due_ms > waiting_since_ms
                ran.append(decision.due_ms)
        assert decision == Decision(None, last_ms, [])
        # The cursor must not fall behind.
        assert plan.after(last_ms) > now_ms - (plan.jitter_ms + MISSED_AFTER_MS if plan.catch_up == "none" else 0)

    times = [MIDNIGHT_MS]
    while (following := plan.after(times[-1])) <= last_ms:
        times.append(following)
    assert {*ran, *(end for each in skipped for end in (each.first_ms, each.last_ms))} <= set(times[1:])
    assert len(ran) <= len(wakeups) or plan.catch_up == "all"
    for due in times[1:]:
        allowed = {gap.reason for gap in gaps if gap.after_ms < due <= gap.until_ms}
        allowed = allowed or ({"ran"} if plan.catch_up == "all" else {"ran", "missed"})  # type: ignore[arg-type]
        (fate,) = ["ran"] * ran.count(due) + [each.reason for each in skipped if each.first_ms <= due <= each.last_ms]
        assert fate in allowed
