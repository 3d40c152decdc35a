"""The production ``Env`` of a node or Raft client, backed by real sockets, files and threads.

This module is independent of Raft, leases and the wire protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, TypeVar
from weakref import WeakSet

from tenure.cluster._file import SyncedWrites
from tenure.cluster.platform.files import RealDisk
from tenure.cluster.platform.ports import Disk, Listener, SyncThread
from tenure.cluster.platform.resolver import Resolver
from tenure.cluster.platform.sockets import (
    SocketListener,
    descriptor_limit,
    is_local,
    open_sockets,
    set_options,
    source_address,
)
from tenure.cluster.platform.tls_threads import TlsThreads
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.env import LoopEnv, Timer
from tenure.runtime.forks import exit_forked_child, release_connection_after_fork
from tenure.runtime.threads import DaemonThread, SimpleQueue, call_user_code

T = TypeVar("T")

# How long a lookup may take before the last known addresses are used instead.
DIAL_DNS_PATIENCE_S: Final = 0.1
LISTEN_DNS_PATIENCE_S: Final = 1.0
# The limits for a host without known addresses. A dial gives up on DNS before its caller gives up on the dial, so that
# the error names the cause.
DIAL_DNS_FRACTION: Final = 0.75
LISTEN_DNS_TIMEOUT_S: Final = 60.0


def _close_late_connection(task: asyncio.Task[Any]) -> None:
    """Close a connection that was established after its attempt had been cancelled."""
    if not task.cancelled() and task.exception() is None:
        task.result()[0].abort()


class _SyncThread(SyncedWrites):
    """See ``ports.SyncThread``. Raises OSError or RuntimeError if the system is out of descriptors or threads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = DaemonThread("tenure-sync", self.run)
        self._thread.start()
        loop.add_reader(self.finished, self.report)

    def stop(self, within_s: float) -> bool:
        self.end()
        self._loop.remove_reader(self.finished)
        self._thread.join(within_s)
        return not self._thread.is_alive()


