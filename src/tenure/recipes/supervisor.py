"""Runs one worker loop per key, such as a tenant or a partition, with each key served by a single process."""

from __future__ import annotations

import asyncio
import inspect
import json
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextvars import ContextVar
from hashlib import blake2b
from typing import Any, Final, Generic, Protocol, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import mark_if_interrupted
from tenure.core.limits import MAX_LEADERS_MAX, RENEWED_LEASE_S
from tenure.core.values import Record
from tenure.electors import context
from tenure.electors.callables import check_async, check_sync
from tenure.electors.leadership.aio_latch import AsyncLeaderLatch
from tenure.electors.leadership.latch import LeaderLatch
from tenure.electors.options import ElectionOptions, require_one_leader
from tenure.electors.reports.presence import UNPUBLISHED, Participation
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import exit_forked_child, this_process
from tenure.runtime.io_thread import threads_stopped
from tenure.runtime.steps import settled, without_loop
from tenure.runtime.threads import DaemonThread, call_user_code

log = logs.Logger(__name__)

W = TypeVar("W", bound=Callable[[str], object])
Keys = str | Callable[[], Iterable[str]]

# The maximum backoff after a failed refresh.
RETRY_MAX_S: Final = 8.0
_OPTIONS: Final = ElectionOptions(lease_time=RENEWED_LEASE_S)
# The supervisor whose callback is currently running, so that ``close`` can avoid waiting for itself.
_calling: ContextVar[Supervisor | None] = ContextVar("tenure.supervisor", default=None)


def share_of(this_member: str, processes: Collection[str], keys: Iterable[str]) -> set[str]:
    """Return the keys that the process ``this_member`` should serve.

    Processes that see the same lists compute the same assignment, and their shares differ by at most one key. Each key
    goes to the process with the highest hash of (process, key) that still has capacity, so few keys move when a process
    joins or leaves. Source: rendezvous hashing (Thaler and Ravishankar, 1998), with bounded loads.
    """
    wanted = sorted(keys)
    base_share, remainder = divmod(len(wanted), max(1, len(processes)))
    load = dict.fromkeys(processes, 0)
    assigned = set()
    for key in wanted if processes else ():
        free = [process for process, count in load.items() if count < base_share + bool(remainder)]
        chosen = max(free, key=lambda process: blake2b(f"{process}\0{key}".encode(), digest_size=8).digest())
        load[chosen] += 1
        remainder -= load[chosen] > base_share
        if chosen == this_member:
            assigned.add(key)
    return assigned


class _Worker(Protocol):
    """The task or thread that serves one key."""

    def cancel(self) -> object: ...
    def done(self) -> bool: ...


