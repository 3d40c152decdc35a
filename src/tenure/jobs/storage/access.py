"""Typed access to the backend's records, leases and clocks, shared by blocking and asyncio jobs.

All I/O methods are coroutines. With a blocking coordinator they never suspend, so ``without_loop`` can run them on any
thread without an event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator, BaseCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.core.backend import Backend, Outbox, Page, Write
from tenure.core.index import NUMBER_MAX, TAKE_MAX, WANTS_MAX, Indexed, Position, QueueSize, Taken, Want
from tenure.core.requests import all_pages
from tenure.core.values import LeaseInfo, Record
from tenure.electors.context import AnyLease
from tenure.jobs.model.codec import S, Stored, Unreadable, decode, encode
from tenure.runtime import logs
from tenure.runtime.call_loop import Call
from tenure.runtime.errors import CoordinationError, VersionConflictError
from tenure.runtime.steps import settled
from tenure.runtime.waiters import TaskWaiter

logger = logs.Logger(__name__)
T = TypeVar("T")

RetryPredicate = Callable[[], bool]
"""A callback that returns whether a failed write should still be retried."""
StillWanted = Callable[[], bool | Awaitable[bool]]
"""A callback that returns whether to keep waiting for a lease."""

# Clock skew between this machine and the server is ignored up to this many seconds.
SKEW_TOLERANCE_S: Final = 2.0
# The interval at which a pending acquisition checks whether the lease is still needed.
STILL_NEEDED_CHECK_S: Final = 0.2
PARALLEL_REQUESTS: Final = 16
# A listing of the index starts with a small page, because its reader often needs only the first few records.
FIRST_PAGE: Final = 8
RETRY_PAUSES_S: Final = (0.0, 0.05, 0.1, 0.2, 0.5, *[1.0] * 10)


class BackendAccess:
    """Base class of ``JobStorage``. ``timeout`` is in seconds per request, and defaults to the coordinator's."""

    def __init__(self, coordinator: AnyCoordinator, timeout: float | None = None) -> None:
        self.coordinator = coordinator
        self._backends = coordinator._backends
        self.blocks = isinstance(coordinator, BaseCoordinator)
        self.monotonic = coordinator.blocking.monotonic
        self.timeout = timeout

    @property
    def backend(self) -> Backend:
        return self._backends.get()

    @property
    def outbox(self) -> Outbox | None:
        return None if (access := self.backend.outbox) is None else access.table

    # Clocks and random numbers come from the backend, so that tests and simulations can control them.

    def clocks(self) -> tuple[float, float]:
        """Return this machine's wall-clock time and the server's, as Unix timestamps."""
        backend = self._backends.get()
        wall = backend.loop.wall()
        server = backend.server_wall()
        return wall, wall if server is None or abs(server - wall) <= SKEW_TOLERANCE_S else server

    def now(self) -> float:
        """Return the server's time, which is the same for all workers."""
        return self.clocks()[1]

    def earliest(self) -> float:
        """Return the earlier of the local and the server time. Use it to decide what is due or may be deleted."""
        return min(self.clocks())

    def latest(self) -> float:
        """Return the later of the local and the server time. Use it where retention starts, to avoid shortening it."""
        return max(self.clocks())

    def random(self) -> float:
        return self.backend.loop.random.random()

    def new_id(self) -> str:
        return self.backend.loop.entropy(8).hex()

    async def sleep(self, seconds: float) -> None:
        if self.blocks:
            threading.Event().wait(seconds)
        else:
            await asyncio.sleep(seconds)

    async def for_each(
        self, items: Sequence[T], work: Callable[[T], Awaitable[object]], width: int = PARALLEL_REQUESTS
    ) -> None:
        """Call ``work`` for each item, ``width`` at a time with asyncio and one by one with a blocking coordinator."""
        remaining = iter(items)

        async def consume() -> None:
            for item in remaining:
                await work(item)

        if self.blocks or len(items) < 2:
            await consume()
            return
        for result in await asyncio.gather(*(consume() for _ in items[:width]), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    # Methods that acquire and release leases.

    async def grants_leases(self) -> bool:
        """See ``Coordinator.ready``."""
        return await self._call(lambda backend, timeout_s: backend.ready(timeout_s))

    async def acquire(
        self, name: str, lease_time: float, wait_time: float = 0.0, metadata: Mapping[str, str] | None = None
    ) -> AnyLease | None:
        """Acquire a lease that is renewed until it is released."""
        got = self.coordinator.acquire(
            name, lease_time=lease_time, wait_time=wait_time, auto_extend=True, metadata=metadata
        )
        lease: AnyLease | None = await settled(got)
        return lease

    async def acquire_all(
        self, names: Sequence[str], lease_time: float, wait_time: float, wanted: StillWanted
    ) -> list[AnyLease] | None:
        """Acquire leases on all ``names`` or on none. Stop waiting as soon as ``wanted`` returns False.

        This needs an asyncio coordinator.
        """
        if not names:
            return []
        backend, timeout_s = self.coordinator._open("acquire", None)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, 1, 0.0, True, None, None, backend.node_id
        )
        call = backend.acquire(spec, timeout_s)
        leases: list[AnyLease] = []
        backend.loop.start(call, task := TaskWaiter())
        try:
            while not (await asyncio.wait({task.future}, timeout=STILL_NEEDED_CHECK_S))[0] and await settled(wanted()):
                pass
            leases = [AsyncLease(backend, each) for each in (task.future.done() and task.future.result()) or ()]
        finally:
            task.future.cancel()
            if not leases:
                # This also releases the lease if it was granted at the last moment.
                backend.loop.post(call.give_up)
        return leases or None

    async def release(self, lease: AnyLease) -> None:
        """Release a lease and ignore errors, because the coordinator retries a failed release in the background."""
        with contextlib.suppress(CoordinationError):
            if isinstance(lease, AsyncLease):
                await lease.release()
            else:
                lease.release()

    async def _leases(self, prefix: str) -> list[LeaseInfo]:
        return await self._all_pages(lambda backend, at, timeout_s: backend.leases(prefix.encode(), at, timeout_s))

    # Methods that read, write and delete records in the backend.

    async def _call(self, make: Callable[[Backend, float], Call[T]]) -> T:
        backend, timeout_s = self.coordinator._open("a job's request", self.timeout)
        call = make(backend, timeout_s)
        return backend.run(call) if self.blocks else await backend.run_async(call)

    async def call_outbox(self, call: Callable[[float], T]) -> T:
        """See ``OutboxAccess.call``."""
        outbox = self.backend.outbox
        assert outbox is not None
        result: T = await self._call(lambda _, timeout_s: outbox.call(call, timeout_s))
        return result

    async def _all_pages(
        self, make: Callable[[Backend, Any, float], Call[Page[T]]], limit: float = math.inf
    ) -> list[T]:
        return await all_pages(lambda at: self._call(lambda backend, timeout_s: make(backend, at, timeout_s)), limit)

    async def _records(self, prefix: str, limit: float = math.inf) -> list[tuple[str, Record]]:
        return await self._all_pages(
            lambda backend, at, timeout_s: backend.records(prefix.encode(), at, timeout_s), limit
        )

    async def take(self, wants: Sequence[Want]) -> list[Taken]:
        """Like ``Backend.take``, for any number of ``wants``."""
        answers = await self._call(lambda backend, timeout_s: backend.take(wants[:WANTS_MAX], timeout_s))
        return answers if len(wants) <= WANTS_MAX else answers + await self.take(wants[WANTS_MAX:])

    async def queue_sizes(self, prefix: str) -> dict[str, QueueSize]:
        return await self._call(lambda backend, timeout_s: backend.queue_sizes(prefix, timeout_s))

    async def index_page(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int = NUMBER_MAX
    ) -> list[Indexed]:
        """See ``Backend.indexed``."""
        return await self._call(lambda backend, timeout_s: backend.indexed(prefix, after, limit, timeout_s, level))

    async def index_pages(
        self, prefix: str, since: int = 0, limit: int = FIRST_PAGE, level: int = NUMBER_MAX
    ) -> AsyncIterator[list[Indexed]]:
        """Yield the records of the queues with this prefix in growing pages. ``since`` needs a whole queue's name."""
        after = (prefix, since, "")
        while page := await self.index_page(prefix, after, limit, level):
            yield page
            if len(page) < limit:
                return
            after = page[-1][:3]
            limit = min(4 * limit, TAKE_MAX)

    async def _get(self, key: str) -> Record | None:
        return await self._call(lambda backend, timeout_s: backend.read_record(key.encode(), timeout_s))

    async def _write(self, write: Write) -> Any:
        """Send a write or deletion to the backend. All job writes go through this method."""
        return await self._call(lambda backend, timeout_s: backend.write_record(write, timeout_s))

    async def _read(self, kind: type[S], key: str) -> S | None:
        found = await self._get(key)
        return None if found is None else decode(kind, key, found.value, found.version)

    async def _list(
        self, kind: type[S], prefix: str, unreadable: list[tuple[str, Unreadable]] | None = None
    ) -> dict[str, S]:
        return readable(kind, await self._records(prefix), unreadable)

    async def _save(self, write: Write, persist: RetryPredicate | None = None) -> int:
        """Make a conditional write and return the new version, or raise VersionConflictError.

        With ``persist``, the write is retried during a short outage. If a retry conflicts only because an earlier
        request succeeded and its response was lost, the write counts as successful.
        """
        retried = False
        for pause_s in itertools.chain(RETRY_PAUSES_S, [None]):
            try:
                written: Record = await (self._write_again(write) if retried else self._write(write))
            except VersionConflictError:
                raise
            except CoordinationError as error:
                if (
                    pause_s is None
                    or persist is None
                    or not (error.retryable or error.applied == "unknown")
                    or not persist()
                ):
                    raise
                retried = True
            else:
                return written.version
            await self.sleep(pause_s)
        raise AssertionError("the last error is always raised")

    async def _write_again(self, write: Write) -> Record:
        try:
            written: Record = await self._write(write)
        except VersionConflictError:
            if (found := await self._get(write.key.decode())) is None or found.value != write.value:
                raise
            return found
        return written

    async def _try_save(self, key: str, record: Stored, message: str = "", position: Position | None = None) -> bool:
        """Write a record. Return False if its version has changed since it was read."""
        try:
            record.revision = await self._save(
                Write(key.encode(), encode(record), None, record.revision, message, position=position)
            )
        except VersionConflictError:
            return False
        return True

    async def _delete(self, key: str, revision: int | None = None, message: str = "") -> bool:
        """Delete a record. Return False if it does not exist or its version differs from ``revision``."""
        try:
            return bool(await self._write(Write(key.encode(), None, None, revision, message, purge=True)))
        except VersionConflictError:
            return False


def readable(
    kind: type[S], records: Iterable[tuple[str, Record]], unreadable: list[tuple[str, Unreadable]] | None = None
) -> dict[str, S]:
    """Decode records. Those that cannot be decoded are skipped and appended to ``unreadable``."""
    found = {}
    for key, record in records:
        try:
            found[key] = decode(kind, key, record.value, record.version)
        except Unreadable as error:
            if unreadable is not None:
                unreadable.append((key, error))
    return found
