"""What lets a process fork at any moment: state that a child re-creates, and blocks of code that a fork waits for.

Servers written in C, such as uWSGI, fork without running Python's at-fork hooks. Every access therefore compares the
process id, as the connection pools of redis-py and SQLAlchemy do.
"""

from __future__ import annotations

import codecs
import contextlib
import os
import sys
import threading
import time
import traceback
from asyncio import BaseTransport
from collections.abc import Callable, Iterator
from typing import Final, Generic, NamedTuple, Protocol, TypeVar
from weakref import WeakSet

T = TypeVar("T")

# Enough for the largest import on a busy machine. The limit only matters if a block waits for the thread that forks.
FORK_DELAY_MAX_S: Final = 10.0

_processes: Final[dict[int, object]] = {}
# Process ids are reused, so a child could otherwise inherit the entry of a dead ancestor with the same id.
os.register_at_fork(after_in_child=_processes.clear)


def this_process() -> object:
    """Return an object that identifies the current process. A forked child gets a different one."""
    return _processes.get(os.getpid()) or _processes.setdefault(os.getpid(), object())


class exit_forked_child:
    """Wraps user code on tenure's threads, so that a child forked by that code exits when it leaves the block.

    Otherwise the child would continue the thread's loop, and its parent would wait for it forever. This is a class
    because ``contextlib.contextmanager`` assigns to an exception's ``__traceback__``, which fails for a frozen
    dataclass.
    """

    def __enter__(self) -> None:
        self._process = this_process()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if this_process() is self._process:
            return
        status = 0 if error is None else 1
        try:
            if isinstance(error, SystemExit) and isinstance(error.code, int | None):
                status = error.code or 0
            elif error is not None:
                traceback.print_exception(error)
        finally:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(Exception):
                    stream.flush()
            os._exit(status)


class PerProcess(Generic[T]):
    """Holds a separate value for each process, created by ``make`` on first use.

    A forked child keeps a reference to its parent's value, because closing or garbage-collecting it could close
    connections that the parent still uses.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[object, T] = {}
        self._locks: dict[object, threading.RLock] = {}

    @property
    def lock(self) -> threading.RLock:
        """The lock held while ``make`` runs. It is per process, because the parent's may be locked during a fork."""
        return self._locks.setdefault(this_process(), threading.RLock())

    def get(self) -> T:
        """Return this process's value. If ``make`` raises, the exception propagates and the next call retries."""
        try:
            # One run of a job comes here dozens of times, so this saves the call of ``this_process``.
            return self._values[_processes[os.getpid()]]
        except KeyError:
            process = this_process()
        with self.lock:
            if process not in self._values:
                self._values[process] = self._make()
            return self._values[process]

    def peek(self) -> T | None:
        """Return the value of this process, or None if it has none yet."""
        return self._values.get(this_process())

    def forget(self) -> None:
        """Discard this process's value, so that the next ``get`` creates a new one."""
        self._values.pop(this_process(), None)

    def set(self, value: T) -> None:
        """Set this process's value without calling ``make``."""
        self._values[this_process()] = value


# Locks that are not ours. A child has only the thread that forked, so a lock that another thread held stays locked
# forever. With ``gunicorn --preload``, one worker in five hung because the master's I/O thread was importing a module,
# or was inside OpenSSL. On tenure's threads, every import and every C call that takes a global lock without the GIL
# must therefore be inside ``delaying_forks``. Calls that keep the GIL are safe, because a fork needs it too.


# Python imports a codec at its first use, for example when ``socket`` or ``ssl`` encodes a host name.
for _codec in ("ascii", "idna", "punycode", "utf-8-sig", "utf-16"):
    codecs.lookup(_codec)


def monotonic() -> float:
    """Like ``time.monotonic``, but freezegun does not freeze it."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


class _Block(NamedTuple):
    thread: int
    began: float
    at_most_s: float


class _Delays:
    """The running blocks of ``delaying_forks``.

    Attributes:
        lock: protects ``blocks``. A fork releases it while it waits, and then holds it, so that no block can begin.
        right_of_way: a fork holds this while it waits too.
    """

    def __init__(self) -> None:
        self.blocks: dict[object, _Block] = {}
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)
        self.right_of_way = threading.RLock()

    def left_s(self, waiting_since: float) -> float:
        """Return how much longer the current thread has to wait if no block ends."""
        others = [block for block in self.blocks.values() if block.thread != threading.get_ident()]
        ends = [min(block.began, waiting_since) + block.at_most_s for block in others]
        return max(ends) - monotonic() if ends else 0.0


_delays: Final = PerProcess(_Delays)


@contextlib.contextmanager
def delaying_forks(at_most_s: float = FORK_DELAY_MAX_S, *, yields: bool = False) -> Iterator[None]:
    """Make other threads wait with a fork until this block has ended.

    Args:
        at_most_s: forks stop waiting when the block has lasted this long. Use a short limit if others decide how long
            the block takes. One that exceeds it is waiting for the network or computing, and rarely holds a lock.
        yields: do not begin while a fork is waiting. Use this if blocks can overlap without end, but never on an
            event loop, which would then stand still for as long as the fork waits.
    """
    delays = _delays.get()
    key = object()
    try:
        with delays.right_of_way if yields else contextlib.nullcontext(), delays.lock:
            delays.blocks[key] = _Block(threading.get_ident(), monotonic(), at_most_s)
        yield
    finally:
        with delays.lock:
            delays.blocks.pop(key, None)
            delays.changed.notify_all()


def stop_blocks() -> None:
    """Wait for the running blocks of ``delaying_forks``, and then keep other threads from beginning one."""
    delays = _delays.get()
    delays.right_of_way.acquire()
    delays.lock.acquire()
    waiting_since = monotonic()
    while (left_s := delays.left_s(waiting_since)) > 0:
        delays.changed.wait(left_s)


def _resume_blocks() -> None:
    delays = _delays.get()
    for lock in (delays.lock, delays.right_of_way):
        # Python forks even if Ctrl-C has interrupted ``stop_blocks`` before it had the lock.
        with contextlib.suppress(RuntimeError):
            lock.release()


os.register_at_fork(before=stop_blocks, after_in_parent=_resume_blocks)


# File descriptors. A copy inherited by a forked child would keep a lock, port or connection open after the parent
# exits, and block the process that replaces the parent.


class _Descriptor(Protocol):
    def fileno(self) -> int:
        """Return the file descriptor, or -1 if it is closed."""


_descriptors: WeakSet[_Descriptor] = WeakSet()
_connections: WeakSet[BaseTransport] = WeakSet()


def release_after_fork(descriptor: _Descriptor) -> None:
    """Release this lock or socket in every child that is forked while it is open."""
    _descriptors.add(descriptor)


def release_connection_after_fork(transport: BaseTransport) -> None:
    """Like ``release_after_fork``, for an asyncio transport, whose socket does not support weak references."""
    _connections.add(transport)


def _release_all() -> None:
    found = [*_descriptors, *(transport.get_extra_info("socket") for transport in _connections)]
    numbers = [number for each in found if each is not None and (number := each.fileno()) >= 0]
    if not numbers:
        return
    # Point the descriptors at /dev/null instead of closing them. Otherwise their numbers could be reused, and the
    # original owner would later close an unrelated file.
    devnull = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for number in numbers:
        os.dup2(devnull, number, inheritable=False)
    os.close(devnull)


os.register_at_fork(after_in_child=_release_all)
