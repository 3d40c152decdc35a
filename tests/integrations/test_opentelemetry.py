"""Tests for spans and metrics, collected with the real OpenTelemetry SDK."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.observe.listeners import flush
from tenure.testing import FakeCoordinator
from tests.docs.markdown import examples
from tests.jobs.support_jobs import DAY, stored
from tests.observe.support_observers import Form, observing
from tests.observe.support_observers import form as form

pytest.importorskip("opentelemetry.sdk")

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tenure.integrations.opentelemetry import OpenTelemetryMetrics, TracingListener

pytestmark = pytest.mark.quick


def test_each_run_creates_span_with_its_outcome() -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    with tenure.local() as coordinator:
        elector = tenure.LeaderElector(coordinator, listeners=[TracingListener(provider)])
        elector.run_if_leader("report", lambda: "done")
        with pytest.raises(ZeroDivisionError):
            elector.run_if_leader("report", lambda: 1 // 0)
        assert flush()
    good, failed = spans.get_finished_spans()
    assert good.attributes is not None
    assert (good.name, good.attributes["tenure.name"], good.attributes["tenure.ended"]) == (
        "lead",
        "report",
        "completed",
    )
    assert good.status.is_ok
    assert not failed.status.is_ok
    assert failed.events[0].name == "exception"


def test_metrics_are_counted_and_names_are_omitted() -> None:
    reader = InMemoryMetricReader()
    metrics = OpenTelemetryMetrics(MeterProvider([reader]))
    with tenure.local() as coordinator:
        tenure.LeaderElector(coordinator, listeners=[metrics]).run_if_leader("report", lambda: "done")
        assert flush()
    data = reader.get_metrics_data()
    assert data is not None
    found = {metric.name: metric.data.data_points[0] for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    assert found["tenure.elections"].attributes == {"result": "elected"}
    assert found["tenure.elections"].value == 1  # type: ignore[union-attr]
    assert found["tenure.held_seconds"].count == 1  # type: ignore[union-attr]


@pytest.mark.shows("V21")
def test_histograms_tell_milliseconds_from_seconds_and_hours() -> None:
    reader = InMemoryMetricReader()
    metrics = OpenTelemetryMetrics(MeterProvider([reader]))
    for seconds in (0.002, 0.2, 2, 3 * 3600, 2 * DAY):
        metrics.observe("held_seconds", {"name": "report"}, seconds)
    data: Any = reader.get_metrics_data()
    (metric,) = data.resource_metrics[0].scope_metrics[0].metrics
    assert [count for count in metric.data.data_points[0].bucket_counts if count] == [1] * 5


class Traced:
    def __init__(self) -> None:
        self._exporter, provider = InMemorySpanExporter(), TracerProvider()
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.listener, self.span = TracingListener(provider), provider.get_tracer("shop").start_as_current_span

    def named(self, name: str) -> list[Any]:
        return [span for span in self._exporter.get_finished_spans() if span.name == name]


def test_spans_of_user_code_are_children_of_their_step_and_attempt(
    tenure_local: tenure.Coordinator, form: Form
) -> None:
    traced = Traced()

    async def job(run: Any) -> None:
        async def charge(key: str) -> None:
            with traced.span(f"request {run.id}"):
                pass

        await form.step(run, "charge", charge)
        with traced.span(f"query {run.id}"):
            pass

    with observing(traced.listener), traced.span("caller"):
        for id in "ab":
            form.run(tenure_local, job, id)
    attempts, steps = (
        {span.attributes["tenure.run_id"]: span for span in traced.named(name)} for name in ("job job", "step charge")
    )
    for id in "ab":
        (request,), (query,) = traced.named(f"request {id}"), traced.named(f"query {id}")
        assert (request.parent, attempts[id].parent) == (steps[id].context, None)
        assert steps[id].parent == query.parent == attempts[id].context
    assert dict(steps["a"].attributes) == {
        "tenure.job": "job",
        "tenure.run_id": "a",
        "tenure.attempt": 1,
        "tenure.step": "charge",
        "tenure.result": "done",
    }


def test_attempts_link_to_the_submitter(tenure_local: tenure.Coordinator) -> None:
    traced = Traced()
    job = tenure.job(tenure_local, "job", backoff=(0, 0))(lambda run: 1 / (run.attempt - 1))
    with observing(traced.listener):
        with traced.span("request"):
            job.submit("a")
        assert (job.run("a").state, job.run("a").state) == ("waiting", "done")
    (request,), (failed, done) = traced.named("request"), traced.named("job job")
    assert [link.context.span_id for span in (failed, done) for link in span.links] == [request.context.span_id] * 2
    assert (failed.status.is_ok, failed.events[0].name, done.status.is_ok) == (False, "exception", True)
    assert stored(tenure_local).origin.traceparent is None


def test_spans_of_a_hung_call_end_at_the_timeout(tenure_fake: FakeCoordinator, form: Form) -> None:
    traced = Traced()

    async def job(run: Any) -> None:
        await form.step(run, "charge", lambda key: form.hang(tenure_fake, 60), key_ttl=DAY)

    with observing(traced.listener):
        form.run(tenure_fake, job, timeout=60)
    spans = traced.named("step charge") + traced.named("job job")
    assert [span.attributes["tenure.result"] for span in spans] == ["timeout", "timeout"]


def test_metrics_cover_jobs(tenure_local: tenure.Coordinator) -> None:
    reader = InMemoryMetricReader()
    with observing(OpenTelemetryMetrics(MeterProvider([reader]))):
        tenure.job(tenure_local, "job")(lambda run: run.step("mail", str)).run("a")
    data = reader.get_metrics_data()
    assert data is not None
    found = {metric.name: metric.data.data_points[0] for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    assert found["tenure.job_steps"].attributes == {"job_name": "job", "step": "mail", "result": "done"}


def test_documented_example_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = examples("docs/monitoring.md")["opentelemetry"]
    (tmp_path / "program.py").write_text(program)
    runpy.run_path(str(tmp_path / "program.py"), run_name="__main__")
    assert capsys.readouterr().out == "report written\n"
