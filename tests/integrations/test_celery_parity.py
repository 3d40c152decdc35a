"""Check that Celery beat sends the same messages with its default scheduler and with tenure's.

The tests use a simulated clock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import tenure
from tests.support import eventually

celery = pytest.importorskip("celery")
time_machine = pytest.importorskip("time_machine")

from celery import beat, signals  # noqa: E402
from celery.schedules import crontab, schedule  # noqa: E402

from tenure.integrations import celery as integration  # noqa: E402

# Older Celery releases call functions that newer Python releases deprecate.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

HOUR = 3600.0
# Two days before each daylight saving time change in Berlin.
SPRING, AUTUMN = (datetime(2025, month, day, 0, 7, tzinfo=timezone.utc) for month, day in ((3, 28), (10, 24)))
Release = Callable[[Any], None]


class Lazy(beat.BeatLazyFunc):  # type: ignore[misc]
    """A lazy argument that compares equal to its copy in the schedule file.

    Without this, the default scheduler rebuilds its heap after each sync, which hides Celery 5.5's own delays.
    """

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Lazy)

    def __hash__(self) -> int:
        return 0


def entries(**more: Any) -> dict[str, Any]:
    return {
        "morning": {"task": "shop.morning", "schedule": crontab(0, 9), "args": (1,), "kwargs": {"all": True}},
        "night": {
            "task": "shop.night",
            "schedule": crontab(30, 2),
            "options": {"queue": "slow", "priority": 3, "expires": 60},
        },
        "often": {"task": "shop.often", "schedule": timedelta(hours=5), "args": (Lazy(int, "7"),)},
        **more,
    }


def settings(**values: Any) -> Release:
    return lambda app: app.conf.update({"timezone": "Europe/Berlin", "beat_schedule": entries(), **values})


def in_tokyo() -> datetime:
    return datetime.now(ZoneInfo("Asia/Tokyo"))


def from_a_signal(app: Any) -> None:
    @app.task(name="shop.tea", queue="kitchen", shared=False)  # type: ignore[untyped-decorator]
    def tea(kind: str) -> None: ...

    def add(sender: Any, **others: Any) -> None:
        sender.conf.timezone = "Europe/Berlin"
        sender.add_periodic_task(crontab(0, 17), tea.s("green"), name="tea", expires=10)
        sender.add_periodic_task(7 * HOUR, tea.s("black"))

    app.on_after_finalize.connect(add, weak=False)


def as_in_django(app: Any) -> None:
    values = {
        "TIMEZONE": "America/New_York",
        "BEAT_SCHEDULE": entries(),
        "BEAT_MAX_LOOP_INTERVAL": 600,
        "BEAT_SYNC_EVERY": 1,
    }
    app.config_from_object({f"CELERY_{name}": value for name, value in values.items()}, namespace="CELERY")


def without_the_morning(app: Any) -> None:
    settings()(app)
    del app.conf.beat_schedule["morning"]


def with_more(**more: Any) -> Release:
    def release(app: Any) -> None:
        settings(beat_schedule=entries(**more))(app)

    return release


# The releases of each application. Each restart deploys the next release in the list.
PROGRAMS: dict[str, list[Release]] = {
    "settings": [settings()],
    "utc": [settings(timezone=None)],
    "no-cleanup": [settings(result_expires=None)],
    "own-cleanup": [
        with_more(**{"celery.backend_cleanup": {"task": "celery.backend_cleanup", "schedule": crontab(0, 1)}})
    ],
    "routes": [settings(task_routes={"shop.m*": {"queue": "early"}}, task_default_priority=5)],
    "signal": [from_a_signal],
    "namespace": [as_in_django],
    "nowfun": [with_more(tokyo={"task": "shop.tokyo", "schedule": schedule(11 * HOUR, nowfun=in_tokyo)})],
    "last-run-given": [
        with_more(old={"task": "shop.old", "schedule": 30 * HOUR, "last_run_at": SPRING - timedelta(days=2)})
    ],
    "changed-entry": [
        settings(),
        with_more(morning={"task": "shop.renamed", "schedule": crontab(0, 11), "args": (2,)}),
    ],
    "entry-comes-back": [settings(), without_the_morning],
    "changed-zone": [settings(), settings(timezone="Asia/Tokyo")],
}
# Even without tenure, older Celery releases send a relative entry at varying times, and need a running clock after a
# missed starting deadline.
if celery.VERSION >= (5, 7):
    PROGRAMS["relative"] = [with_more(round={"task": "shop.round", "schedule": timedelta(days=1), "relative": True})]
    PROGRAMS["deadline"] = [settings(beat_cron_starting_deadline=1800)]
# The start and end of each beat process, in hours since the first start. One restart is just before the daylight saving
# time change, and another follows several hours of downtime.
UPTIMES = [(0, 20), (20, 45), (45, 70), (83, 110)]


class Beats:
    """Runs beat schedulers one after another, and records the messages that they publish."""

    def __init__(self, clock: Any, directory: Path) -> None:
        self.clock, self.file = clock, str(directory / "schedule")
        self.sent: list[tuple[Any, ...]] = []

    def note(
        self, body: Any, routing_key: str, headers: dict[str, Any], properties: dict[str, Any], **others: Any
    ) -> None:
        kept = {name: value for name, value in headers.items() if name not in ("id", "root_id", "expires")}
        at = datetime.now(timezone.utc).isoformat(timespec="minutes")
        self.sent.append(
            (at, headers["task"], repr(body), routing_key, properties.get("priority"), bool(headers["expires"]), kept)
        )

    def start(self, release: Release, scheduler: str) -> Any:
        app = celery.Celery("shop", broker="memory://")
        release(app)
        app.finalize()
        return beat.Service(app, schedule_filename=self.file, scheduler_cls=scheduler, max_interval=HOUR).scheduler

    def run(self, scheduler: Any, until: datetime) -> None:
        while (now := datetime.now(timezone.utc)) < until:
            if wait := scheduler.tick():
                self.clock.move_to(min(now + timedelta(seconds=max(wait, 0) + 0.011), until))

    def history(self, releases: list[Release], scheduler: str, first: datetime) -> list[tuple[Any, ...]]:
        self.sent = []
        for number, (begin, end) in enumerate(UPTIMES):
            self.clock.move_to(first + timedelta(hours=begin))
            running = self.start(releases[number % len(releases)], scheduler)
            self.run(running, first + timedelta(hours=end))
            self.sent.append(("end", sorted((name, entry.total_run_count) for name, entry in running.schedule.items())))
            running.close()
        return sorted(self.sent, key=repr)


DEFAULT_SCHEDULER, WITH_TENURE = "celery.beat:PersistentScheduler", "tenure.integrations.celery:Scheduler"


@pytest.fixture
def beats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Beats]:
    with ExitStack() as stack:
        coordinator = stack.enter_context(tenure.local())
        # Each beat closes its coordinator, so give it a wrapper that ignores close() and keeps the records.
        shared = type(
            "Shared", (), {"close": lambda self: None, "__getattr__": lambda self, name: getattr(coordinator, name)}
        )()
        monkeypatch.setattr(integration, "connect_as_configured", lambda settings: shared)
        monkeypatch.setattr(
            integration, "LeaderLatch", lambda _, name, **options: tenure.LeaderLatch(coordinator, name, **options)
        )
        stack.callback(celery.current_app._get_current_object().set_current)
        made = Beats(stack.enter_context(time_machine.travel(SPRING, tick=False)), tmp_path)
        signals.before_task_publish.connect(made.note, weak=False, dispatch_uid="note")
        stack.callback(signals.before_task_publish.disconnect, dispatch_uid="note")
        yield made


@pytest.mark.shows("J12", "J15", "J24")
@pytest.mark.parametrize("first", [SPRING, AUTUMN], ids=["spring", "autumn"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_beat_sends_same_messages_as_default_scheduler(
    program: str, first: datetime, beats: Beats, caplog: pytest.LogCaptureFixture
) -> None:
    alone = beats.history(PROGRAMS[program], DEFAULT_SCHEDULER, first)
    assert len(alone) > 15
    assert beats.history(PROGRAMS[program], WITH_TENURE, first) == alone
    assert not [line for line in caplog.records if line.levelno >= logging.WARNING and line.name.startswith("tenure")]


@pytest.mark.shows("J12", "J15")
@pytest.mark.parametrize("first", [SPRING, AUTUMN], ids=["spring", "autumn"])
@pytest.mark.quick
def test_failovers_do_not_change_sent_messages(first: datetime, beats: Beats) -> None:
    ends = [first + timedelta(hours=end) for _, end in UPTIMES]
    beats.clock.move_to(first)
    only = beats.start(settings(), DEFAULT_SCHEDULER)
    beats.run(only, ends[-1])
    only.close()
    alone, beats.sent = beats.sent, []
    beats.clock.move_to(first)
    for waiting, end in zip([beats.start(settings(), WITH_TENURE) for _ in ends], ends, strict=True):
        beats.run(waiting, end)
        waiting.close()
    assert sorted(beats.sent, key=repr) == sorted(alone, key=repr)


@pytest.mark.shows("J17")
def test_leader_that_waits_for_the_broker_steps_down(beats: Beats, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(integration, "STUCK_S", 0.05)
    first, second = (
        beats.start(settings(beat_schedule={"a": {"task": "a", "schedule": 60}}), WITH_TENURE) for _ in range(2)
    )
    first.tick()
    beats.clock.shift(61)
    monkeypatch.setattr(
        first, "_reach_broker", lambda: eventually(lambda: second.tick() > 0, 10.0, "the other beat leads")
    )
    first.tick()
    first.close()
    second.close()
    assert [message[1] for message in beats.sent] == ["a"]
