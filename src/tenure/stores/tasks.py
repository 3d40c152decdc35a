"""Runs one rule: carries out what it yields, and starts it again after a request that got no answer."""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

from tenure.core.errors import CoordinationError, Indeterminate, Unavailable, closing_error
from tenure.core.runtime.env import Timer
from tenure.core.runtime.waiters import Awaited, TaskWaiter
from tenure.stores.rules.contention import PRIORITY
from tenure.stores.rules.requests import (
    Admit,
    DescribeEpoch,
    Passenger,
    Request,
    Rule,
    Sleep,
    StoreRequest,
    Together,
    Turn,
)
from tenure.stores.runner import NO_ANSWER, RETRY_MAX_S, StoreLoop
from tenure.stores.sender import PendingRequest
from tenure.stores.store import Read, Swap

logger = logging.getLogger(__name__)

RETRY_MIN_S: Final = 0.02
# The provider's own timeout should come first, because its error says more.
LATE_S: Final = 0.05
PATIENCE_S: Final = 1.0
# A call that times out is not an outage if the store was answering this recently.
SERVING_S: Final = 2.0

T = TypeVar("T")


class Line:
    """The tasks that wait for something, in order. The first ``width`` of them have it.

    Attributes:
        moved_at: when the first task last changed, or got an answer.
    """

    __slots__ = ("key", "moved_at", "tasks", "width")

    def __init__(self, key: str, width: int, now: float) -> None:
        self.key = key
        self.width = width
        self.moved_at = now
        self.tasks: deque[Task[Any]] = deque()

    def admits(self, task: Task[Any]) -> bool:
        return self.tasks[0] is task or task in itertools.islice(self.tasks, self.width)


def _keeps_turn(request: Request, key: str) -> bool:
    if isinstance(request, Together):
        return request.requests[0].key == key
    if isinstance(request, (Swap, Read, Turn)):
        return request.key in (key, PRIORITY + key)
    return request.keeps_turn if isinstance(request, Sleep) else isinstance(request, DescribeEpoch)


