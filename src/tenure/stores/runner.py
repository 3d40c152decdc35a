"""The event loop that connects one process to a store.

The lease and record logic runs on the I/O thread, while the adapter's blocking calls run in a small thread pool.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import threading
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from tenure.core.promises import Promises
from tenure.runtime import logs
from tenure.runtime.call_loop import CallLoop
from tenure.runtime.env import Timers
from tenure.runtime.errors import (
    AuthenticationError,
    CoordinationError,
    Indeterminate,
    ProtocolError,
    Unavailable,
    UsageError,
)
from tenure.runtime.thread_pool import ThreadPool
from tenure.runtime.threads import DaemonThread
from tenure.stores.connections import connecting
from tenure.stores.invalidator import ScanInvalidator
from tenure.stores.lookup import Target
from tenure.stores.rules.documents import WAKE_ALL, refused
from tenure.stores.rules.requests import (
    CountQueues,
    DescribeEpoch,
    EndTransactions,
    ListIndex,
    OutboxCall,
    Scan,
    StoreRequest,
    Take,
)
from tenure.stores.sender import PendingRequest, Sender
from tenure.stores.store import RECORDS, WAITING_LIST, Read, Store, Swap

logger = logs.Logger(__name__)

RETRY_MAX_S: Final = 1.0
CLOSE_S: Final = 0.05
TICK_INTERVAL_S: Final = 0.02
# A call that fails this close to its deadline does not count as a store failure, because it may simply have had too
# little time. The exception is a call that was in flight for longer than ``HUNG_S``.
DEADLINE_MARGIN_S: Final = 0.005
HUNG_S: Final = 1.0
# Listening for notifications needs a third connection, in addition to those for ordinary calls and renewals. If
# ``max_connections`` is lower than this, waiters poll instead.
CONNECTIONS_TO_LISTEN: Final = 3
TIMED_OUT: Final = "timed out waiting for a response"
# A record's notification is its message, or ``@LIST@MESSAGE`` if it also wakes the clients of a waiting list.
_LIST_MARK: Final = "@"

Subscribers = dict[object, Callable[[str], object]]


class _Rejected(Unavailable):
    """The store is rejecting this process. This is logged like an outage, but other processes may still have access."""

    answered = True


class RunningTask(Protocol):
    background: bool

    def close(self) -> None: ...
    def on_stopped(self) -> None: ...


class StoreLoop(CallLoop):
    """Owns one process's running tasks and its connections to the store.

    Args:
        accepted: whether the store has accepted these credentials before. If so, authentication and permission errors
            are treated as temporary.

    Attributes:
        has_index: whether the store finds due runs without scanning all job records.
        promises: the guarantees that the store last reported, or None until it is open.
        wait_queues: the ``WaitQueue`` for each key that tasks are waiting for.
        waiting: the callbacks that wake waiters on a notification, by key and waiter id.
        listening: whether this process is currently receiving notifications from the store.
        subscribers: the ``on_message`` callbacks of ``Backend.subscribe``.
        wake_subscribers: its ``on_wake`` callbacks.
        changed: a callback that makes the holders of a key check their leases. An empty key means all holders.
        active: a callback that runs after every response from the store.
    """

    def __init__(self, env: Timers, target: Target, accepted: bool = False) -> None:
        super().__init__(env)
        self.target = target
        self.store = target.store()
        self.has_index = type(self.store).indexed is not Store.indexed
        self._invalidator = ScanInvalidator(self.store)
        self.store._has_invalidator = not self.has_index
        self.sender = Sender(self, self.dispatch, self._trim, self.store.batches)
        self.promises: Promises | None = None
        self.tasks: dict[RunningTask, None] = {}
        self.wait_queues: dict[str, Any] = {}
        self.waiting: dict[str, dict[str, Callable[[], object]]] = {}
        self.listening = False
        self.subscribers: Subscribers = {}
        self.wake_subscribers: Subscribers = {}
        self.changed: Callable[[str], object] = lambda key: None
        self.active: Callable[[], object] = lambda: None
        self._answered_at = self._failed_at = float("-inf")
        self._accepted = accepted
        self._threads = ThreadPool("tenure-store", target.max_connections, user_code=False)
        self._closed = threading.Event()
        self._listener: DaemonThread | None = None
        self._error = ""
        self._failures = 0
        self._has_logged_outage = False
        self._log_throttle = logs.LogThrottle(env.clock)
        self._catch_up_scheduled = False

    @property
    def live(self) -> int:
        return sum(not task.background for task in self.tasks)

    def new_id(self) -> str:
        return f"{self.random.getrandbits(64):016x}"

    def error(self) -> str:
        return self._error

    def schedule_catch_up(self) -> None:
        """Schedule the creation of timers for newly acquired leases. Call this on the I/O thread.

        This is delayed briefly because most leases are released before they need a timer.
        """
        if not self._catch_up_scheduled:
            self._catch_up_scheduled = True
            self.call_later(TICK_INTERVAL_S, self._run_catch_up)

    def _run_catch_up(self) -> None:
        self._catch_up_scheduled = False
        self.catch_up()

    def serving_since(self, moment: float) -> bool:
        """Return whether the store has responded since ``moment``, with no failed calls in that time."""
        return self._failed_at < moment <= self._answered_at

    def stop(self) -> None:
        super().stop()
        for task in list(self.tasks):
            task.on_stopped()
            task.close()
        self._closed.set()
        self.store.close()
        self._threads.close(CLOSE_S)

    def update_promises(self, promises: Promises) -> None:
        """Apply the guarantees that the store reported from ``open`` or ``refresh``."""
        limit = self.target.max_connections
        if promises.wakes == "push" and limit < CONNECTIONS_TO_LISTEN:
            promises = dataclasses.replace(promises, wakes="poll")
        if promises.wakes == "push" or self._listener is not None:
            # One connection is kept for notifications.
            limit -= 1
        self.sender.limit = limit
        self.promises = promises

    def listen(self) -> None:
        """Start listening for notifications if the store supports them. This uses an additional connection."""
        if self._listener is None and self.promises is not None and self.promises.wakes == "push" and not self.closing:
            self._listener = DaemonThread("tenure-store-listener", self._listen)
            self._listener.start()

    def receives_remote_messages(self) -> bool:
        """See ``Backend.is_woken_remotely``."""
        return self.listening and self.store.delivers_wake

    def payload(self, message: str, waiting_list: str) -> str:
        """Return the ``Document.wake`` of a record write. Without waiting lists in the store, it wakes all clients."""
        if self.store.keeps_waiting_lists or not self.store.delivers_wake:
            waiting_list = ""
        marked = waiting_list or message.startswith(_LIST_MARK)
        return f"{_LIST_MARK}{waiting_list}{_LIST_MARK}{message}" if marked else message

    def announce(self, message: str, waiting_list: str) -> None:
        """Tell the subscribers in this process about a write's message and waiting list, unless they are empty."""
        if message:
            self._publish(self.subscribers, message)
        if waiting_list:
            self._publish(self.wake_subscribers, waiting_list)

    def _publish(self, subscribers: Subscribers, text: str) -> None:
        for subscription in subscribers:
            self.post(self._deliver, subscribers, subscription, text)

    def _deliver(self, subscribers: Subscribers, subscription: object, text: str) -> None:
        if subscription in subscribers and not self.stopped:
            subscribers[subscription](text)

    def dispatch(self, batch: list[PendingRequest]) -> None:
        """Send a batch to the store on a pool thread. The simulation overrides this method."""
        try:
            self._threads.submit(lambda: self.post(self.finished, batch, self._answers(batch)))
        except RuntimeError as error:
            self.post(self.finished, batch, [Unavailable(str(error))] * len(batch))

    def finished(self, batch: list[PendingRequest], answers: list[Any]) -> None:
        wakes = []
        outage: CoordinationError | None = None
        for pending, answer in zip(batch, answers, strict=True):
            request = pending.request
            if isinstance(answer, CoordinationError):
                if isinstance(answer, _Rejected) or not answer.answered:
                    outage = answer
                if isinstance(request, EndTransactions) and answer.answered:
                    logger.warning("store.transaction_not_ended key=%s error=%s", request.key, answer)
            elif isinstance(request, Swap) and answer[0] and request.new and request.new.wake and not self.listening:
                wakes.append((request.key, request.new.wake))
        now = self.clock()
        if outage is None:
            self._answered_at = now
        elif now < max(pending.until for pending in batch) - DEADLINE_MARGIN_S or now - batch[0].sent_at > HUNG_S:
            self._failed_at = now
        self._report(outage)
        self.sender.finished(batch, answers)
        for key, waiter in wakes:
            self._woken(key, waiter)
        if outage is None:
            if self.subscribers or self.wake_subscribers:
                self.listen()
            self.active()

    def _report(self, outage: CoordinationError | None) -> None:
        if outage is None:
            if self._has_logged_outage:
                logger.info("store.reachable store=%s", self.target.shown)
            self._has_logged_outage = False
            self._error = ""
            self._failures = 0
            return
        if not self._error or outage.detail != TIMED_OUT:
            self._error = outage.detail
        self._failures += 1
        # A single failure is normal when an idle connection has been dropped, so only the second one is logged.
        if self._failures < 2 or self._has_logged_outage or self.stopped:
            return
        # A store that is full or read-only seems to recover with every read.
        if self._log_throttle.should_log((outage.detail,)):
            self._has_logged_outage = True
            logger.warning("store.unreachable store=%s error=%s", self.target.shown, outage.detail)

    def _trim(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._threads.submit(self.store.trim)

    def _woken(self, key: str, waiter: str) -> None:
        if self.stopped or key.startswith(RECORDS):
            return
        wake_all = waiter in ("", WAKE_ALL)
        for waiting in [self.waiting.get(key, {})] if key else list(self.waiting.values()):
            for wake in [wake for each, wake in waiting.items() if wake_all or each == waiter]:
                wake()
        if wake_all:
            self.changed(key)

    def on_notification(self, key: str, waiter: str) -> None:
        self.listening = True
        if not key:
            self._notifications_missed()
        elif key == WAITING_LIST:
            self.announce("", waiter)
        elif not key.startswith(RECORDS):
            self._woken(key, waiter)
        elif waiter.startswith(_LIST_MARK):
            waiting_list, _, message = waiter[1:].partition(_LIST_MARK)
            self.announce(message, waiting_list)
        else:
            self._publish(self.subscribers, waiter)

    def _on_listener_lost(self) -> None:
        if self.listening:
            self.listening = False
            self._notifications_missed()

    def _notifications_missed(self) -> None:
        self._publish(self.subscribers, "")
        self._publish(self.wake_subscribers, "")
        self._woken("", "")

    # The following methods run outside the I/O thread.

    def _left_s(self, until: float) -> float:
        left_s = until - self.clock()
        if left_s <= 0 or self._closed.is_set():
            raise Unavailable(TIMED_OUT)
        return left_s

    def _answers(self, batch: list[PendingRequest]) -> list[Any]:
        until = max([pending.until for pending in batch])
        requests = [pending.request for pending in batch]
        answers: list[Any]
        try:
            if self.promises is None:
                # ``Sender`` allows only one call at a time until ``open`` has succeeded, so no lock is needed.
                with connecting():
                    promises = self.store.open(self._left_s(until))
                self.update_promises(promises)
            left_s = self._left_s(until)
            with contextlib.nullcontext() if self.has_index else self._invalidator.sending(requests, left_s):
                if self.store.batches and isinstance(requests[0], (Read, Swap)):
                    answers = self.store.many(cast("list[Read | Swap]", requests), left_s)
                else:
                    answers = [self._execute(requests[0], left_s)]
            self._accepted = True
        except Exception as error:
            explained = self._translate_error(error)
            if explained.answered and not isinstance(requests[0], EndTransactions):
                explained = _Rejected(explained.detail, explained.hint)
            return [copy.copy(explained) for _ in batch]
        return [self._translate_error(each) if isinstance(each, Exception) else each for each in answers]

    def _execute(self, request: StoreRequest, timeout_s: float) -> object:
        if isinstance(request, Read):
            return self.store.read(*request, timeout_s)
        if isinstance(request, Swap):
            return self.store.swap(*request, timeout_s)
        if isinstance(request, Scan):
            return self.store.scan(*request, timeout_s)
        if isinstance(request, Take):
            return self.store.take(*request, timeout_s)
        if isinstance(request, ListIndex):
            return self.store._indexed_up_to(*request, timeout_s)
        if isinstance(request, CountQueues):
            return self.store.queue_sizes(*request, timeout_s)
        if isinstance(request, EndTransactions):
            self.store.end_transactions(*request, timeout_s)
            return None
        if isinstance(request, DescribeEpoch):
            return self.store.describe_epoch(timeout_s)
        if isinstance(request, OutboxCall):
            return request.call(timeout_s)
        return self.store.refresh(timeout_s)

    def _translate_error(self, error: Exception) -> CoordinationError:
        """Convert an adapter's exception to a tenure error.

        The original traceback and cause are dropped because they may contain the password.
        """
        setup = self.store.setup()

        def redact(text: str) -> str:
            # Leave the setup commands intact, because redacting a password such as "tenure" would garble them.
            return setup.join(map(self.target.redact, text.split(setup) if setup else [text]))

        if isinstance(error, (UsageError, AuthenticationError)) and self._accepted:
            return _Rejected(redact(error.detail), redact(error.hint))
        if isinstance(error, (UsageError, AuthenticationError, ProtocolError)):
            return type(error)(f"{self.target.shown}: {redact(error.detail)}", redact(error.hint))
        if isinstance(error, Unavailable) and error.answered:
            return refused(" ".join(redact(error.detail).split()), redact(error.hint))
        text = " ".join(redact(str(error) or type(error).__name__).split())
        return Unavailable(text) if isinstance(error, Unavailable) else Indeterminate(text)

    def _listen(self) -> None:
        def woken(key: str, waiter: str) -> None:
            self.post(self.on_notification, key, waiter)

        while not self._closed.is_set():
            try:
                self.store.listen(woken)
            except Exception as error:
                logger.debug(
                    "store.not_listening store=%s error=%s", self.target.shown, self._translate_error(error).detail
                )
            self.post(self._on_listener_lost)
            self._closed.wait(RETRY_MAX_S)
