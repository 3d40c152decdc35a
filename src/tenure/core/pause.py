"""The sleep between two polls of an election."""

from __future__ import annotations

from tenure.runtime.call_loop import CallLoop
from tenure.runtime.env import Timer
from tenure.runtime.errors import closing_error
from tenure.runtime.waiters import Awaited


class TimedPause(Awaited):
    """A call that completes at a given time on the coordinator's clock, or fails when the coordinator closes."""

    _timer: Timer | None = None
    _result: int | None = None

    def __init__(self, loop: CallLoop, until: float) -> None:
        self._loop = loop
        self.until = until

    def begin(self) -> None:
        if self._loop.closing:
            self.close()
        elif self.waiter is not None:
            self._loop.open_calls[self] = None
            self._timer = self._loop.call_later(max(0.0, self.until - self._loop.clock()), self._end)

    def give_up(self) -> None:
        self.waiter = None
        self._loop.open_calls.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()

    def _end(self, error: BaseException | None = None) -> None:
        waiter = self.waiter
        self.give_up()
        if waiter is not None:
            waiter.finish(self._result, error)

    def close(self) -> None:
        self._end(closing_error("acquire"))

    on_stopped = close
