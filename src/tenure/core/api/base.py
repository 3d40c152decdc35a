"""Base classes that route a coordinator's methods to the backend of the current process.

They allow each method to be written once and used for both the blocking and the asyncio API.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.backend import Backend, Page
from tenure.core.requests import Requests
from tenure.runtime.call_loop import Call
from tenure.runtime.env import boot_clock, default_node_id
from tenure.runtime.errors import UsageError, closed_error
from tenure.runtime.forks import PerProcess
from tenure.runtime.handoffs import CallTracker
from tenure.runtime.steps import without_loop

P = ParamSpec("P")
T = TypeVar("T")


def rollout_probe(backend: Backend | None) -> Callable[[], bool] | None:
    """Return the readiness check of the backend's embedded node, or None if it has no node."""
    if backend is None or backend.group is None:
        return None
    return backend.group.rollout_ready


class Backends:
    """Gives each process that uses a coordinator its own backend.

    Args:
        first: the current process's backend, or None to open one on first use, so that a server can fork before any
            thread has started.
        open_backend: opens a backend for a process that has none. If None, the coordinator cannot be used after a fork.
        node_id: the node id that ``open_backend`` uses.

    Attributes:
        is_starting: whether the application that owns the coordinator still waits for its migrations.
        redirect: the other coordinator's backends during ``redirected_to``.
    """

    def __init__(self, first: Backend | None, open_backend: Callable[[], Backend] | None, node_id: str | None) -> None:
        self._open_backend = open_backend
        self._node_id = node_id
        self._closed = False
        self.is_starting = False
        self.redirect: Backends | None = None
        self.clock = boot_clock if first is None else first.loop.clock
        self._first_rollout_ready = rollout_probe(first)
        # A bound method would create a reference cycle, which would keep an unreferenced coordinator open until the
        # garbage collector runs.
        self._per_process = PerProcess(functools.partial(Backends._open, weakref.proxy(self)))
        if first is not None:
            self._per_process.set(first)
        self.get = self._per_process.get

    def _open(self) -> Backend:
        self.check_open("the call")
        assert self._open_backend is not None
        return self._open_backend()

    @property
    def node_id(self) -> str:
        if self.redirect is not None:
            return self.redirect.node_id
        backend = self._per_process.peek()
        if backend is None:
            return self._node_id or default_node_id()
        return backend.node_id.decode("utf-8", "replace")

    @property
    def closed(self) -> bool:
        backend = self._per_process.peek()
        return self._closed if backend is None else backend.loop.closing

    @property
    def call_tracker(self) -> CallTracker | None:
        """See ``Backend.call_tracker``. This never opens a backend."""
        if self.redirect is not None:
            return self.redirect.call_tracker
        backend = self._per_process.peek()
        return None if backend is None else backend.call_tracker

    def rollout_ready(self) -> bool:
        try:
            ask = rollout_probe(self.get())
        except Exception:
            # This process has no backend, but it may have been forked from one with a node.
            ask = self._first_rollout_ready
        return ask is None or (not self.is_starting and ask())

    def check_open(self, about: str) -> None:
        """Raise UsageError if the coordinator is closed or cannot be used in this process."""
        if self.closed:
            raise closed_error(about)
        if self._open_backend is None and self._per_process.peek() is None:
            raise UsageError(
                f"{about}: a local coordinator keeps its leases in memory, so a forked child cannot use it",
                "to share leases between processes, use tenure.connect or tenure.join",
            )

    def close(self) -> Backend | None:
        """Prevent new backends from being opened, and return this process's backend for the caller to close."""
        with self._per_process.lock:
            self._closed = True
            return self._per_process.peek()

    def announce_close(self) -> None:
        """Tell this process's backend, if it has one, that the application has started to shut down."""
        if (backend := self._per_process.peek()) is not None:
            backend.shutdown.announce()

    def switch_to(self, backend: Backend) -> Backend | None:
        """Use ``backend`` for this process's further calls. Returns the one before, for the caller to close."""
        with self._per_process.lock:
            before = self._per_process.peek()
            self._per_process.set(backend)
            return before

    def reopen(self) -> None:
        """Undo ``close``, so that the next call opens a new backend."""
        with self._per_process.lock:
            self._per_process.forget()
            self._closed = False

    @contextlib.contextmanager
    def redirected_to(self, other: Backends) -> Iterator[None]:
        """Temporarily route all calls except ``close`` to another coordinator's backend.

        ``JobDriver`` and an application's ``override`` use this in tests.
        """
        own = self.get, self.clock, self.redirect
        self.redirect = other
        self.get = other.get
        self.clock = other.clock
        try:
            yield
        finally:
            self.get, self.clock, self.redirect = own


class ApiBase:
    def __init__(self, backends: Backends) -> None:
        self._backends = backends

    @property
    def _backend(self) -> Backend:
        return self._backends.get()

    def _open(self, about: str, timeout: object) -> tuple[Backend, float]:
        """Return the backend and the timeout in seconds. Raises UsageError if closed or if the timeout is invalid."""
        backend = self._backends.get()
        if backend.loop.closing:
            raise closed_error(about)
        if timeout is None:
            return backend, backend.default_timeout_s()
        return backend, arguments.timeout_s(timeout)

    def _requests(self, about: str, timeout: object = None) -> Requests:
        """Like ``_open``, for a coroutine that serves both the blocking and the asyncio API."""
        return Requests(*self._open(about, timeout), blocks=isinstance(self, BlockingApi))


class BlockingApi(ApiBase):
    """Base class of the blocking API. Methods must return the result of ``_run``, ``_complete`` or ``_list``."""

    def _run(self, call: Call[T]) -> T:
        return self._backend.run(call)

    def _complete(self, work: Coroutine[Any, Any, T]) -> T:
        return without_loop(work)

    def _list(self, page_at: Callable[[Any], Call[Page[T]]], shown: Callable[[T], bool] | None = None) -> Iterator[T]:
        cursor = None
        while True:
            self._backends.check_open("the listing")
            items, cursor = self._backend.run(page_at(cursor))
            yield from filter(shown, items)
            if cursor is None:
                return


class AsyncApi(ApiBase):
    """Base class of the asyncio API. It reuses blocking methods through ``async_method`` and ``async_listing``."""

    async def _run(self, call: Call[T]) -> T:
        return await self._backend.run_async(call)

    def _complete(self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        return work

    async def _list(
        self, page_at: Callable[[Any], Call[Page[T]]], shown: Callable[[T], bool] | None = None
    ) -> AsyncIterator[T]:
        cursor = None
        while True:
            self._backends.check_open("the listing")
            items, cursor = await self._backend.run_async(page_at(cursor))
            for item in filter(shown, items):
                yield item
            if cursor is None:
                return


def async_method(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Reuse a blocking method as a coroutine method of an ``AsyncApi``, whose ``_run`` is awaitable."""

    @functools.wraps(method)
    async def wrapper(self: AsyncApi, /, *args: P.args, **kwargs: P.kwargs) -> T:
        pending: Any = method(self, *args, **kwargs)
        value: T = await pending
        return value

    return wrapper


def async_listing(
    method: Callable[Concatenate[Any, P], Iterator[T]],
) -> Callable[Concatenate[Any, P], AsyncIterator[T]]:
    """Reuse a listing method on an ``AsyncApi``, where it returns an async iterator. Only its type changes."""
    untyped: Any = method
    listing: Callable[Concatenate[Any, P], AsyncIterator[T]] = untyped
    return listing
