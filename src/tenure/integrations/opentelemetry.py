"""OpenTelemetry integration: spans and metrics for electors and jobs."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from weakref import WeakKeyDictionary

from tenure.observe.jobs import JobCall, JobCallResult, JobObserver
from tenure.observe.listeners import ElectionEvent, ElectionListener
from tenure.observe.metrics import BUCKETS, COUNTERS, HISTOGRAMS, LabelPolicy, Metrics, Names
from tenure.runtime.extras import extra

with extra("opentelemetry"):
    from opentelemetry import metrics, trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanKind, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

__all__ = ["OpenTelemetryMetrics", "TracingListener"]


class TracingListener(ElectionListener, JobObserver):
    """Records OpenTelemetry spans for electors and jobs.

    As an election listener, it records a ``lead`` span from the moment a lease is acquired until it is released or
    lost, with the attributes ``tenure.name``, ``tenure.token``, ``tenure.slot`` and ``tenure.ended``. Spans that your
    function creates are not children of that span.

    As a job observer, it starts a trace for each attempt, with a link to the span that submitted the run. Each step is
    a child of its attempt, and spans that your code creates are children of the current step or attempt.

    Args:
        provider: the tracer provider. Defaults to the global one.
    """

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("tenure", tracer_provider=provider)
        self._open: dict[str, Span] = {}
        self._calls: WeakKeyDictionary[JobCall, Span] = WeakKeyDictionary()
        self._propagator = TraceContextTextMapPropagator()

    def on_elected(self, event: ElectionEvent) -> None:
        if event.token is not None:
            about: dict[str, str | int] = {
                "tenure.name": event.name,
                "tenure.token": event.token,
                "tenure.slot": event.slot or 0,
            }
            self._open[event.run_id] = self._tracer.start_span("lead", attributes=about)

    def on_action_failed(self, event: ElectionEvent) -> None:
        span = self._open.get(event.run_id)
        if span is not None and event.error is not None:
            span.record_exception(event.error)
            span.set_status(StatusCode.ERROR, event.reason)

    def on_released(self, event: ElectionEvent) -> None:
        self._end(event)

    def on_lost(self, event: ElectionEvent) -> None:
        span = self._open.get(event.run_id)
        if span is not None:
            span.set_status(StatusCode.ERROR, f"the lease was lost: {event.reason}. {event.detail}")
        self._end(event)

    def _end(self, event: ElectionEvent) -> None:
        span = self._open.pop(event.run_id, None)
        if span is not None:
            span.set_attribute("tenure.ended", str(event.reason))
            span.end()

    def traceparent(self) -> str | None:
        headers: dict[str, str] = {}
        self._propagator.inject(headers)
        return headers.get("traceparent")

    def around_call(self, call: JobCall) -> AbstractContextManager[object]:
        fields = {"job": call.job, "run_id": call.run_id, "attempt": call.attempt, "step": call.step}
        attributes = {f"tenure.{name}": value for name, value in fields.items() if isinstance(value, (str, int))}
        if call.kind == "step":
            span = self._tracer.start_span(f"step {call.step}", attributes=attributes)
        else:
            # Use an empty context, so that the span does not join the trace that was active when the worker started.
            name = f"{'job' if call.kind == 'attempt' else call.kind} {call.job}"
            span = self._tracer.start_span(name, Context(), SpanKind.CONSUMER, attributes, self._links(call))
        self._calls[call] = span
        return trace.use_span(span)

    def _links(self, call: JobCall) -> list[Link]:
        extracted = self._propagator.extract({"traceparent": call.traceparent or ""})
        submitter = trace.get_current_span(extracted).get_span_context()
        return [Link(submitter)] if submitter.is_valid else []

    def on_call_ended(self, result: JobCallResult) -> None:
        if (span := self._calls.pop(result.call, None)) is None:
            return
        span.set_attribute("tenure.result", result.outcome)
        if result.outcome in ("failed", "timeout", "in_doubt", "interrupted"):
            span.set_status(StatusCode.ERROR, result.outcome)
        if result.error is not None:
            span.record_exception(result.error)
        span.end()


class OpenTelemetryMetrics(Metrics):
    """Exports the metrics of ``tenure.observe.metrics`` to OpenTelemetry, with names like ``tenure.elections``.

    Args:
        provider: the meter provider. Defaults to the global one.
        names: the lease names that may appear in the ``name`` attribute. See
            ``tenure.observe.metrics.PrometheusMetrics``.
    """

    def __init__(
        self, provider: metrics.MeterProvider | None = None, *, names: Names | Collection[str] = "omit"
    ) -> None:
        meter = metrics.get_meter("tenure", meter_provider=provider)
        self._labels = LabelPolicy(names)
        self._counters = {
            metric: meter.create_counter(f"tenure.{metric}", description=description)
            for metric, (_, description) in COUNTERS.items()
        }
        self._histograms = {
            metric: meter.create_histogram(
                f"tenure.{metric}", unit="s", description=description, explicit_bucket_boundaries_advisory=BUCKETS
            )
            for metric, (_, description) in HISTOGRAMS.items()
        }

    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        self._counters[metric].add(amount, self._labels.shown(labels))

    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        self._histograms[metric].record(seconds, self._labels.shown(labels))