class _SupervisorBase(ABC, Generic[W]):
    """The logic that the blocking and asyncio supervisors share. Subclasses start the workers and wait for them.

    Args:
        coordinator: a blocking or asyncio coordinator, for example from ``tenure.connect``.
        keys: a function that returns the current keys, or the key of a record that contains them as a JSON list.
        work: called repeatedly with a key while this process holds the lease ``<name>/<key>``. If it raises, the
            exception is logged and it is called again after ``pause``. Other keys are not affected.
        name: the prefix of the lease names.
        spread: distribute the keys evenly among the running processes (at most 1,024). Otherwise each key is served by
            the first process that acquires it.
        refresh: how often to reload the keys and the list of processes, in seconds.
        pause: seconds between two calls of ``work`` for the same key.
        options: the options for each key's latch. ``lease_time`` (10 s by default) determines how soon a crashed
            process is replaced.

    Raises:
        UsageError: an argument is invalid.
    """

    _participation: Participation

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
            raise UsageError(
                f"keys must be a plain function or a string, got {type(keys).__name__}",
                "pass a function that returns the keys, or the key of a record that lists them",
            )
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
        require_one_leader(options, "each key of a supervisor")
        self._options = options
        # The keys from the last successful refresh. Until the first one succeeds, this process serves no keys.
        self._wanted: set[str] | None = None
        # With ``spread``, every participating process holds one slot of this lease, which serves as the member list.
        self._group = f"{name}:processes"
        self._membership: context.AnyLease | None = None

    @abstractmethod
    def _begin(self, key: str) -> _Worker:
        """Start a worker that runs ``_serve``."""

    @abstractmethod
    async def _join(self, workers: list[Any]) -> None:
        """Wait for the workers to finish."""

    @abstractmethod
    async def _call(self, key: str) -> None:
        """Call the work once."""

    async def _supervise(self, coordinator: Any, sleep: Callable[[float], object]) -> None:
        """Keep a worker running for each of this process's keys, until ``sleep`` raises or returns True."""
        serving: dict[str, _Worker] = {}
        # Cancelled workers are tracked separately so that they are not cancelled twice. A second cancellation would
        # stop a worker from waiting for its work to finish.
        leaving: dict[str, _Worker] = {}
        pause_s = self._refresh
        self._participation = Participation(coordinator, self._name, "supervisor", self._options)
        try:
            while not coordinator.closed:
                try:
                    assigned = await self._assigned_keys(coordinator)
                    for key in serving.keys() - assigned:
                        leaving[key] = serving.pop(key)
                        leaving[key].cancel()
                    serving, leaving = (
                        {key: each for key, each in workers.items() if not each.done()}
                        for workers in (serving, leaving)
                    )
                    for key in assigned - serving.keys() - leaving.keys():
                        serving[key] = self._begin(key)
                    pause_s = self._refresh
                except Exception as error:
                    # The backend is unavailable, or no thread could be started. Running workers continue while their
                    # leases last.
                    pause_s = max(self._refresh, min(2 * pause_s, RETRY_MAX_S))
                    self._retry(error, pause_s)
                if await settled(sleep(pause_s)):
                    break
        finally:
            self._participation.leave()
            if self._membership is not None:
                self._membership._release_soon()
                self._membership = None
            for worker in serving.values():
                worker.cancel()
            await self._join([*serving.values(), *leaving.values()])

    async def _assigned_keys(self, coordinator: Any) -> set[str]:
        self._read_keys(await settled(coordinator.records.get(self._keys)) if isinstance(self._keys, str) else None)
        if not self._spread or self._wanted is None:
            return self._wanted or set()
        if self._membership is None or self._membership.lost.is_set():
            joining = coordinator.acquire(
                self._group, lease_time=self._options.lease_time, max_leaders=MAX_LEADERS_MAX, auto_extend=True
            )
            self._membership = await settled(joining)
            if self._membership is None:
                return set()
            # No work runs under this lease, so release it as soon as the coordinator starts closing.
            self._membership.lost.on_set(self._membership._release_soon)
        group = await settled(coordinator.group_state(self._group))
        return share_of(str(self._membership.slot), [str(each.slot) for each in group.leaders], self._wanted)

    def _read_keys(self, record: Record | None) -> None:
        try:
            found = self._keys() if callable(self._keys) else json.loads(record.value) if record else ()
            if isinstance(found, (str, bytes)):
                raise UsageError(f"the keys must be a list, got the string {found!r}", "return or store a list of keys")
            self._wanted = set(found)
        except Exception as error:
            self._retry(error, self._refresh)

    async def _serve(self, lead: Callable[[str], object], key: str) -> None:
        """Compete for the key's lease and run its work. If this returns early, the next refresh starts a new worker."""
        try:
            await settled(lead(f"{self._name}/{key}"))
        except Exception:
            self._failed(key, self._refresh)
        finally:
            self._participation.key_cleared(key)

    async def _repeat(self, latch: LeaderLatch | AsyncLeaderLatch, key: str, sleep: Callable[[float], object]) -> None:
        # Check the lease on each iteration, because the work may swallow a cancellation or turn it into another error.
        while (lease := latch.lease) is not None:
            try:
                await self._call(key)
                self._participation.key_cleared(key)
            except Exception as error:
                if latch.is_leader:
                    self._participation.key_failed(key, error, self._pause)
                else:
                    mark_if_interrupted(error, lease)
                self._failed(key, self._pause)
            if latch.is_leader and await settled(sleep(self._pause)):
                break

    def _retry(self, error: Exception, in_s: float) -> None:
        log.warning("supervisor.retry name=%s in_s=%g error=%s", self._name, in_s, error)

    def _failed(self, key: str, again_in_s: float) -> None:
        log.exception("supervisor.work_failed name=%s/%s again_in_s=%g", self._name, key, again_in_s)


