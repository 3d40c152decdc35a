"""OpenTelemetry: a span for each run, and the metrics of electors."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from tenure.core.runtime.extras import extra
from tenure.observe.listeners import ElectionEvent, ElectionListener
from tenure.observe.metrics import COUNTERS, HISTOGRAMS, LabelPolicy, Metrics, Names

with extra("opentelemetry"):
    from opentelemetry import metrics, trace
    from opentelemetry.trace import Span, StatusCode

__all__ = ["OpenTelemetryMetrics", "TracingListener"]


class TracingListener(ElectionListener):
    """A span for each time that this process leads: from the grant to the release, or to the loss.

    Its name is ``lead``; its attributes are ``tenure.name``, ``tenure.token``, ``tenure.slot`` and ``tenure.ended``. It stands on its own:
    spans that your function opens are no children of it.

    Args:
        provider: None: the global tracer provider.
    """

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("tenure", tracer_provider=provider)
        self._open: dict[str, Span] = {}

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


class OpenTelemetryMetrics(Metrics):
    """The metrics of electors (``tenure.observe.metrics``), under names such as ``tenure.elections``.

    Args:
        provider: None: the global meter provider.
        names: which names the attribute ``name`` shows, as for ``tenure.observe.metrics.PrometheusMetrics``.
    """

    def __init__(
        self, provider: metrics.MeterProvider | None = None, *, names: Names | Collection[str] = "omit"
    ) -> None:
        meter = metrics.get_meter("tenure", meter_provider=provider)
        self._labels = LabelPolicy(names)
        self._counters = {
            metric: meter.create_counter(f"tenure.{metric}", description=says) for metric, (_, says) in COUNTERS.items()
        }
        self._histograms = {
            metric: meter.create_histogram(f"tenure.{metric}", unit="s", description=says)
            for metric, (_, says) in HISTOGRAMS.items()
        }

    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        self._counters[metric].add(amount, self._labels.shown(labels))

    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        self._histograms[metric].record(seconds, self._labels.shown(labels))
