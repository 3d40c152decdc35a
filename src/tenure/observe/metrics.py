"""Counters and histograms for electors and jobs, with in-memory and Prometheus implementations."""

from __future__ import annotations

import functools
import threading
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, Literal, get_args

from tenure.observe.jobs import JobCallResult, JobFailure, JobObserver
from tenure.observe.listeners import ElectionEvent, ElectionListener
from tenure.runtime.errors import LossReason, UsageError
from tenure.runtime.extras import extra

__all__ = ["COUNTERS", "HISTOGRAMS", "MemoryMetrics", "Metrics", "Observed", "PrometheusMetrics"]

#: The counters, each with its labels and description.
COUNTERS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "elections": (("name", "result"), "Attempts to become leader, by result: elected, skipped, unavailable, given_up."),
    "runs": (
        ("name", "result"),
        "Finished runs that held a lease, by result: completed, failed, lost, cancelled, not_started.",
    ),
    "lost": (("name", "reason"), "Leases that were lost, by LossReason."),
    "action_errors": (("name",), "Exceptions raised by elector actions, leader functions and latch callbacks."),
    "nearly_over": (("name",), "Warnings that an action without auto_extend had used 80% of its lease time."),
    "unled": (("name",), "Runs executed without a lease because failure_mode is run_anyway."),
    "listener_errors": (("name",), "Exceptions raised by listeners."),
    "job_attempts": (
        ("job_name", "result"),
        "Finished calls of a job's function, by result.",
    ),
    "job_steps": (("job_name", "step", "result"), "Finished steps, by result, excluding those that were already done."),
    "job_errors": (("job_name", "state"), "Failed attempts, by the run's new state: waiting, failed, in_doubt."),
}
#: The histograms, each with its labels and description. All values are in seconds.
HISTOGRAMS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "wait_seconds": (
        ("name", "result"),
        "Time spent waiting for a lease, by result: elected, skipped, unavailable, given_up.",
    ),
    "held_seconds": (("name",), "Time from acquiring a lease until the action ended."),
    "job_attempt_seconds": (("job_name",), "The duration of a call of a job's function."),
    "job_step_seconds": (("job_name", "step"), "The duration of a step, including its writes to the backend."),
}
# Job and step names may be generated from data, so limit the number of distinct label values.
JOB_NAMES_MAX: Final = 200
STEP_NAMES_MAX: Final = 25
# The buckets go up to a day, because a leader can hold its lease for a very long time.
BUCKETS: Final = (
    0.001,
    0.005,
    0.01,
    0.05,
    0.1,
    0.5,
    1.0,
    5.0,
    10.0,
    30.0,
    60.0,
    300.0,
    1800.0,
    3600.0,
    21600.0,
    86400.0,
)


