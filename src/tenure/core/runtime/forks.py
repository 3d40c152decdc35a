"""State that belongs to one process. A forked child gets its own, on first use.

Servers written in C, such as uWSGI, fork without Python's at-fork hooks. So every look compares the process id, as the connection pools
of redis-py and SQLAlchemy do.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import traceback
from asyncio import BaseTransport
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar
from weakref import WeakSet

T = TypeVar("T")

_processes: Final[dict[int, object]] = {}
# The system reuses ids: a child may get the id of an ancestor that has ended.
os.register_at_fork(after_in_child=_processes.clear)


def this_process() -> object:
    """Return an object that stands for this process. A forked child gets another one."""
    return _processes.get(os.getpid()) or _processes.setdefault(os.getpid(), object())


class ending_children:
    """Surround the user's code on one of our threads. A child that this code forks exits when it leaves the block, as a program would.

    Otherwise the child would continue the thread's loop, and its parent would wait for it for ever. This is a class because
    ``contextlib.contextmanager`` assigns to an exception's ``__traceback__``, which fails for a frozen dataclass.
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
    """One value for each process, which ``make`` creates on first use.

    A child keeps its parent's value untouched. Closing or collecting it could end connections that the parent still uses.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._made: dict[object, T] = {}
        self._locks: dict[object, threading.RLock] = {}

    @property
    def lock(self) -> threading.RLock:
        """Held while ``make`` runs. Each process has its own: a thread of the parent may have held one during the fork."""
        return self._locks.setdefault(this_process(), threading.RLock())

    def get(self) -> T:
        """Return the value of this process. Raises what ``make`` raises; the next call tries again."""
        process = this_process()
        if process not in self._made:
            with self.lock:
                if process not in self._made:
                    self._made[process] = self._make()
        return self._made[process]

    def peek(self) -> T | None:
        """Return the value of this process, or None if it has none yet."""
        return self._made.get(this_process())

    def forget(self) -> None:
        """Let the next ``get`` of this process make a new value."""
        self._made.pop(this_process(), None)

    def set(self, value: T) -> None:
        """Give this process a value that exists already."""
        self._made[this_process()] = value


# Descriptors. A copy in a forked child would keep a lock, a port or a connection of a process that has ended, and block its successor.


class _Descriptor(Protocol):
    def fileno(self) -> int:
        """Return -1 when it is closed."""


_descriptors: WeakSet[_Descriptor] = WeakSet()
_connections: WeakSet[BaseTransport] = WeakSet()


def release_after_fork(descriptor: _Descriptor) -> None:
    """Release this lock or socket in every child that is forked while it is open."""
    _descriptors.add(descriptor)


def release_connection_after_fork(transport: BaseTransport) -> None:
    """Do the same for a connection of an event loop, whose socket cannot be referenced weakly."""
    _connections.add(transport)


def _release_all() -> None:
    found = [*_descriptors, *(transport.get_extra_info("socket") for transport in _connections)]
    numbers = [number for each in found if each is not None and (number := each.fileno()) >= 0]
    if not numbers:
        return
    # Replaced, not closed: an owner that still uses the number would close another file that got it later.
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for number in numbers:
        os.dup2(nothing, number, inheritable=False)
    os.close(nothing)


os.register_at_fork(after_in_child=_release_all)
