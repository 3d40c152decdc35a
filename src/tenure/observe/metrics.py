"""Metrics of electors and jobs: what is counted and measured, and where it goes."""

from __future__ import annotations

import functools
import threading
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, Literal, get_args

from tenure.core.errors import LossReason, UsageError
from tenure.core.runtime.extras import extra
from tenure.observe.jobs import JobCallResult, JobFailure, JobObserver
from tenure.observe.listeners import ElectionEvent, ElectionListener

__all__ = ["COUNTERS", "HISTOGRAMS", "MemoryMetrics", "Metrics", "Observed", "PrometheusMetrics"]

#: The counters, each with its labels and its meaning.
COUNTERS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "elections": (("name", "result"), "Attempts to lead, by result: elected, skipped, unavailable, given_up."),
    "runs": (("name", "result"), "Led runs that ended: completed, failed, lost, cancelled, not_started."),
    "lost": (
        ("name", "reason"),
        "Leases that were lost, by LossReason.",
    ),
    "action_errors": (("name",), "Exceptions raised by actions, and by the work and the callbacks of latches."),
    "nearly_over": (("name",), "Warnings that a lease without auto_extend had passed 80 % of its time under its work."),
    "unled": (("name",), "Runs without a lease, by failure_mode run_anyway."),
    "listener_errors": (("name",), "Calls of listeners that raised."),
    "job_attempts": (
        ("job_name", "result"),
        "Calls of a job's function that ended, by result. A loop makes one for each item.",
    ),
    "job_steps": (("job_name", "step", "result"), "Steps that ended, by result, except those that were already done."),
    "job_errors": (("job_name", "state"), "Failed attempts, by what became of the run: waiting, failed, in_doubt."),
}
#: The histograms, in seconds.
HISTOGRAMS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "wait_seconds": (
        ("name", "result"),
        "From the call to the grant, or to its end without one: elected, skipped, unavailable, given_up.",
    ),
    "held_seconds": (("name",), "From the grant to the end of the work."),
    "job_attempt_seconds": (("job_name",), "The duration of a call of a job's function."),
    "job_step_seconds": (("job_name", "step"), "The duration of a step, including its writes to the backend."),
}
# The names of jobs and steps may be built from data, so labels show only this many of them.
JOB_NAMES_MAX: Final = 200
STEP_NAMES_MAX: Final = 25
# Latches hold the longest.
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
    """Counts and measures runs, as a listener of electors or as an observer of jobs.

    To send the numbers elsewhere, derive a class with ``count`` and ``observe``. Jobs call these on their own threads, so they must be
    thread-safe and must not block.
    """

    @abstractmethod
    def count(self, metric: str, labels: Mapping[str, str], amount: int) -> None:
        """Add ``amount`` to one of ``COUNTERS``."""

    @abstractmethod
    def observe(self, metric: str, labels: Mapping[str, str], seconds: float) -> None:
        """Add a value to one of ``HISTOGRAMS``."""

    def on_elected(self, event: ElectionEvent) -> None:
        self._election(event, "elected")

    def on_skipped(self, event: ElectionEvent) -> None:
        # ``on_unanswered`` has counted an outage already.
        if event.reason != "unavailable":
            self._election(event, "skipped")

    def on_unanswered(self, event: ElectionEvent) -> None:
        self._election(event, event.reason)

    def on_unled(self, event: ElectionEvent) -> None:
        self.count("unled", {"name": event.name}, 1)

    def on_action_failed(self, event: ElectionEvent) -> None:
        self.count("action_errors", {"name": event.name}, 1)

    def on_ended(self, event: ElectionEvent) -> None:
        if event.outcome == "unled":
            return
        self.count("runs", {"name": event.name, "result": event.outcome}, 1)
        self.observe("held_seconds", {"name": event.name}, event.held)
        if event.reason:
            self.count("lost", {"name": event.name, "reason": str(event.reason)}, 1)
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
        """This takes no lock, so concurrent calls can exceed a limit by a few names."""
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
    """The values of one histogram. ``largest`` is 0.0 without any."""

    count: int
    total: float
    largest: float