class Metrics(ElectionListener, JobObserver, ABC):
    """Base class for metrics collectors, usable both as an election listener and as a job observer.

    To export to another metrics system, subclass it and implement ``count`` and ``observe``. Jobs call these methods on
    their own threads, so they must be thread-safe and must not block.
    """

    @abstractmethod
    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        """Add ``amount`` to the counter named ``metric``."""

    @abstractmethod
    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        """Add a value to the histogram named ``metric``."""

    def on_elected(self, event: ElectionEvent) -> None:
        self._election(event, "elected")

    def on_skipped(self, event: ElectionEvent) -> None:
        # An outage has already been counted by ``on_unanswered``.
        if event.reason != "unavailable":
            self._election(event, "skipped")

    def on_unanswered(self, event: ElectionEvent) -> None:
        self._election(event, event.reason)

    def on_unled(self, event: ElectionEvent) -> None:
        self.count("unled", {"name": event.name}, 1)

    def on_action_failed(self, event: ElectionEvent) -> None:
        self.count("action_errors", {"name": event.name}, 1)

    def on_lost(self, event: ElectionEvent) -> None:
        self.count("lost", {"name": event.name, "reason": str(event.reason)}, 1)

    def on_ended(self, event: ElectionEvent) -> None:
        if event.outcome == "unled":
            return
        self.count("runs", {"name": event.name, "result": event.outcome}, 1)
        self.observe("held_seconds", {"name": event.name}, event.held)
        if event.warnings:
            self.count("nearly_over", {"name": event.name}, event.warnings)

    def on_listener_failed(self, event: ElectionEvent) -> None:
        self.count("listener_errors", {"name": event.name}, 1)

    def _election(self, event: ElectionEvent, result: str) -> None:
        self.count("elections", {"name": event.name, "result": result}, 1)
        self.observe("wait_seconds", {"name": event.name, "result": result}, event.waited)

    def on_call_ended(self, result: JobCallResult) -> None:
        call = result.call
        if call.kind in ("attempt", "step"):
            labels = self._job_labels(call.job, call.step)
            self.count(f"job_{call.kind}s", {**labels, "result": result.outcome}, 1)
            self.observe(f"job_{call.kind}_seconds", labels, result.seconds)

    def on_job_failure(self, failure: JobFailure) -> None:
        self.count("job_errors", {**self._job_labels(failure.call.job, None), "state": failure.state}, 1)

    @functools.cached_property
    def _steps_by_job(self) -> dict[str, set[str]]:
        return {}

    def _job_labels(self, job: str, step: str | None) -> dict[str, str]:
        """Return the job and step labels. This takes no lock, so concurrent calls may slightly exceed the limits."""
        known = self._steps_by_job
        if job not in known and len(known) >= JOB_NAMES_MAX:
            job = OTHER
        steps = known.setdefault(job, set())
        if step is None:
            return {"job_name": job}
        if len(steps) < STEP_NAMES_MAX:
            steps.add(step)
        return {"job_name": job, "step": step if step in steps else OTHER}


@dataclass(frozen=True, slots=True)
class Observed:
    """A summary of a histogram's values. ``largest`` is 0.0 if there are none."""

    count: int
    total: float
    largest: float


class MemoryMetrics(Metrics):
    """Collects metrics in memory, for tests and small programs.

    >>> import tenure
    >>> from tenure.observe.listeners import flush
    >>> from tenure.observe.metrics import MemoryMetrics
    >>> metrics = MemoryMetrics()
    >>> with tenure.local() as coordinator:
    ...     tenure.LeaderElector(coordinator, listeners=[metrics]).run_if_leader("report", lambda: "done")
    'done'
    >>> flush(), metrics.counted("elections", result="elected"), metrics.observed("held_seconds").count
    (True, 1, 1)
    """

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._counts: dict[tuple[str, frozenset[tuple[str, str]]], int] = {}
        self._values: dict[tuple[str, frozenset[tuple[str, str]]], Observed] = {}

    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        key = metric, frozenset(labels.items())
        with self._guard:
            self._counts[key] = self._counts.get(key, 0) + amount

    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        key = metric, frozenset(labels.items())
        with self._guard:
            old = self._values.get(key, Observed(0, 0.0, 0.0))
            self._values[key] = Observed(old.count + 1, old.total + seconds, max(old.largest, seconds))

    def counted(self, metric: str, **labels: str) -> int:
        """Return a counter's total over all series with these labels.

        Raises UsageError for an unknown metric or label.
        """
        _validate(metric, labels, COUNTERS)
        wanted = labels.items()
        with self._guard:
            return sum(n for (kind, series), n in self._counts.items() if kind == metric and wanted <= series)

    def observed(self, metric: str, **labels: str) -> Observed:
        """Return a summary of a histogram over all series with these labels.

        Raises UsageError for an unknown metric or label.
        """
        _validate(metric, labels, HISTOGRAMS)
        wanted = labels.items()
        with self._guard:
            found = [value for (kind, series), value in self._values.items() if kind == metric and wanted <= series]
        return Observed(
            sum(value.count for value in found),
            sum(value.total for value in found),
            max((value.largest for value in found), default=0.0),
        )


def _validate(metric: str, labels: Iterable[str], kinds: Mapping[str, tuple[tuple[str, ...], str]]) -> None:
    if metric not in kinds:
        raise UsageError(f"{metric!r} is not a metric", f"use one of: {', '.join(kinds)}")
    for label in labels:
        if label not in kinds[metric][0]:
            raise UsageError(f"{metric} has no label {label!r}", f"use one of: {', '.join(kinds[metric][0])}")


Names = Literal["omit", "hash", "all"]
# The label value for lease names that are not reported individually. It cannot collide with a real name, because names
# cannot contain spaces.
OTHER: Final = "(other names)"