class RealEnv(LoopEnv):
    """Implements ``ports.Env`` for this machine, on one asyncio event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._jobs: dict[str, SimpleQueue[Callable[[], None] | None]] = {}
        self._sync_threads: WeakSet[_SyncThread] = WeakSet()
        self._resolver = Resolver()
        self._tls_threads = TlsThreads(loop)

    async def listen(
        self,
        address: Address,
        factory: Callable[[], asyncio.Protocol],
        backlog: int = 1024,
        make_room: Callable[[], bool] | None = None,
        is_flooding: Callable[[str], bool] | None = None,
    ) -> Listener:
        if address.is_unix:
            hosts = []
        elif address.host == "*":
            hosts = ["0.0.0.0", "::"]
        else:
            hosts, dns_error = await self._resolver.resolve_or_recall(
                address.host, LISTEN_DNS_TIMEOUT_S, LISTEN_DNS_PATIENCE_S
            )
            if dns_error is not None:
                self._resolver.report_fallback(address.host, hosts, dns_error)
        sockets = open_sockets(address, hosts, backlog)
        return SocketListener(self._loop, address, sockets, factory, backlog, make_room, is_flooding)

    async def dial(
        self, address: Address, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if address.is_unix:
            transport, protocol = await asyncio.wait_for(
                self._loop.create_unix_connection(factory, address.path), timeout_s
            )
        else:
            transport, protocol = await self._dial_host(address, factory, timeout_s)
        release_connection_after_fork(transport)
        set_options(transport.get_extra_info("socket"))
        return transport, protocol

    async def _dial_host(self, address: Address, factory: Callable[[], asyncio.Protocol], timeout_s: float) -> Any:
        until = self.clock() + timeout_s
        hosts, dns_error = await self._resolver.resolve_or_recall(
            address.host, DIAL_DNS_FRACTION * timeout_s, DIAL_DNS_PATIENCE_S
        )
        try:
            opened = await self._within(self._connect(hosts, address.port, factory, until), until - self.clock())
        except (OSError, asyncio.TimeoutError) as error:
            if dns_error is None:
                raise
            reason = str(error) or "no response"
            raise OSError(f"{dns_error}; at its last known address, {', '.join(hosts)}: {reason}") from error
        if dns_error is not None:
            self._resolver.report_fallback(address.host, hosts, dns_error)
        return opened

    async def _connect(self, hosts: list[str], port: int, factory: Callable[[], asyncio.Protocol], until: float) -> Any:
        """Try the IP addresses in turn. Each gets an equal share of the remaining time, since it may never respond."""
        for index, host in enumerate(hosts[:-1]):
            share_s = (until - self.clock()) / (len(hosts) - index)
            with contextlib.suppress(OSError, asyncio.TimeoutError):
                return await self._within(self._loop.create_connection(factory, host, port), share_s)
        return await self._loop.create_connection(factory, hosts[-1], port)

    async def _within(self, opening: Coroutine[Any, Any, Any], limit_s: float) -> Any:
        """Await ``opening``, and raise ``asyncio.TimeoutError`` after ``limit_s`` seconds.

        This avoids ``wait_for``, which on Python 3.10 and 3.11 swallows a cancellation that coincides with the result.
        It also cancels ``opening`` before the caller hears of it. uvloop then closes the socket without telling the
        protocol, which would go on writing until the caller has closed it.
        """
        task = self._loop.create_task(opening)
        completed = False
        try:
            await asyncio.wait({task}, timeout=limit_s)
            completed = task.done()
        finally:
            if not completed:
                task.cancel()
                task.add_done_callback(_close_late_connection)
        if not completed:
            raise asyncio.TimeoutError("no response")
        return task.result()

    async def resolve(self, host: str, timeout_s: float) -> list[str]:
        return await self._resolver.resolve(host, timeout_s)

    def prefetch(self, addresses: Iterable[str]) -> None:
        self._resolver.prefetch(addresses)

    def is_local(self, host: str) -> bool:
        return is_local(host)

    def descriptor_limit(self) -> float:
        return descriptor_limit()

    def source_address(self, host: str) -> str:
        return source_address(host)

    async def call_blocking(self, work: Callable[[], T]) -> T:
        finished = asyncio.Event()
        results: list[T] = []
        errors: list[BaseException] = []

        def run() -> None:
            try:
                with exit_forked_child():
                    results.append(call_user_code(work))
            except BaseException as error:
                errors.append(error)
            # The loop may be closed by now.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(finished.set)

        DaemonThread("tenure-call", run).start()
        await finished.wait()
        if results:
            return results[0]
        if isinstance(errors[0], Exception):
            raise errors[0]
        # SystemExit and KeyboardInterrupt would stop the event loop.
        raise RuntimeError(f"the function raised {errors[0]!r}") from errors[0]

    def disk(self, directory: str) -> Disk:
        return RealDisk(directory)

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self._on_thread("tenure-disk", work, done)

    def on_work_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self._on_thread("tenure-work", work, done)

    def on_tls_thread(
        self, address: str, work: Callable[[], Any], done: Callable[[BaseException | None], None]
    ) -> Timer:
        return self._tls_threads.submit(address, work, done)

    def start_sync_thread(self) -> SyncThread | None:
        try:
            thread = _SyncThread(self._loop)
        except (OSError, RuntimeError):
            return None
        self._sync_threads.add(thread)
        return thread

    def _on_thread(self, name: str, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Run ``work`` on the named thread, which starts with its first job and stops on ``close``."""
        jobs = self._jobs.get(name)
        if jobs is None:
            jobs = SimpleQueue()
            try:
                DaemonThread(name, self._run_jobs, jobs).start()
            except RuntimeError as error:
                # The system could not start a thread. The next job will try again.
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
    def _run_jobs(jobs: SimpleQueue[Callable[[], None] | None]) -> None:
        logs.log_in_background()
        while (job := jobs.get()) is not None:
            job()
            # Drop the reference now, because the job may hold a lot of memory and the next one may not come soon.
            del job

    def close(self) -> None:
        """Stop the threads once they have finished their queued jobs."""
        for jobs in self._jobs.values():
            jobs.put(None)
        self._jobs.clear()
        for thread in self._sync_threads:
            thread.end()
        self._tls_threads.close()
        self._resolver.close()
