"""One loop for each key, such as a tenant or a partition, each in one process of all."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import threading
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextvars import ContextVar
from hashlib import blake2b
from typing import Any, Final, Generic, TypeVar

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.limits import MAX_LEADERS_MAX
from tenure.core.values import LeaderGroupState, Record
from tenure.electors import context
from tenure.electors.aio_latch import AsyncLeaderLatch
from tenure.electors.base import AnyCoordinator
from tenure.electors.callables import check_async, check_sync
from tenure.electors.latch import LeaderLatch
from tenure.electors.options import ElectionOptions, require_one_leader

log = logging.getLogger(__name__)

W = TypeVar("W")
Keys = str | Callable[[], Iterable[str]]

_OPTIONS: Final = ElectionOptions(lease_time=5.0)
# The supervisor that has called the present code.
_calling: ContextVar[Supervisor | None] = ContextVar("tenure.supervisor", default=None)


def share_of(me: str, processes: Collection[str], keys: Iterable[str]) -> set[str]:
    """Which keys this process serves. All processes that see the same lists agree, and their shares differ by one key at most.

    Each key goes to the process with the highest hash of both that has room left. So few keys move when a process comes or goes.
    Source: rendezvous hashing (Thaler and Ravishankar, 1998), with bounded loads.
    """
    wanted = sorted(keys)
    least, left_over = divmod(len(wanted), max(1, len(processes)))
    load = dict.fromkeys(processes, 0)
    mine = set()
    for key in wanted if processes else ():
        free = [process for process, count in load.items() if count < least + bool(left_over)]
        chosen = max(free, key=lambda process: blake2b(f"{process}\0{key}".encode(), digest_size=8).digest())
        load[chosen] += 1
        left_over -= load[chosen] > least
        if chosen == me:
            mine.add(key)
    return mine


class _SupervisorBase(Generic[W]):
    """The part that both kinds share.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``, or their twins in ``tenure.aio``.
        keys: a function that returns the keys that are wanted now; or the key of a record of the coordinator, with a JSON list of them.
        work: called with a key, again and again, for as long as this process leads ``<name>/<key>``. If it raises, that is logged, and it
            is called again after ``pause``. Other keys are not affected.
        name: begins the names that are led.
        spread: share the keys evenly among the live processes, up to 1,024. Otherwise whoever comes first serves a key.
        refresh: seconds after which the keys, and the processes that share them, are read again.
        pause: seconds between two calls of ``work`` for one key.
        options: ``lease_time`` counts, 5 s by default: a process whose death nobody notices is replaced after it.

    Raises:
        UsageError: a bad argument.
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        keys: Keys,
        work: W,
        *,
        name: str = "supervisor",
        spread: bool = False,
        refresh: arguments.Seconds = 1.0,
        pause: arguments.Seconds = 1.0,
        options: ElectionOptions = _OPTIONS,
    ) -> None:
        if not isinstance(keys, str) and (not callable(keys) or inspect.iscoroutinefunction(keys)):
            raise UsageError(f"keys is {type(keys).__name__}", "give a plain function that returns keys, or the key of a record")
        if isinstance(keys, str):
            arguments.name(keys, "keys")
        arguments.name(name)
        self._coordinator = coordinator
        self._keys = keys
        self._work = work
        self._name = name
        self._spread = spread
        self._refresh = arguments.timeout_s(refresh, "refresh")
        self._pause = arguments.limit_s(pause, "pause")
        require_one_leader(options, "each name of a supervisor")
        self._options = options
        # The newest list that could be read. Without one, this process cannot serve a share.
        self._wanted: set[str] | None = None
        # Each process that shares the keys holds one slot of this name. A dead one loses it together with its keys.
        self._group = f"{name}:processes"
        self._membership: context.AnyLease | None = None

    def _coordinator_is_open(self) -> bool:
        return not self._coordinator.closed

    def _read_keys(self, record: Record | None) -> None:
        try:
            found = self._keys() if callable(self._keys) else json.loads(record.value) if record else ()
            if isinstance(found, (str, bytes)):
                raise UsageError(f"the keys are one text, {found!r}", "give a list of keys")
            self._wanted = set(found)
        except Exception as error:
            self._retry(error)

    def _must_join(self) -> bool:
        return self._membership is None or self._membership.lost.is_set()

    def _join_options(self) -> dict[str, Any]:
        return {"lease_time": self._options.lease_time, "max_leaders": MAX_LEADERS_MAX, "auto_extend": True}

    def _joined(self, lease: context.AnyLease | None) -> None:
        self._membership = lease
        if lease is not None:
            # No work runs under it, so a coordinator that closes need not wait.
            lease.lost.on_set(lease.release_soon)

    def _leave(self) -> None:
        if self._membership is not None:
            self._membership.release_soon()
            self._membership = None

    def _share(self, group: LeaderGroupState, wanted: set[str]) -> set[str]:
        if self._membership is None:
            return set()
        return share_of(str(self._membership.slot), [str(each.slot) for each in group.leaders], wanted)

    def _retry(self, error: Exception) -> None:
        log.warning("supervisor.retry name=%s in_s=%g error=%s", self._name, self._refresh, error)

    def _failed(self, key: str) -> None:
        log.exception("supervisor.work_raised name=%s/%s again_in_s=%g", self._name, key, self._pause)


