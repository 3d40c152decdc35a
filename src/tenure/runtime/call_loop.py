"""The work queue of the I/O thread, through which application threads start backend calls.

Any thread may queue work with ``post``. A burst of posts wakes the I/O thread only once.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from tenure.runtime import logs
from tenure.runtime.env import Timers, is_closed_loop
from tenure.runtime.errors import UsageError, closed_error
from tenure.runtime.forks import this_process
from tenure.runtime.waiters import Waiter

logger = logs.Logger(__name__)

T_co = TypeVar("T_co", covariant=True)


class Call(Protocol[T_co]):
    """A backend operation that runs on the I/O thread. It always delivers exactly one result or error to ``waiter``."""

    waiter: Waiter | None
    background: bool

    def begin(self) -> None: ...
    def give_up(self) -> None:
        """Abandon the call because its caller was interrupted. Any leases that it was granted must be released."""

    def on_stopped(self) -> None:
        """Fail the call because the backend has stopped. This may run on the calling thread."""


class OpenCall(Protocol):
    """A long-running call that must be ended when the coordinator closes."""

    def close(self) -> None: ...


class LoopListener:
    """A backend component that receives the loop's lifecycle events. All methods run on the I/O thread."""

    def catch_up(self) -> None:
        """Do the work that application threads have deferred. See ``CallLoop.schedule_catch_up``."""

    def time_jumped(self) -> None:
        """Called after the process was paused, when timers may be overdue."""

    def closing(self) -> None:
        """Called when the coordinator starts closing."""

    def stopping(self) -> None:
        """Called just before the loop stops, once lease holders have finished or run out of time."""


class CallLoop:
    """Executes the calls of one backend in one process.

    Attributes:
        clock: the local monotonic clock, in seconds, that is used for timeouts and lease deadlines.
        listeners: the backend's components, in the order in which they are notified.
        open_calls: the calls to end when the coordinator closes.
        last_tasks: the tasks that a closing coordinator waits for briefly, like calls in flight.
        closing: whether new calls are rejected.
        stopped: whether the loop has stopped sending requests.
        thread: the I/O thread's identifier, or 0 until it has run.
    """

    # Without slots, CPython gives an object with about 30 attributes a larger and slower dictionary.
    __slots__ = (
        "__dict__", "_drained", "_env", "_inbox", "_process", "_woken_after", "call_later", "clock", "closing",
        "entropy", "last_tasks", "open_calls", "random", "stopped", "thread",
    )  # fmt: skip

    listeners: Sequence[LoopListener] = ()

    def __init__(self, env: Timers) -> None:
        self._env = env
        self._process = this_process()
        self._inbox: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        # ``_drained`` counts how often the queue has been drained. ``_woken_after`` is the value that it had when the
        # I/O thread was last woken.
        self._drained = 0
        self._woken_after = -1
        self.clock = env.clock
        self.call_later = env.call_later
        self.random = env.random
        self.entropy = env.entropy
        self.open_calls: dict[OpenCall, None] = {}
        self.last_tasks: list[asyncio.Task[None]] = []
        self.closing = False
        self.stopped = False
        self.thread = 0

    # These methods may be called from any thread.

    @property
    def forked(self) -> bool:
        """Whether this process is a forked child of the loop's creator, and therefore must not use the loop."""
        return this_process() is not self._process

    @property
    def on_thread(self) -> bool:
        """Whether the calling thread is this loop's I/O thread."""
        return threading.get_ident() == self.thread

    def check_process(self) -> None:
        """Raise UsageError if this process is a forked child of the one that opened the backend."""
        if self.forked:
            raise UsageError(
                "this lease or watch belongs to the parent of this forked process",
                "create a new one from the coordinator after the fork",
            )

    def check_open(self, about: str) -> None:
        """Raise UsageError in a forked child, or if the backend is closing."""
        self.check_process()
        if self.closing:
            raise closed_error(about)

    def check_blocking(self) -> None:
        """Raise UsageError in a forked child, or on the I/O thread, where a blocking call would deadlock."""
        self.check_process()
        if self.on_thread:
            raise UsageError(
                "a blocking call on the coordinator's own I/O thread would deadlock", "use coordinator.aio instead"
            )

    def wall(self) -> float:
        return self._env.wall()

    def start(self, call: Call[Any], waiter: Waiter | None) -> None:
        """Start a call. ``waiter`` always receives a result or an error, even if the loop has stopped."""
        call.waiter = waiter
        if self.stopped or not self.post(call.begin):
            call.on_stopped()

    def post(self, work: Callable[..., object], *args: Any) -> bool:
        """Run ``work`` on the I/O thread soon. Returns False if that thread has ended."""
        self._inbox.append((work, args))
        # The counter is read after the append, and ``_drain`` increments it before it pops, so no wake-up is ever
        # missed.
        drained = self._drained
        if self._woken_after != drained:
            try:
                self._env.call_from_thread(self._drain)
            except RuntimeError as error:
                if not is_closed_loop(error):
                    raise
                return False
            # Set this only after the wake-up. If a signal interrupts this thread earlier, other threads must still wake
            # the I/O thread.
            self._woken_after = drained
        return True

    def run_or_post(self, work: Callable[..., object], *args: Any) -> None:
        """Run ``work`` immediately if called on the I/O thread, and otherwise queue it for that thread."""
        if self.on_thread:
            work(*args)
        else:
            self.post(work, *args)

    def wake_soon(self, wake: Callable[[], object]) -> None:
        """Wake a waiting thread at the end of this loop iteration, since it cannot get the GIL before then."""
        if self.on_thread and not self.stopped:
            self._env.call_soon(wake)
        else:
            wake()

    def schedule_catch_up(self) -> None:
        """Make sure that the I/O thread calls ``catch_up`` within half a second."""
        # Once the loop has stopped, ``on_thread`` is always False, so ``catch_up`` would reschedule itself forever.
        if not self.stopped:
            self.post(self.catch_up)

    def paused_s(self) -> float:
        """Return the length of a recent pause of this process in seconds, or 0.0 if none was detected."""
        return 0.0

    def error(self) -> str:
        """Return why the backend cannot reach its servers, or an empty string if it can."""
        return ""

    def overload(self) -> str:
        """Return what to do if this process is too busy to renew its leases in time, or else an empty string."""
        return ""

    # These methods run on the I/O thread.

    @property
    def callers_busy(self) -> bool:
        """Whether an application thread is reading a response from the socket.

        That response may grant a lease that is not in the list of held leases yet.
        """
        return False

    @property
    def live(self) -> int:
        """The number of calls in flight. A closing coordinator waits briefly for them."""
        return 0

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        return self._env.spawn(work, name)

    def catch_up(self) -> None:
        for listener in self.listeners:
            listener.catch_up()

    def stop(self) -> None:
        """Stop permanently. Subclasses must also end all calls that are in flight."""
        self.stopped = self.closing = True
        # The operating system may reuse the identifier for another thread.
        self.thread = 0

    def _drain(self) -> None:
        # A stopped loop must not record a thread identifier, because the operating system may reuse it.
        self.thread = 0 if self.stopped else threading.get_ident()
        self._drained += 1
        inbox = self._inbox
        while inbox:
            work, args = inbox.popleft()
            try:
                work(*args)
            except BaseException:
                logger.exception("client.internal_error in=%s", getattr(work, "__qualname__", work))
                self._on_internal_error(getattr(work, "__self__", None))

    def _on_internal_error(self, owner: object) -> None:
        """Called when a method of ``owner`` raised unexpectedly, so that a subclass can fail the affected call."""
