"""The HTTP server for ``tenure web``, hardened so that clients cannot exhaust connections or block shutdown."""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar, Final

from tenure.runtime.address import Address
from tenure.runtime.extras import extra

with extra("web"):
    import uvicorn
    from uvicorn.protocols.http.h11_impl import H11Protocol

# Well below the usual limit of 1,024 file descriptors.
CONNECTIONS_MAX: Final = 512
GRACE_S: Final = 2


class _Connection(H11Protocol):
    """Evicts the oldest connection at the limit, and aborts connections shortly after shutdown begins.

    By default, uvicorn waits indefinitely both for a request to arrive and for an event stream to end.
    """

    _open: ClassVar[dict[_Connection, None]] = {}

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._open[self] = None
        if len(self._open) > CONNECTIONS_MAX:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._open.pop(self, None)
        super().connection_lost(exc)

    def shutdown(self) -> None:
        super().shutdown()
        self.loop.call_later(GRACE_S, self.transport.abort)


def serve(page: Any, address: Address, log_level: str) -> None:
    """Serve an ASGI application until SIGTERM or Ctrl-C."""
    uvicorn.run(
        page,
        host=address.host,
        port=address.port,
        http=_Connection,
        ws="none",
        timeout_graceful_shutdown=2 * GRACE_S,
        log_level=log_level,
        access_log=False,
    )