class AsyncSupervisor(_SupervisorBase[Callable[[str], Awaitable[object]]]):
    """Runs one task per key, with each key served by a single process.

    Use it as ``await AsyncSupervisor(coordinator, keys, work).run()``. ``work`` is a coroutine function, and is
    cancelled when its lease is lost or its key is removed.

    >>> import asyncio, tenure
    >>> async def main() -> None:
    ...     async def serve(tenant: str) -> None:
    ...         served.add(tenant)
    ...         if len(served) == 2:
    ...             running.cancel()
    ...     served = set()
    ...     async with tenure.aio.local() as coordinator:
    ...         supervisor = tenure.aio.Supervisor(coordinator, lambda: ["acme", "globex"], serve)
    ...         running = asyncio.create_task(supervisor.run())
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

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called after ``start``."""
        return self._closing

    def start(self) -> None:
        """Call ``run`` in a background task on the running loop. Raises UsageError if already started."""
        check_async(self._work)
        if self._task is not None:
            raise UsageError("this supervisor has already been started", "create a new supervisor")
        self._task = asyncio.get_running_loop().create_task(self.run(), name=f"tenure {self._name}")

    async def close(self) -> None:
        """Cancel the background task, and wait until all work has finished and its leases are released. Idempotent."""
        if self._task is not None:
            if not self._closing:
                self._closing = self._task.cancel()
            await asyncio.wait({self._task})

    async def run(self) -> None:
        """Serve the keys until cancelled or the coordinator closes, then cancel all work and release its leases."""
        check_async(self._work)
        await self._supervise(self._coordinator.aio, asyncio.sleep)

    def _begin(self, key: str) -> _Worker:
        latch = AsyncLeaderLatch(self._coordinator, self._options)
        latch._observer = UNPUBLISHED
        serving = self._serve(lambda name: latch.run(name, self._repeat, latch, key, asyncio.sleep), key)
        return asyncio.create_task(serving, name=f"tenure {self._name}/{key}")

    async def _join(self, workers: list[asyncio.Task[None]]) -> None:
        if workers:
            await asyncio.wait(workers)

    async def _call(self, key: str) -> None:
        await self._work(key)


class Supervisor(_SupervisorBase[Callable[[str], object]]):
    """Runs one thread per key, with each key served by a single process.

    Use it as a context manager, or call ``start`` and ``close``. A running function cannot be cancelled, and a key is
    only handed over once ``work`` has returned, so ``work`` should return frequently or call
    ``tenure.assert_leader()``.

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

    _thread: threading.Thread | None = None  # noqa: TID251 (only a type)
    _started_in: object = None

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._thread is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called after ``start``."""
        return self.started and self._closed.is_set()

    def start(self) -> None:
        """Start serving the keys in the background. Raises UsageError if already started."""
        check_sync(self._work)
        if self._thread is not None:
            raise UsageError("this supervisor has already been started", "create a new supervisor")
        self._closed = threading.Event()
        self._started_in = this_process()
        self._thread = DaemonThread(f"tenure-{self._name}", call_user_code, self._run)
        self._thread.start()

    def close(self) -> None:
        """Stop serving keys, wait for running calls of ``work`` to return, and release the leases. Idempotent.

        It does not wait when called from ``work`` or ``keys``.
        """
        if self._thread is not None and self._started_in is this_process():
            self._closed.set()
            if _calling.get() is not self and not threads_stopped():
                self._thread.join()

    def __enter__(self) -> Supervisor:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self) -> None:
        _calling.set(self)
        without_loop(self._supervise(self._coordinator.blocking, self._closed.wait))

    def _begin(self, key: str) -> _Worker:
        thread = _Thread(self, key)
        thread.start()
        return thread

    async def _join(self, workers: list[_Thread]) -> None:
        for thread in workers:
            thread.join()

    async def _call(self, key: str) -> None:
        with exit_forked_child():
            self._work(key)


class _Thread(DaemonThread):
    """Serves one key until it is stopped."""

    def __init__(self, supervisor: Supervisor, key: str) -> None:
        super().__init__(f"tenure-{supervisor._name}/{key}", call_user_code, self._serve)
        self._supervisor = supervisor
        self._key = key
        self._stopped = threading.Event()
        self._latch = LeaderLatch(supervisor._coordinator, supervisor._options)
        self._latch._observer = UNPUBLISHED

    def cancel(self) -> None:
        self._stopped.set()
        self._latch._begin_close()

    def done(self) -> bool:
        return not self.is_alive()

    def _serve(self) -> None:
        without_loop(self._supervisor._serve(self._lead, self._key))

    def _lead(self, name: str) -> None:
        try:
            self._latch.run(name, self._repeat)
        except UsageError:
            # ``cancel`` may have closed the latch before it started, in which case this error is expected.
            if not self._stopped.is_set():
                raise

    def _repeat(self) -> None:
        _calling.set(self._supervisor)
        if not self._stopped.is_set():
            without_loop(self._supervisor._repeat(self._latch, self._key, self._stopped.wait))