class Task(Awaited, Generic[T]):
    """A call that runs a rule.

    Args:
        about: the operation and its name, for errors.
        rule: makes the rule. It gets this task.
        timeout_s: for the whole call, and for each request.
        waits: the call may wait for long, so it ends when the coordinator closes.

    Attributes:
        until: when the call fails. Its rule may move this.
        unsure: a swap got no answer.
        wanted: whether to start the rule again.
        ended: called once when the rule runs no more, with the error if there is one, before the caller gets it.
        undo: takes back a value that the caller has not received.
        instead: the value for a caller whose call got no answer. None: it gets the error.
        background: closing does not wait for it.
        urgent: it goes before the tasks that wait for a turn or a connection, and may use the reserved connection.
        retrying: its last swap was refused, so its requests go near the front of the queue.
        patience_s: how long it waits behind one other task before it assumes that this one hangs.
        ends_quietly: a caller that gives up gets None.
        retry_max_s: the longest pause before the rule starts again.
    """

    unsure = background = urgent = retrying = ends_quietly = False
    wanted: Callable[[], bool] | None = None
    ended: Callable[[BaseException | None], object] | None = None
    undo: Callable[[T], object] | None = None
    instead: T | None = None
    patience_s = PATIENCE_S
    retry_max_s = RETRY_MAX_S

    _rule: Rule[T] | None = None
    _request: Request | None = None
    _jobs: Sequence[PendingRequest] = ()
    _timer: Timer | None = None
    _retry_s = RETRY_MIN_S
    _turn: Line | None = None
    _admissions: tuple[Line, ...] = ()
    _listens: tuple[str, str] | None = None
    _woken = _over = _given_up = False
    _value: T | None = None

    def __init__(
        self, loop: StoreLoop, about: str, rule: Callable[[Task[T]], Rule[T]], timeout_s: float, *, waits: bool = False
    ) -> None:
        self._loop = loop
        self._about = about
        self._make = rule
        self._waits = waits
        self._began = loop.clock()
        self._answers: dict[PendingRequest, Any] = {}
        self.timeout_s = timeout_s
        self.until = self._began + timeout_s

    # As a ``Call``.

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
        """End the call. A swap that is in flight is awaited first, so that what follows can undo it."""
        self._given_up = True
        if not self._swapping():
            self._end(None, closing_error(self._about, applied_unknown=self._in_doubt()))

    def on_stopped(self) -> None:
        self.finish(None, closing_error(self._about, applied_unknown=self._in_doubt()))

    # For its rule and its loop.

    def listen(self, key: str, waiter: str) -> None:
        """From now on, a write of ``key`` that wakes ``waiter`` ends this task's pause, or its next one."""
        self._stop_listening()
        self._listens = (key, waiter)
        self._loop.waiting.setdefault(key, {})[waiter] = self.wake

    def wake(self) -> None:
        self._woken = True
        if isinstance(self._request, Sleep) and self._rule is not None:
            self._resume(None)

    def delivered(self, job: PendingRequest, answer: Any) -> None:
        """The store has answered one of this task's requests, or has raised ``answer``."""
        if isinstance(answer, CoordinationError):
            job.sent = answer.applied == "unknown"
            self._failed(answer)
            return
        self._retry_s = RETRY_MIN_S
        if isinstance(job.request, Swap) and job is self._jobs[0]:
            self.retrying = not answer[0]
        if self._turn is not None:
            self._turn.moved_at = self._loop.clock()
        if isinstance(self._request, Together):
            self._answers[job] = answer
            if len(self._answers) < len(self._jobs):
                return
            answer = [self._answers.pop(each) for each in self._jobs]
        self._resume(answer)

    # Running the rule.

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
        """Returns False if the rule can continue immediately."""
        loop = self._loop
        if self._turn is not None and not _keeps_turn(request, self._turn.key):
            self._leave_turn()
        if isinstance(request, Sleep):
            if self._woken:
                self._woken = False
                return False
            self._request, self._timer = request, loop.call_later(request.seconds, self._resume, None)
            return True
        now = loop.clock()
        left_s = min(self.timeout_s, self.until - now)
        if left_s <= 0:
            self._time_out(None)
            return True
        if isinstance(request, Turn):
            self._turn = self._turn or self._enter(request.key, 1, now)
            if self._turn.admits(self):
                return False
            if request.passenger is not None:
                request.passenger.on_done = lambda: loop.post(self._check_passenger, request.passenger)
            self._request, self._timer = request, loop.call_later(min(left_s, self.patience_s), self._check_turn)
            return True
        if isinstance(request, Admit):
            if all(line.key != request.key for line in self._admissions):
                self._admissions += (self._enter(request.key, request.limit, now),)
            if loop.lines[request.key].admits(self):
                return False
        self._request, self._timer = request, loop.call_later(left_s + LATE_S, self._failed, None)
        if not isinstance(request, Admit):
            requests: Sequence[StoreRequest] = request.requests if isinstance(request, Together) else (request,)
            self._jobs = [PendingRequest(self, each, now + left_s) for each in requests]
            loop.sender.add(*self._jobs)
        return True

    def _swapping(self) -> bool:
        return any(job.sent and isinstance(job.request, Swap) for job in self._jobs)

    def _failed(self, error: CoordinationError | None) -> None:
        """``error`` is None if nothing came back in time."""
        self.unsure |= self._swapping()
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
            self._retry_s = min(self.retry_max_s, self._retry_s * 2)
            self._request, self._timer = Sleep(pause_s), loop.call_later(pause_s, self._resume, None)

    def _time_out(self, cause: CoordinationError | None) -> None:
        if self.instead is not None:
            self._end(self.instead, None)
            return
        loop = self._loop
        recently = max(self._began, loop.clock() - min(SERVING_S, self.timeout_s / 2))
        if cause is not None and cause.answered:
            answered, reason, hint = True, cause.detail, cause.hint or "try again"
        elif answered := loop.serving_since(recently):
            reason, hint = "the store is busy, or too many callers change this key", "try again, or raise the timeout"
        else:
            reason = loop.error() or (NO_ANSWER if cause is None else cause.detail)
            hint = "check that the store is running and can be reached"
        detail = f"{self._about}: {loop.target.shown}: {reason}"
        error = (
            Indeterminate(detail, f"it may have happened; {hint}")
            if self._in_doubt()
            else Unavailable(detail, f"it did not happen; {hint}")
        )
        error.answered = answered
        self._end(None, error)

    def _in_doubt(self) -> bool:
        """Whether something that this task asked for may have been written without its knowledge."""
        passenger = self._passenger()
        return self.unsure or self._swapping() or (passenger is not None and passenger.unanswered > 0)

    def _clear(self) -> None:
        if (passenger := self._passenger()) is not None:
            self.unsure |= passenger.unanswered > 0
            passenger.on_done = None
        self._request = None
        for job in self._jobs:
            job.dropped = True
        self._jobs = ()
        self._answers.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # Waiting for other tasks.

    def _enter(self, key: str, width: int, now: float) -> Line:
        line: Line | None = self._loop.lines.get(key)
        if line is None:
            line = self._loop.lines[key] = Line(key, width, now)
        if self.urgent:
            behind = (place for place, task in enumerate(line.tasks) if place and not task.urgent)
            line.tasks.insert(next(behind, len(line.tasks)), self)
        else:
            line.tasks.append(self)
        return line

    def _leave(self, line: Line) -> None:
        if line.tasks[0] is self:
            line.moved_at = self._loop.clock()
        line.tasks.remove(self)
        if not line.tasks:
            del self._loop.lines[line.key]
        elif len(line.tasks) >= line.width:
            self._loop.post(line.tasks[line.width - 1]._check_line, line)

    def _check_line(self, line: Line) -> None:
        request = self._request
        if not isinstance(request, (Turn, Admit)) or self._loop.lines[request.key] is not line or not line.admits(self):
            return
        if self._check_passenger(self._passenger()):
            return
        if self._loop.clock() >= self.until:
            self._time_out(None)
        else:
            self._resume(None)

    def _passenger(self) -> Passenger | None:
        return self._request.passenger if isinstance(self._request, Turn) else None

    def _check_passenger(self, passenger: Passenger | None) -> bool:
        if passenger is None or not passenger.done or passenger is not self._passenger():
            return False
        self._leave_turn()
        self._resume(None)
        return True

    def _check_turn(self) -> None:
        """Overtake a task that has had the turn for too long, so that a request without an answer holds up nobody else."""
        line, now = self._turn, self._loop.clock()
        assert line is not None
        if self._check_passenger(self._passenger()):
            return
        wait_s = min(line.moved_at + max(self.patience_s, 2 * self._loop.sender.round_trip_s), self.until) - now
        if not self.urgent and any(task.urgent for task in itertools.islice(line.tasks, 2)):
            # It would take a renewal with it, away from the reserved connection.
            wait_s = min(self.patience_s, self.until - now)
        if wait_s > 0 and not line.admits(self):
            self._timer = self._loop.call_later(wait_s + 0.001, self._check_turn)
        elif now >= self.until:
            self._time_out(None)
        else:
            line.tasks.remove(self)
            if line.tasks and not isinstance(line.tasks[0]._request, Turn):
                # It continues without the turn.
                line.tasks.popleft()._turn = None
            line.tasks.appendleft(self)
            line.moved_at = now
            self._resume(None)

    def _leave_turn(self) -> None:
        line, self._turn = self._turn, None
        if line is not None:
            self._leave(line)

    def _stop_listening(self) -> None:
        if self._listens is not None:
            (key, waiter), self._listens = self._listens, None
            del self._loop.waiting[key][waiter]
            if not self._loop.waiting[key]:
                del self._loop.waiting[key]

    # The end.

    def _drop_rule(self) -> None:
        rule, self._rule = self._rule, None
        if rule is not None:
            rule.close()
        self._leave_turn()

    def _gone(self) -> None:
        self._loop.post(self.give_up)

    def _end(self, value: T | None, error: BaseException | None) -> None:
        if self._over:
            return
        self._over = True
        self._clear()
        self._drop_rule()
        self._stop_listening()
        for line in self._admissions:
            self._leave(line)
        self._loop.tasks.pop(self, None)
        self._loop.open_calls.pop(self, None)
        if self.ended is not None:
            self.ended(error)
        if error is not None and self.waiter is None and not isinstance(error, CoordinationError):
            logger.error("client.broke in=%s", self._about, exc_info=error)
        if self.undo is not None:
            self._value = value
            if isinstance(self.waiter, TaskWaiter):
                self.waiter.gone = self._gone
        if not self.finish(value, error):
            self.give_up()
