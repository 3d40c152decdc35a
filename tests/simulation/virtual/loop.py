"""An asyncio event loop in virtual time, which jumps to the next timer instead of sleeping.

The idea comes from trio's autojump clock.

The base loop compares timer handles in Python and polls a selector at every step, which would dominate the run time of
a simulation. This loop uses a queue, a heap of tuples and minimal handles instead. Timers with the same deadline fire
in the order they were created.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    Ts = TypeVarTuple("Ts")

STEPS_PER_INSTANT_MAX = 1_000_000
"""More callbacks than this without the clock advancing are treated as an endless loop."""


class _Handle:
    """The handle that ``call_soon`` and ``call_at`` return, with only the methods that asyncio and tenure use."""

    __slots__ = ("_args", "_callback", "_context", "_when")

    def __init__(
        self, when: float, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> None:
        self._when = when
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._context = contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self._callback = None
        self._args = ()

    def cancelled(self) -> bool:
        return self._callback is None

    def when(self) -> float:
        return self._when


class VirtualLoop(asyncio.BaseEventLoop):
    """A loop whose clock starts at 0 and advances only when the loop is idle or a test moves it.

    Attributes:
        numbers: a counter that orders timers with the same deadline. A simulation may also use it for serial numbers.
    """

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        self._soon: deque[_Handle] = deque()
        self._later: list[tuple[float, int, _Handle]] = []
        self.numbers = itertools.count()
        self._steps_this_instant = 0

    def time(self) -> float:
        return self._now

    def call_soon(
        self, callback: Callable[[Unpack[Ts]], object], *args: Unpack[Ts], context: contextvars.Context | None = None
    ) -> Any:
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        handle = _Handle(self._now, callback, args, context)
        self._soon.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: Unpack[Ts],
        context: contextvars.Context | None = None,
    ) -> Any:
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        handle = _Handle(when, callback, args, context)
        heappush(self._later, (when, next(self.numbers), handle))
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: Unpack[Ts],
        context: contextvars.Context | None = None,
    ) -> Any:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def move_to(self, when: float) -> None:
        """Set the clock without firing any timers."""
        self._now = when

    def fire_next(self, until: float) -> bool:
        """Fire the next timer, or return False if none is due by ``until``.

        This is for tests that use no tasks. An exception from the callback propagates to the caller.
        """
        while self._later and self._later[0][0] <= until:
            when, _, handle = heappop(self._later)
            if handle._callback is not None:
                self._now = max(self._now, when)
                handle._callback(*handle._args)
                return True
        return False

    def pending(self, until: float = float("inf")) -> list[_Handle]:
        """Return the timers that are due by ``until``, in firing order."""
        return [handle for when, _, handle in sorted(self._later) if when <= until and not handle.cancelled()]

    def _run_once(self) -> None:
        """Run the callbacks that are due. If there are none, first advance the clock to the next timer."""
        soon, later = self._soon, self._later
        if not soon:
            while later and later[0][2]._callback is None:
                heappop(later)
            if not later:
                raise RuntimeError("the simulation is deadlocked: no callbacks or timers are scheduled")
            if later[0][0] > self._now:
                self._now = later[0][0]
                self._steps_this_instant = 0
        while later and later[0][0] <= self._now:
            soon.append(heappop(later)[2])
        self._steps_this_instant += len(soon)
        if self._steps_this_instant > STEPS_PER_INSTANT_MAX:
            raise RuntimeError(
                f"the simulation is stuck in an endless loop at {self._now:.4f} s, in {soon[0]._callback}"
            )
        for _ in range(len(soon)):
            handle = soon.popleft()
            callback = handle._callback
            if callback is not None:
                try:
                    handle._context.run(callback, *handle._args)
                except (SystemExit, KeyboardInterrupt):
                    raise
                except BaseException as error:
                    self.call_exception_handler({"message": f"Exception in callback {callback}", "exception": error})

    def _write_to_self(self) -> None:
        """Do nothing, because this loop never sleeps and so needs no wakeup."""

    def _process_events(self, event_list: list[Any]) -> None:
        """Do nothing, because this loop has no sockets."""

    def __del__(self) -> None:
        """Skip the unclosed-loop warning, because this loop holds no file descriptors."""

    def close(self) -> None:
        self._soon.clear()
        self._later.clear()
        super().close()
