"""One record for each run, delivered to sinks that cannot hold up a run.

If a sink raises, its records are lost. If it hangs, its queue fills up. Both are counted and logged.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Protocol, TypeVar, cast, runtime_checkable

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.observe.delivery import DeliveryQueue, queue_of
from tenure.observe.listeners import ElectionEvent, ElectionListener

log = logging.getLogger(__name__)

Self = TypeVar("Self", bound="History")
Status = Literal["acquired", "completed", "failed", "lost", "cancelled", "skipped", "unled"]

MESSAGE_MAX: Final = 500
CLOSE_LIMIT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class RunRecord:
    """One run. A sink gets the record when the name is granted, and again with the same ``run_id`` when the run has ended.

    Times are seconds since 1970, by the wall clock of the process that ran. They are for people: the token says which run came
    first.

    Attributes:
        run_id: 32 hexadecimal digits, new for every run.
        name: the stored name.
        status: ``"acquired"`` while it runs, or if its process died. Then ``"completed"``, ``"failed"``, ``"lost"`` or
            ``"cancelled"``. ``"skipped"``: not granted, or left out in an outage, with the error in ``error_type``. ``"unled"``:
            ran without a lease.
        began_at: when the name was granted, or when it was clear that it is not.
        ended_at: None while it runs.
        node_id, slot, token: of the lease; None without one.
        error_type: the type of the action's exception.
        message: the text of that exception, at most 500 characters. For a lost lease without one: what was known at the loss.
        reason: why the lease was lost, a ``LossReason``; None if it was not.
    """

    run_id: str
    name: str
    status: Status
    began_at: float
    ended_at: float | None = None
    node_id: str | None = None
    slot: int | None = None
    token: int | None = None
    error_type: str | None = None
    message: str | None = None
    reason: str | None = None


@runtime_checkable
class HistorySink(Protocol):
    """Where records go. Each sink is called on a thread of its own. If it raises, that is logged and counted."""

    def write(self, records: Sequence[RunRecord]) -> None:
        """Store some records, oldest first. A known ``run_id`` replaces the older record."""

    def close(self) -> None:
        """Close the sink. No records follow."""


class History(ElectionListener):
    """A listener that keeps a record of every run. Close it, or use it in a ``with``.

    In each process, each sink has a daemon thread and a queue of 10,000 records.

    Args:
        sinks: where the records go: one or several.
        skipped: also record runs that were not granted their name.

    Attributes:
        dropped: how many records were lost, because a queue was full or the history was closed.
        failed: how many records were lost because a sink raised.

    Raises:
        UsageError: no sinks, or something that is no sink.

    >>> import tenure
    >>> from tenure.observe.history import History, MemorySink
    >>> memory = MemorySink()
    >>> with tenure.local() as coordinator, History(memory) as history:
    ...     tenure.LeaderElector(coordinator, listeners=[history]).run_if_leader("report", lambda: "done")
    'done'
    >>> [(run.name, run.status) for run in memory.runs()]
    [('report', 'completed')]
    """

    def __init__(self, *sinks: HistorySink, skipped: bool = False) -> None:
        if not sinks or not all(isinstance(sink, HistorySink) and not isinstance(sink, type) for sink in sinks):
            raise UsageError(
                "a history needs sinks, which have write and close", "give MemorySink(), SQLiteSink(path), …"
            )
        arguments.flag(skipped, "skipped")
        self._records_skipped = skipped
        self._dropped = 0
        self._closed = False
        self._sinks = [_Sink(sink) for sink in sinks]
        self._queues = [queue_of(sink, DeliveryQueue("history", sink.take, sink.end)) for sink in self._sinks]

    @property
    def dropped(self) -> int:
        return self._dropped + sum(feed.dropped for feed in self._queues)

    @property
    def failed(self) -> int:
        return sum(sink.failed for sink in self._sinks)

    def on_elected(self, event: ElectionEvent) -> None:
        self._put(_record(event, "acquired"))

    def on_unled(self, event: ElectionEvent) -> None:
        self._put(_record(event, "unled"))

    def on_skipped(self, event: ElectionEvent) -> None:
        if self._records_skipped:
            self._put(replace(_record(event, "skipped"), ended_at=event.at))

    def on_ended(self, event: ElectionEvent) -> None:
        # A run that never began was lost before, or cancelled.
        status = (
            "lost" if event.reason else "cancelled" if event.outcome == "not_started" else cast(Status, event.outcome)
        )
        self._put(replace(_record(event, status), ended_at=event.at, reason=str(event.reason) or None))

    def _put(self, record: RunRecord) -> None:
        if self._closed:
            self._dropped += 1
            return
        for feed in self._queues:
            feed.put(record)

    def flush(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> bool:
        """Wait until the sinks have all records so far.

        Args:
            limit: seconds for each sink, 0 to 1 day.

        Returns:
            Whether they have, in time.
        """
        limit_s = arguments.limit_s(limit, "limit")
        flushed = [mark.wait(limit_s) for mark in [feed.mark() for feed in self._queues]]
        return all(flushed)

    def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> bool:
        """Write what is queued and close the sinks. Idempotent.

        Args:
            limit: seconds for each sink, 0 to 1 day.

        Returns:
            Whether that was done in time.
        """
        limit_s = arguments.limit_s(limit, "limit")
        self._closed = True
        closed = [feed.close(limit_s) for feed in self._queues]
        return all(closed)

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class _Sink:
    """Calls one sink, on its thread."""

    def __init__(self, sink: HistorySink) -> None:
        self.failed = 0
        self._sink = sink

    def take(self, batch: list[RunRecord]) -> None:
        self._call(len(batch), self._sink.write, batch)

    def end(self) -> None:
        self._call(0, self._sink.close)

    def _call(self, count: int, call: Any, *args: Any) -> None:
        try:
            call(*args)
        except BaseException:
            # SystemExit, too: it would end this thread, and later records would be lost.
            self.failed += count
            log.exception("history.failed sink=%s records=%d", type(self._sink).__name__, count)


def _record(event: ElectionEvent, status: Status) -> RunRecord:
    record = RunRecord(event.run_id, event.name, status, event.began_at, None, event.node_id, event.slot, event.token)
    if event.error is None:
        return replace(record, message=event.detail or None)
    return replace(record, error_type=type(event.error).__qualname__, message=_said(event.error))


def _said(error: BaseException) -> str:
    try:
        return str(error)[:MESSAGE_MAX]
    except Exception as wrong:
        return f"its text could not be made: {type(wrong).__qualname__}"
