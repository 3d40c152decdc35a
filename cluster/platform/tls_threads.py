"""The threads on which OpenSSL reads the other side's certificates.

OpenSSL decodes the key of every certificate in a chain before it verifies anything, and ``ssl`` has no way to see the
chain first. A stranger can craft a key that takes half a second, and a chain that takes half a minute. On the event
loop, that would stop Raft, and on one shared thread it would keep everybody else from connecting. So each remote
address can occupy only one of several threads.

The threads stay until the event loop ends, because a thread that exits takes one of OpenSSL's locks, at a moment when
it can no longer delay a fork.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from tenure.runtime.env import boot_clock
from tenure.runtime.forks import delaying_forks
from tenure.runtime.threads import DaemonThread, SimpleQueue

THREADS_MAX: Final = 8
# An honest step takes milliseconds. A stranger must not be able to delay a fork for as long as it likes.
FORK_DELAY_S: Final = 2.0
# An idle thread ends at once, so this limit is only reached on a busy machine or during a stranger's step.
CLOSE_WAIT_S: Final = 1.0


class _Step:
    """One call of a function. Cancelling it has no effect once it has started."""

    def __init__(
        self,
        address: str,
        work: Callable[[], object],
        done: Callable[[BaseException | None], None],
        on_cancel: Callable[[_Step], None],
    ) -> None:
        self.address = address
        self.work = work
        self.done = done
        self._on_cancel = on_cancel

    def cancel(self) -> None:
        self._on_cancel(self)


class TlsThreads:
    """Implements ``ports.Env.on_tls_thread``. Addresses take turns, and the steps of each one run in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: dict[str, dict[_Step, None]] = {}
        self._busy_addresses: set[str] = set()
        self._started_steps: SimpleQueue[_Step | None] = SimpleQueue()
        self._threads: list[DaemonThread] = []

    def submit(self, address: str, work: Callable[[], object], done: Callable[[BaseException | None], None]) -> _Step:
        step = _Step(address, work, done, self._remove)
        self._waiting.setdefault(address, {})[step] = None
        self._start_next()
        return step

    def _remove(self, step: _Step) -> None:
        steps = self._waiting.get(step.address, {})
        steps.pop(step, None)
        if not steps:
            self._waiting.pop(step.address, None)

    def _start_next(self) -> None:
        address = next((each for each in self._waiting if each not in self._busy_addresses), None)
        if address is None or len(self._busy_addresses) == THREADS_MAX:
            return
        step = next(iter(self._waiting[address]))
        self._remove(step)
        self._busy_addresses.add(address)
        if len(self._threads) < len(self._busy_addresses):
            # The system may be out of threads, or the interpreter may be exiting. The next step will try again.
            with contextlib.suppress(RuntimeError):
                thread = DaemonThread("tenure-tls", self._serve)
                thread.start()
                self._threads.append(thread)
        if self._threads:
            self._started_steps.put(step)
        else:
            # The risk of a stall is better than the certainty of having no connections.
            self._run(step)

    def _serve(self) -> None:
        while (step := self._started_steps.get()) is not None:
            self._run(step)
            # The step refers to a connection's TLS session, and the next one may not come soon.
            del step

    def _run(self, step: _Step) -> None:
        error: BaseException | None = None
        try:
            with delaying_forks(FORK_DELAY_S, yields=True):
                step.work()
        except Exception as caught:
            error = caught
        # The loop may be closed by now.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._finished, step, error)
        # The error's traceback refers to this frame, and that cycle would keep the TLS session.
        del error

    def _finished(self, step: _Step, error: BaseException | None) -> None:
        self._busy_addresses.remove(step.address)
        if step.address in self._waiting:
            # Move it to the end of the line.
            self._waiting[step.address] = self._waiting.pop(step.address)
        self._start_next()
        step.done(error)

    def close(self) -> None:
        """Stop the threads after their current steps. Wait briefly for them, because the program may fork next."""
        self._waiting.clear()
        for _ in self._threads:
            self._started_steps.put(None)
        until = boot_clock() + CLOSE_WAIT_S
        while self._threads:
            self._threads.pop().join(max(0.0, until - boot_clock()))
