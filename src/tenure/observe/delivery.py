"""Queues to sinks and listeners, each with a thread of its own, so that none of them can hold up a run.

``put`` never waits. A full queue drops new entries and counts them.
"""

from __future__ import annotations

import atexit
import functools
import logging
import queue
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from tenure.core.runtime.env import boot_clock
from tenure.core.runtime.forks import PerProcess

log = logging.getLogger(__name__)

T = TypeVar("T")

QUEUED_MAX: Final = 10_000
BATCH_MAX: Final = 256
# How long the exit of the interpreter waits for queued entries.
EXIT_S: Final = 1.5


class _Stop:
    """The last entry of a queue."""


class DeliveryQueue(Generic[T]):
    """A queue and the thread that empties it.

    Each process starts its own thread, with its first entry. The thread ends when the queue is closed, or when nobody refers to the queue
    and it is empty. Queued entries keep the queue alive.

    Args:
        shown: the first word of its log lines.
        take: gets some entries, oldest first. It must not raise.
        end: called once after the last entry. It must not raise.

    Attributes:
        dropped: how many entries were lost, because the queue was full or the system refused a thread.
    """

    def __init__(self, shown: str, take: Callable[[list[T]], object], end: Callable[[], object] = lambda: None) -> None:
        self.dropped = 0
        self._shown = shown
        self._feeds = PerProcess(functools.partial(_Feed, shown, take, end))

    def put(self, entry: T) -> None:
        try:
            entries = self._feeds.get().entries
        except RuntimeError:
            self.dropped += 1
            return
        if entries.qsize() >= QUEUED_MAX:
            if self.dropped == 0:
                log.warning(
                    "%s.full queued=%d hint=it is too slow, and new entries are dropped", self._shown, QUEUED_MAX
                )
            self.dropped += 1
            return
        entries.put((self, entry))

    def mark(self) -> threading.Event:
        """Return an event that is set when all entries so far are taken. It is never set if the thread has died of one of them."""
        reached, feed = threading.Event(), self._feeds.peek()
        if feed is None or feed.done.is_set():
            reached.set()
        else:
            feed.entries.put(reached)
        return reached

    def close(self, limit_s: float) -> bool:
        """Take the queued entries, then end. Returns whether that was done in time."""
        feed = self._feeds.get()
        feed.entries.put(_Stop())
        feed.thread.join(limit_s)
        return feed.done.is_set() and not feed.thread.is_alive()


class _Feed:
    """The entries and the thread of a ``DeliveryQueue`` in one process."""

    def __init__(self, shown: str, take: Callable[[list[Any]], object], end: Callable[[], object]) -> None:
        self.entries: queue.SimpleQueue[tuple[object, Any] | threading.Event | _Stop] = queue.SimpleQueue()
        self.done = threading.Event()
        self.thread = threading.Thread(
            target=_serve, args=(self.entries, take, end, self.done), name=f"tenure-{shown}", daemon=True
        )
        self.thread.start()
        weakref.finalize(self, self.entries.put, _Stop()).atexit = False


def _serve(
    queue_: queue.SimpleQueue[Any],
    take: Callable[[list[Any]], object],
    end: Callable[[], object],
    done: threading.Event,
) -> None:
    # No method: the thread must not keep its queue alive.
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
        take([what for _, what in batch])
        # Keep no entry alive while this thread waits.
        del batch
        if entry is None:
            entry = queue_.get()
    end()
    done.set()


# One queue for each listener and each sink of a history, whichever electors have it, so that it is never called twice at once.
_shared: weakref.WeakValueDictionary[int, DeliveryQueue[Any]] = weakref.WeakValueDictionary()
_guards: Final = PerProcess(threading.Lock)


def queue_of(taker: object, made: DeliveryQueue[Any] | None = None) -> DeliveryQueue[Any]:
    """Return the queue of ``taker``, which ``flush_all`` waits for: ``made``, or else a queue of calls. These must not raise."""
    with _guards.get():
        # The queue refers to ``taker``, so no other object gets its ``id``.
        return _shared.setdefault(id(taker), made or DeliveryQueue("listener", functools.partial(_call_all, taker)))


def _call_all(taker: object, calls: list[Callable[[], object]]) -> None:
    for call in calls:
        call()


def flush_all(limit_s: float) -> bool:
    """Wait until all listeners and sinks of this process have heard everything so far. Returns whether they have, in time."""
    marks = [feed.mark() for ref in _shared.valuerefs() if (feed := ref()) is not None]
    until = boot_clock() + limit_s
    return all(mark.wait(max(0.0, until - boot_clock())) for mark in marks)


atexit.register(flush_all, EXIT_S)
