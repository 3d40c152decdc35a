"""A minimal HTTP server for a node's metrics and readiness probe. It handles one request per connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from tenure.cluster.net.listener import open_listener
from tenure.cluster.platform.ports import Env, Listener
from tenure.runtime.address import Address
from tenure.runtime.env import Timer

REQUEST_MAX_BYTES: Final = 8 << 10
REQUEST_TIMEOUT_S: Final = 10.0
# At this limit a new connection closes the oldest one, so that idle connections cannot block a probe.
SCRAPERS_MAX: Final = 128


class MetricsPage:
    """Serves GET /metrics and GET /ready. The ``text`` and ``ready`` callbacks run on the event loop's thread."""

    def __init__(self, env: Env, text: Callable[[], str], ready: Callable[[], bool]) -> None:
        self.env = env
        self._text = text
        self._ready = ready
        self.open: dict[Scrape, None] = {}
        self._listener: Listener | None = None

    async def listen(self, address: Address) -> None:
        """Start listening. Raises UsageError if the address cannot be used."""
        self._listener = await open_listener(self.env, address, lambda: Scrape(self), self.close_oldest)

    def close_oldest(self) -> bool:
        """Close the oldest connection. Returns False if there is none."""
        oldest = next(iter(self.open), None)
        if oldest is not None:
            del self.open[oldest]
            oldest.transport.abort()
        return oldest is not None

    def answer(self, path: bytes) -> tuple[str, str]:
        """Return the HTTP status and the body for a path."""
        if path == b"/metrics":
            return "200 OK", self._text()
        if path != b"/ready":
            return "404 Not Found", "The metrics are at /metrics\n"
        return ("200 OK", "ready\n") if self._ready() else ("503 Service Unavailable", "not ready yet\n")

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
        for scrape in list(self.open):
            scrape.transport.abort()


class Scrape(asyncio.Protocol):
    """One HTTP connection to the metrics server."""

    transport: asyncio.Transport
    _timer: Timer

    def __init__(self, page: MetricsPage) -> None:
        self._page = page
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._timer = self._page.env.call_later(REQUEST_TIMEOUT_S, self.transport.abort)
        if len(self._page.open) >= SCRAPERS_MAX:
            self._page.close_oldest()
        self._page.open[self] = None

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        self._page.open.pop(self, None)

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing():
            return
        self._request += data
        if len(self._request) > REQUEST_MAX_BYTES:
            self.transport.abort()
        elif b"\r\n\r\n" in self._request:
            method, _, rest = self._request.partition(b" ")
            status, text = self._page.answer(
                rest.split(b" ", 1)[0].split(b"?", 1)[0] if method in (b"GET", b"HEAD") else b""
            )
            body = text.encode()
            head = (
                f"HTTP/1.1 {status}\r\n"
                "Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
                f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            )
            self.transport.write(head.encode() + (b"" if method == b"HEAD" else body))
            self.transport.close()