class AsyncSupervisor(_SupervisorBase[Callable[[str], Awaitable[object]]]):
    """One task for each key, each in one process of all: ``await AsyncSupervisor(coordinator, keys, work).run()``.

    ``work`` is a coroutine function. It is cancelled when its lease is lost or its key is no longer wanted.

    >>> import asyncio, tenure
    >>> async def main() -> None:
    ...     async def serve(tenant: str) -> None:
    ...         served.add(tenant)
    ...         if len(served) == 2:
    ...             running.cancel()
    ...     served = set()
    ...     async with tenure.aio.local() as coordinator:
    ...         running = asyncio.create_task(tenure.aio.Supervisor(coordinator, lambda: ["acme", "globex"], serve).run())
    ...         await asyncio.wait([running])
    ...         print(sorted(served))
    >>> asyncio.run(main())
    ['acme', 'globex']
    """

    _task: asyncio.Task[None] | None = None
    _closing = False

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._task is not None

    def start(self) -> None:
        """Begin ``run`` in a task of the running loop. Raises UsageError if it was started before."""
        check_async(self._work)
        if self._task is not None:
            raise UsageError("this supervisor was started before", "make another one")
        self._task = asyncio.get_running_loop().create_task(self.run(), name=f"tenure {self._name}")

    async def close(self) -> None:
        """Cancel the task of ``start``, and wait until all work has ended and its names are released. Idempotent."""
        if self._task is not None:
            if not self._closing:
                self._closing = self._task.cancel()
            await asyncio.wait({self._task})

    async def run(self) -> None:
        """Serve the keys until the caller is cancelled or the coordinator closes. That cancels all work and releases its names."""
        check_async(self._work)
        serving: dict[str, asyncio.Task[None]] = {}
        leaving: set[asyncio.Task[None]] = set()
        try:
            while self._coordinator_is_open():
                try:
                    mine = await self._mine()
                except Exception as error:
                    # What runs goes on: its leases decide.
                    self._retry(error)
                else:
                    # Work that awaits something cancelled raises CancelledError, which ends its task.
                    serving = {key: task for key, task in serving.items() if not task.done()}
                    for key in serving.keys() - mine:
                        task = serving.pop(key)
                        task.cancel()
                        leaving.add(task)
                        task.add_done_callback(leaving.discard)
                    for key in mine - serving.keys():
                        serving[key] = asyncio.create_task(self._serve(key), name=f"tenure {self._name}/{key}")
                await asyncio.sleep(self._refresh)
        finally:
            self._leave()
            # A second cancellation would end the wait of a leaving task for its work.
            for task in serving.values():
                task.cancel()
            if tasks := [*serving.values(), *leaving]:
                await asyncio.wait(tasks)

    async def _mine(self) -> set[str]:
        coordinator = self._coordinator.aio
        self._read_keys(await coordinator.records.get(self._keys) if isinstance(self._keys, str) else None)
        if not self._spread or self._wanted is None:
            return self._wanted or set()
        if self._must_join():
            self._joined(await coordinator.acquire(self._group, **self._join_options()))
        return self._share(await coordinator.group_state(self._group), self._wanted)

    async def _serve(self, key: str) -> None:
        while True:
            try:
                latch = AsyncLeaderLatch(self._coordinator, self._options)
                await latch.run(f"{self._name}/{key}", self._repeat, latch, key)
            except Exception:
                self._failed(key)
            await asyncio.sleep(self._pause)

    async def _repeat(self, latch: AsyncLeaderLatch, key: str) -> None:
        # The work may swallow its cancellation, or raise another error in its place.
        while latch.is_leader:
            try:
                await self._work(key)
            except Exception:
                self._failed(key)
            if latch.is_leader:
                await asyncio.sleep(self._pause)


