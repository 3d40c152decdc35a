"""Serves the dashboard from a view of the user's application, which has already authenticated the request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, MutableMapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tenure._coordinator import Coordinator
from tenure.runtime.errors import UsageError
from tenure.web.access import HOST_SESSION, DashboardUser, HostSession
from tenure.web.application import hosted_app

CHUNK_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class HostRequest:
    """An HTTP request from the host application.

    ``path`` is relative to the dashboard. ``csrf`` is the header name and token that the application expects in POST
    requests. ``body`` is read only for a command of an admin.
    """

    method: str
    path: str
    query: bytes
    headers: Iterable[tuple[str, str]]
    body: AsyncIterator[bytes]
    csrf: tuple[str, str] | None = None


async def chunks(read: Callable[[int], bytes], cached: Callable[[], bytes] = bytes) -> AsyncIterator[bytes]:
    """Read the body of a synchronous view's request. ``cached`` returns what the application has already read."""
    while chunk := read(CHUNK_BYTES):
        yield chunk
    yield cached()


class HostResponse(NamedTuple):
    body: bytes
    status: int
    headers: dict[str, str]


class HostedDashboard:
    """Handles dashboard requests for a host application. It can be used from any thread or event loop."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._app = hosted_app(coordinator)

    async def handle(self, request: HostRequest, user: object) -> HostResponse:
        """Handle a request. ``user`` is the result of the application's authentication callback; None gives a 403."""
        if user is not None and not isinstance(user, DashboardUser):
            raise UsageError(
                f"the dashboard's user must be a DashboardUser or None, got {type(user).__name__}",
                "return tenure.web.DashboardUser(name, admin=True)",
            )
        sent: list[MutableMapping[str, Any]] = []

        async def receive() -> dict[str, Any]:
            chunk = await anext(request.body, None)
            return {"type": "http.request", "body": chunk or b"", "more_body": chunk is not None}

        async def send(message: MutableMapping[str, Any]) -> None:
            sent.append(message)

        headers = [(name.lower().encode(), value.encode("latin-1", "replace")) for name, value in request.headers]
        scope = {
            "type": "http",
            "method": request.method,
            "path": f"/{request.path}",
            "query_string": request.query,
            "headers": headers,
            HOST_SESSION: HostSession(user, request.csrf),
        }
        await self._app(scope, receive, send)
        start, *parts = sent
        return HostResponse(
            b"".join(part.get("body", b"") for part in parts),
            start["status"],
            {name.decode(): value.decode("latin-1") for name, value in start["headers"]},
        )

    def handle_blocking(self, request: HostRequest, user: object) -> HostResponse:
        """The blocking version of ``handle``, for synchronous views."""
        return asyncio.run(self.handle(request, user))
