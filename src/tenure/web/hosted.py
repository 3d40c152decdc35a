"""The dashboard inside a view of the user's own application, which has already authenticated the request."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, MutableMapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from tenure.core.coordinator import Coordinator
from tenure.core.errors import UsageError
from tenure.web.application import HOST_SESSION, DashboardUser, HostSession, hosted_app


@dataclass(frozen=True, slots=True)
class HostRequest:
    """``path`` is relative to the dashboard. ``csrf`` is the header and the token that the application expects in a POST."""

    method: str
    path: str
    query: bytes
    headers: Iterable[tuple[str, str]]
    body: bytes
    csrf: tuple[str, str] | None = None


class HostResponse(NamedTuple):
    body: bytes
    status: int
    headers: dict[str, str]


class HostedDashboard:
    """Any thread or event loop may use it. It opens nothing before the first request."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._app = hosted_app(coordinator)

    async def answer(self, request: HostRequest, user: object) -> HostResponse:
        """``user`` is what the application's function has returned. None is refused with status 403."""
        if user is not None and not isinstance(user, DashboardUser):
            raise UsageError(
                f"the dashboard's user must be a DashboardUser or None, got {type(user).__name__}",
                "return tenure.web.DashboardUser(name, admin=True)",
            )
        sent: list[MutableMapping[str, Any]] = []

        async def receive() -> dict[str, Any]:
            return {"type": "http.request", "body": request.body}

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

    def answer_blocking(self, request: HostRequest, user: object) -> HostResponse:
        """The same for a synchronous view."""
        return asyncio.run(self.answer(request, user))