class Supervisor(_SupervisorBase[Callable[[str], object]]):
    """One thread for each key, each in one process of all. Use it in a ``with``, or call ``start`` and ``close``.

    A function cannot be cancelled. Let ``work`` return often, or call ``tenure.assert_leader()`` in it: a key passes on only after its work
    has returned.

    >>> import threading, tenure
    >>> served, enough = set(), threading.Event()
    >>> def serve(tenant: str) -> None:
    ...     served.add(tenant)
    ...     if len(served) == 2:
    ...         enough.set()
    >>> with tenure.local() as coordinator, tenure.recipes.Supervisor(coordinator, lambda: ["acme", "globex"], serve):
    ...     enough.wait(10)
    True
    """

    _thread: threading.Thread | None = None

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._thread is not None

    def start(self) -> None:
        """Begin to serve the keys, in the background. Raises UsageError if it was started before."""
        check_sync(self._work)
        if self._thread is not None:
            raise UsageError("this supervisor was started before", "make another one")
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"tenure-{self._name}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Serve no key any more: waits until the work that runs has returned, and gives its names back. Idempotent.

        It does not wait if ``work`` or ``keys`` calls it.
        """
        if self._thread is not None:
            self._closed.set()
            if _calling.get() is not self:
                self._thread.join()

    def __enter__(self) -> Supervisor:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self) -> None:
        serving: dict[str, _Thread] = {}
        _calling.set(self)
        while not self._closed.is_set() and self._coordinator_is_open():
            try:
                mine = self._mine()
                for key, thread in serving.items():
                    if key not in mine:
                        thread.stop()
                serving = {key: thread for key, thread in serving.items() if thread.is_alive()}
                for key in mine - serving.keys():
                    thread = _Thread(self, key)
                    thread.start()
                    serving[key] = thread
            except Exception as error:
                # The keys are not known, or the system has no thread left. What runs goes on.
                self._retry(error)
            self._closed.wait(self._refresh)
        self._leave()
        for thread in serving.values():
            thread.stop()
        for thread in serving.values():
            thread.join()

    def _mine(self) -> set[str]:
        coordinator = self._coordinator.blocking
        self._read_keys(coordinator.records.get(self._keys) if isinstance(self._keys, str) else None)
        if not self._spread or self._wanted is None:
            return self._wanted or set()
        if self._must_join():
            self._joined(coordinator.acquire(self._group, **self._join_options()))
        return self._share(coordinator.group_state(self._group), self._wanted)


class _Thread(threading.Thread):
    """Serves one key until it is stopped."""

    def __init__(self, supervisor: Supervisor, key: str) -> None:
        super().__init__(name=f"tenure-{supervisor._name}/{key}", daemon=True)
        self._supervisor = supervisor
        self._key = key
        self._stopped = threading.Event()
        self._latch = LeaderLatch(supervisor._coordinator, supervisor._options)

    def stop(self) -> None:
        """Ask it to end; returns at once."""
        self._stopped.set()
        self._latch._begin_close()

    def run(self) -> None:
        try:
            self._latch.run(f"{self._supervisor._name}/{self._key}", self._repeat)
        except Exception:
            # The supervisor starts another thread for a key that is still wanted.
            if not self._stopped.is_set():
                self._supervisor._failed(self._key)

    def _repeat(self) -> None:
        _calling.set(self._supervisor)
        while self._latch.is_leader and not self._stopped.is_set():
            try:
                self._supervisor._work(self._key)
            except Exception:
                self._supervisor._failed(self._key)
            self._stopped.wait(self._supervisor._pause)
