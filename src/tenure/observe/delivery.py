"""Delivers events to listeners and history sinks on background threads, so that a slow one cannot delay a run.

``put`` never blocks. When a queue is full, new entries are dropped and counted.
"""

from __future__ import annotations

import atexit
import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from tenure.runtime import logs
from tenure.runtime.env import boot_clock
from tenure.runtime.forks import PerProcess
from tenure.runtime.io_thread import threads_stopped
from tenure.runtime.threads import DaemonThread, SimpleQueue, call_user_code

logger = logs.Logger(__name__)

T = TypeVar("T")

QUEUED_MAX: Final = 10_000
BATCH_MAX: Final = 256
# How long to wait for queued entries to be delivered when the interpreter exits.
EXIT_S: Final = 1.5


class _Stop:
    """A sentinel that tells the delivery thread to exit."""


class DeliveryQueue(Generic[T]):
    """A bounded queue with a background thread that delivers its entries.

    Each process starts its own thread when it adds its first entry. The thread exits when the queue is closed or
    garbage collected. Pending entries hold a reference to the queue, so it is only collected once it is empty.

    Args:
        log_prefix: the prefix for the queue's log events.
        deliver: called with each batch of entries, oldest first. It must not raise.
        on_close: called once after the last entry. It must not raise.

    Attributes:
        dropped: the number of entries lost because the queue was full or its thread could not be started.
    """

    def __init__(
        self, log_prefix: str, deliver: Callable[[list[T]], object], on_close: Callable[[], object] = lambda: None
    ) -> None:
        self.dropped = 0
        self._log_prefix = log_prefix
        self._feeds = PerProcess(functools.partial(_Feed, log_prefix, deliver, on_close))

    def put(self, entry: T) -> None:
        try:
            entries = self._feeds.get().entries
        except RuntimeError:
            self.dropped += 1
            return
        if entries.qsize() >= QUEUED_MAX:
            if self.dropped == 0:
                logger.warning(
                    "%s.full queued=%d hint=the consumer is too slow, so new entries are dropped",
                    self._log_prefix,
                    QUEUED_MAX,
                )
            self.dropped += 1
            return
        entries.put((self, entry))

    def mark(self) -> threading.Event:
        """Return an event that is set once all entries added so far are delivered.

        The event is never set if the delivery thread has died.
        """
        reached = threading.Event()
        feed = self._feeds.peek()
        if feed is None or feed.done.is_set():
            reached.set()
        else:
            feed.entries.put(reached)
        return reached

    def close(self, limit_s: float) -> bool:
        """Deliver the pending entries and stop the thread. Return whether that finished within ``limit_s``."""
        if threads_stopped():
            return False
        feed = self._feeds.get()
        feed.entries.put(_Stop())
        feed.thread.join(limit_s)
        return feed.done.is_set() and not feed.thread.is_alive()


class _Feed:
    """The per-process part of a ``DeliveryQueue``: its pending entries and its thread."""

    def __init__(self, log_prefix: str, deliver: Callable[[list[Any]], object], on_close: Callable[[], object]) -> None:
        self.entries: SimpleQueue[tuple[object, Any] | threading.Event | _Stop] = SimpleQueue()
        self.done = threading.Event()
        self.thread = DaemonThread(f"tenure-{log_prefix}", _serve, self.entries, deliver, on_close, self.done)
        self.thread.start()
        weakref.finalize(self, self.entries.put, _Stop()).atexit = False


def _serve(
    queue_: SimpleQueue[Any],
    deliver: Callable[[list[Any]], object],
    on_close: Callable[[], object],
    done: threading.Event,
) -> None:
    # This is a function rather than a method so that the thread does not keep its ``DeliveryQueue`` alive.
    entry = queue_.get()
    while not isinstance(entry, _Stop):
        if isinstance(entry, threading.Event):
            entry.set()
            entry = queue_.get()
            continue
        batch = [entry]
        entry = None
        while len(batch) < BATCH_MAX and not queue_.empty():
            entry = queue_.get()
            if isinstance(entry, (threading.Event, _Stop)):
                break
            batch.append(entry)
            entry = None
        call_user_code(deliver, [item for _, item in batch])
        # Drop the references to the delivered entries before blocking, so that they can be garbage collected.
        del batch
        if entry is None:
            entry = queue_.get()
    call_user_code(on_close)
    done.set()


# Each listener and history sink has one queue, shared by all electors, so that it is never called concurrently.
_shared: weakref.WeakValueDictionary[int, DeliveryQueue[Any]] = weakref.WeakValueDictionary()
_shared_lock: Final = PerProcess(threading.Lock)


def queue_of(consumer: object, default: DeliveryQueue[Any] | None = None) -> DeliveryQueue[Any]:
    """Return the queue for a listener or sink, and register it for ``flush_all``.

    If there is none yet, use ``default``, or else create a queue of callables, which must not raise.
    """
    with _shared_lock.get():
        # The queue holds a reference to ``consumer``, so its ``id`` cannot be reused while the entry exists.
        return _shared.setdefault(
            id(consumer), default or DeliveryQueue("listener", functools.partial(_call_all, consumer))
        )


def _call_all(consumer: object, calls: list[Callable[[], object]]) -> None:
    for call in calls:
        call()


def flush_all(limit_s: float) -> bool:
    """Wait until all pending events in this process are delivered. Return False if ``limit_s`` passes first."""
    marks = [feed.mark() for ref in _shared.valuerefs() if (feed := ref()) is not None]
    until = boot_clock() + limit_s
    return all(mark.wait(max(0.0, until - boot_clock())) for mark in marks)


atexit.register(flush_all, EXIT_S)
