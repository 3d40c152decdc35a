"""Host name lookups that a silent DNS server cannot turn into a stuck process.

``getaddrinfo`` cannot be cancelled. The event loops run it in a small thread pool, which hanging lookups exhaust and
which the interpreter waits for at exit. Here each lookup has a daemon thread, and each host at most one lookup.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket

from tenure.core.runtime.threads import DaemonThread


class DnsError(OSError):
    """A host name could not be resolved."""

    def __init__(self, host: str, reason: object) -> None:
        super().__init__(f"the DNS lookup of {host} failed: {reason}")


def is_numeric(host: str) -> bool:
    """Return whether the host is an IP address, which needs no DNS lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class Resolver:
    """Resolves host names for one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._lookups: dict[str, asyncio.Future[list[str] | DnsError]] = {}

    async def resolve(self, host: str, timeout_s: float) -> list[str]:
        """See ``ports.Env.resolve``."""
        if is_numeric(host):
            return [str(ipaddress.ip_address(host))]
        lookup = self._lookup(host)
        await asyncio.wait({lookup}, timeout=timeout_s)
        if not lookup.done():
            raise DnsError(host, f"no answer within {timeout_s:.2g} s")
        found = lookup.result()
        if isinstance(found, DnsError):
            raise found
        return list(found)

    def _lookup(self, host: str) -> asyncio.Future[list[str] | DnsError]:
        """Return the lookup that is in progress for ``host``, starting one if there is none."""
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = self._lookups[host] = self._loop.create_future()
            try:
                DaemonThread("tenure-dns", self._run, host).start()
            except RuntimeError as error:
                # The system could not start a thread.
                self._finished(host, DnsError(host, error))
        return lookup

    def _run(self, host: str) -> None:
        found: list[str] | DnsError
        try:
            answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            found = list(dict.fromkeys(str(ipaddress.ip_address(target[0])) for *_, target in answers))
        except Exception as error:
            # Besides OSError, this is a ValueError for a name that cannot be encoded.
            found = DnsError(host, error)
        # The loop may be closed by now.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._finished, host, found or DnsError(host, "it has no address"))

    def _finished(self, host: str, found: list[str] | DnsError) -> None:
        self._lookups.pop(host).set_result(found)
