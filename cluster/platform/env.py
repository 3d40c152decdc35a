"""The real environment: clocks, timers, connections and threads of this machine.

Knows: asyncio, uvloop (where a loop is made), os. Must not know: Raft, leases, the protocol.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import importlib
import ipaddress
import os
import queue
import random
import selectors
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from types import BuiltinFunctionType
from typing import Any
from weakref import WeakSet

from tenure.cluster._file import SyncedWrites
from tenure.cluster._socket import read_boot_clock
from tenure.cluster.errors import UsageError
from tenure.cluster.platform import logs
from tenure.cluster.platform.address import Address
from tenure.cluster.platform.files import RealDisk, release_connection_after_fork
from tenure.cluster.platform.ports import Disk, Handle, Listener, SyncThread
from tenure.cluster.platform.sockets import SocketListener, open_sockets, set_options

# A timer may be this late after the machine was suspended.
TIMER_TRUSTED_S = 60.0

boot_clock: Callable[[], float] = read_boot_clock
"""Return seconds on a monotonic clock that counts suspension: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, of uvloop if that is installed.

    Raises:
        UsageError: the loop cannot run in this program: its callers would wait for ever.
    """
    check_threads()
    try:
        import uvloop
    except ImportError:
        if selectors.DefaultSelector.__module__ != selectors.__name__:
            other = selectors.DefaultSelector.__module__
            raise UsageError(f"{other} has replaced the selectors that I/O needs", "install uvloop") from None
        loop = asyncio.new_event_loop()
        # asyncio's own clock is ``time.monotonic``, which freezegun stops, and no timeout would end.
        loop.time = _loop_clock  # type: ignore[method-assign]
        return loop
    return uvloop.new_event_loop()


def _loop_clock() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def check_threads() -> None:
    """Raise UsageError if I/O cannot have a thread of its own."""
    if not isinstance(_thread.start_new_thread, BuiltinFunctionType):
        raise UsageError(
            f"{_thread.start_new_thread.__module__} has replaced the threads that I/O needs",
            "patch without threads (gevent: monkey.patch_all(thread=False)), or use another kind of worker (gunicorn: gthread)",
        )
    for name in ("_interpreters", "_xxsubinterpreters"):
        with contextlib.suppress(ImportError):
            interpreters = importlib.import_module(name)
            if interpreters.get_current() != interpreters.get_main():
                raise UsageError(
                    "this is not the process's main interpreter, which I/O needs",
                    "call tenure from the main one (mod_wsgi: WSGIApplicationGroup %{GLOBAL})",
                )
            return


def process_id() -> int:
    """Return this process's id. A forked child has another."""
    return os.getpid()


def is_closed_loop(error: RuntimeError) -> bool:
    """Return whether a closed event loop raised this error. A signal handler may raise a RuntimeError at the same place."""
    return error.args == ("Event loop is closed",)


def entropy(count: int) -> bytes:
    """Return unpredictable bytes, for code that has no ``Env``."""
    return os.urandom(count)


def default_node_id() -> str:
    """Return the name that people see for this process: ``hostname:pid``."""
    return f"{socket.gethostname()}:{os.getpid()}"


def is_numeric(host: str) -> bool:
    """Return whether the host is an IP address, with nothing to resolve."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _end_unwanted(task: asyncio.Task[Any]) -> None:
    """Close the connection of a dial that was given up and succeeded anyway."""
    if not task.cancelled() and task.exception() is None:
        task.result()[0].abort()


class _LongTimer:
    """A timer that counts suspension. The loop's own timers do not, so this one reads the clock at least once a minute.

    The readings are spread at random: a hundred thousand timers at once would block the loop for a third of a second.
    """

    __slots__ = ("_due", "_env", "_fn", "_timer")

    def __init__(self, env: RealEnv, delay_s: float, fn: Callable[[], object]) -> None:
        self._env = env
        self._due = env.clock() + delay_s
        self._fn = fn
        self._timer: Handle | None = None
        self._look()

    def _look(self) -> None:
        self._timer = None
        left_s = self._due - self._env.clock()
        if left_s > 0:
            pause_s = self._env.random.uniform(TIMER_TRUSTED_S / 2, TIMER_TRUSTED_S)
            self._timer = self._env.call_later(min(left_s, pause_s), self._look)
        else:
            self._fn()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _SyncThread(SyncedWrites):
    """See ``ports.SyncThread``. Raises OSError or RuntimeError if the system refuses descriptors or a thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = threading.Thread(target=self.run, name="tenure-sync", daemon=True)
        self._thread.start()
        loop.add_reader(self.finished, self.report)

    def stop(self, within_s: float) -> bool:
        self.end()
        self._loop.remove_reader(self.finished)
        self._thread.join(within_s)
        return not self._thread.is_alive()


