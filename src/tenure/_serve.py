"""The main loop of a script: run jobs, schedules, latches and supervisors until TERM or Ctrl-C.

This is the only place in the library that handles signals, and only while you call it.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from tenure.core.errors import UsageError
from tenure.core.runtime.forks import this_process
from tenure.electors.aio_latch import AsyncLeaderLatch
from tenure.electors.latch import LeaderLatch

# A signal that the system delivers to another thread does not wake the main one.
_LOOK_S: Final = 0.5


def serve(*things: object) -> None:
    """Start ``things``, block until TERM or Ctrl-C, close them, and return.

    Running work ends first, and its leases are released. No job or schedule begins another run or item meanwhile. Things are closed in
    reverse order. Your own signal handlers are back by then, so a second TERM ends the program at once.

    Args:
        things: jobs, schedules, supervisors, and latches. Give a latch with its name, ``(latch, "name")``, or start it yourself. What you
            have started already is only closed. So is a coordinator or an elector: put it first, and it closes last.

    Raises:
        UsageError: this is not the main thread, or a thing is of another kind, needs ``tenure.aio.serve``, is closed, or was started
            before a fork. Nothing was started.
    """
    steps = [_Steps(thing) for thing in things]
    for each in steps:
        if each.awaited:
            raise UsageError(f"{type(each.thing).__name__} runs in an event loop", "await tenure.aio.serve(…) instead")
    # A handler may use this queue at any moment. An Event has a lock, and could deadlock.
    signals: queue.SimpleQueue[None] = queue.SimpleQueue()
    with contextlib.ExitStack() as stack, _on_stop_signal(lambda: signals.put(None)):
        for each in steps:
            each.start()
            stack.callback(each.thing.close)
        for each in steps:
            stack.callback(each.stop_new_runs)
        while True:
            with contextlib.suppress(queue.Empty):
                return signals.get(timeout=_LOOK_S)


async def serve_async(*things: object) -> None:
    """Await ``tenure.serve``, for things of asyncio and blocking ones alike. Cancelling it closes them, too."""
    steps = [_Steps(thing) for thing in things]
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[None] = loop.create_future()
    async with contextlib.AsyncExitStack() as stack:
        with _on_stop_signal(lambda: loop.call_soon_threadsafe(stop.cancel)):
            for each in steps:
                if inspect.isawaitable(starting := each.start()):
                    await starting
                if each.awaited:
                    stack.push_async_callback(each.thing.close)
                else:
                    stack.push_async_callback(asyncio.to_thread, each.thing.close)
            for each in steps:
                stack.callback(each.stop_new_runs)
            while not stop.done():
                await asyncio.wait({stop}, timeout=_LOOK_S)


class _Steps:
    """How to start and stop one thing. Raises UsageError if it is of no known kind."""

    def __init__(self, given: object) -> None:
        thing, *name = given if isinstance(given, tuple) and len(given) == 2 else (given,)
        self.thing: Any = thing
        self._name: list[object] = name
        is_latch = isinstance(thing, (LeaderLatch, AsyncLeaderLatch))
        close = getattr(thing, "close", None)
        if isinstance(thing, type) or not callable(close) or (self._name and not is_latch):
            raise UsageError(
                f"serve cannot run {type(given).__name__}", 'give jobs, schedules, supervisors, or (latch, "name")'
            )
        if is_latch and not self._name and not getattr(thing, "started", False):
            raise UsageError(
                "serve does not know which name this latch leads", 'give (latch, "name"), or start the latch first'
            )
        if getattr(thing, "_started_in", None) not in (None, this_process()):
            raise UsageError(
                f"this {type(thing).__name__} runs in the parent of this process", "start it after the fork, not before"
            )
        if getattr(thing, "closed", False) is True:
            raise UsageError(
                f"this {type(thing).__name__} or its coordinator is closed", "call serve before you close it"
            )
        self.awaited = inspect.iscoroutinefunction(close)

    def start(self) -> object:
        if self._name or (hasattr(self.thing, "start") and not getattr(self.thing, "started", False)):
            return self.thing.start(*self._name)
        return None

    def stop_new_runs(self) -> None:
        if hasattr(self.thing, "_stop_new_runs"):
            self.thing._stop_new_runs()


@contextlib.contextmanager
def _on_stop_signal(stop: Callable[[], object]) -> Iterator[None]:
    """Call ``stop`` on TERM and Ctrl-C during a ``with`` block."""
    if threading.current_thread() is not threading.main_thread():
        raise UsageError(
            "only the main thread can wait for signals", "call serve there, or use start and close on this thread"
        )
    process = this_process()
    # None: a server written in C has set the handler, and Python could not restore it.
    before = {
        number: handler
        for number in (signal.SIGTERM, signal.SIGINT)
        if (handler := signal.getsignal(number)) not in (signal.SIG_IGN, None)
    }

    def handle(number: int, _: object) -> None:
        if this_process() is process:
            stop()
        else:
            # A job has forked this process. ``multiprocessing`` ends its workers with TERM.
            signal.signal(number, before[signal.Signals(number)])
            signal.raise_signal(number)

    try:
        for number in before:
            signal.signal(number, handle)
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
