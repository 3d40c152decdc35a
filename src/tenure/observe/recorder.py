"""``History``, a listener that sends a record of each elector run to its sinks on background threads.

Records are lost if a sink raises an exception, or if it hangs until its queue is full. Both cases are counted and
logged.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Protocol, TypeVar, cast, runtime_checkable

from tenure.core import arguments
from tenure.observe.delivery import DeliveryQueue, queue_of
from tenure.observe.listeners import ElectionEvent, ElectionListener
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.masking import error_text

logger = logs.Logger(__name__)

Self = TypeVar("Self", bound="History")
Status = Literal["acquired", "completed", "failed", "lost", "cancelled", "skipped", "unled"]

MESSAGE_MAX: Final = 500
CLOSE_LIMIT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class RunRecord:
    """A record of one elector run.

    A sink receives it when the lease is acquired, and again with the same ``run_id`` when the run ends. Times are Unix
    timestamps from the clock of the process that executed the run. They are only informational, so use the fencing
    token to determine the order of runs.

    Attributes:
        run_id: 32 hexadecimal digits, unique for each run.
        name: the full lease name, as stored in the backend.
        status: ``"acquired"`` while the run is in progress or if its process died, and then ``"completed"``,
            ``"failed"``, ``"lost"`` or ``"cancelled"``. ``"skipped"`` means that the lease was not acquired; if that
            was due to an outage, ``error_type`` is set. ``"unled"`` means that the action ran without a lease.
        began_at: when the lease was acquired, or when acquiring it failed.
        ended_at: when the run ended, or None while it is in progress.
        node_id, slot, token: the lease's holder, slot and fencing token, or None if there was no lease.
        error_type: the type of the exception raised by the action.
        message: the exception's message, truncated to 500 characters. If the lease was lost without an exception, this
            holds diagnostics about the loss.
        reason: the ``LossReason`` if the lease was lost, and None otherwise.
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
    """A destination for run records. Each sink is called on its own thread, and its errors are logged and counted."""

    def write(self, records: Sequence[RunRecord]) -> None:
        """Store a batch of records, given oldest first. A record replaces any earlier one with the same ``run_id``."""

    def close(self) -> None:
        """Close the sink. ``write`` is not called after this."""


class History(ElectionListener):
    """A listener that records every run of an elector. Close it when you are done, or use it as a context manager.

    In each process, every sink gets a daemon thread and a queue of up to 10,000 records.

    Args:
        sinks: one or more sinks that receive the records.
        skipped: also record runs that were skipped because the lease was not acquired.

    Attributes:
        dropped: the number of records lost because a queue was full or the history was closed.
        failed: the number of records lost because a sink raised an exception.

    Raises:
        UsageError: no sink was passed, or an argument is not a ``HistorySink``.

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
                "History needs one or more sinks, which are objects with write() and close() methods",
                "pass an instance such as MemorySink() or SQLiteSink(path)",
            )
        arguments.flag(skipped, "skipped")
        self._records_skipped = skipped
        self._dropped = 0
        self._closed = False
        self._sinks = [_Sink(sink) for sink in sinks]
        self._queues = [queue_of(sink, DeliveryQueue("history", sink.deliver, sink.on_close)) for sink in self._sinks]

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
        # If the action never started, the lease was either lost first or the run was cancelled.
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
        """Wait until all records so far have been written to the sinks.

        Args:
            limit: the maximum time to wait for each sink in seconds, from 0 to 1 day.

        Returns:
            True if all sinks finished in time.
        """
        limit_s = arguments.limit_s(limit, "limit")
        flushed = [mark.wait(limit_s) for mark in [feed.mark() for feed in self._queues]]
        return all(flushed)

    def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> bool:
        """Write the queued records and close the sinks. Calling this more than once is safe.

        Args:
            limit: the maximum time to wait for each sink in seconds, from 0 to 1 day.

        Returns:
            True if all sinks finished in time.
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
    """Wraps a sink on its delivery thread, and logs and counts its errors."""

    def __init__(self, sink: HistorySink) -> None:
        self.failed = 0
        self._sink = sink

    def deliver(self, batch: list[RunRecord]) -> None:
        self._call(len(batch), self._sink.write, batch)

    def on_close(self) -> None:
        self._call(0, self._sink.close)

    def _call(self, count: int, call: Any, *args: Any) -> None:
        try:
            call(*args)
        except BaseException:
            # Catch SystemExit too, because it would end the delivery thread and all later records would be lost.
            self.failed += count
            logger.exception("history.failed sink=%s records=%d", type(self._sink).__name__, count)


def _record(event: ElectionEvent, status: Status) -> RunRecord:
    record = RunRecord(event.run_id, event.name, status, event.began_at, None, event.node_id, event.slot, event.token)
    if event.error is None:
        return replace(record, message=event.detail or None)
    return replace(record, error_type=type(event.error).__qualname__, message=_message_of(event.error))


def _message_of(error: BaseException) -> str:
    try:
        return error_text(str(error), MESSAGE_MAX)
    except Exception as str_error:
        return f"str() of the exception raised {type(str_error).__qualname__}"
