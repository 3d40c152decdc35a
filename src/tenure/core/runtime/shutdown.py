"""How a backend ends: in steps, without a release under running work."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, Protocol

from tenure.core.held_leases import HeldLeases
from tenure.core.runtime.call_loop import CallLoop
from tenure.core.runtime.env import Timer
from tenure.core.runtime.io_thread import ExitHook, IoThread, at_exit, forget_exit
from tenure.core.runtime.waiters import ThreadWaiter

logger = logging.getLogger(__name__)

CLOSE_POLL_S: Final = 0.01
FLUSH_S: Final = 1.0
EXIT_S: Final = 1.5
IDLE_LOOK_S: Final = 1.0


class Drain(Protocol):
    """Delays the end of a backend for at most ``timeout_s``, because other processes still depend on it."""

    timeout_s: float

    def finished(self) -> bool:
        """Whether the backend may stop. Polled on the I/O thread, once the backend's own work has ended."""


class Shutdown(ExitHook):
    """Ends one client.

    It knows the backend's parts and not the backend itself: an application that forgets its backend lets it be collected.

    Args:
        io: the thread that belongs to this backend and ends with it, if there is one.
        at_close: called on the I/O thread once nothing is sent any more.

    Attributes:
        drain: what to wait for last. Closing with a limit of 0 skips it.
    """

    def __init__(
        self, loop: CallLoop, held: HeldLeases, io: IoThread[Any] | None, at_close: Callable[[], object] | None
    ) -> None:
        self._loop = loop
        self._held = held
        self._io = io
        self._at_close = at_close
        self.drain: Drain | None = None
        self._timer: Timer | None = None
        self._close_by = float("inf")
        self._on_stopped: list[Callable[[], object]] = []
        at_exit(self)

    # From any thread.

    def alive(self) -> bool:
        """Whether the backend can still answer."""
        return not self._loop.stopped and (self._io is None or self._io.alive)

    def longest_s(self, limit_s: float) -> float:
        """How long closing with this limit can take."""
        drain = self.drain
        return limit_s + FLUSH_S + (drain.timeout_s if drain is not None and limit_s else 0.0)

    def begin(self, limit_s: float, done: Callable[[], object], *, tell: bool = True) -> bool:
        """Start to close. ``done`` runs on the I/O thread when the backend has stopped. Returns False if it has stopped already.

        The backend refuses new calls and sets ``lost`` for its holders, unless ``tell`` is False. It waits for them for at most ``limit_s``
        seconds, sends what is left to send, and stops. Leases that are still held then run out by themselves. If several callers close,
        the first limit to pass counts for all.
        """
        return self.alive() and self._loop.post(self._begin, limit_s, done, tell)

    def begin_and_end(self, limit_s: float) -> None:
        """Start to close, or go on with it, without waiting. The I/O thread ends itself."""
        if not self.begin(limit_s, self.end):
            self.end()

    def end(self) -> None:
        """End the I/O thread, after the backend has stopped."""
        forget_exit(self)
        if self._io is not None:
            # Other callers may still wait for the end or for a reply. They must hear of it before the loop ends.
            self._loop.post(self._stop)
            self._io.stop()

    def leave(self) -> None:
        """The interpreter ends. Releases that have begun are still sent; held leases are left alone."""
        waiter = ThreadWaiter()
        if self.begin(0.0, lambda: waiter.finish(None), tell=False):
            waiter.patience(EXIT_S)

    def end_when_idle(self) -> None:
        """Nobody has the backend any more. End it once it holds nothing and nothing is under way."""
        if not self._loop.forked:
            self._loop.post(self._look_whether_idle)

    # On the I/O thread.

    def _look_whether_idle(self) -> None:
        if self._held.leases or self._loop.live:
            self._loop.call_later(IDLE_LOOK_S, self._look_whether_idle)
        elif not self._loop.closing:
            self.begin_and_end(0.0)

    def _begin(self, limit_s: float, done: Callable[[], object], tell: bool) -> None:
        loop = self._loop
        if loop.stopped:
            done()
            return
        self._on_stopped.append(done)
        self._close_by = min(self._close_by, loop.clock() + limit_s)
        if not limit_s:
            self.drain = None
        if loop.closing:
            return
        loop.closing = True
        for call in list(loop.open_calls):
            call.close()
        for listener in loop.listeners:
            listener.closing()
        if tell:
            self._held.announce_close()
        self._step(0.0)

    def _step(self, flush_until: float) -> None:
        """Wait for the holders, then until ``flush_until`` for the requests that are under way, then drain."""
        loop, held = self._loop, self._held
        self._timer = None
        now = loop.clock()
        held.remove_ended()
        # Read first: once a caller's thread is done, its grant is among the held leases or the live requests.
        callers_busy = loop.callers_busy
        if not flush_until and (not (callers_busy or held.leases) or now >= self._close_by):
            if held.leases:
                logger.warning("client.closed_with_leases count=%d: they run out by themselves", len(held.leases))
                held.remove_all()
            flush_until = now + FLUSH_S
        if flush_until and (not (callers_busy or loop.live) or now >= flush_until):
            self._stop_when_drained()
        else:
            self._timer = loop.call_later(CLOSE_POLL_S, self._step, flush_until)

    def _stop_when_drained(self) -> None:
        if self.drain is None or self.drain.finished():
            self._stop()
        else:
            self._timer = self._loop.call_later(CLOSE_POLL_S, self._stop_when_drained)

    def _stop(self) -> None:
        loop = self._loop
        if loop.stopped:
            return
        loop.stopped = loop.closing = True
        if self._timer is not None:
            self._timer.cancel()
        self._held.announce_close()
        self._held.remove_all()
        for listener in loop.listeners:
            listener.stopping()
        loop.stop()
        if self._at_close is not None:
            try:
                self._at_close()
            except BaseException:
                logger.exception("client.at_close_failed")
        for done in self._on_stopped:
            done()
        self._on_stopped.clear()
