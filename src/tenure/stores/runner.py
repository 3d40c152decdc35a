"""Runs rules against a store. The rules run on the I/O thread, and the store's blocking calls on a few threads of their own."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from tenure.core.errors import (
    AuthenticationError,
    CoordinationError,
    Indeterminate,
    ProtocolError,
    Unavailable,
    UsageError,
    closing_error,
)
from tenure.core.promises import Promises
from tenure.core.runtime.call_loop import CallLoop
from tenure.core.runtime.env import Timer, Timers
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.core.runtime.waiters import Awaited, TaskWaiter
from tenure.stores.lookup import Target
from tenure.stores.rules.documents import Pause, Request, Rule, Scan, Turn
from tenure.stores.rules.names import EVERYBODY
from tenure.stores.store import Read, Swap

logger = logging.getLogger(__name__)

THREADS: Final = 4
RETRY_MIN_S: Final = 0.02
RETRY_MAX_S: Final = 1.0
# The provider's own timeout should come first, since its error says more.
LATE_S: Final = 0.05
_NO_ANSWER: Final = "no answer in time"

T = TypeVar("T")


class Task(Awaited, Generic[T]):
    """A call that runs a rule, and starts it again after each request without an answer.

    Args:
        about: the verb and its name, for errors.
        rule: makes the rule. It gets this task.
        timeout_s: for the whole call, and for each request.
        waits: the call may wait for long, so it ends when the coordinator closes.

    Attributes:
        until: when the call fails. Its rule may move this.
        unsure: a swap got no answer.
        wanted: whether to start the rule again.
        ended: called once when the rule runs no more, with the error if there is one, before the caller gets it.
        undo: takes back a value that the caller has not got.
        instead: the value for a caller whose call got no answer. None: it gets the error.
        background: closing does not wait for it.
        urgent: it goes before the calls that wait for a turn or a connection.
        ends_quietly: a caller that gives up gets None.
        retry_max_s: the longest pause before the rule starts again.
    """

    def __init__(
        self, loop: StoreLoop, about: str, rule: Callable[[Task[T]], Rule[T]], timeout_s: float, *, waits: bool = False
    ) -> None:
        self._loop = loop
        self._about = about
        self._make = rule
        self._waits = waits
        self.timeout_s = timeout_s
        self.until = loop.clock() + timeout_s
        self.unsure = False
        self.wanted: Callable[[], bool] | None = None
        self.ended: Callable[[BaseException | None], object] | None = None
        self.undo: Callable[[T], object] | None = None
        self.instead: T | None = None
        self.background = self.urgent = self.ends_quietly = False
        self.retry_max_s = RETRY_MAX_S
        self._rule: Rule[T] | None = None
        self._request: Request | None = None
        self._timer: Timer | None = None
        self._retry_s = RETRY_MIN_S
        self._turn = ""
        self._listens: tuple[str, str] | None = None
        self._woken = self._over = self._given_up = False
        self._value: T | None = None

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
        """End the call. A swap that is under way is awaited first, so that what follows can take it back."""
        self._given_up = True
        if not isinstance(self._request, Swap):
            self._end(None, closing_error(self._about, applied_unknown=self.unsure))

    def on_stopped(self) -> None:
        self.finish(None, closing_error(self._about, applied_unknown=self.unsure or isinstance(self._request, Swap)))

    # For its rule and its loop.

    def listen(self, key: str, waiter: str) -> None:
        """From now on, a write of ``key`` that wakes ``waiter`` ends this task's pause, or its next one."""
        self._stop_listening()
        self._listens = (key, waiter)
        self._loop.waiting.setdefault(key, {})[waiter] = self

    def wake(self) -> None:
        self._woken = True
        if isinstance(self._request, Pause) and self._rule is not None:
            self.answered(self._request, None)

    def answered(self, request: Request, answer: Any) -> None:
        if request is not self._request:
            return
        self._clear()
        if isinstance(request, Pause):
            self._woken = False
        elif not isinstance(request, Turn):
            self._retry_s = RETRY_MIN_S
        if self._given_up:
            self.close()
        elif self._rule is None:
            self._start()
        else:
            self._advance(answer)

    def failed(self, request: Request, error: CoordinationError) -> None:
        if request is not self._request:
            return
        self._clear()
        self._drop_rule()
        loop = self._loop
        self.unsure |= isinstance(request, Swap) and error.applied == "unknown"
        if not error.retryable:
            self._end(None, error)
        elif self._given_up or (self.wanted is not None and not self.wanted()):
            self.close()
        elif loop.clock() + self._retry_s >= self.until:
            self._time_out(loop.error() or error.detail)
        else:
            pause_s, self._retry_s = (
                self._retry_s * loop.random.uniform(0.5, 1.0),
                min(self.retry_max_s, self._retry_s * 2),
            )
            pause = self._request = Pause(pause_s)
            self._timer = loop.call_later(pause_s, self.answered, pause, None)

    def take_turn(self) -> None:
        if isinstance(self._request, Turn) and self._loop.turns[self._request.key][0] is self:
            self.answered(self._request, None)

    # Inside.

    def _start(self) -> None:
        self._rule = self._make(self)
        self._advance(None)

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
        """Returns False if the rule can go on at once."""
        loop = self._loop
        if isinstance(request, (Pause, Scan)) or request.key != self._turn:
            self._leave_turn()
        if isinstance(request, Pause):
            if self._woken:
                self._woken = False
                return False
            self._request, self._timer = request, loop.call_later(request.seconds, self.answered, request, None)
            return True
        left_s = min(self.timeout_s, self.until - loop.clock())
        if left_s <= 0:
            self._time_out(loop.error() or "it is too slow, or too many callers change this name")
            return True
        if isinstance(request, Turn):
            if not self._turn:
                self._turn = request.key
                line = loop.turns.setdefault(request.key, deque())
                line.insert(1 if self.urgent else len(line), self)
            if loop.turns[request.key][0] is self:
                return False
        else:
            loop.send(self, request, left_s)
        self._request, self._timer = (
            request,
            loop.call_later(left_s + LATE_S, self.failed, request, Indeterminate(_NO_ANSWER)),
        )
        return True

    def _time_out(self, reason: str) -> None:
        detail = f"{self._about}: {self._loop.target.shown}: {reason}"
        if self.instead is not None:
            self._end(self.instead, None)
        elif self.unsure:
            self._end(None, Indeterminate(detail, "it may have happened; check that the store runs and can be reached"))
        else:
            self._end(None, Unavailable(detail, "it did not happen; check that the store runs and can be reached"))

    def _clear(self) -> None:
        self._request = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _leave_turn(self) -> None:
        key, self._turn = self._turn, ""
        if key:
            line = self._loop.turns[key]
            line.remove(self)
            if line:
                self._loop.post(line[0].take_turn)
            else:
                del self._loop.turns[key]

    def _stop_listening(self) -> None:
        if self._listens is not None:
            (key, waiter), self._listens = self._listens, None
            del self._loop.waiting[key][waiter]
            if not self._loop.waiting[key]:
                del self._loop.waiting[key]

    def _drop_rule(self) -> None:
        self._rule = None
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


