"""The thread that a client's I/O runs on, and what happens to it when the interpreter ends."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet

from tenure.core.runtime import logs
from tenure.core.runtime.env import LoopEnv, new_loop
from tenure.core.runtime.forks import PerProcess, this_process

logger = logging.getLogger(__name__)

T = TypeVar("T")
E_co = TypeVar("E_co", bound=LoopEnv, covariant=True)

JOIN_S: Final = 2.0
# How long the end of a loop waits for a thread that resolves host names.
RESOLVER_S: Final = 0.25


class _IoThreadState(threading.local):
    is_io_thread = False


_here: Final = _IoThreadState()


class IoThread(Generic[E_co]):
    """A daemon thread with an event loop of its own.

    A daemon thread lets a program end although it forgot ``close``. Before that, ``at_exit`` lets the client send its last requests.

    Attributes:
        env: the env of the loop, made by ``make_env``.
        at_end: runs before the loop is closed, for at most ``JOIN_S``.
    """

    def __init__(self, name: str, make_env: Callable[[asyncio.AbstractEventLoop], E_co]) -> None:
        self._loop = new_loop()
        self._process = this_process()
        self.env = make_env(self._loop)
        self.at_end: Callable[[], Coroutine[Any, Any, None]] | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        try:
            self._thread.start()
        except BaseException:
            # Ctrl-C: the caller does not get this object, but the thread may already run.
            self._loop.call_soon_threadsafe(self._loop.stop)
            raise

    @property
    def alive(self) -> bool:
        return self._thread.is_alive()

    def _run(self) -> None:
        _here.is_io_thread = True
        logs.log_in_background()
        asyncio.set_event_loop(self._loop)
        resolvers: list[threading.Thread] = []
        self._loop.set_default_executor(
            concurrent.futures.ThreadPoolExecutor(
                None, "tenure-resolver", lambda: resolvers.append(threading.current_thread())
            )
        )
        try:
            self._loop.run_forever()
        finally:
            if self.at_end is not None:
                with contextlib.suppress(asyncio.TimeoutError):
                    self._loop.run_until_complete(asyncio.wait_for(self.at_end(), JOIN_S))
            for task in asyncio.all_tasks(self._loop):
                task.cancel()
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self.env.close()
            self._loop.close()
            # The program may fork next. One thread that still waits for a name server ends the wait for all.
            for resolver in resolvers:
                resolver.join(RESOLVER_S)
                if resolver.is_alive():
                    break

    def start(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop, from another thread. Cancelling the future cancels the coroutine."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop, and block until it is done. From another thread."""
        return self.start(work).result()

    def call(self, work: Callable[..., object], *args: object) -> None:
        """Call ``work`` on the loop soon. From any thread. Raises RuntimeError if the loop has ended."""
        self._loop.call_soon_threadsafe(work, *args)

    def stop(self) -> None:
        """End the loop and its thread, within ``JOIN_S``. Called on the thread itself, it only ends the loop."""
        if self._process is not this_process():
            return
        try:
            self._loop.call_soon_threadsafe(self._loop.stop)
        except RuntimeError:
            return
        if threading.current_thread() is not self._thread:
            self._thread.join(JOIN_S)


class IoService(Generic[T]):
    """Something that starts on an I/O thread and ends with it, even if the thread that waited for its start was interrupted.

    Args:
        begin: starts it. If cancelled, it must leave nothing behind.
        end: ends it. May be called twice.
    """

    def __init__(
        self,
        io: IoThread[Any],
        begin: Callable[[], Coroutine[Any, Any, T]],
        end: Callable[[T], Coroutine[Any, Any, None]],
    ) -> None:
        self._begin = begin
        self._end = end
        self._over = False
        self._beginning: asyncio.Task[Any] | None = None
        self._made: T | None = None
        io.at_end = self._leave

    async def begin(self) -> T:
        """Start it, once. On the thread's loop."""
        if self._over:
            raise asyncio.CancelledError
        self._beginning = asyncio.current_task()
        made = self._made = await self._begin()
        return made

    async def _leave(self) -> None:
        self._over = True
        if self._beginning is not None and not self._beginning.done():
            self._beginning.cancel()
            await asyncio.wait({self._beginning})
        if self._made is not None:
            await self._end(self._made)


class ExitHook:
    """Runs when the interpreter ends."""

    def leave(self) -> None:
        """Must not take longer than a second or two."""


# The parent's clients are not a child's to close.
_leavers: Final[PerProcess[WeakSet[ExitHook]]] = PerProcess(WeakSet)


def at_exit(leaver: ExitHook) -> None:
    _leavers.get().add(leaver)


def forget_exit(leaver: ExitHook) -> None:
    _leavers.get().discard(leaver)


def on_io_thread() -> bool:
    """Whether the calling thread is an I/O thread, of any client. It must not block: callbacks of ``lost.on_set`` run there."""
    return _here.is_io_thread


def _leave_all() -> None:
    for leaver in list(_leavers.get()):
        try:
            leaver.leave()
        except Exception:
            logger.exception("client.leave_failed")


atexit.register(_leave_all)
