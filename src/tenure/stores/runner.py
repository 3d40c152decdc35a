"""One process's connection to a store. Rules run on the I/O thread, and the store's blocking calls on a few threads of their own."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import logging
import threading
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from tenure.core.errors import (
    AuthenticationError,
    CoordinationError,
    Indeterminate,
    ProtocolError,
    Unavailable,
    UsageError,
)
from tenure.core.promises import Promises
from tenure.core.runtime.call_loop import CallLoop
from tenure.core.runtime.env import Timers
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.stores.lookup import Target
from tenure.stores.rules.documents import EVERYBODY, refused
from tenure.stores.rules.names import RECORDS
from tenure.stores.rules.requests import AskOutbox, DescribeEpoch, EndTransactions, Scan, StoreRequest
from tenure.stores.sender import PendingRequest, Sender
from tenure.stores.store import Read, Swap

logger = logging.getLogger(__name__)

RETRY_MAX_S: Final = 1.0
CLOSE_S: Final = 0.05
BEAT_S: Final = 0.02
# A call that fails this close to its caller's deadline says nothing about the store, unless it had been in flight for long.
CUT_SHORT_S: Final = 0.005
HUNG_S: Final = 1.0
# One for ordinary calls, one for renewals, and one to listen on. With fewer, waiters poll.
CONNECTIONS_TO_LISTEN: Final = 3
NO_ANSWER: Final = "no answer in time"


class _TurnedAway(Unavailable):
    """The store refuses this process for now. That is logged like an outage, but others may well reach the store meanwhile."""

    answered = True


class RunningTask(Protocol):
    background: bool

    def close(self) -> None: ...
    def on_stopped(self) -> None: ...


class StoreLoop(CallLoop):
    """The tasks of one process, and its connections to the store.

    Args:
        accepted: the store has accepted this URL before, so if it refuses the account now, that may well be temporary.

    Attributes:
        promises: what the store last said about itself. None until it is open.
        lines: by key, the ``Line`` of the tasks that wait for it.
        waiting: by key and waiter, what to call when a write wakes that waiter.
        listening: whether the store notifies this process at the moment.
        subscribers: see ``Backend.subscribe``.
        changed: called with a key whose holders should check their leases, or with an empty key for all.
        active: called whenever the store has answered.
    """

    def __init__(self, env: Timers, target: Target, accepted: bool = False) -> None:
        super().__init__(env)
        self.target = target
        self.store = target.store()
        self.sender = Sender(self, self.carry, self._trim, self.store.batches)
        self.promises: Promises | None = None
        self.tasks: dict[RunningTask, None] = {}
        self.lines: dict[str, Any] = {}
        self.waiting: dict[str, dict[str, Callable[[], object]]] = {}
        self.listening = False
        self.subscribers: dict[object, Callable[[str], object]] = {}
        self.changed: Callable[[str], object] = lambda key: None
        self.active: Callable[[], object] = lambda: None
        self._answered_at = self._failed_at = float("-inf")
        self._accepted = accepted
        self._threads = ThreadPool("tenure-store", target.max_connections)
        self._closed = threading.Event()
        self._listener: threading.Thread | None = None
        self._error = ""
        self._failures = 0
        self._beat_due = False

    @property
    def live(self) -> int:
        return sum(not task.background for task in self.tasks)

    def new_id(self) -> str:
        return f"{self.random.getrandbits(64):016x}"

    def error(self) -> str:
        return self._error

    def ensure_beat(self) -> None:
        """Wait a moment before new leases get their timers, because most are released before then. Call this on the I/O thread."""
        if not self._beat_due:
            self._beat_due = True
            self.call_later(BEAT_S, self._beat)

    def _beat(self) -> None:
        self._beat_due = False
        self.catch_up()

    def serving_since(self, moment: float) -> bool:
        """Whether the store has answered since then, and no call has failed."""
        return self._failed_at < moment <= self._answered_at

    def stop(self) -> None:
        super().stop()
        for task in list(self.tasks):
            task.on_stopped()
            task.close()
        self._closed.set()
        self.store.close()
        self._threads.close(CLOSE_S)

    def promised(self, promises: Promises) -> None:
        """Take note of what the store says about itself, when it opens and whenever that is refreshed."""
        limit = self.target.max_connections
        if promises.wakes == "push" and limit < CONNECTIONS_TO_LISTEN:
            promises = dataclasses.replace(promises, wakes="poll")
        self.sender.limit = limit - (promises.wakes == "push" or self._listener is not None)
        self.promises = promises

    def listen(self) -> None:
        """Let the store notify this process from now on, if it can. That takes one more connection."""
        if self._listener is None and self.promises is not None and self.promises.wakes == "push" and not self.closing:
            self._listener = threading.Thread(target=self._listen, name="tenure-store-listener", daemon=True)
            self._listener.start()

    def hears_others(self) -> bool:
        """See ``Backend.hears_others``."""
        return self.listening and self.store.delivers_wake

    def publish(self, message: str) -> None:
        """Pass a message to the subscribers in this process."""
        for subscription in self.subscribers:
            self.post(self._deliver, subscription, message)

    def _deliver(self, subscription: object, message: str) -> None:
        if subscription in self.subscribers and not self.stopped:
            self.subscribers[subscription](message)

    def carry(self, jobs: list[PendingRequest]) -> None:
        """Make one call to the store. The simulation replaces this."""
        try:
            self._threads.submit(lambda: self.post(self.finished, jobs, self._answers(jobs)))
        except RuntimeError as error:
            self.post(self.finished, jobs, [Unavailable(str(error))] * len(jobs))

    def finished(self, jobs: list[PendingRequest], answers: list[Any]) -> None:
        wakes = []
        outage: CoordinationError | None = None
        for job, answer in zip(jobs, answers, strict=True):
            request = job.request
            if isinstance(answer, CoordinationError):
                if isinstance(answer, _TurnedAway) or not answer.answered:
                    outage = answer
                if isinstance(request, EndTransactions) and answer.answered:
                    logger.warning("store.transaction_not_ended key=%s error=%s", request.key, answer)
            elif isinstance(request, Swap) and answer[0] and request.new and request.new.wake and not self.listening:
                wakes.append((request.key, request.new.wake))
        now = self.clock()
        if outage is None:
            self._answered_at = now
        elif now < max(job.until for job in jobs) - CUT_SHORT_S or now - jobs[0].sent_at > HUNG_S:
            self._failed_at = now
        self._report(outage)
        self.sender.finished(jobs, answers)
        for key, waiter in wakes:
            self._woken(key, waiter)
        if outage is None:
            if self.subscribers:
                self.listen()
            self.active()

    def _report(self, outage: CoordinationError | None) -> None:
        if outage is None:
            if self._failures > 1:
                logger.info("store.reachable store=%s", self.target.shown)
            self._error, self._failures = "", 0
            return
        if not self._error or outage.detail != NO_ANSWER:
            self._error = outage.detail
        self._failures += 1
        # One failure is usual for a connection that was idle.
        if self._failures == 2 and not self.stopped:
            logger.warning("store.unreachable store=%s error=%s", self.target.shown, outage.detail)

    def _trim(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._threads.submit(self.store.trim)

    def _woken(self, key: str, waiter: str) -> None:
        if self.stopped or key.startswith(RECORDS):
            return
        everybody = waiter in ("", EVERYBODY)
        for waiting in [self.waiting.get(key, {})] if key else list(self.waiting.values()):
            for wake in [wake for each, wake in waiting.items() if everybody or each == waiter]:
                wake()
        if everybody:
            self.changed(key)

    def heard(self, key: str, waiter: str) -> None:
        self.listening = True
        if not key or key.startswith(RECORDS):
            self.publish(waiter)
        self._woken(key, waiter)

    def _deaf(self) -> None:
        if self.listening:
            self.listening = False
            self.publish("")
            self._woken("", "")

    # On other threads.

    def _left_s(self, until: float) -> float:
        left_s = until - self.clock()
        if left_s <= 0 or self._closed.is_set():
            raise Unavailable(NO_ANSWER)
        return left_s

    def _answers(self, jobs: list[PendingRequest]) -> list[Any]:
        until, requests = max([job.until for job in jobs]), [job.request for job in jobs]
        answers: list[Any]
        try:
            if self.promises is None:
                # The sender allows one call at a time until this has succeeded.
                self.promised(self.store.open(self._left_s(until)))
            if self.store.batches and isinstance(requests[0], (Read, Swap)):
                answers = self.store.many(cast("list[Read | Swap]", requests), self._left_s(until))
            else:
                answers = [self._ask(requests[0], self._left_s(until))]
            self._accepted = True
        except Exception as error:
            explained = self._explained(error)
            if explained.answered and not isinstance(requests[0], EndTransactions):
                explained = _TurnedAway(explained.detail, explained.hint)
            return [copy.copy(explained) for _ in jobs]
        return [self._explained(each) if isinstance(each, Exception) else each for each in answers]

    def _ask(self, request: StoreRequest, timeout_s: float) -> object:
        if isinstance(request, Read):
            return self.store.read(*request, timeout_s)
        if isinstance(request, Swap):
            return self.store.swap(*request, timeout_s)
        if isinstance(request, Scan):
            return self.store.scan(*request, timeout_s)
        if isinstance(request, EndTransactions):
            self.store.end_transactions(*request, timeout_s)
            return None
        if isinstance(request, DescribeEpoch):
            return self.store.describe_epoch(timeout_s)
        if isinstance(request, AskOutbox):
            return request.call(timeout_s)
        return self.store.refresh(timeout_s)

    def _explained(self, error: Exception) -> CoordinationError:
        """A new error without the provider's traceback or cause, which may hold the password."""
        setup = self.store.setup()

        def redact(text: str) -> str:
            # A password such as "tenure" must not spoil the commands that an administrator is asked to run.
            return setup.join(map(self.target.redact, text.split(setup) if setup else [text]))

        if isinstance(error, (UsageError, AuthenticationError)) and self._accepted:
            return _TurnedAway(redact(error.detail), redact(error.hint))
        if isinstance(error, (UsageError, AuthenticationError, ProtocolError)):
            return type(error)(f"{self.target.shown}: {redact(error.detail)}", redact(error.hint))
        if isinstance(error, Unavailable) and error.answered:
            return refused(" ".join(redact(error.detail).split()), redact(error.hint))
        text = " ".join(redact(str(error) or type(error).__name__).split())
        return Unavailable(text) if isinstance(error, Unavailable) else Indeterminate(text)

    def _listen(self) -> None:
        def woken(key: str, waiter: str) -> None:
            self.post(self.heard, key, waiter)

        while not self._closed.is_set():
            try:
                self.store.listen(woken)
            except Exception as error:
                logger.debug("store.not_listening store=%s error=%s", self.target.shown, self._explained(error).detail)
            self.post(self._deaf)
            self._closed.wait(RETRY_MAX_S)
