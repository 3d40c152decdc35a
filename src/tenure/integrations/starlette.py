"""FastAPI and Starlette: jobs, schedules and leaders in one object, and requests that only the leader answers."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from tenure.core import arguments
from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import AsyncLease
from tenure.core.runtime.extras import extra
from tenure.integrations._application import Application
from tenure.integrations._environment import Settings
from tenure.stores import lookup

with extra("starlette"):
    from starlette.applications import Starlette
    from starlette.exceptions import HTTPException
    from starlette.requests import HTTPConnection, Request
    from starlette.responses import JSONResponse, Response

if TYPE_CHECKING:
    from fastapi import APIRouter

__all__ = ["Tenure"]

READY_TIMEOUT_S: Final = 1.0


class Tenure(Application):
    """The background work of a FastAPI or Starlette application. Declare it with ``job``, ``scheduled`` and ``leader``.

    It runs during ``lifespan``, in all workers and machines together. The application starts although the store does not answer yet.

    Args:
        target: as for ``tenure.connect``. None: ``TENURE_CONNECT``, which is read at the first use, not at import.
            Or a plain function that opens a coordinator, such as an embedded node. Each worker calls it on a thread.
        namespace: keeps applications apart that share a store.
        url: where other workers reach this one, such as ``http://10.0.0.5:8000``, for ``only_leader(redirect=True)``.
    """

    def __init__(
        self,
        target: str | Callable[[], Coordinator] | object = None,
        *,
        namespace: str | None = None,
        url: str | None = None,
    ) -> None:
        target = lookup.unwrap(target)
        if target is not None and not isinstance(target, str) and (not callable(target) or hasattr(target, "router")):
            hint = "pass a URL or a function that opens a coordinator, and write FastAPI(lifespan=jobs.lifespan)"
            raise UsageError(f"the target is {type(target).__name__}", hint)
        super().__init__(url)
        self._given = {"CONNECT": target, "NAMESPACE": namespace}

    def _settings(self) -> Settings:
        return self._given

    @asynccontextmanager
    async def lifespan(self, app: Any = None) -> AsyncIterator[None]:
        """Do the work: ``FastAPI(lifespan=jobs.lifespan)``, or ``async with jobs.lifespan(app):`` in a lifespan of your own.

        At its end it stops the leaders, and waits for the functions that run. It can begin again, as it does in each test.
        As the application's lifespan, it also calls the handlers of ``on_event``, as the default lifespan does.

        Raises:
            UsageError: a bad or missing setting, or it runs already.
        """
        router = getattr(app, "router", None)
        handlers = router if _own_lifespan(router) == self.lifespan else None
        async with self._connected():
            await _call_all(getattr(handlers, "on_startup", ()))
            try:
                async with self._working():
                    yield
            finally:
                await _call_all(getattr(handlers, "on_shutdown", ()))

    def page(self, **options: Any) -> Starlette:
        """The dashboard, for ``app.mount("/tenure", jobs.page(admin_password=…))``. The options and errors are those of ``tenure.web.app``.

        With ``admin_password``, the application connects to Raft nodes in the role ``admin``.
        """
        from tenure.web import app

        if options.get("admin_password"):
            self._role = "admin"
        return app(self.coordinator, **options)

    def dashboard(self, user: Callable[..., object]) -> APIRouter:
        """The dashboard behind your own authentication, in FastAPI: ``app.include_router(jobs.dashboard(user), prefix="/tenure")``.

        Args:
            user: a dependency. It returns a ``tenure.web.DashboardUser``, or None to refuse with status 403.
        """
        from fastapi import APIRouter, Depends

        from tenure.web.hosted import HostedDashboard, HostRequest

        router, hosted, dependency = APIRouter(), HostedDashboard(self.coordinator), Depends(user)

        async def dashboard(request: Request, found: Any = dependency) -> Response:
            path, query = request.path_params["path"], request.scope["query_string"]
            asked = HostRequest(request.method, path, query, request.headers.items(), await request.body())
            return Response(*await hosted.answer(asked, found))

        router.add_api_route("/{path:path}", dashboard, methods=["GET", "POST"], include_in_schema=False)
        return router

    def only_leader(self, name: str, *, redirect: bool = False) -> Callable[[HTTPConnection], Awaitable[AsyncLease]]:
        """A dependency that lets only the leader of ``name`` answer: ``Depends(jobs.only_leader("prices"))``.

        In Starlette: ``await jobs.only_leader("prices")(request)``.

        Args:
            name: that of a function with ``@jobs.leader``.
            redirect: send the caller to the leader's ``url`` with status 307, instead of 503.

        Returns:
            The lease, when awaited with a request. Its ``token`` protects what you write.

        Raises:
            HTTPException: when awaited, with status 503 or 307: another worker leads, or nobody.
        """
        arguments.name(name)

        async def guard(request: HTTPConnection) -> AsyncLease:
            self._check_running()
            if name not in self._leaders:
                raise UsageError(
                    f"this application does not lead {name!r}", f"declare a function with leader({name!r})"
                )
            if (lease := self._leaders[name].lease) is not None:
                return lease
            if redirect and (url := await self._leader_url(name)) is not None:
                # As it came: an escaped slash or question mark must stay escaped.
                path = (request.scope.get("raw_path") or b"").decode("latin-1") or request.url.path
                query = f"?{request.scope['query_string'].decode('latin-1')}" if request.scope["query_string"] else ""
                raise HTTPException(307, headers={"Location": f"{url.rstrip('/')}{path}{query}"})
            raise HTTPException(503, f"this process does not lead {name!r}", headers={"Retry-After": "1"})

        return guard

    async def _leader_url(self, name: str) -> str | None:
        try:
            found = (await self.coordinator.aio.state(name, timeout=READY_TIMEOUT_S)).leader
        except CoordinationError:
            return None
        return found.node_id if found is not None and found.node_id.startswith(("http://", "https://")) else None

    async def healthz(self, request: HTTPConnection) -> Response:
        """An endpoint for liveness probes: 200 with the names that this worker leads. It asks nobody, so an outage restarts no worker."""
        self._check_running()
        return JSONResponse({"leads": [name for name, leader in self._leaders.items() if leader.lease is not None]})

    async def readyz(self, request: HTTPConnection) -> Response:
        """An endpoint that answers 200 while the store or a majority of the nodes answers, else 503.

        Do not use it as the readiness of an application that can serve its users without a leader.
        """
        self._check_running()
        try:
            ready = await self.coordinator.aio.ready(timeout=READY_TIMEOUT_S)
        except CoordinationError as error:
            return JSONResponse({"ready": False, "reason": str(error)}, 503)
        return JSONResponse({"ready": ready}, 200 if ready else 503)

    def _check_running(self) -> None:
        if not self._runs:
            hint = "pass it to the outermost application: mounted ones run no lifespan. In a test, write: with TestClient(app)"
            raise UsageError("tenure's lifespan does not run", hint)


def _own_lifespan(router: Any) -> object:
    """The lifespan that the application was made with. FastAPI merges it with one of its own, and with those of included routers."""
    parts = [getattr(router, "lifespan_context", None)]
    while parts:
        part = parts.pop()
        if part is not None and getattr(part, "__name__", None) == "merged_lifespan":
            merged = inspect.getclosurevars(inspect.unwrap(part)).nonlocals
            parts += [merged.get("nested_context"), merged.get("original_context")]
        elif getattr(part, "__self__", None) is not router:
            return part
    return None


async def _call_all(handlers: Iterable[Callable[[], object]]) -> None:
    for handler in handlers:
        if inspect.isawaitable(result := handler()):
            await result