class LabelPolicy:
    """Controls how lease names appear in metric labels. See the ``names`` argument of ``PrometheusMetrics``."""

    def __init__(self, names: object) -> None:
        if isinstance(names, str) and names in get_args(Names):
            self._names: str | frozenset[str] = names
        elif (
            not isinstance(names, str)
            and isinstance(names, Collection)
            and all(isinstance(name, str) for name in names)
        ):
            self._names = frozenset(names)
        else:
            raise UsageError(
                f"invalid value for names: {names!r}", 'pass "omit", "hash", "all" or a collection of lease names'
            )

    def known(self) -> Collection[str]:
        """Return the lease names whose time series can be initialized in advance, one for each label value."""
        if isinstance(self._names, frozenset):
            return [*self._names, OTHER]
        return [OTHER] if self._names == "omit" else []

    def kept(self, labels: tuple[str, ...]) -> tuple[str, ...]:
        """Return the label names that are exported."""
        return labels if self._names != "omit" else tuple(label for label in labels if label != "name")

    def shown(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return an event's labels with the policy applied."""
        return {label: self._label_value(label, labels[label]) for label in self.kept(tuple(labels))}

    def _label_value(self, label: str, value: str) -> str:
        if label != "name" or self._names == "all":
            return value
        if self._names == "hash":
            return sha256(value.encode()).hexdigest()[:8]
        return value if value in self._names else OTHER


class PrometheusMetrics(Metrics):
    """Exports metrics to Prometheus, with the prefix ``tenure_``. Requires the ``prometheus`` extra.

    Args:
        registry: a ``CollectorRegistry``, or None for the default registry of ``prometheus_client``. Create only one
            ``PrometheusMetrics`` per registry.
        names: controls the ``name`` label, because lease names can have high cardinality and may contain user data.
            ``"omit"`` drops the label, and ``"all"`` exports every name. ``"hash"`` replaces each name with eight
            hexadecimal digits, although anyone who guesses a name can verify the guess. With a collection of full lease
            names, those are exported and all others become ``(other names)``. The ``job_name`` label is not affected.

    Raises:
        UsageError: ``prometheus_client`` is not installed, or an argument is invalid.
        ValueError: the registry already contains these metrics.
    """

    def __init__(self, registry: Any = None, *, names: Names | Collection[str] = "omit") -> None:
        with extra("prometheus"):
            import prometheus_client as prometheus
        if registry is not None and not isinstance(registry, prometheus.CollectorRegistry):
            shown = f"the class {registry.__name__}" if isinstance(registry, type) else type(registry).__name__
            raise UsageError(
                f"registry must be a CollectorRegistry instance, got {shown}",
                "pass prometheus_client.CollectorRegistry(), or omit the argument",
            )
        self._labels = LabelPolicy(names)
        self._registry = prometheus.REGISTRY if registry is None else registry
        self._text = prometheus.generate_latest
        self._counters = {
            metric: prometheus.Counter(
                f"tenure_{metric}", description, self._labels.kept(labels), registry=self._registry
            )
            for metric, (labels, description) in COUNTERS.items()
        }
        self._histograms = {
            metric: prometheus.Histogram(
                f"tenure_{metric}", description, self._labels.kept(labels), registry=self._registry, buckets=BUCKETS
            )
            for metric, (labels, description) in HISTOGRAMS.items()
        }
        # Initialize the counters used by alerts to 0, because Prometheus cannot detect an increase in a series that
        # first appears with the value 1.
        for name in self._labels.known():
            self.count("action_errors", {"name": name}, 0)
            self.count("nearly_over", {"name": name}, 0)
            self.count("elections", {"name": name, "result": "unavailable"}, 0)
            for reason in LossReason:
                self.count("lost", {"name": name, "reason": reason.value}, 0)

    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        shown = self._labels.shown(labels)
        (self._counters[metric].labels(**shown) if shown else self._counters[metric]).inc(amount)

    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        shown = self._labels.shown(labels)
        (self._histograms[metric].labels(**shown) if shown else self._histograms[metric]).observe(seconds)

    def text(self) -> bytes:
        """Return the contents of the registry in the Prometheus text format."""
        return self._text(self._registry)
