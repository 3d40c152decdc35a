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
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

T = TypeVar("T")

_processes: Final[dict[int, object]] = {}
# The system reuses ids: a child may get the id of an ancestor that has ended.
os.register_at_fork(after_in_child=_processes.clear)


def this_process() -> object:
    """Return an object that stands for this process. A forked child gets another one."""
    return _processes.get(os.getpid()) or _processes.setdefault(os.getpid(), object())


@contextlib.contextmanager
def ending_children() -> Iterator[None]:
    """Surround the user's code on a thread of ours. A child that this code forks ends when it leaves the block, as a program would.

    Otherwise the child would go on with the thread's loop, and its parent would wait for it for ever.
    """
    process, status = this_process(), 0
    try:
        yield
    except BaseException as error:
        if this_process() is process:
            raise
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            status = error.code or 0
        else:
            status = 1
            traceback.print_exc()
    finally:
        if this_process() is not process:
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
