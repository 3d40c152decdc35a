"""Check that Starlette and FastAPI applications start, respond and stop the same with and without tenure."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

fastapi = pytest.importorskip("fastapi")

from starlette.applications import Starlette  # noqa: E402
from starlette.responses import JSONResponse  # noqa: E402
from starlette.routing import Mount, Route, Router  # noqa: E402

from tenure.integrations.starlette import Tenure  # noqa: E402 - after the check for Starlette

# FastAPI has deprecated ``on_event``, but applications still use it.
pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


class Parts:
    """Building blocks for the test applications. Without tenure, there is no lifespan or leader check."""

    def __init__(self, with_tenure: bool) -> None:
        self.with_tenure = with_tenure
        self.seen: list[object] = []
        self.leading: dict[str, asyncio.Event] = {}
        self.jobs: dict[str, Tenure] = {}

    def lifespan(self, name: str = "prices") -> Any:
        async def work(stop: Any) -> None:
            self.leading[name].set()
            await stop.wait()

        if not self.with_tenure:
            return None
        self.leading[name] = asyncio.Event()
        jobs = self.jobs[name] = Tenure("local")
        jobs.leader(name)(work)
        return jobs.lifespan

    def own(self, inner: Any = None) -> Any:
        @asynccontextmanager
        async def nothing(app: Any) -> AsyncIterator[None]:
            yield

        @asynccontextmanager
        async def run(app: Any) -> AsyncIterator[dict[str, str]]:
            self.seen.append("opened")
            async with (inner or nothing)(app):
                yield {"pool": "open"}
            self.seen.append("closed")

        return run

    def routes(self) -> list[Route]:
        async def endpoint(request: Any) -> JSONResponse:
            for name, jobs in self.jobs.items():
                assert (await jobs.only_leader(name)(request)).name == name
                assert json.loads(bytes((await jobs.healthz(request)).body)) == {"leads": [name]}
                assert (await jobs.readyz(request)).status_code == 200
            return JSONResponse(request.scope["state"])

        return [Route("/shop/prices", endpoint), Route("/prices", endpoint)]

    def with_handlers(self, app: Any) -> Any:
        async def stopped() -> None:
            self.seen.append("shutdown")

        app.on_event("startup")(lambda: self.seen.append("startup"))
        app.on_event("shutdown")(stopped)
        return app

    def api(self, span: Any, *routers: Any) -> Any:
        app = self.with_handlers(fastapi.FastAPI(lifespan=span, routes=self.routes()))
        for router in routers:
            app.include_router(router)
        return app


def failing(parts: Parts) -> Any:
    app = parts.api(parts.lifespan())
    app.on_event("startup")(lambda: int("no number"))
    return app


APPLICATIONS: dict[str, Callable[[Parts], Any]] = {
    "plain": lambda parts: Starlette(routes=parts.routes(), lifespan=parts.lifespan()),
    "state": lambda parts: Starlette(routes=parts.routes(), lifespan=parts.own(parts.lifespan())),
    "bare-router": lambda parts: Router(parts.routes(), lifespan=parts.lifespan()),
    "mounted": lambda parts: Starlette(
        routes=[Mount("/shop", Starlette(routes=parts.routes()))], lifespan=parts.lifespan()
    ),
    "on-event": lambda parts: parts.api(parts.lifespan()),
    "on-event-fails": failing,
    "on-event-ignored": lambda parts: parts.api(parts.own(parts.lifespan())),
    "router-with-handlers": lambda parts: parts.api(parts.lifespan(), parts.with_handlers(fastapi.APIRouter())),
    "router-with-state": lambda parts: parts.api(parts.lifespan(), fastapi.APIRouter(lifespan=parts.own())),
    "routers-that-lead": lambda parts: parts.api(
        None, *(fastapi.APIRouter(lifespan=parts.lifespan(name)) for name in "ab")
    ),
}


async def serve(app: Any, parts: Parts) -> None:
    """Start the application as an ASGI server would, send one request, and shut it down."""
    state: dict[str, object] = {}
    asked: asyncio.Queue[dict[str, str]] = asyncio.Queue()
    answered: asyncio.Queue[dict[str, str]] = asyncio.Queue()

    async def note(message: object) -> None:
        parts.seen.append(message)

    running = asyncio.create_task(app({"type": "lifespan", "state": state}, asked.get, answered.put))
    asked.put_nowait({"type": "lifespan.startup"})
    await note((await answered.get())["type"])
    if parts.seen[-1] == "lifespan.startup.complete":
        for leads in parts.leading.values():
            await asyncio.wait_for(leads.wait(), 10)
        await app(
            {
                "type": "http",
                "method": "GET",
                "path": "/shop/prices",
                "query_string": b"",
                "headers": [],
                "state": state,
            },
            None,
            note,
        )
        asked.put_nowait({"type": "lifespan.shutdown"})
        await note(await answered.get())
    await note(repr(await asyncio.gather(running, return_exceptions=True)))


@pytest.mark.shows("J15")
@pytest.mark.parametrize("name", APPLICATIONS)
def test_application_behaves_the_same_with_tenure(name: str) -> None:
    async def history(with_tenure: bool) -> list[object]:
        parts = Parts(with_tenure)
        app = APPLICATIONS[name](parts)
        for _ in range(2):
            await serve(app, parts)
            for leads in parts.leading.values():
                leads.clear()
        return parts.seen

    alone = asyncio.run(history(False))
    assert ("'status': 200" in repr(alone)) == (name != "on-event-fails")
    assert asyncio.run(history(True)) == alone
