"""The I/O thread's inbox: callers start calls here, and a backend carries them out.

Any thread may hand work over with ``post``. It wakes the I/O thread once per burst.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from tenure.core.runtime.env import Timers, is_closed_loop
from tenure.core.runtime.forks import this_process
from tenure.core.runtime.waiters import Waiter

logger = logging.getLogger(__name__)

T_co = TypeVar("T_co", covariant=True)


class Call(Protocol[T_co]):
    """What a caller starts and waits for. It gives ``waiter`` one value or error, whatever happens. Its methods run on the I/O thread."""

    waiter: Waiter | None

    def begin(self) -> None: ...
    def give_up(self) -> None:
        """The caller was interrupted, before or after the result. Leases that the call was granted must be released."""

    def on_stopped(self) -> None:
        """The backend has stopped. The caller gets an error. This may run on the caller's thread."""


class OpenCall(Protocol):
    """A call that may wait for long, and must end when the coordinator closes."""

    def close(self) -> None: ...


class LoopListener:
    """A part of a backend that reacts to its loop. Called on the I/O thread."""

    def catch_up(self) -> None:
        """Finish what callers' threads have left: see ``CallLoop.ensure_beat``."""

    def time_jumped(self) -> None:
        """The process stood still for a while, so timers may be late."""

    def closing(self) -> None:
        """The coordinator begins to close."""

    def stopping(self) -> None:
        """The holders have had their time, and the loop stops next."""


class CallLoop:
    """The calls of one backend in one process.

    Attributes:
        clock: seconds by this machine. Deadlines and leases count by it.
        listeners: the parts of the backend, in the order in which they hear of events.
        open_calls: the calls to end when the coordinator closes.
        closing: no new call is accepted.
        stopped: nothing is sent any more.
        thread: the identity of the I/O thread, once it has run.
    """

    listeners: Sequence[LoopListener] = ()

    def __init__(self, env: Timers) -> None:
        self._env = env
        self._process = this_process()
        self._inbox: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        # How often the inbox was emptied, and that number when the I/O thread was last woken.
        self._drained = 0
        self._woken_after = -1
        self.clock = env.clock
        self.call_later = env.call_later
        self.random = env.random
        self.entropy = env.entropy
        self.open_calls: dict[OpenCall, None] = {}
        self.closing = False
        self.stopped = False
        self.thread = 0

    # From any thread.

    @property
    def forked(self) -> bool:
        """Whether this is a child of the process that made the loop. The child must not use it."""
        return this_process() is not self._process

    @property
    def on_thread(self) -> bool:
        """Whether the calling thread is this loop's I/O thread."""
        return threading.get_ident() == self.thread

    def wall(self) -> float:
        return self._env.wall()

    def start(self, call: Call[Any], waiter: Waiter | None) -> None:
        """Begin a call. ``waiter`` gets its result, whatever happens."""
        call.waiter = waiter
        if self.stopped or not self.post(call.begin):
            call.on_stopped()

    def post(self, work: Callable[..., object], *args: Any) -> bool:
        """Run ``work`` on the I/O thread soon. Returns False if that thread has ended."""
        self._inbox.append((work, args))
        # Read after the append, and counted before the other side takes anything: no item is left without a wake-up.
        drained = self._drained
        if self._woken_after != drained:
            try:
                self._env.call_from_thread(self._drain)
            except RuntimeError as error:
                if not is_closed_loop(error):
                    raise
                return False
            # Only now: a signal may interrupt this thread before the wake-up, and others must still be able to wake the I/O thread.
            self._woken_after = drained
        return True

    def run_or_post(self, work: Callable[..., object], *args: Any) -> None:
        """Run ``work`` on the I/O thread: now if this is it."""
        if self.on_thread:
            work(*args)
        else:
            self.post(work, *args)

    def wake_soon(self, wake: Callable[[], object]) -> None:
        """Wake a caller's thread at the end of this turn. It needs the interpreter, which the I/O thread still has until then."""
        if self.on_thread and not self.stopped:
            self._env.call_soon(wake)
        else:
            wake()

    def ensure_beat(self) -> None:
        """Let the I/O thread call ``catch_up`` within half a second."""
        # A stopped loop no longer recognizes its own thread, so ``catch_up`` would ask for itself again without end.
        if not self.stopped:
            self.post(self.catch_up)

    def stood_still_s(self) -> float:
        """For how many seconds this process has stood still. 0.0 if it runs, or if the backend cannot tell."""
        return 0.0

    def error(self) -> str:
        """Why the backend cannot reach its servers, or empty."""
        return ""

    # On the I/O thread.

    @property
    def callers_busy(self) -> bool:
        """Whether a caller's thread is handling a request itself, so it may have a grant that this thread cannot see yet."""
        return False

    @property
    def live(self) -> int:
        """The number of calls that are under way. A closing coordinator gives them a moment."""
        return 0

    def catch_up(self) -> None:
        for listener in self.listeners:
            listener.catch_up()

    def stop(self) -> None:
        """Stop for good. Every call that is under way must end."""
        self.stopped = self.closing = True
        # The system may give the same identity to another thread later.
        self.thread = 0

    def _drain(self) -> None:
        # See ``stop``.
        self.thread = 0 if self.stopped else threading.get_ident()
        self._drained += 1
        inbox = self._inbox
        while inbox:
            work, args = inbox.popleft()
            try:
                work(*args)
            except BaseException:
                logger.exception("client.broke in=%s", getattr(work, "__qualname__", work))
                self._broke(getattr(work, "__self__", None))

    def _broke(self, owner: object) -> None:
        """A method of ``owner`` has raised. If that is a call, the bug must not leave its caller waiting for ever."""
