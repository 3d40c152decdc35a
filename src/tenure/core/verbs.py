"""How the verbs of a coordinator reach the backend of their process. Each verb is written once, for threads and for tasks."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from tenure.core.backend import Backend, Page, Steps
from tenure.core.errors import UsageError, closed_error
from tenure.core.runtime.call_loop import Call
from tenure.core.runtime.env import boot_clock, default_node_id
from tenure.core.runtime.forks import PerProcess

P = ParamSpec("P")
T = TypeVar("T")


class Backends:
    """The backends behind one coordinator: each process that uses it has its own.

    Args:
        first: the backend of this process. None: it opens one on first use, so that a server can fork before any thread runs.
        open_backend: opens one for a process that has none. None: only this process can use the coordinator.
        node_id: what ``open_backend`` gives its backends.
    """

    def __init__(self, first: Backend | None, open_backend: Callable[[], Backend] | None, node_id: str | None) -> None:
        self._open_backend = open_backend
        self._node_id = node_id
        self._closed = False
        self.clock = boot_clock if first is None else first.loop.clock
        # No bound method: a cycle would keep a forgotten coordinator open until the garbage collector runs.
        self._each = PerProcess(functools.partial(Backends._open, weakref.proxy(self)))
        if first is not None:
            self._each.set(first)
        self.get = self._each.get

    def _open(self) -> Backend:
        self.check_open("the call")
        assert self._open_backend is not None
        return self._open_backend()

    @property
    def node_id(self) -> str:
        backend = self._each.peek()
        return (self._node_id or default_node_id()) if backend is None else backend.node_id.decode("utf-8", "replace")

    @property
    def closed(self) -> bool:
        backend = self._each.peek()
        return self._closed if backend is None else backend.loop.closing

    def check_open(self, about: str) -> None:
        """Raises UsageError if the coordinator is closed, or cannot work in this process."""
        if self.closed:
            raise closed_error(about)
        if self._open_backend is None and self._each.peek() is None:
            raise UsageError(
                f"{about}: this coordinator keeps its leases in the memory of one process, and this is a forked child",
                "to share leases between processes, use tenure.connect or tenure.cluster.join_or_connect",
            )

    def close(self) -> Backend | None:
        """Open no backend any more. Returns the one of this process, which the caller must close."""
        with self._each.lock:
            self._closed = True
            return self._each.peek()

    def reopen(self) -> None:
        """After ``close``: let the next call open a new backend."""
        with self._each.lock:
            self._each.forget()
            self._closed = False

    @contextlib.contextmanager
    def redirected_to(self, other: Backends) -> Iterator[None]:
        """Send all calls to another coordinator's backend during the block, as ``JobDriver`` does. ``close`` does not affect that one."""
        own = self.get, self.clock
        self.get, self.clock = other.get, other.clock
        try:
            yield
        finally:
            self.get, self.clock = own


class VerbsBase:
    def __init__(self, backends: Backends) -> None:
        self._backends = backends

    @property
    def _backend(self) -> Backend:
        return self._backends.get()

    def _open(self, about: str, timeout: object) -> tuple[Backend, float]:
        """Return the backend, and the timeout in seconds. Raises UsageError for a closed coordinator or a bad timeout."""
        backend = self._backends.get()
        if backend.loop.closing:
            raise closed_error(about)
        return backend, backend.timeout(timeout)


class Verbs(VerbsBase):
    """The base of what threads use. A verb ends with ``return self._run(…)``, ``self._follow(…)`` or ``self._list(…)``."""

    def _run(self, call: Call[T]) -> T:
        return self._backend.run(call)

    def _follow(self, steps: Steps[T]) -> T:
        go_on: Callable[[], Call[Any]] = functools.partial(next, steps)
        while True:
            try:
                call = go_on()
            except StopIteration as end:
                value: T = end.value
                return value
            try:
                go_on = functools.partial(steps.send, self._backend.run(call))
            except Exception as error:
                go_on = functools.partial(steps.throw, error)

    def _list(self, page_at: Callable[[Any], Call[Page[T]]]) -> Iterator[T]:
        cursor = None
        while True:
            self._backends.check_open("the listing")
            items, cursor = self._backend.run(page_at(cursor))
            yield from items
            if cursor is None:
                return


class AsyncVerbs(VerbsBase):
    """The base of what tasks use. Its verbs are those of a ``Verbs``, through ``awaited`` or ``iterated``."""

    async def _run(self, call: Call[T]) -> T:
        return await self._backend.run_async(call)

    async def _follow(self, steps: Steps[T]) -> T:
        go_on: Callable[[], Call[Any]] = functools.partial(next, steps)
        while True:
            try:
                call = go_on()
            except StopIteration as end:
                value: T = end.value
                return value
            try:
                go_on = functools.partial(steps.send, await self._backend.run_async(call))
            except Exception as error:
                go_on = functools.partial(steps.throw, error)

    async def _list(self, page_at: Callable[[Any], Call[Page[T]]]) -> AsyncIterator[T]:
        cursor = None
        while True:
            self._backends.check_open("the listing")
            items, cursor = await self._backend.run_async(page_at(cursor))
            for item in items:
                yield item
            if cursor is None:
                return


def awaited(verb: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return the form for tasks of a blocking verb: with an ``AsyncVerbs``, what the verb returns can be awaited."""

    @functools.wraps(verb)
    async def for_tasks(self: AsyncVerbs, /, *args: P.args, **kwargs: P.kwargs) -> T:
        asked: Any = verb(self, *args, **kwargs)
        value: T = await asked
        return value

    return for_tasks


def iterated(verb: Callable[Concatenate[Any, P], Iterator[T]]) -> Callable[Concatenate[Any, P], AsyncIterator[T]]:
    """Return the form for ``async for`` of a listing: with an ``AsyncVerbs``, the verb returns an asynchronous iterator."""
    same: Any = verb
    listing: Callable[Concatenate[Any, P], AsyncIterator[T]] = same
    return listing
