"""The HTTP server of ``tenure web``. No client can use up its connections, or keep it from ending."""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar, Final

from tenure.core.runtime.address import Address
from tenure.core.runtime.extras import extra

with extra("web"):
    import uvicorn
    from uvicorn.protocols.http.h11_impl import H11Protocol

# Well below the usual limit of 1,024 descriptors.
CONNECTIONS_MAX: Final = 512
GRACE_S: Final = 2


class _Connection(H11Protocol):
    """Uvicorn alone waits for ever for a request, and for the end of an event stream."""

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
    """Serve an ASGI application until TERM or Ctrl-C."""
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
