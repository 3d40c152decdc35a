"""Runs the generator for a store operation: performs the requests that it yields, and restarts it if one fails."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

from tenure.runtime import logs
from tenure.runtime.backoff import doubled
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable, closing_error
from tenure.runtime.waiters import Awaited, TaskWaiter
from tenure.stores.rules.contention import PRIORITY
from tenure.stores.rules.requests import (
    Admit,
    DescribeEpoch,
    LockKey,
    QueuedEdit,
    Request,
    Rule,
    Sleep,
    StoreRequest,
    Together,
)
from tenure.stores.runner import RETRY_MAX_S, TIMED_OUT, StoreLoop
from tenure.stores.sender import PendingRequest
from tenure.stores.store import Read, Swap

logger = logs.Logger(__name__)

RETRY_MIN_S: Final = 0.02
# Extra time that lets the adapter's own timeout fire first, because its error message is more informative.
TIMEOUT_SLACK_S: Final = 0.05
STUCK_AFTER_S: Final = 1.0
# A timeout is not reported as an outage if the store has responded within this many seconds.
RECENT_RESPONSE_S: Final = 2.0

T = TypeVar("T")


class WaitQueue:
    """A queue of tasks that works like a semaphore: the first ``width`` tasks may proceed.

    Attributes:
        moved_at: when the queue last made progress, because its first task changed or received a response.
    """

    __slots__ = ("key", "moved_at", "tasks", "width")

    def __init__(self, key: str, width: int, now: float) -> None:
        self.key = key
        self.width = width
        self.moved_at = now
        self.tasks: deque[Task[Any]] = deque()

    def admits(self, task: Task[Any]) -> bool:
        return self.tasks[0] is task or task in itertools.islice(self.tasks, self.width)


def _keeps_lock(request: Request, key: str) -> bool:
    if isinstance(request, Together):
        return request.requests[0].key == key
    if isinstance(request, (Swap, Read, LockKey)):
        return request.key in (key, PRIORITY + key)
    return request.keeps_lock if isinstance(request, Sleep) else isinstance(request, DescribeEpoch)


class Task(Awaited, Generic[T]):
    """A ``Call`` that runs the generator (``rule``) of a store operation, retrying until it finishes or times out.

    Args:
        about: a description of the operation, for error messages.
        rule: a function that takes this task and returns a new generator.
        timeout_s: the timeout for the whole call, and for each request.
        waits: whether the call may block for a long time, in which case closing the coordinator cancels it.

    Attributes:
        until: the deadline of the call. The rule may extend it.
        outcome_unknown: whether a conditional write was sent but no response was received.
        wanted: a callback that returns whether a failed rule should still be retried.
        ended: a callback that receives the error, or None, when the task finishes. It runs before the result is
            delivered.
        undo: a callback that reverts a result which could not be delivered.
        timeout_result: the value to return if the call times out. If it is None, the call raises an error.
        background: if True, closing the coordinator does not wait for this task.
        urgent: if True, the task goes ahead of other queued tasks, and may use the reserved connection.
        retrying: whether the last swap was rejected, which moves the task's requests toward the front of the queue.
        stuck_after_s: how long the task waits behind another task before assuming that the other one is stuck.
        ends_quietly: if True, cancelling the call makes it return None.
        retry_max_s: the maximum backoff between retries.
    """

    # Without slots, CPython gives an object with about 30 attributes a larger and slower dictionary.
    __slots__ = (
        "_admissions", "_answers", "_began", "_description", "_given_up", "_key_lock", "_last_failure_was_a_write",
        "_listens", "_loop", "_make", "_over", "_pending", "_request", "_retry_s", "_rule", "_timer", "_value",
        "_waits", "_woken", "ended", "ends_quietly", "outcome_unknown", "retry_max_s", "retrying", "stuck_after_s",
        "timeout_result", "timeout_s", "undo", "until", "urgent", "wanted",
    )  # fmt: skip

    def __init__(
        self, loop: StoreLoop, about: str, rule: Callable[[Task[T]], Rule[T]], timeout_s: float, *, waits: bool = False
    ) -> None:
        self._loop = loop
        self._description = about
        self._make = rule
        self._waits = waits
        self._began = loop.clock()
        self.timeout_s = timeout_s
        self.until = self._began + timeout_s
        self.outcome_unknown = self.urgent = self.retrying = self.ends_quietly = False
        self.wanted: Callable[[], bool] | None = None
        self.ended: Callable[[BaseException | None], object] | None = None
        self.undo: Callable[[T], object] | None = None
        self.timeout_result: T | None = None
        self.stuck_after_s = STUCK_AFTER_S
        self.retry_max_s = RETRY_MAX_S
        self._rule: Rule[T] | None = None
        self._request: Request | None = None
        self._pending: Sequence[PendingRequest] = ()
        self._answers: dict[PendingRequest, Any] = {}
        self._timer: Timer | None = None
        self._retry_s = RETRY_MIN_S
        self._last_failure_was_a_write = False
        self._key_lock: WaitQueue | None = None
        self._admissions: tuple[WaitQueue, ...] = ()
        self._listens: tuple[str, str] | None = None
        self._woken = self._over = self._given_up = False
        self._value: T | None = None

    # The ``Call`` interface.

    def begin(self) -> None:
        loop = self._loop
        if loop.stopped or (self._waits and loop.closing):
            self.on_stopped()
        elif not self._over:
            loop.tasks[self] = None
            if self._waits:
                loop.open_calls[self] = None
            self._start()

    def give_up(self) -> None:
        if self.ends_quietly:
            self.finish(None)
        self.waiter = None
        self.close()
        value, self._value = self._value, None
        if value is not None and self.undo is not None:
            self.undo(value)

    def close(self) -> None:
        """Cancel the call. If a write is in flight, wait for its result first, so that the cleanup can undo it."""
        self._given_up = True
        if not self._swapping():
            self._end(None, closing_error(self._description, applied_unknown=self._may_have_written()))

    def on_stopped(self) -> None:
        self.finish(None, closing_error(self._description, applied_unknown=self._may_have_written()))

    # Methods that are called by the generator and by the event loop.

    def listen(self, key: str, waiter: str) -> None:
        """Make notifications for ``waiter`` on ``key`` interrupt this task's current or next sleep."""
        self._stop_listening()
        self._listens = (key, waiter)
        self._loop.waiting.setdefault(key, {})[waiter] = self.wake

    def wake(self) -> None:
        self._woken = True
        if isinstance(self._request, Sleep) and self._rule is not None:
            self._resume(None)

    def delivered(self, pending: PendingRequest, answer: Any) -> None:
        """Handle the response to one of this task's requests. ``answer`` is an exception if the request failed."""
        if isinstance(answer, CoordinationError):
            pending.sent = answer.applied == "unknown"
            self._failed(answer)
            return
        # A store that is full or read-only still answers the read, or the outdated swap, with which a retry begins.
        has_written = isinstance(pending.request, Swap) and answer[0]
        if has_written or not self._last_failure_was_a_write:
            self._retry_s = RETRY_MIN_S
        if isinstance(pending.request, Swap) and pending is self._pending[0]:
            self.retrying = not answer[0]
        if self._key_lock is not None:
            self._key_lock.moved_at = self._loop.clock()
        if isinstance(self._request, Together):
            self._answers[pending] = answer
            if len(self._answers) < len(self._pending):
                return
            answer = [self._answers.pop(each) for each in self._pending]
        self._resume(answer)

    # Methods that advance the generator and send its requests.

    def _start(self) -> None:
        self._rule = self._make(self)
        self._advance(None)

    def _resume(self, answer: Any) -> None:
        if isinstance(self._request, Sleep):
            self._woken = False
        self._clear()
        if self._given_up:
            self.close()
        elif self._rule is None:
            self._start()
        else:
            self._advance(answer)

    def _advance(self, answer: Any) -> None:
        assert self._rule is not None
        while True:
            try:
                request = self._rule.send(answer)
            except StopIteration as end:
                self._end(end.value, None)
                return
            except Exception as error:
                self._end(None, error)
                return
            answer = None
            if self._submit(request):
                return

    def _submit(self, request: Request) -> bool:
        """Start a request, and return whether the generator has to wait for it."""
        loop = self._loop
        if self._key_lock is not None and not _keeps_lock(request, self._key_lock.key):
            self._unlock_key()
        if isinstance(request, Sleep):
            if self._woken:
                self._woken = False
                return False
            self._request = request
            self._timer = loop.call_later(request.seconds, self._resume, None)
            return True
        now = loop.clock()
        left_s = min(self.timeout_s, self.until - now)
        if left_s <= 0:
            self._time_out(None)
            return True
        if isinstance(request, LockKey):
            self._key_lock = self._key_lock or self._enter(request.key, 1, now)
            if self._key_lock.admits(self):
                return False
            if request.queued_edit is not None:
                request.queued_edit.on_done = lambda: loop.post(self._check_queued_edit, request.queued_edit)
            self._request = request
            self._timer = loop.call_later(min(left_s, self.stuck_after_s), self._check_lock)
            return True
        if isinstance(request, Admit):
            if all(queue.key != request.key for queue in self._admissions):
                self._admissions += (self._enter(request.key, request.limit, now),)
            if loop.wait_queues[request.key].admits(self):
                return False
        self._request = request
        self._timer = loop.call_later(left_s + TIMEOUT_SLACK_S, self._failed, None)
        if not isinstance(request, Admit):
            requests: Sequence[StoreRequest] = request.requests if isinstance(request, Together) else (request,)
            self._pending = [PendingRequest(self, each, now + left_s) for each in requests]
            loop.sender.add(*self._pending)
        return True

    def _swapping(self) -> bool:
        return any(pending.sent and isinstance(pending.request, Swap) for pending in self._pending)

    def _failed(self, error: CoordinationError | None) -> None:
        """Retry or fail after a request has failed. ``error`` is None if the request timed out."""
        self.outcome_unknown |= self._swapping()
        self._last_failure_was_a_write = any(isinstance(pending.request, Swap) for pending in self._pending)
        self._clear()
        self._drop_rule()
        loop = self._loop
        if error is not None and not error.retryable:
            self._end(None, error)
        elif self._given_up or (self.wanted is not None and not self.wanted()):
            self.close()
        elif loop.clock() + self._retry_s >= self.until:
            self._time_out(error)
        else:
            pause_s = self._retry_s * loop.random.uniform(0.5, 1.0)
            self._retry_s = doubled(self._retry_s, max_s=self.retry_max_s)
            self._request = Sleep(pause_s)
            self._timer = loop.call_later(pause_s, self._resume, None)

    def _time_out(self, cause: CoordinationError | None) -> None:
        if self.timeout_result is not None:
            self._end(self.timeout_result, None)
            return
        loop = self._loop
        recently = max(self._began, loop.clock() - min(RECENT_RESPONSE_S, self.timeout_s / 2))
        if cause is not None and cause.answered:
            answered = True
            reason = cause.detail
            hint = cause.hint or "try again"
        elif answered := loop.serving_since(recently):
            reason = "the store is busy, or too many clients are writing to this key"
            hint = "try again, or increase the timeout"
        else:
            reason = loop.error() or (TIMED_OUT if cause is None else cause.detail)
            hint = "check that the store is running and reachable"
        detail = f"{self._description}: {loop.target.shown}: {reason}"
        error = (
            Indeterminate(detail, f"the operation may have been applied; {hint}")
            if self._may_have_written()
            else Unavailable(detail, f"the operation was not applied; {hint}")
        )
        error.answered = answered
        self._end(None, error)

    def _may_have_written(self) -> bool:
        """Return whether one of this task's writes may have been applied without being acknowledged."""
        queued_edit = self._queued_edit()
        return self.outcome_unknown or self._swapping() or (queued_edit is not None and queued_edit.unanswered > 0)

    def _clear(self) -> None:
        if (queued_edit := self._queued_edit()) is not None:
            self.outcome_unknown |= queued_edit.unanswered > 0
            queued_edit.on_done = None
        self._request = None
        for pending in self._pending:
            pending.dropped = True
        self._pending = ()
        self._answers.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # Waiting for other tasks.

    def _enter(self, key: str, width: int, now: float) -> WaitQueue:
        queue: WaitQueue | None = self._loop.wait_queues.get(key)
        if queue is None:
            queue = self._loop.wait_queues[key] = WaitQueue(key, width, now)
        if self.urgent:
            behind = (place for place, task in enumerate(queue.tasks) if place and not task.urgent)
            queue.tasks.insert(next(behind, len(queue.tasks)), self)
        else:
            queue.tasks.append(self)
        return queue

    def _leave(self, queue: WaitQueue) -> None:
        if queue.tasks[0] is self:
            queue.moved_at = self._loop.clock()
        queue.tasks.remove(self)
        if not queue.tasks:
            del self._loop.wait_queues[queue.key]
        elif len(queue.tasks) >= queue.width:
            self._loop.post(queue.tasks[queue.width - 1]._check_queue, queue)

    def _check_queue(self, queue: WaitQueue) -> None:
        request = self._request
        if (
            not isinstance(request, (LockKey, Admit))
            or self._loop.wait_queues[request.key] is not queue
            or not queue.admits(self)
        ):
            return
        if self._check_queued_edit(self._queued_edit()):
            return
        if self._loop.clock() >= self.until:
            self._time_out(None)
        else:
            self._resume(None)

    def _queued_edit(self) -> QueuedEdit | None:
        return self._request.queued_edit if isinstance(self._request, LockKey) else None

    def _check_queued_edit(self, queued_edit: QueuedEdit | None) -> bool:
        if queued_edit is None or not queued_edit.done or queued_edit is not self._queued_edit():
            return False
        self._unlock_key()
        self._resume(None)
        return True

    def _check_lock(self) -> None:
        """Overtake the task ahead if it is stuck, so that one hanging request does not block the key."""
        queue = self._key_lock
        now = self._loop.clock()
        assert queue is not None
        if self._check_queued_edit(self._queued_edit()):
            return
        wait_s = min(queue.moved_at + max(self.stuck_after_s, 2 * self._loop.sender.round_trip_s), self.until) - now
        if not self.urgent and any(task.urgent for task in itertools.islice(queue.tasks, 2)):
            # Do not overtake a renewal. The renewal would then be combined into this task's swap, which cannot use the
            # connection that is reserved for renewals.
            wait_s = min(self.stuck_after_s, self.until - now)
        if wait_s > 0 and not queue.admits(self):
            self._timer = self._loop.call_later(wait_s + 0.001, self._check_lock)
        elif now >= self.until:
            self._time_out(None)
        else:
            queue.tasks.remove(self)
            if queue.tasks and not isinstance(queue.tasks[0]._request, LockKey):
                # The overtaken task keeps running, but loses its place in the queue.
                queue.tasks.popleft()._key_lock = None
            queue.tasks.appendleft(self)
            queue.moved_at = now
            self._resume(None)

    def _unlock_key(self) -> None:
        queue, self._key_lock = self._key_lock, None
        if queue is not None:
            self._leave(queue)

    def _stop_listening(self) -> None:
        if self._listens is not None:
            (key, waiter), self._listens = self._listens, None
            del self._loop.waiting[key][waiter]
            if not self._loop.waiting[key]:
                del self._loop.waiting[key]

    # Methods that end the task and clean up after it.

    def _drop_rule(self) -> None:
        rule, self._rule = self._rule, None
        if rule is not None:
            rule.close()
        self._unlock_key()

    def _gone(self) -> None:
        self._loop.post(self.give_up)

    def _end(self, value: T | None, error: BaseException | None) -> None:
        if self._over:
            return
        self._over = True
        self._clear()
        self._drop_rule()
        self._stop_listening()
        for queue in self._admissions:
            self._leave(queue)
        self._loop.tasks.pop(self, None)
        self._loop.open_calls.pop(self, None)
        if self.ended is not None:
            self.ended(error)
        if error is not None and self.waiter is None and not isinstance(error, CoordinationError):
            logger.error("client.internal_error in=%s", self._description, exc_info=error)
        if self.undo is not None:
            self._value = value
            if isinstance(self.waiter, TaskWaiter):
                self.waiter.gone = self._gone
        if not self.finish(value, error):
            self.give_up()
