"""FastAPI and Starlette: work that runs in one worker of all, and requests that only the leader answers."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any, Final, TypeAlias

from tenure import aio
from tenure.core import arguments
from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import AsyncLease
from tenure.core.runtime.extras import extra
from tenure.electors.aio_latch import AsyncLeaderLatch
from tenure.electors.callables import check_async
from tenure.electors.cancellation import until_done
from tenure.electors.options import ElectionOptions

with extra("starlette"):
    from starlette.exceptions import HTTPException
    from starlette.requests import HTTPConnection
    from starlette.responses import JSONResponse, Response

__all__ = ["Leadership", "healthz", "leader", "lifespan", "readyz"]

log = logging.getLogger(__name__)

Work: TypeAlias = Callable[[], Awaitable[object]]

# After work that raised. The pause doubles while the work keeps failing.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0
READY_TIMEOUT_S: Final = 1.0

# The lifespans that run in this process, each with its application. A mounted application has no way to the state of the outer one.
_running: Final[dict[Leadership, Any]] = {}


class Leadership:
    """What ``lifespan`` keeps in ``app.state.tenure``.

    Attributes:
        coordinator: for leases, records and electors of your own.
        latches: one for each name that this application leads.
    """

    def __init__(self, coordinator: AsyncCoordinator) -> None:
        self.coordinator = coordinator
        self.latches: dict[str, AsyncLeaderLatch] = {}

    async def lead(self, name: str, work: Work | None, options: ElectionOptions) -> None:
        """Lead ``name`` whenever this process can, and do the work meanwhile. Ends when the work has returned."""
        pause_s, clock = PAUSE_S, asyncio.get_running_loop().time
        while True:
            began = clock()
            latch = self.latches[name] = AsyncLeaderLatch(self.coordinator, options)
            running = asyncio.create_task(latch.run(name, work or asyncio.Event().wait))
            given_up = await until_done(running)
            if given_up is not None:
                raise given_up
            try:
                running.result()
                return
            except (Exception, asyncio.CancelledError):
                # Work that awaits something cancelled raises CancelledError, too.
                pause_s = PAUSE_S if clock() - began > PAUSE_MAX_S else pause_s
                log.exception("starlette.work_raised name=%s again_in_s=%g", name, pause_s)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)


def lifespan(
    nodes: str | Callable[[], Awaitable[AsyncCoordinator]],
    work: Mapping[str, Work | None],
    *,
    url: str | None = None,
    options: ElectionOptions | None = None,
) -> Callable[[Any], AbstractAsyncContextManager[None]]:
    """A lifespan for ``FastAPI(lifespan=…)`` or ``Starlette(lifespan=…)``: each piece of work runs in one of all workers.

    Args:
        nodes: the addresses of the nodes; or a function that opens a coordinator, for secrets, TLS or embedded nodes. With addresses the
            application starts although no node answers yet.
        work: what to lead, and the coroutine function that runs for as long as a worker leads it. It is cancelled when the lease is lost,
            and begins again after it raised. None: lead only, for ``leader``.
        url: where other workers reach this one, such as ``http://10.0.0.5:8000``, for ``leader(redirect=True)``. It is shown as the holder.
        options: by default a lease of 10 s: another worker goes on at most 10 s after this one was killed.

    As the application's lifespan, it also calls the handlers of ``on_event``, as the default lifespan does.
    Use it inside a lifespan of your own as ``async with lifespan(…)(app): yield``.
    """
    for name, each in work.items():
        arguments.name(name)
        if each is not None:
            check_async(each)
    chosen = options or ElectionOptions(lease_time=10.0)
    if url is not None:
        chosen = replace(chosen, node_id=url)

    @asynccontextmanager
    async def run(app: Any) -> AsyncIterator[None]:
        router = getattr(app, "router", None)
        handlers = router if _own_lifespan(router) is run else None
        coordinator = await aio.connect(nodes, wait=False) if isinstance(nodes, str) else await nodes()
        async with coordinator:
            leadership = Leadership(coordinator)
            if hasattr(app, "state"):
                app.state.tenure = leadership
            await _call_all(getattr(handlers, "on_startup", ()))
            _running[leadership] = app
            tasks = [asyncio.create_task(leadership.lead(name, each, chosen), name=f"tenure {name}") for name, each in work.items()]
            try:
                yield
            finally:
                del _running[leadership]
                for task in tasks:
                    task.cancel()
                if tasks:
                    await asyncio.wait(tasks)
                await _call_all(getattr(handlers, "on_shutdown", ()))

    return run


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


def _leaderships(request: HTTPConnection) -> list[Leadership]:
    """Those of the request's application and of the outermost one; if these have none, all of this process."""
    if not _running:
        raise UsageError("tenure's lifespan does not run", "give it to the outermost application: mounted ones run no lifespan")
    own, outermost = request.scope.get("app"), request.scope.get("router")
    return [each for each, app in _running.items() if app is own or getattr(app, "router", None) is outermost] or list(_running)


def leader(name: str, *, redirect: bool = False) -> Callable[[HTTPConnection], Awaitable[AsyncLease]]:
    """A dependency that lets only the leader of ``name`` answer: ``Depends(leader("prices"))``.

    In Starlette: ``await leader("prices")(request)``.

    Args:
        name: one of the names that ``lifespan`` leads.
        redirect: send the caller to the leader's ``url`` with status 307, instead of 503.

    Returns:
        The lease, when awaited with a request. Its ``token`` protects what you write.

    Raises:
        HTTPException: when awaited, with status 503 or 307: another worker leads, or nobody.
    """

    async def guard(request: HTTPConnection) -> AsyncLease:
        leadership = next((each for each in _leaderships(request) if name in each.latches), None)
        if leadership is None:
            raise UsageError(f"this application does not lead {name!r}", "name it in the lifespan's work")
        if (lease := leadership.latches[name].lease) is not None:
            return lease
        if redirect:
            url = await _leader_url(leadership.coordinator, name)
            if url is not None:
                # As it came: an escaped slash or question mark must stay escaped.
                path = (request.scope.get("raw_path") or b"").decode("latin-1") or request.url.path
                query = f"?{request.scope['query_string'].decode('latin-1')}" if request.scope["query_string"] else ""
                raise HTTPException(307, headers={"Location": f"{url.rstrip('/')}{path}{query}"})
        raise HTTPException(503, f"this process does not lead {name!r}", headers={"Retry-After": "1"})

    return guard


async def _leader_url(coordinator: AsyncCoordinator, name: str) -> str | None:
    try:
        found = (await coordinator.state(name, timeout=READY_TIMEOUT_S)).leader
    except CoordinationError:
        return None
    return found.node_id if found is not None and found.node_id.startswith(("http://", "https://")) else None


async def healthz(request: HTTPConnection) -> Response:
    """An endpoint for liveness probes: 200 with the names that this worker leads. It asks no node, so their outage restarts no worker."""
    return JSONResponse({"leads": [name for each in _leaderships(request) for name, latch in each.latches.items() if latch.is_leader]})


async def readyz(request: HTTPConnection) -> Response:
    """An endpoint that answers 200 while the raft group has a majority, else 503: ``app.add_route("/readyz", readyz)``.

    Do not use it as the readiness of an application that can serve its users without a leader.
    """
    leaderships = _leaderships(request)
    try:
        answers = [await each.coordinator.ready(timeout=READY_TIMEOUT_S) for each in leaderships]
    except CoordinationError as error:
        return JSONResponse({"ready": False, "reason": str(error)}, 503)
    ready = all(answers)
    return JSONResponse({"ready": ready}, 200 if ready else 503)
