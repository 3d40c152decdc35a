"""Spans and metrics, collected by OpenTelemetry's own SDK."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

import tenure
from tenure.observe.listeners import flush
from tests.docs.markdown import examples

pytest.importorskip("opentelemetry.sdk")

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tenure.integrations.opentelemetry import OpenTelemetryMetrics, TracingListener

pytestmark = pytest.mark.fast


def test_each_run_is_a_span_with_its_ending() -> None:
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
        tenure.LeaderElector(coordinator, metrics=metrics).run_if_leader("report", lambda: "done")
        assert flush()
    data = reader.get_metrics_data()
    assert data is not None
    found = {metric.name: metric.data.data_points[0] for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    assert found["tenure.elections"].attributes == {"result": "elected"}
    assert found["tenure.elections"].value == 1  # type: ignore[union-attr]
    assert found["tenure.held_seconds"].count == 1  # type: ignore[union-attr]


def test_the_program_of_the_page_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = examples("docs/events.md")["opentelemetry"]
    (tmp_path / "program.py").write_text(program)
    runpy.run_path(str(tmp_path / "program.py"), run_name="__main__")
    assert capsys.readouterr().out == "report written\n"