class RealEnv:
    """See ``ports.Env``: this machine, on one asyncio loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._random = random.Random(os.urandom(16))
        self._jobs: dict[str, queue.SimpleQueue[Callable[[], None] | None]] = {}
        self._sync_threads: WeakSet[_SyncThread] = WeakSet()
        self._tasks: set[asyncio.Task[Any]] = set()
        self.call_soon: Callable[..., Handle] = loop.call_soon
        self.call_from_thread: Callable[..., Any] = loop.call_soon_threadsafe
        self.clock = boot_clock
        self.wall = time.time
        self.entropy = os.urandom

    @property
    def random(self) -> random.Random:
        return self._random

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: Any) -> Handle:
        if delay_s <= TIMER_TRUSTED_S:
            return self._loop.call_later(delay_s, fn, *args)
        return _LongTimer(self, delay_s, lambda: fn(*args))

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        task = self._loop.create_task(work, name=name)
        # The loop keeps only a weak reference to a task; one without another is collected while it runs.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def listen(
        self,
        address: Address,
        factory: Callable[[], asyncio.Protocol],
        backlog: int = 1024,
        make_room: Callable[[], bool] | None = None,
    ) -> Listener:
        sockets = await open_sockets(self._loop, address, backlog)
        return SocketListener(self._loop, address, sockets, factory, backlog, make_room)

    async def dial(
        self, address: Address, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if address.is_unix:
            opening: Any = self._loop.create_unix_connection(factory, address.path)
        else:
            opening = self._connect(address, factory, self.clock() + timeout_s)
        transport, protocol = await asyncio.wait_for(opening, timeout_s)
        release_connection_after_fork(transport)
        set_options(transport.get_extra_info("socket"))
        return transport, protocol

    async def _connect(self, address: Address, factory: Callable[[], asyncio.Protocol], until: float) -> Any:
        """Resolve the host and try its addresses in turn. Each gets an equal share of the time left, since the first may never answer.

        Resolving is a step of its own because uvloop logs an error for a cancelled ``create_connection`` that still resolves.
        """
        if is_numeric(address.host):
            # asyncio resolves these on its threads as well, and names that nobody answers for may block them all.
            return await self._loop.create_connection(factory, address.host, address.port)
        failure: Exception | None = None
        try:
            found = await self._loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        except RuntimeError as error:
            # asyncio resolves on threads, and the system may refuse another one.
            raise OSError(f"{address.host} cannot be resolved: {error}") from error
        for left, (*_, target) in zip(range(len(found), 0, -1), found, strict=True):
            opening = self._loop.create_connection(factory, str(target[0]), int(target[1]))
            try:
                return await (opening if left == 1 else self._within(opening, (until - self.clock()) / left))
            except OSError as error:
                failure = error
        raise failure or OSError(f"{address.host} has no address")

    async def _within(self, opening: Coroutine[Any, Any, Any], limit_s: float) -> Any:
        """Raise TimeoutError after ``limit_s``. ``wait_for`` of Python 3.10 and 3.11 would lose a cancellation that meets a result."""
        task = self._loop.create_task(opening)
        wanted = False
        try:
            await asyncio.wait({task}, timeout=limit_s)
            wanted = task.done()
        finally:
            if not wanted:
                task.cancel()
                task.add_done_callback(_end_unwanted)
        if not wanted:
            raise TimeoutError("no answer")
        return task.result()

    def disk(self, directory: str) -> Disk:
        return RealDisk(directory)

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self._on_thread("tenure-disk", work, done)

    def on_work_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self._on_thread("tenure-work", work, done)

    def start_sync_thread(self) -> SyncThread | None:
        try:
            thread = _SyncThread(self._loop)
        except (OSError, RuntimeError):
            return None
        self._sync_threads.add(thread)
        return thread

    def _on_thread(self, name: str, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Run on the thread of this name, which starts with its first job and ends with ``close``."""
        jobs = self._jobs.get(name)
        if jobs is None:
            jobs = queue.SimpleQueue()
            try:
                threading.Thread(target=self._run_jobs, args=(jobs,), name=name, daemon=True).start()
            except RuntimeError as error:
                # The system refused a thread. The next job tries again.
                self._loop.call_soon_threadsafe(done, error)
                return
            self._jobs[name] = jobs

        def job() -> None:
            error: BaseException | None = None
            try:
                work()
            except BaseException as caught:
                error = caught
            # The loop may be closed by now.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(done, error)

        jobs.put(job)

    @staticmethod
    def _run_jobs(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
        logs.log_in_background()
        while (job := jobs.get()) is not None:
            job()
            # What it refers to may be large, and the next job may be far away.
            del job

    def close(self) -> None:
        """Stop the threads when they have done their queued jobs."""
        for jobs in self._jobs.values():
            jobs.put(None)
        self._jobs.clear()
        for thread in self._sync_threads:
            thread.end()