class MemoryMetrics(Metrics):
    """Metrics in memory, for tests and small programs.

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
        """Return the sum of a counter over all entries with these labels. Raises UsageError for an unknown metric or label."""
        _known(metric, labels, COUNTERS)
        wanted = labels.items()
        with self._guard:
            return sum(n for (kind, has), n in self._counts.items() if kind == metric and wanted <= has)

    def observed(self, metric: str, **labels: str) -> Observed:
        """Return all values of a histogram with these labels. Raises UsageError for an unknown metric or label."""
        _known(metric, labels, HISTOGRAMS)
        wanted = labels.items()
        with self._guard:
            found = [value for (kind, has), value in self._values.items() if kind == metric and wanted <= has]
        return Observed(
            sum(value.count for value in found),
            sum(value.total for value in found),
            max((value.largest for value in found), default=0.0),
        )


def _known(metric: str, labels: Iterable[str], kinds: Mapping[str, tuple[tuple[str, ...], str]]) -> None:
    if metric not in kinds:
        raise UsageError(f"{metric!r} is not a metric", f"there are {', '.join(kinds)}")
    for label in labels:
        if label not in kinds[metric][0]:
            raise UsageError(f"{metric} has no label {label!r}", f"there are {', '.join(kinds[metric][0])}")


Names = Literal["omit", "hash", "all"]
# Shown instead of names that you did not choose. A name never contains a blank, so none can look like it.
OTHER: Final = "(other names)"


class LabelPolicy:
    """Which names metrics show. ``names`` is that of ``PrometheusMetrics``. Raises UsageError for anything else."""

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
            raise UsageError(f"names={names!r} is not known", 'give "omit", "hash", "all" or a collection of names')

    def known(self) -> Collection[str]:
        """One name for each value of the label that is known in advance."""
        if isinstance(self._names, frozenset):
            return [*self._names, OTHER]
        return [OTHER] if self._names == "omit" else []

    def kept(self, labels: tuple[str, ...]) -> tuple[str, ...]:
        """Those of a metric's labels that are shown."""
        return labels if self._names != "omit" else tuple(label for label in labels if label != "name")

    def shown(self, labels: Mapping[str, str]) -> dict[str, str]:
        """The labels of one event, as they are shown."""
        return {label: self._said(label, labels[label]) for label in self.kept(tuple(labels))}

    def _said(self, label: str, value: str) -> str:
        if label != "name" or self._names == "all":
            return value
        if self._names == "hash":
            return blake2b(value.encode(), digest_size=4).hexdigest()
        return value if value in self._names else OTHER


class PrometheusMetrics(Metrics):
    """Metrics for Prometheus, with the package ``prometheus_client`` (the extra ``prometheus``). Their names begin with
    ``tenure_``.

    Args:
        registry: a ``CollectorRegistry``; None for the package's own, which its HTTP server shows. Make one object of this class
            for each.
        names: the label ``name``. Prometheus keeps every series, and names may contain data of users. ``"omit"``: no such label. A
            collection of stored names: these, and ``(other names)`` for the rest. ``"hash"``: eight hexadecimal digits instead of
            each name; anyone who guesses a name can check the guess. ``"all"``: the names themselves. It does not apply to the
            label ``job_name``.

    Raises:
        UsageError: the package is missing, or a bad argument.
        ValueError: the registry has these metrics already.
    """

    def __init__(self, registry: Any = None, *, names: Names | Collection[str] = "omit") -> None:
        with extra("prometheus"):
            import prometheus_client as outside
        if registry is not None and not isinstance(registry, outside.CollectorRegistry):
            shown = f"the class {registry.__name__}" if isinstance(registry, type) else type(registry).__name__
            raise UsageError(f"registry is {shown}", "give a prometheus_client.CollectorRegistry()")
        self._labels = LabelPolicy(names)
        self._registry = outside.REGISTRY if registry is None else registry
        self._text = outside.generate_latest
        self._counters = {
            metric: outside.Counter(f"tenure_{metric}", says, self._labels.kept(labels), registry=self._registry)
            for metric, (labels, says) in COUNTERS.items()
        }
        self._histograms = {
            metric: outside.Histogram(
                f"tenure_{metric}", says, self._labels.kept(labels), registry=self._registry, buckets=BUCKETS
            )
            for metric, (labels, says) in HISTOGRAMS.items()
        }
        # The counters that alerts use start at 0. Otherwise Prometheus could not tell the first error after a restart
        # from the one before it.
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
        """Return everything in the registry, in Prometheus's text format."""
        return self._text(self._registry)