class StoreLoop(CallLoop):
    """The tasks of one process, and its connections to the store.

    Attributes:
        promises: what the store said when it was opened. None before that.
        turns: by key, the task that changes it, and those that wait for that.
        waiting: by key and waiter, the tasks that a write can wake.
        listening: whether the store wakes this process now.
        changed: called with a key whose holders should look at it, or with an empty one for all.
    """

    def __init__(self, env: Timers, target: Target) -> None:
        super().__init__(env)
        self.target = target
        self.store = target.store()
        self.promises: Promises | None = None
        self.tasks: dict[Task[Any], None] = {}
        self.turns: dict[str, deque[Task[Any]]] = {}
        self.waiting: dict[str, dict[str, Task[Any]]] = {}
        self.listening = False
        self.changed: Callable[[str], object] = lambda key: None
        self._threads = ThreadPool("tenure-store", THREADS)
        self._opening = threading.Lock()
        self._closed = threading.Event()
        self._listener: threading.Thread | None = None
        self._error = ""
        self._failures = 0

    @property
    def live(self) -> int:
        return sum(not task.background for task in self.tasks)

    def error(self) -> str:
        return self._error

    def stop(self) -> None:
        super().stop()
        for task in list(self.tasks):
            task.on_stopped()
            task.close()
        self._closed.set()
        self.store.close()
        self._threads.close(LATE_S)

    def send(self, task: Task[Any], request: Read | Swap | Scan, timeout_s: float) -> None:
        until = self.clock() + timeout_s

        def ask() -> None:
            try:
                answer = self._ask(request, until)
            except Exception as error:
                self.post(self._failed, task, request, self._explained(error))
            else:
                self.post(self._answered, task, request, answer)

        try:
            self._threads.submit(ask, first=task.urgent)
        except RuntimeError as error:
            self.post(task.failed, request, Unavailable(str(error)))

    def listen(self) -> None:
        """Let the store wake this process from now on, if it can. That takes one more connection."""
        if self._listener is None and self.promises is not None and self.promises.wakes == "push" and not self.closing:
            self._listener = threading.Thread(target=self._listen, name="tenure-store-listener", daemon=True)
            self._listener.start()

    def _answered(self, task: Task[Any], request: Request, answer: Any) -> None:
        if self._failures > 1:
            logger.info("store.reachable store=%s", self.target.shown)
        self._error, self._failures = "", 0
        task.answered(request, answer)
        if (
            isinstance(request, Swap)
            and answer[0]
            and request.new is not None
            and request.new.wake
            and not self.listening
        ):
            self._woken(request.key, request.new.wake)

    def _failed(self, task: Task[Any], request: Request, error: CoordinationError) -> None:
        if not self._error or error.detail != _NO_ANSWER:
            self._error = error.detail
        self._failures += 1
        # One failure is usual for a connection that was idle.
        if self._failures == 2 and not self.stopped:
            logger.warning("store.unreachable store=%s error=%s", self.target.shown, error.detail)
        task.failed(request, error)

    def _woken(self, key: str, waiter: str) -> None:
        if self.stopped:
            return
        everybody = waiter in ("", EVERYBODY)
        for waiting in [self.waiting.get(key, {})] if key else list(self.waiting.values()):
            for task in [task for each, task in waiting.items() if everybody or each == waiter]:
                task.wake()
        if everybody:
            self.changed(key)

    def _heard(self, key: str, waiter: str) -> None:
        self.listening = True
        self._woken(key, waiter)

    def _deaf(self) -> None:
        if self.listening:
            self.listening = False
            self._woken("", "")

    # On other threads.

    def _left_s(self, until: float) -> float:
        left_s = until - self.clock()
        if left_s <= 0 or self._closed.is_set():
            raise Unavailable(_NO_ANSWER)
        return left_s

    def _ask(self, request: Read | Swap | Scan, until: float) -> object:
        if self.promises is None:
            with self._opening:
                if self.promises is None:
                    self.promises = self.store.open(self._left_s(until))
        if isinstance(request, Read):
            return self.store.read(*request, self._left_s(until))
        if isinstance(request, Swap):
            return self.store.swap(*request, self._left_s(until))
        return self.store.scan(*request, self._left_s(until))

    def _explained(self, error: Exception) -> CoordinationError:
        """A new error without the provider's traceback or cause, which may hold the password."""
        redact = self.target.redact
        if isinstance(error, (UsageError, AuthenticationError, ProtocolError)):
            return type(error)(f"{self.target.shown}: {redact(error.detail)}", redact(error.hint))
        text = " ".join(redact(str(error) or type(error).__name__).split())
        return Unavailable(text) if isinstance(error, Unavailable) else Indeterminate(text)

    def _listen(self) -> None:
        def woken(key: str, waiter: str) -> None:
            self.post(self._heard, key, waiter)

        while not self._closed.is_set():
            try:
                self.store.listen(woken)
            except Exception as error:
                logger.debug("store.not_listening store=%s error=%s", self.target.shown, self._explained(error).detail)
            self.post(self._deaf)
            self._closed.wait(RETRY_MAX_S)
