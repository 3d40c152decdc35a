"""Tests that metrics count each run once and expose lease names only on request. See also ``test_listeners.py``."""

from __future__ import annotations

import asyncio
import concurrent.futures
from typing import Any

import prometheus_client
import pytest

import tenure
from tenure import UsageError
from tenure.observe.listeners import flush
from tenure.observe.metrics import COUNTERS, HISTOGRAMS, MemoryMetrics, PrometheusMetrics
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_forms import FORMS, Form, failing
from tests.support import eventually

pytestmark = pytest.mark.quick

CANCELLED = (asyncio.CancelledError, concurrent.futures.CancelledError)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.shows("G1")
def test_cancelled_wait_is_counted_as_given_up(form: Form) -> None:
    metrics = MemoryMetrics()
    coordinator: Any = StubCoordinator()
    coordinator.grant = lambda *_: failing(asyncio.CancelledError())
    with pytest.raises(CANCELLED):
        form(coordinator, {"listeners": [metrics]}, lambda: 5)
    assert flush(20)
    assert metrics.counted("elections", result="given_up") == metrics.counted("elections") == 1
    assert metrics.observed("wait_seconds", result="given_up").count == 1
    assert metrics.counted("runs") == 0


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.shows("G1")
def test_cancelled_run_is_counted_as_cancelled(form: Form) -> None:
    metrics = MemoryMetrics()
    coordinator: Any = StubCoordinator()
    with pytest.raises(CANCELLED):
        form(coordinator, {"listeners": [metrics]}, lambda: failing(asyncio.CancelledError()))
    assert flush(20)
    assert metrics.counted("runs", result="cancelled") == metrics.counted("runs") == 1
    # This difference is the number of current leaders, which must return to zero.
    assert metrics.counted("elections", result="elected") - metrics.counted("runs") == 0
    assert metrics.observed("held_seconds").count == 1


@pytest.mark.shows("G2")
def test_prometheus_exports_counts_without_names_by_default() -> None:
    registry = prometheus_client.CollectorRegistry()
    metrics = PrometheusMetrics(registry)
    coordinator: Any = StubCoordinator()
    elector = tenure.LeaderElector(coordinator, listeners=[metrics])
    elector.run_if_leader("job", lambda: 5)
    with pytest.raises(tenure.LeaseLostError):
        elector.run_if_leader("job", lambda: coordinator.lose("job"))
    assert flush(20)
    text = metrics.text().decode()
    assert 'tenure_elections_total{result="elected"} 2.0' in text
    assert 'tenure_lost_total{reason="expired"} 1.0' in text
    assert "tenure_held_seconds_count 2.0" in text
    assert "tenure_unled_total 0.0" in text
    assert '"job"' not in text


@pytest.mark.parametrize(
    ("names", "shown"),
    [("all", "job/7"), ("hash", "ba4f20c5"), ({"job/7"}, "job/7"), (["job"], "(other names)"), ((), "(other names)")],
)
@pytest.mark.shows("G2")
def test_prometheus_applies_names_option(names: Any, shown: str) -> None:
    metrics = PrometheusMetrics(prometheus_client.CollectorRegistry(), names=names)
    coordinator: Any = StubCoordinator()
    tenure.LeaderElector(coordinator, listeners=[metrics]).run_if_leader("job/7", lambda: 5)
    assert flush(20)
    text = metrics.text().decode()
    assert f'tenure_runs_total{{name="{shown}",result="completed"}} 1.0' in text
    assert f'tenure_held_seconds_count{{name="{shown}"}} 1.0' in text
    assert ("job/7" in text) == (shown == "job/7")


@pytest.mark.parametrize("names", ["none", True, 7, [7], None])
def test_invalid_names_option_is_rejected(names: Any) -> None:
    with pytest.raises(UsageError, match="names"):
        PrometheusMetrics(prometheus_client.CollectorRegistry(), names=names)


@pytest.mark.parametrize("registry", [5, "tenure", prometheus_client.CollectorRegistry])
def test_invalid_registry_is_rejected(registry: Any) -> None:
    with pytest.raises(UsageError, match="registry must be a CollectorRegistry instance"):
        PrometheusMetrics(registry)


@pytest.mark.parametrize(("names", "labels"), [("omit", ""), ({"job"}, 'name="job",')])
def test_counters_for_alerts_start_at_zero(names: Any, labels: str) -> None:
    text = PrometheusMetrics(prometheus_client.CollectorRegistry(), names=names).text().decode()
    assert f'tenure_elections_total{{{labels}result="unavailable"}} 0.0' in text
    assert f'tenure_lost_total{{{labels}reason="unreachable"}} 0.0' in text


def test_on_elected_that_raises_is_a_failed_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.electors.leadership.loop.PAUSE_S", 600.0)
    metrics = MemoryMetrics()
    with tenure.local() as coordinator:
        with tenure.LeaderLatch(coordinator, "poll", on_elected=lambda lease: 1 / 0, listeners=[metrics]):
            eventually(lambda: metrics.counted("runs"), 20.0)
        assert [period.reason for period in coordinator.lease_history("poll")] == ["failed"]
    assert flush(20)
    assert metrics.counted("runs") == metrics.counted("runs", result="failed") == metrics.counted("action_errors") == 1


def test_on_lost_that_raises_is_counted() -> None:
    metrics = MemoryMetrics()
    with (
        tenure.local() as coordinator,
        tenure.LeaderLatch(coordinator, "poll", on_lost=lambda lease: 1 / 0, listeners=[metrics]) as latch,
    ):
        assert latch.wait(20)
    assert flush(20)
    assert metrics.counted("runs", result="completed") == metrics.counted("action_errors") == 1


def test_metrics_declare_labels_and_reject_unknown_ones() -> None:
    kinds = {**COUNTERS, **HISTOGRAMS}
    assert all(labels[0] in ("name", "job_name") and help_text.endswith(".") for labels, help_text in kinds.values())
    metrics = MemoryMetrics()
    with pytest.raises(UsageError, match="held_seconds"):
        metrics.observed("elections")
    with pytest.raises(UsageError, match="elections"):
        metrics.counted("held_seconds")
    # A misspelled label must raise instead of silently returning 0.
    with pytest.raises(UsageError, match="no label 'reslt'"):
        metrics.counted("elections", reslt="elected")
    with pytest.raises(UsageError, match="no label 'result'"):
        metrics.observed("held_seconds", result="elected")
