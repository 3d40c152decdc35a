"""The background thread that runs a client's I/O, and its cleanup at interpreter exit."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet

from tenure.runtime import logs
from tenure.runtime.env import LoopEnv, new_loop
from tenure.runtime.forks import PerProcess, stop_blocks, this_process
from tenure.runtime.threads import DaemonThread

logger = logs.Logger(__name__)

T = TypeVar("T")
E_co = TypeVar("E_co", bound=LoopEnv, covariant=True)

JOIN_S: Final = 2.0


class _IoThreadState(threading.local):
    is_io_thread = False


_thread_state: Final = _IoThreadState()
_running: Final[PerProcess[set[IoThread[Any]]]] = PerProcess(set)
_parked: Final = threading.Event()


class IoThread(Generic[E_co]):
    """A daemon thread that runs its own event loop.

    Because it is a daemon, the program can exit without calling ``close``. Hooks registered with ``at_exit`` let the
    client send its last requests first.

    Attributes:
        env: the loop's environment, created by ``make_env``.
        at_end: a coroutine function that runs for at most ``JOIN_S`` seconds before the loop is closed.
    """

    def __init__(self, name: str, make_env: Callable[[asyncio.AbstractEventLoop], E_co]) -> None:
        self._loop = new_loop()
        self._process = this_process()
        self.env = make_env(self._loop)
        self.at_end: Callable[[], Coroutine[Any, Any, None]] | None = None
        self._stopping = False
        self._inactive = threading.Event()
        self._thread = DaemonThread(name, self._run)
        try:
            self._thread.start()
        except BaseException:
            # After Ctrl-C the caller never receives this object, but the thread may already be running.
            self._loop.call_soon_threadsafe(self._stop_once)
            raise

    @property
    def alive(self) -> bool:
        return self._thread.is_alive() and not threads_stopped()

    def _run(self) -> None:
        _thread_state.is_io_thread = True
        logs.log_in_background()
        # The loop would otherwise run log handlers on this thread, for errors and for the warnings of debug mode.
        self._loop.set_exception_handler(lambda loop, error: logs.emit(lambda: loop.default_exception_handler(error)))
        self._loop.set_debug(False)
        asyncio.set_event_loop(self._loop)
        _running.get().add(self)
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
            _running.get().discard(self)
            self._inactive.set()

    def start(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop, from another thread. Cancelling the future cancels the coroutine."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop from another thread, and block until it is done."""
        return self.start(work).result()

    def call(self, work: Callable[..., object], *args: object) -> None:
        """Schedule ``work`` on the loop from any thread. Raises RuntimeError if the loop is closed."""
        self._loop.call_soon_threadsafe(work, *args)

    def stop(self) -> None:
        """Stop the loop and, unless called on the I/O thread itself, wait up to ``JOIN_S`` for the thread to exit."""
        if self._process is not this_process() or threads_stopped():
            return
        try:
            self._loop.call_soon_threadsafe(self._stop_once)
        except RuntimeError:
            return
        if threading.current_thread() is not self._thread:
            self._thread.join(JOIN_S)

    def _stop_once(self) -> None:
        # The loop runs again for its cleanup, which a second request must not interrupt.
        if not self._stopping:
            self._stopping = True
            self._loop.stop()

    def park(self) -> None:
        """Block the thread forever, and wait up to ``JOIN_S`` for that to happen. Only for use at interpreter exit."""

        def block() -> None:
            self._inactive.set()
            threading.Event().wait()

        with contextlib.suppress(RuntimeError):
            self.call(block)
            self._inactive.wait(JOIN_S)


class IoService(Generic[T]):
    """A service that runs on an I/O thread and is stopped with it, even if the wait for its startup was interrupted.

    Args:
        begin: starts the service. It must clean up after itself if it is cancelled.
        end: stops the service. It may be called twice.
    """

    def __init__(
        self,
        io: IoThread[Any],
        begin: Callable[[], Coroutine[Any, Any, T]],
        end: Callable[[T], Coroutine[Any, Any, None]],
    ) -> None:
        self._begin = begin
        self._end = end
        self._stopped = False
        self._startup_task: asyncio.Task[Any] | None = None
        self._service: T | None = None
        io.at_end = self._stop

    async def begin(self) -> T:
        """Start the service. Call this once, on the I/O thread's loop."""
        if self._stopped:
            raise asyncio.CancelledError
        self._startup_task = asyncio.current_task()
        service = self._service = await self._begin()
        return service

    async def _stop(self) -> None:
        self._stopped = True
        if self._startup_task is not None and not self._startup_task.done():
            self._startup_task.cancel()
            await asyncio.wait({self._startup_task})
        if self._service is not None:
            await self._end(self._service)


class ExitHook:
    """Base class of objects that need to clean up at interpreter exit."""

    def on_exit(self) -> None:
        """Clean up. This must not take longer than a second or two."""


# The hooks are per process, because a forked child must not close its parent's clients.
_exit_hooks: Final[PerProcess[WeakSet[ExitHook]]] = PerProcess(WeakSet)


def at_exit(hook: ExitHook) -> None:
    _exit_hooks.get().add(hook)


def forget_exit(hook: ExitHook) -> None:
    _exit_hooks.get().discard(hook)


def on_io_thread() -> bool:
    """Return whether this is any client's I/O thread. Code there, such as ``lost.on_set`` callbacks, must not block."""
    return _thread_state.is_io_thread


def threads_stopped() -> bool:
    """Return whether interpreter exit has stopped the background threads, so that waiting for one would hang.

    Application code can still run at that point, for example a ``__del__`` method that calls ``close``.
    """
    return _parked.is_set()


def _run_exit_hooks() -> None:
    for hook in list(_exit_hooks.get()):
        try:
            hook.on_exit()
        except Exception:
            logger.exception("client.leave_failed")


class _ParkThreads:
    """An ``atexit`` handler that parks all I/O threads, after every other handler has run.

    uvloop calls into Python whenever a socket or timer wakes it, which is a segmentation fault once the interpreter
    has shut down. The application's handlers may run after this one and still need the threads, so the work is done
    in ``__del__``: ``atexit`` drops its references only after it has called all handlers.
    """

    _exiting = False

    def __call__(self) -> None:
        self._exiting = True

    def __del__(self) -> None:
        # A child of ``multiprocessing`` drops the inherited handlers without calling them.
        if self._exiting:
            for thread in list(_running.get()):
                thread.park()
            _parked.set()
            # OpenSSL frees its tables at exit, which would crash a thread that is using them.
            stop_blocks()


atexit.register(_ParkThreads())
atexit.register(_run_exit_hooks)
