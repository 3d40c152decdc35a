"""Host name lookups that keep a Raft group working while DNS is down.

``getaddrinfo`` cannot be cancelled. The event loops run it in a small thread pool, which hanging lookups exhaust and
which the interpreter waits for at exit. Here each lookup has a daemon thread, and each host at most one lookup.

Every connection attempt asks DNS again, so a changed address is noticed immediately. The last known addresses are used
only if the answer is late or an error. They cannot lead to the wrong node, because the handshake identifies it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import socket
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess, delaying_forks
from tenure.runtime.threads import DaemonThread

T = TypeVar("T")

# How often ``prefetch`` repeats a lookup that succeeded, and one that failed.
PREFETCH_INTERVAL_S: Final = 30.0
PREFETCH_RETRY_S: Final = 5.0
# Beyond this many host names, the one that was looked up longest ago is forgotten.
HOSTS_MAX: Final = 1024
# How long ``close`` waits for the lookups that are in progress.
CLOSE_WAIT_S: Final = 0.25
# The C library takes locks while it reads its configuration. A lookup that lasts longer is waiting for a DNS server.
FORK_DELAY_S: Final = 0.25

logger = logs.Logger(__name__)


class DnsError(OSError):
    """A host name could not be resolved."""

    def __init__(self, host: str, reason: str) -> None:
        super().__init__(f"the DNS lookup of {host} failed: {reason}")


def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


@functools.lru_cache(HOSTS_MAX)
def _host_name(address: str) -> str:
    """Return the host name in an address, or an empty string if there is none to look up."""
    try:
        host = Address.parse(address).host
    except UsageError:
        return ""
    return "" if is_numeric(host) else host


class _Lookup:
    """One call of ``getaddrinfo``. Any number of event loops can wait for it."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._waiters: set[Callable[[], object]] = set()
        self.began = boot_clock()
        self.done = False
        self.addresses: list[str] = []
        self.failure = "no answer"

    def run(self) -> None:
        try:
            with delaying_forks(FORK_DELAY_S):
                answers = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            self.addresses = list(dict.fromkeys(str(ipaddress.ip_address(target[0])) for *_, target in answers))
        except Exception as error:
            # Besides OSError, this is a ValueError for a name that cannot be encoded.
            self.failure = getattr(error, "strerror", None) or str(error)
        if self.addresses:
            with _lookups.lock:
                _remember(_last_known, self._host, self.addresses)
        self.done = True
        for wake in self._waiters.copy():
            # The waiter's loop may be closed by now.
            with contextlib.suppress(RuntimeError):
                wake()

    async def wait(self, limit_s: float) -> None:
        loop = asyncio.get_running_loop()
        over = asyncio.Event()
        wake = functools.partial(loop.call_soon_threadsafe, over.set)
        self._waiters.add(wake)
        timer = loop.call_later(max(0.0, limit_s), over.set)
        try:
            if not self.done:
                await over.wait()
        finally:
            timer.cancel()
            self._waiters.discard(wake)


# All clients and nodes of a process share these. A forked child inherits the addresses, but not the threads.
_lookups: Final[PerProcess[dict[str, _Lookup]]] = PerProcess(dict)
_last_known: Final[dict[str, list[str]]] = {}


def _remember(table: dict[str, T], host: str, value: T) -> None:
    table.pop(host, None)
    table[host] = value
    if len(table) > HOSTS_MAX:
        del table[next(iter(table))]


class Resolver:
    """Resolves host names for one event loop."""

    def __init__(self) -> None:
        self._threads: list[DaemonThread] = []
        self._stale: set[str] = set()

    async def resolve(self, host: str, timeout_s: float) -> list[str]:
        """See ``ports.Env.resolve``."""
        if is_numeric(host):
            return [str(ipaddress.ip_address(host))]
        lookup = self._look_up(host)
        await lookup.wait(timeout_s)
        if not lookup.addresses:
            raise DnsError(host, lookup.failure)
        return list(lookup.addresses)

    async def resolve_or_recall(
        self, host: str, timeout_s: float, patience_s: float
    ) -> tuple[list[str], DnsError | None]:
        """Like ``resolve``, but fall back on the last known addresses, which are then returned with the error.

        That happens when the lookup fails, or once it has been in progress for ``patience_s``.
        """
        with _lookups.lock:
            known = _last_known.get(host)
            lookup = _lookups.get().get(host)
        if known:
            waited_s = 0.0 if lookup is None or lookup.done else boot_clock() - lookup.began
            timeout_s = min(timeout_s, patience_s - waited_s)
        try:
            addresses = await self.resolve(host, timeout_s)
        except DnsError as error:
            if not known:
                raise
            return known, error
        self._stale.discard(host)
        return addresses, None

    def report_fallback(self, host: str, addresses: list[str], error: DnsError) -> None:
        """Warn, once until a lookup succeeds, that a host is still at its last known addresses although DNS fails.

        A name that disappears together with its host, as that of a restarting pod does, is no fault of DNS.
        """
        if host not in self._stale:
            self._stale.add(host)
            logger.warning("net.dns_fallback host=%s addresses=%s reason=%s", host, ",".join(addresses), error)

    def prefetch(self, addresses: Iterable[str]) -> None:
        """See ``ports.Env.prefetch``."""
        for host in filter(None, map(_host_name, addresses)):
            last = _lookups.get().get(host)
            if last is None or boot_clock() - last.began > (
                PREFETCH_INTERVAL_S if last.addresses else PREFETCH_RETRY_S
            ):
                self._look_up(host)

    def _look_up(self, host: str) -> _Lookup:
        """Return the lookup that is in progress for ``host``, starting one if there is none."""
        with _lookups.lock:
            lookup = _lookups.get().get(host)
            if lookup is None or lookup.done:
                lookup = _Lookup(host)
                thread = DaemonThread("tenure-resolver", lookup.run)
                try:
                    thread.start()
                except RuntimeError as error:
                    # The system could not start a thread.
                    lookup.failure = str(error)
                    lookup.done = True
                else:
                    self._threads = [*(each for each in self._threads if each.is_alive()), thread]
                _remember(_lookups.get(), host, lookup)
            return lookup

    def close(self) -> None:
        """Wait briefly for the threads to end, because the program may fork next."""
        until = boot_clock() + CLOSE_WAIT_S
        for thread in self._threads:
            thread.join(max(0.0, until - boot_clock()))
