"""An application applies its migrations, and only then starts its work. Starlette stands for every framework."""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import tenure
from tenure.electors.reports.status import read_elections
from tenure.integrations import _startup, _threaded, starlette
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, eventually

pytest.importorskip("fastapi")
pytest.importorskip("flask")
pytest.importorskip("httpx")
import fastapi
import flask

with warnings.catch_warnings():
    # Starlette prefers another HTTP client.
    warnings.simplefilter("ignore")
    from starlette.testclient import TestClient

from tenure.integrations.flask import Tenure as FlaskTenure
from tenure.integrations.starlette import Tenure

pytestmark = pytest.mark.shows("M25")

WITHIN_S = 30.0
# Tests advance the clock while they poll, and this lease outlasts that.
DAY_S = 86_400
Form = Callable[[Callable[..., object]], Any]


@pytest.fixture(params=["def", "async def"])
def form(request: pytest.FixtureRequest) -> Form:
    def as_coroutine_function(function: Callable[..., object]) -> Any:
        async def call(*args: object) -> object:
            return await asyncio.to_thread(function, *args)

        return call

    return as_coroutine_function if request.param == "async def" else lambda function: function


@pytest.fixture
def background(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Tenure]:
    caplog.set_level("INFO", "tenure")
    monkeypatch.setattr(_startup, "PAUSE_S", 0.01)
    monkeypatch.setattr(_startup, "POLL_S", 0.01)
    monkeypatch.setattr(_startup, "PAUSE_MAX_S", 0.02)
    background = Tenure({"LISTEN": "never read"})
    with background.override(tenure_fake):
        yield background


@pytest.fixture
def other(tenure_fake: FakeCoordinator) -> Iterator[Tenure]:
    """Another process, possibly of another release."""
    other = Tenure(url="http://other")
    with other.override(tenure_fake):
        yield other


def serving(background: Tenure) -> TestClient:
    app = fastapi.FastAPI(lifespan=background.lifespan)
    app.add_route("/healthz", background.healthz)
    app.add_route("/readyz", background.readyz)
    return TestClient(app)


def as_time_passes(fake: FakeCoordinator, condition: Callable[[], object], step_s: float = 1) -> None:
    def step() -> object:
        fake.clock.advance(step_s)
        return condition()

    eventually(step, WITHIN_S)


def states(fake: FakeCoordinator) -> dict[str, str]:
    return {each.name: each.state for each in without_loop(read_elections(fake))}


@pytest.mark.quick
def test_work_starts_after_all_migrations(background: Tenure, tenure_fake: FakeCoordinator, form: Form) -> None:
    events: list[str] = []
    may_end = threading.Event()

    def slow() -> None:
        events.append(tenure.assert_leader().name)
        may_end.wait(WITHIN_S)
        events.append("ended")

    job = background.job("job")(lambda run: events.append("job"))
    background.scheduled("schedule", every=5)(lambda due: events.append("schedule"))
    background.leader("leader", pause=60)(lambda: events.append("leader"))
    supervisor = background.supervisor("tenants", keys=form(lambda: (key for key in ["acme"])))
    supervisor(form(lambda key: events.append(tenure.assert_leader().name)))
    background.migration("v2", is_applied=form(lambda: "ended" in events))(form(slow))
    background.migration("v10", is_applied=lambda: "v10" in events)(form(lambda: events.append("v10")))
    with serving(background) as client:
        job.submit("a")
        eventually(lambda: events, WITHIN_S)
        tenure_fake.clock.advance(150)
        assert [client.get(path).status_code for path in ("/healthz", "/readyz")] == [200, 503]
        assert not background.is_ready()
        assert background.coordinator.rollout_ready(), "there is no embedded node"
        assert states(tenure_fake) == {"v2": "led"}
        assert [lease.name for lease in tenure_fake.leases()] == ["tenure.migrations", "v2"]
        may_end.set()
        eventually(background.is_ready, WITHIN_S)
        assert client.get("/readyz").status_code == 200
        as_time_passes(tenure_fake, lambda: set(events[3:]) == {"job", "schedule", "leader", "tenants/acme"})
        as_time_passes(tenure_fake, lambda: states(tenure_fake).get("v10") == "applied")
    assert events[:3] == ["v2", "ended", "v10"]


