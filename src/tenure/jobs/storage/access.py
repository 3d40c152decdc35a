"""Typed access to records, leases and clocks, for code that the blocking and the asyncio form of a job share.

Every method is a coroutine. With a blocking coordinator none of them suspends, so ``without_loop`` can run it on any thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from tenure.core import arguments
from tenure.core.backend import Backend, Page, Write
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import CoordinationError, VersionConflictError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.runtime.call_loop import Call
from tenure.core.runtime.steps import settled
from tenure.core.runtime.waiters import TaskWaiter, ThreadWaiter
from tenure.core.values import LeaseInfo, Record
from tenure.electors.context import AnyLease
from tenure.jobs.codec import S, Stored, Unreadable, decode, encode

log = logging.getLogger(__name__)
T = TypeVar("T")

Persistence = Callable[[], bool]
"""Says whether a write that failed is still worth repeating."""

# A smaller difference between this machine's clock and the server's is ignored.
SKEW_IGNORED_S: Final = 2.0
# How often a caller that waits for a lease checks whether it still wants it.
WANTED_S: Final = 0.2
LANES: Final = 16
RETRY_PAUSES_S: Final = (0.0, 0.05, 0.1, 0.2, 0.5, *[1.0] * 10)


class Access:
    """``timeout`` is in seconds for each request. None means the coordinator's."""

    def __init__(self, coordinator: Coordinator | AsyncCoordinator, timeout: float | None = None) -> None:
        self.coordinator = coordinator
        self.blocks = isinstance(coordinator, Coordinator)
        self.monotonic = coordinator.blocking.monotonic
        self._timeout = timeout

    @property
    def backend(self) -> Backend:
        return self.coordinator._backend

    # Clocks and random numbers. They come from the backend, so a test or a simulation controls them.

    def clocks(self) -> tuple[float, float]:
        """This machine's wall clock and the server's, in seconds since 1970."""
        backend = self.backend
        wall, server = backend.loop.wall(), backend.server_wall()
        return wall, wall if server is None or abs(server - wall) <= SKEW_IGNORED_S else server

    def now(self) -> float:
        """The time that all workers share, because it is the server's."""
        return self.clocks()[1]

    def earliest(self) -> float:
        """A time that has passed by both clocks. Use it to decide what is due, and what may be deleted."""
        return min(self.clocks())

    def random(self) -> float:
        return self.backend.loop.random.random()

    def new_id(self) -> str:
        return self.backend.loop.entropy(8).hex()

    async def sleep(self, seconds: float) -> None:
        if self.blocks:
            threading.Event().wait(seconds)
        else:
            await asyncio.sleep(seconds)

    async def for_each(self, items: Sequence[T], work: Callable[[T], Awaitable[object]]) -> None:
        """Work on a few items concurrently, or on one after the other with a blocking coordinator."""
        remaining = iter(items)

        async def lane() -> None:
            for item in remaining:
                await work(item)

        if self.blocks:
            await lane()
            return
        for result in await asyncio.gather(*(lane() for _ in items[:LANES]), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    # Leases.

    async def acquire(self, name: str, lease_time: float, wait_time: float = 0.0) -> AnyLease | None:
        """Acquire a lease that is renewed until it is released."""
        got = self.coordinator.acquire(name, lease_time=lease_time, wait_time=wait_time, auto_extend=True)
        lease: AnyLease | None = await settled(got)
        return lease

    async def acquire_all(
        self, names: Sequence[str], lease_time: float, wait_time: float, wanted: Callable[[], Awaitable[bool]]
    ) -> list[AnyLease] | None:
        """Acquire all of these names or none. It leaves the line as soon as they are no longer ``wanted``.

        On a backend without ``acquire_all``, it keeps each name while it waits for the next. So all callers must use the same order.
        """
        together = len(names) > 1 and self.backend.promises.acquire_all
        held: list[AnyLease] = []
        try:
            for group in [names] if together else [[name] for name in names]:
                if not (leases := await self._wait_in_line(group, lease_time, wait_time, wanted)):
                    break
                held += leases
        finally:
            for each in held if len(held) < len(names) else ():
                each.release_soon()
        return held if len(held) == len(names) else None

    async def _wait_in_line(
        self, names: Sequence[str], lease_time: float, wait_time: float, wanted: Callable[[], Awaitable[bool]]
    ) -> list[AnyLease]:
        backend, timeout_s = self.coordinator._open("acquire", None)
        spec = arguments.acquire_spec(
            arguments.names(names), lease_time, wait_time, 1, 0.0, True, None, None, backend.node_id
        )
        call = backend.acquire(spec, timeout_s) if len(names) == 1 else backend.acquire_all(spec, timeout_s)
        leases: list[AnyLease] = []
        try:
            if self.blocks:
                backend.check_blocking()
                backend.loop.start(call, thread := ThreadWaiter())
                while not thread.patience(WANTED_S) and await wanted() and backend.alive():
                    pass
                leases = [Lease(backend, each) for each in (thread.take() if thread.done else None) or ()]
            else:
                backend.loop.start(call, task := TaskWaiter())
                try:
                    while not (await asyncio.wait({task.future}, timeout=WANTED_S))[0] and await wanted():
                        pass
                    leases = [AsyncLease(backend, each) for each in (task.future.done() and task.future.result()) or ()]
                finally:
                    task.future.cancel()
        finally:
            if not leases:
                # This also releases a grant that has just arrived.
                backend.loop.post(call.give_up)
        return leases

    async def release(self, lease: AnyLease) -> None:
        """If the release is not confirmed, the coordinator keeps trying in the background."""
        with contextlib.suppress(CoordinationError):
            if isinstance(lease, AsyncLease):
                await lease.release()
            else:
                lease.release()

    async def _leases(self, prefix: str) -> list[LeaseInfo]:
        pages = self._pages(lambda backend, cursor, timeout_s: backend.leases(prefix.encode(), cursor, timeout_s))
        return [lease async for page, _ in pages for lease in page]

    # Records.

    async def _call(self, make: Callable[[Backend, float], Call[T]]) -> T:
        backend, timeout_s = self.coordinator._open("a job's request", self._timeout)
        call = make(backend, timeout_s)
        return backend.run(call) if self.blocks else await backend.run_async(call)

    async def ask_outbox(self, call: Callable[[float], T]) -> T:
        """See ``Backend.ask_outbox``."""
        return await self._call(lambda backend, timeout_s: backend.ask_outbox(call, timeout_s))

    async def _pages(self, make: Callable[[Backend, Any, float], Call[Page[T]]]) -> AsyncIterator[tuple[list[T], bool]]:
        """Yields each page, and whether it is the last."""
        cursor = None
        while True:
            items, cursor = await self._call(lambda backend, timeout_s, at=cursor: make(backend, at, timeout_s))  # type: ignore[misc]  # mypy cannot infer a default
            yield list(items), cursor is None
            if cursor is None:
                return

    def _raw_pages(self, prefix: str) -> AsyncIterator[tuple[list[tuple[str, Record]], bool]]:
        return self._pages(lambda backend, cursor, timeout_s: backend.records(prefix.encode(), cursor, timeout_s))

    async def _get(self, key: str) -> Record | None:
        return await self._call(lambda backend, timeout_s: backend.read_record(key.encode(), timeout_s))

    async def _write(self, write: Write) -> Any:
        """All writes and deletions of jobs pass through here."""
        return await self._call(lambda backend, timeout_s: backend.write_record(write, timeout_s))

    async def _read(self, kind: type[S], key: str) -> S | None:
        found = await self._get(key)
        return None if found is None else decode(kind, key, found.value, found.version)

    async def _list(
        self, kind: type[S], prefix: str, unreadable: list[tuple[str, Unreadable]] | None = None
    ) -> dict[str, S]:
        found: dict[str, S] = {}
        async for page, _ in self._raw_pages(prefix):
            found.update(readable(kind, page, unreadable))
        return found

    async def _save(self, key: str, record: Stored, message: str = "", persist: Persistence | None = None) -> None:
        """Write a record at the version at which it was read. Raises VersionConflictError if that has changed.

        With ``persist``, the write is repeated during a short outage, and a write whose answer was lost is recognized.
        """
        data, unanswered = encode(record), False
        write = Write(key.encode(), data, None, record.revision, message)
        for pause_s in itertools.chain(RETRY_PAUSES_S, [None]):
            try:
                try:
                    written: Record | None = await self._write(write)
                except VersionConflictError:
                    if not unanswered or (written := await self._get(key)) is None or written.value != data:
                        raise
                assert written is not None
                record.revision = written.version
                return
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
                unanswered = True
            await self.sleep(pause_s)

    async def _try_save(self, key: str, record: Stored, message: str = "", persist: Persistence | None = None) -> bool:
        """``_save``, but it returns False if the version has changed."""
        try:
            await self._save(key, record, message, persist)
        except VersionConflictError:
            return False
        return True

    async def _delete(self, key: str, revision: int | None = None, message: str = "") -> bool:
        """Returns False if the record was absent, or had another version."""
        try:
            return bool(await self._write(Write(key.encode(), None, None, revision, message, purge=True)))
        except VersionConflictError:
            return False


def readable(
    kind: type[S], page: list[tuple[str, Record]], unreadable: list[tuple[str, Unreadable]] | None = None
) -> dict[str, S]:
    """Decode a page of a listing. What this release cannot read is skipped, and the health check reports it."""
    found = {}
    for key, record in page:
        try:
            found[key] = decode(kind, key, record.value, record.version)
        except Unreadable as error:
            if unreadable is not None:
                unreadable.append((key, error))
    return found