@pytest.mark.parametrize("error", [OSError, SystemExit, asyncio.CancelledError, tenure.UsageError])
@pytest.mark.parametrize("broken", ["migrate", "is_applied"])
def test_failure_is_reported_and_retried(
    background: Tenure, tenure_fake: FakeCoordinator, broken: str, error: type[BaseException]
) -> None:
    repaired = threading.Event()
    rows: list[int] = []

    async def is_applied() -> object:
        if broken == "is_applied" and not repaired.is_set():
            raise error("broken")
        return rows

    @background.migration("v2", is_applied=is_applied, lease_time=10)
    async def migrate() -> None:
        if broken == "migrate" and not repaired.is_set():
            raise error("broken")
        rows.append(1)

    with serving(background) as client:
        as_time_passes(tenure_fake, lambda: "which failed with" in str(tenure_fake.problems()))
        assert client.get("/readyz").status_code == 503
        assert not rows
        repaired.set()
        as_time_passes(tenure_fake, lambda: background.is_ready() and not tenure_fake.problems())
    assert rows == [1]


@pytest.mark.shows("N22")
def test_releases_migrate_one_at_a_time(
    background: Tenure, other: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    may_end = threading.Event()
    calls: list[bool] = []
    background.migration("v2", is_applied=may_end.is_set)(lambda: may_end.wait(WITHIN_S))
    other.migration("v3", is_applied=lambda: calls)(lambda: calls.append(may_end.is_set()))
    with serving(background):
        eventually(lambda: "migration.started" in caplog.text, WITHIN_S)
        with serving(other):
            as_time_passes(tenure_fake, lambda: calls or "migration.waiting" in caplog.text)
            shown = states(tenure_fake)
            may_end.set()
            as_time_passes(tenure_fake, other.is_ready)
    assert calls == [True]
    assert shown == {"v2": "led", "v3": "pending"}
    assert "WARNING" not in caplog.text


@pytest.mark.shows("N23")
def test_failed_migration_keeps_others_out_for_ten_times_its_duration(
    background: Tenure, other: Tenure, tenure_fake: FakeCoordinator
) -> None:
    clock = tenure_fake.clock
    began: list[float] = []

    def migrate() -> None:
        began.append(clock.now())
        if len(began) == 1:
            clock.advance(8)
            raise OSError("deadlock")

    for process in (background, other):
        process.migration("v2", is_applied=lambda: len(began) > 1)(migrate)
    with serving(background):
        eventually(lambda: "which failed with OSError" in str(tenure_fake.problems()), WITHIN_S)
        assert states(tenure_fake) == {"v2": "pending"}
        clock.advance(79)
        with serving(other):
            eventually(lambda: len(began) > 1 or tenure_fake.state("tenure.migrations").waiters, WITHIN_S)
            clock.advance(1.5)
            eventually(lambda: background.is_ready() and other.is_ready(), WITHIN_S)
    assert began[1:] == [pytest.approx(began[0] + 8 + 80, abs=0.6)]


@pytest.mark.shows("N23")
def test_migration_that_returned_without_its_marker_is_not_repeated(
    background: Tenure, other: Tenure, tenure_fake: FakeCoordinator, form: Form
) -> None:
    calls: list[None] = []
    checks: list[None] = []
    for process in (background, other):
        process.migration("v2", is_applied=lambda: checks.append(None))(form(lambda: calls.append(None)))
    with serving(background):
        eventually(lambda: calls, WITHIN_S)
        with serving(other):
            as_time_passes(tenure_fake, lambda: len(checks) > 50, step_s=10)
            assert len(calls) == 1
            assert "has returned, but is_applied() is not true" in str(tenure_fake.problems())


@pytest.mark.shows("N23")
def test_migration_without_its_marker_is_not_repeated_when_its_workers_stop_in_turn(
    background: Tenure, other: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[None] = []
    may_end = threading.Event()

    def migrate() -> None:
        calls.append(None)
        may_end.wait(WITHIN_S)

    for process in (background, other):
        process.migration("v2", is_applied=lambda: False)(migrate)
    with ExitStack() as first_worker:
        first_worker.enter_context(serving(background))
        eventually(lambda: calls, WITHIN_S)
        with serving(other):
            eventually(lambda: tenure_fake.state("tenure.migrations").waiters, WITHIN_S)
            may_end.set()
            first_worker.close()
            eventually(lambda: caplog.text.count("migration.no_marker") == 2, WITHIN_S)
    assert len(calls) == 1

    corrected = Tenure()
    marker = threading.Event()
    corrected.migration("v2", is_applied=marker.is_set)(marker.set)
    with corrected.override(tenure_fake), serving(corrected):
        eventually(corrected.is_ready, WITHIN_S)


def test_migration_that_returns_early_after_losing_its_lease_is_repeated(
    background: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[None] = []

    @background.migration("v2", is_applied=lambda: len(calls) == 2, lease_time=10)
    def migrate() -> None:
        calls.append(None)
        if len(calls) == 1:
            tenure_fake.lose("v2")

    with serving(background):
        as_time_passes(tenure_fake, lambda: background.is_ready() or "migration.no_marker" in caplog.text)
    assert len(calls) == 2


def test_shutdown_does_not_wait_for_a_hanging_check(
    background: Tenure, tenure_fake: FakeCoordinator, form: Form
) -> None:
    hangs = threading.Event()
    has_stopped = threading.Event()
    timed_out = threading.Event()

    def is_applied() -> bool:
        if not hangs.is_set():
            hangs.set()
            if not has_stopped.wait(WITHIN_S):
                timed_out.set()
        return False

    async def serve() -> None:
        async with background.lifespan():
            assert await asyncio.to_thread(hangs.wait, WITHIN_S)
        has_stopped.set()

    background.migration("v2", is_applied=form(is_applied))(lambda: None)
    asyncio.run(serve())
    assert not timed_out.is_set()
    eventually(lambda: not list(tenure_fake.leases()), WITHIN_S)


@pytest.mark.shows("N23")
@pytest.mark.parametrize("event", ["migration.failed", "migration.no_marker"])
@pytest.mark.parametrize("end", ["marker", "stop"])
def test_broken_migration_does_not_hold_up_its_correction(
    background: Tenure,
    other: Tenure,
    tenure_fake: FakeCoordinator,
    caplog: pytest.LogCaptureFixture,
    event: str,
    end: str,
) -> None:
    marker = threading.Event()
    corrected = threading.Event()

    @background.migration("v2", is_applied=marker.is_set)
    def migrate() -> None:
        tenure_fake.clock.advance(8)
        if event == "migration.failed":
            raise OSError("deadlock")

    other.migration("v3", is_applied=corrected.is_set)(corrected.set)
    with ExitStack() as broken_release:
        broken_release.enter_context(serving(background))
        eventually(lambda: event in caplog.text, WITHIN_S)
        with serving(other):
            eventually(lambda: tenure_fake.state("tenure.migrations").waiters, WITHIN_S)
            if end == "marker":
                marker.set()
            else:
                broken_release.close()
            # The clock stands still.
            eventually(other.is_ready, WITHIN_S)
            as_time_passes(tenure_fake, lambda: not tenure_fake.problems())


def test_loss_of_the_shared_lease_cancels_the_migration(background: Tenure, tenure_fake: FakeCoordinator) -> None:
    calls: list[None] = []

    @background.migration("v2", is_applied=lambda: len(calls) == 2, lease_time=10)
    async def migrate() -> None:
        calls.append(None)
        if len(calls) == 1:
            await asyncio.sleep(2 * WITHIN_S)

    with serving(background):
        eventually(lambda: calls, WITHIN_S)
        tenure_fake.revoke("tenure.migrations")
        as_time_passes(tenure_fake, background.is_ready)


def test_shutdown_just_before_a_migration_frees_its_leases(background: Tenure, tenure_fake: FakeCoordinator) -> None:
    checks_under_lease = threading.Event()
    called = threading.Event()

    def is_applied() -> bool:
        if tenure.current_lease() is not None:
            checks_under_lease.set()
            eventually(lambda: background._startup and background._startup.closing, WITHIN_S)
        return False

    background.migration("v2", is_applied=is_applied)(called.set)
    with serving(background):
        assert checks_under_lease.wait(WITHIN_S)
    assert not called.is_set()
    eventually(lambda: not list(tenure_fake.leases()), WITHIN_S)
    tenure_fake.clock.advance(5)
    assert states(tenure_fake) == {"v2": "pending"}


def test_applied_migration_needs_no_backend(
    background: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    by_hand = threading.Event()
    background.migration("v2", is_applied=by_hand.is_set)(lambda: None)
    with tenure_fake.outage():
        with serving(background):
            began = tenure_fake.clock.now()
            as_time_passes(tenure_fake, lambda: "apply the migration by hand" in caplog.text, step_s=5)
            assert tenure_fake.clock.now() - began >= 120, "a group may just be slow to form"
            assert not background.is_ready()
            by_hand.set()
            as_time_passes(tenure_fake, background.is_ready)
        with serving(background):
            eventually(background.is_ready, WITHIN_S)


def test_process_that_failed_follows_its_sibling_without_a_backoff(
    background: Tenure, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_startup, "PAUSE_S", DAY_S)
    monkeypatch.setattr(starlette, "READY_TIMEOUT_S", WITHIN_S)
    applied = threading.Event()
    job = background.job("job")(lambda run: None)
    background.migration("v2", is_applied=applied.is_set)(lambda: 1 / 0)
    with serving(background) as client:
        eventually(lambda: "migration.failed" in caplog.text, WITHIN_S)
        applied.set()
        assert client.get("/readyz").status_code == 200
        assert job.started
        applied.clear()
        assert client.get("/readyz").status_code == 200


def test_process_whose_work_cannot_start_is_not_ready(background: Tenure, caplog: pytest.LogCaptureFixture) -> None:
    background.job("job")(lambda run: None).close()
    background.migration("v2", is_applied=lambda: True)(lambda: None)
    with serving(background) as client:
        eventually(lambda: "application.start_failed" in caplog.text, WITHIN_S)
        assert client.get("/readyz").status_code == 503


def test_blocking_migration_takes_its_lost_lease_back(background: Tenure, tenure_fake: FakeCoordinator) -> None:
    began = threading.Event()
    may_end = threading.Event()

    @background.migration("v2", is_applied=may_end.is_set)
    def migrate() -> None:
        began.set()
        may_end.wait(2 * WITHIN_S)

    with serving(background):
        assert began.wait(WITHIN_S)
        for _ in range(2):
            with tenure_fake.outage():
                tenure_fake.clock.advance(200)
            tenure_fake.clock.advance(2)
            as_time_passes(tenure_fake, lambda: len(list(tenure_fake.leases())) == 2)
        may_end.set()
        eventually(lambda: background.is_ready() and not list(tenure_fake.leases()), WITHIN_S)


def test_waiting_process_holds_back_after_an_outage(
    background: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    clock = tenure_fake.clock
    began: list[float] = []
    background.migration("v2", is_applied=lambda: began, lease_time=DAY_S)(lambda: began.append(clock.now()))
    with ExitStack() as stack:
        with tenure_fake.outage():
            stack.enter_context(serving(background))
            as_time_passes(tenure_fake, lambda: "the backend is unavailable" in caplog.text)
        returned = clock.now()
        as_time_passes(tenure_fake, background.is_ready, step_s=0.1)
    assert round(began[0] - returned, 3) >= 5


def test_migration_that_is_applied_by_hand_is_noticed_while_a_group_forms(
    background: Tenure, tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(tenure_fake._backend), "default_timeout_s", lambda self: DAY_S)
    began = tenure_fake.clock.now()
    checks_while_waiting: list[bool] = []

    def is_applied() -> bool:
        checks_while_waiting.append("the backend is unavailable" in caplog.text)
        return sum(checks_while_waiting) > 1

    background.migration("v2", is_applied=is_applied)(lambda: pytest.fail("it has no lease"))
    with tenure_fake.outage(), serving(background):
        as_time_passes(tenure_fake, lambda: any(checks_while_waiting))
        as_time_passes(tenure_fake, lambda: not background.coordinator._backends.is_starting)
    assert tenure_fake.clock.now() < began + DAY_S


def test_rollout_ready_of_an_embedded_node_waits_from_the_start(
    background: Tenure, tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenure_fake._backend.group, "rollout_ready", lambda: True)
    answers: list[bool] = []

    def ask() -> None:
        answers.append(background.coordinator.rollout_ready())

    background.migration("v2", is_applied=lambda: len(answers) == 2)(ask)
    app = fastapi.FastAPI(lifespan=background.lifespan)
    app.router.on_startup = [ask]
    with TestClient(app):
        eventually(background.coordinator.rollout_ready, WITHIN_S)
    assert answers == [False, False]


def test_long_wait_is_a_problem_until_the_process_stops(
    background: Tenure, tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_startup, "OVERDUE_S", 0)
    background.migration("v2", is_applied=lambda: False)(lambda: None)
    tenure_fake.acquire("v2", lease_time=DAY_S)
    with serving(background):
        as_time_passes(tenure_fake, lambda: "is not applied after" in str(tenure_fake.problems()))
    as_time_passes(tenure_fake, lambda: not tenure_fake.problems())


def test_shutdown_finishes_the_migration_and_starts_nothing(background: Tenure, form: Form) -> None:
    events: list[str] = []

    def migrate() -> None:
        events.append("began")
        eventually(lambda: background._startup and background._startup.closing, WITHIN_S)
        events.append("ended")

    background.migration("v2", is_applied=lambda: "ended" in events)(form(migrate))
    background.migration("v3", is_applied=lambda: False)(lambda: events.append("v3"))
    with serving(background):
        eventually(lambda: events, WITHIN_S)
    assert events == ["began", "ended"]
    assert not list(background.coordinator.leases())


def test_flask_functions_have_an_application_context(tenure_local: tenure.Coordinator, form: Form) -> None:
    app = flask.Flask("shop")
    background = FlaskTenure(app)
    current = flask.current_app
    migration = background.migration("v2", is_applied=form(lambda: "KEYS" in current.config))
    migration(form(lambda: current.config.update(KEYS=["acme"])))
    supervisor = background.supervisor("tenants", keys=form(lambda: current.config["KEYS"]))
    supervisor(form(lambda key: current.config.update(SERVED=key)))
    with background.override(tenure_local):
        background.start()
        eventually(lambda: app.config.get("SERVED") == "acme", WITHIN_S)
    eventually(lambda: not list(tenure_local.leases()), WITHIN_S)


def test_replaced_wsgi_worker_is_ready_at_once(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_threaded, "FIRST_CHECK_S", WITHIN_S)
    background = FlaskTenure(flask.Flask("shop"))

    async def slow_query() -> bool:
        return await asyncio.sleep(0.2, True)

    background.migration("v2", is_applied=slow_query)(lambda: None)
    with background.override(tenure_fake):
        background.start()
        assert background.is_ready()


def test_web_process_waits_for_the_migration_of_a_dedicated_worker(tenure_fake: FakeCoordinator, form: Form) -> None:
    app = flask.Flask("shop")
    background = FlaskTenure(app)
    background.migration("v2", is_applied=form(lambda: flask.current_app.config["VERSION"] >= 2))(lambda: None)
    with background.override(tenure_fake):
        assert not background.is_ready()
        app.config["VERSION"] = 1
        assert not background.is_ready()
        app.config["VERSION"] = 2
        assert background.is_ready()
        del app.config["VERSION"]
        assert background.is_ready()


@pytest.mark.shows("O20")
def test_migration_is_pending_again_when_its_check_raises_in_a_later_release(
    background: Tenure, other: Tenure, tenure_fake: FakeCoordinator
) -> None:
    def is_applied() -> bool:
        raise KeyError("orders")

    marker = threading.Event()
    other.migration("schema", is_applied=marker.is_set)(marker.set)
    with serving(other):
        eventually(other.is_ready, WITHIN_S)
        as_time_passes(tenure_fake, lambda: states(tenure_fake) == {"schema": "applied"})
    background.migration("schema", is_applied=is_applied)(marker.set)
    with serving(background):
        as_time_passes(
            tenure_fake, lambda: any("KeyError: 'orders'" in each.message for each in tenure_fake.problems())
        )
        assert states(tenure_fake) == {"schema": "pending"}
