"""The routes of the web application, and who may use them."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hmac
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from tenure.core import arguments
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import CoordinationError, Indeterminate, Unavailable, UsageError
from tenure.core.plain import plain
from tenure.core.runtime.extras import extra
from tenure.jobs.codec import Unreadable
from tenure.jobs.records import error_text
from tenure.jobs.status import read_open_runs, read_record
from tenure.jobs.storage import name_slot
from tenure.strategic.scorers import IdleTimeScorer, RecentSuccessScorer, Scorer, SuccessRateScorer, WeightScorer
from tenure.web import commands
from tenure.web.answers import details, failure_groups, gauges, overview, selection
from tenure.web.holders import backend_gauges
from tenure.web.jobs import from_record
from tenure.web.snapshots import Snapshots

with extra("web"):
    from starlette.applications import Starlette
    from starlette.exceptions import HTTPException
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import RedirectResponse, Response, StreamingResponse
    from starlette.routing import Route

log = logging.getLogger(__name__)

Role: TypeAlias = Literal["viewer", "admin"]

# The key of the ASGI scope under which a hosting application passes its ``HostSession``.
HOST_SESSION: Final = "tenure.session"
ROWS_MAX: Final = 200
TIMEOUT_S: Final = 2.0
_SCORERS: Final[dict[str, Scorer]] = {
    "weight": WeightScorer(),
    "success_rate": SuccessRateScorer(),
    "recent_success": RecentSuccessScorer(),
    "idle_time": IdleTimeScorer(),
}
_SCRIPTS: Final = ("page.kit.js", "page.jobs.js", "page.runs.js", "page.leases.js", "page.js")
_PAGE: Final = {"": "text/html", "page.css": "text/css", **dict.fromkeys(_SCRIPTS, "text/javascript")}
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
    # Over HTTPS, the CSRF protection of a hosting application may check the referrer.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True, slots=True)
class DashboardUser:
    """Somebody whom your application's own authentication lets use the dashboard.

    Attributes:
        name: logged with each command that they give.
        admin: they may also give commands. Otherwise they have read-only access.
    """

    name: str
    admin: bool = False


class HostSession(NamedTuple):
    user: DashboardUser | None
    csrf: tuple[str, str] | None


def app(
    coordinator: Coordinator | AsyncCoordinator,
    *,
    viewer_password: str | None = None,
    admin_password: str | None = None,
    insecure: bool = False,
    metrics_names: Iterable[str] = (),
) -> Starlette:
    """An ASGI application. Serve it alone, or mount it: ``app.mount("/tenure", tenure.web.app(coordinator, …))``.

    Routes: the dashboard at ``/``, ``/metrics``, ``/healthz``, ``/readyz``, and JSON below ``/api/``. All but the two health checks
    need a password, by HTTP basic authentication. The user names are ``viewer`` and ``admin``.

    Args:
        coordinator: to revoke and transfer, one that was opened with ``role="admin"``.
        viewer_password: grants read-only access. If it is None, only the admin has access.
        admin_password: also allows job commands, revoking, draining and transferring. If it is None, these are disabled.
        insecure: allow read-only access without a password.
        metrics_names: the names whose holders ``/metrics`` shows.

    Raises:
        UsageError: there is no password and ``insecure`` is not set, or a name is not valid.
    """
    if not (arguments.flag(insecure, "insecure") or viewer_password or admin_password):
        hint = "set viewer_password or admin_password, or insecure=True for read-only access without a password"
        raise UsageError("the web application has no password", hint)
    names = [metrics_names] if isinstance(metrics_names, str) else list(metrics_names)
    for name in names:
        arguments.name(name, "a name in metrics_names")
    web = _Application(coordinator.aio, {"viewer": viewer_password, "admin": admin_password}, insecure, names)
    return Starlette(routes=[*web.routes(), *web.own_routes()], exception_handlers={CoordinationError: _failed})


def hosted_app(coordinator: Coordinator) -> Starlette:
    """The application for ``HostedDashboard``. It has no passwords, and no endless responses."""
    web = _Application(coordinator.aio, {}, False, ())
    hosted = Starlette(routes=web.routes(), exception_handlers={CoordinationError: _failed})
    hosted.router.redirect_slashes = False
    return hosted


class _Application:
    def __init__(
        self, coordinator: AsyncCoordinator, passwords: dict[Role, str | None], insecure: bool, names: Sequence[str]
    ) -> None:
        self._coordinator = coordinator
        self._passwords = passwords
        self._insecure = insecure
        self._snapshots = Snapshots(coordinator, names)

    def own_routes(self) -> list[Route]:
        """The routes that a hosted dashboard does not have."""
        return [
            Route("/healthz", _alive),
            Route("/readyz", self._ready),
            Route("/login", self._for("admin")(_back_to_dashboard)),
            Route("/api/events", self._for("viewer")(self._events)),
        ]

    def routes(self) -> list[Route]:
        viewer, admin = self._for("viewer"), self._for("admin")
        return [
            Route("/metrics", viewer(self._metrics)),
            Route("/api/jobs", viewer(self._jobs)),
            Route("/api/job", viewer(self._job)),
            Route("/api/overview", viewer(self._overview)),
            Route("/api/leases", viewer(self._leases)),
            Route("/api/name", viewer(self._name)),
            Route("/api/failures", viewer(self._failures)),
            Route("/api/selection", admin(self._selection)),
            Route("/api/revoke", admin(self._revoke), methods=["POST"]),
            Route("/api/drain", admin(self._drain), methods=["POST"]),
            Route("/api/job", admin(self._steer), methods=["POST"]),
            Route("/api/transfer", admin(self._transfer), methods=["POST"]),
            *(Route(f"/{name}", viewer(_file(name or "page.html", kind))) for name, kind in _PAGE.items()),
        ]

    # Who may.

    def _user(self, request: Request) -> DashboardUser | None:
        """Who the request has proven to come from."""
        session: HostSession | None = request.scope.get(HOST_SESSION)
        if session is not None:
            return session.user
        scheme, _, proof = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "basic":
            try:
                user, _, password = base64.b64decode(proof, validate=True).decode().partition(":")
            except ValueError:
                user = password = ""
            for role, expected in self._passwords.items():
                if user == role and expected and hmac.compare_digest(password.encode(), expected.encode()):
                    return DashboardUser(role, admin=role == "admin")
        return DashboardUser("viewer") if self._insecure else None

    def _for(
        self, least: Role
    ) -> Callable[[Callable[[Request], Awaitable[Response]]], Callable[[Request], Awaitable[Response]]]:
        def guard(answer: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
            async def guarded(request: Request) -> Response:
                if _from_another_site(request):
                    raise HTTPException(403, "another site may only link to this page")
                user = self._user(request)
                if user is None or (least == "admin" and not user.admin):
                    if HOST_SESSION in request.scope:
                        return _json({"error": "You are not logged in, or do not have permission for this."}, 403)
                    raise HTTPException(
                        401, "a password is needed", headers={"WWW-Authenticate": 'Basic realm="tenure"'}
                    )
                if request.method == "POST" and request.headers.get("x-tenure") != "1":
                    # Another site can make a browser send the password, but not this header.
                    raise HTTPException(403, "the header X-Tenure: 1 is missing")
                request.state.user = user
                response = await answer(request)
                response.headers.update(_HEADERS)
                return response

            return guarded

        return guard

    # What they see.

    async def _ready(self, request: Request) -> Response:
        try:
            status = await self._snapshots.status()
            ready = await self._snapshots.ready.get() if status is None else status.has_quorum
        except CoordinationError:
            ready = False
        return _json({"ready": ready}, 200 if ready else 503)

    async def _overview(self, request: Request) -> Response:
        status = await self._snapshots.status()
        ready = await self._snapshots.ready.get() if status is None else status.has_quorum
        promises = self._coordinator.promises
        where = {"promises": promises.sentences(), "status": plain(status)}
        user, session = request.state.user, request.scope.get(HOST_SESSION)
        who = {
            "role": "admin" if user.admin else "viewer",
            "user": user.name,
            "can_log_in": self._insecure and not user.admin and bool(self._passwords["admin"]),
            "csrf": session and session.csrf,
        }
        return _json({**who, "ready": ready, "store": promises.store, "can": plain(promises), **where})

    async def _leases(self, request: Request) -> Response:
        """Leases whose name or holder contains every word of ``search``."""
        words = request.query_params.get("search", "").lower().split()
        leases = await self._snapshots.leases.get()
        found = [lease for lease in leases if all(word in f"{lease.name} {lease.node_id}".lower() for word in words)]
        rows = [{**plain(lease), "worker_version": lease.worker_version} for lease in found[:ROWS_MAX]]
        counts = {"total": len(leases), "holders": len({lease.node_id for lease in leases}), "found": len(found)}
        return _json({**counts, "age": self._snapshots.leases.age_s(), "leases": rows})

    async def _jobs(self, request: Request) -> Response:
        now, jobs = await self._snapshots.jobs.get()
        found = overview(jobs, now, request.query_params.get("search", ""), request.query_params.get("show", "all"))
        return _json({"at": now, "age": self._snapshots.jobs.age_s(), **found})

    async def _job(self, request: Request) -> Response:
        now, jobs = await self._snapshots.jobs.get()
        name = request.query_params.get("name", "")
        if (job := next((each for each in jobs if each.name == name), None)) is None:
            return _json({"error": f"No job is registered as “{name}”."}, 404)
        storage, run = self._snapshots.storage, None
        if id := request.query_params.get("run"):
            # The job's problems already report a run that cannot be read.
            with contextlib.suppress(Unreadable):
                record = await read_record(storage, name_slot(name), id)
                run = None if record is None else from_record(record, storage.now())
        return _json({"at": now, "age": self._snapshots.jobs.age_s(), **details(job, now, run)})

    async def _failures(self, request: Request) -> Response:
        """``utc_offset`` is in minutes, and decides where the viewer's days begin."""
        asked = request.query_params
        try:
            offset_s = 60 * max(-1440, min(1440, int(asked.get("utc_offset", "0"))))
        except ValueError:
            raise HTTPException(400, "utc_offset must be an integer") from None
        failures = await self._snapshots.failures(asked.get("name", "")).get()
        return _json(await asyncio.to_thread(failure_groups, failures, asked.get("search", ""), offset_s))

    async def _selection(self, request: Request) -> Response:
        asked, storage = request.query_params, self._snapshots.storage
        job = name_slot(asked.get("name", ""))
        runs = (await read_open_runs(storage, job)).get(job, [])
        return _json(selection(runs, storage.now(), asked.get("state", ""), asked.get("step")))

    async def _metrics(self, request: Request) -> Response:
        try:
            with extra("prometheus"):
                from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
        except ImportError as error:
            raise HTTPException(501, str(error)) from None
        gauge_texts = await asyncio.gather(self._job_gauges(), self._backend_gauges())
        body = generate_latest() + "".join(gauge_texts).encode(errors="replace")
        return Response(body, media_type=CONTENT_TYPE_LATEST)

    async def _backend_gauges(self) -> str:
        try:
            ready, holders = await asyncio.gather(self._snapshots.ready.get(), self._snapshots.holders.get())
        except CoordinationError:
            return backend_gauges(False, {})
        return backend_gauges(ready, holders)

    async def _job_gauges(self) -> str:
        return gauges(await self._snapshots.jobs_for_scrape(TIMEOUT_S))

    async def _name(self, request: Request) -> Response:
        """One name: who holds it, who held it, who waits, who are its candidates."""
        name = request.query_params.get("name", "")
        state = await self._coordinator.group_state(name, timeout=TIMEOUT_S)
        history = await self._coordinator.lease_history(name, timeout=TIMEOUT_S)
        candidates = await self._coordinator.candidates(name, timeout=TIMEOUT_S)
        scored = [
            {
                **plain(info),
                "scores": {title: score(info, candidates.cluster_time) for title, score in _SCORERS.items()},
            }
            for info in candidates
        ]
        return _json({"state": plain(state), "history": plain(history), "candidates": plain(scored)})

    async def _events(self, request: Request) -> Response:
        """Events as they happen, as a stream for ``EventSource``. ``?after=N`` begins after the event N."""
        after = request.headers.get("last-event-id") or request.query_params.get("after")
        if after is not None and not (after.isdecimal() and len(after) < 20):
            raise HTTPException(400, "after is the number of an event")
        watch = await self._coordinator.watch(
            request.query_params.get("prefix", ""), after=None if after is None else int(after)
        )

        async def lines() -> AsyncIterator[str]:
            async with watch:
                async for event in watch:
                    yield f"id: {event.sequence}\ndata: {json.dumps(plain(event))}\n\n"

        return StreamingResponse(lines(), media_type="text/event-stream")

    # What an admin does.

    async def _revoke(self, request: Request) -> Response:
        asked = await _body(request, name=str, token=int, force=bool)
        state = await self._coordinator.group_state(asked["name"], timeout=TIMEOUT_S)
        left = max((leader.expires_in for leader in state.leaders if leader.token == asked["token"]), default=0.0)
        return await self._revoke_leases([(asked["name"], asked["token"], left)], force=asked["force"])

    async def _drain(self, request: Request) -> Response:
        """Revoke whatever one holder has, before its machine is stopped."""
        asked = await _body(request, node_id=str)
        leases = [each for each in await self._snapshots.leases.get(fresh=True) if each.node_id == asked["node_id"]]
        return await self._revoke_leases([(each.name, each.token, each.expires_in) for each in leases], force=False)

    async def _revoke_leases(self, leases: list[tuple[str, int, float]], *, force: bool) -> Response:
        """Each is a name, a token and the seconds that are left. The name may have a new holder since the admin looked."""
        ended = [
            left
            for name, token, left in leases
            if await self._coordinator.revoke(name, token=token, force=force, timeout=TIMEOUT_S)
        ]
        self._snapshots.leases.expire()
        return _json({"revoked": len(ended), "free_in": 0 if force else max(ended, default=0)})

    async def _steer(self, request: Request) -> Response:
        asked = await _body(request, command=str, name=str)
        try:
            return _json(await commands.execute(self._coordinator, asked))
        finally:
            self._snapshots.jobs.expire()

    async def _transfer(self, request: Request) -> Response:
        asked = await _body(request, to=str)
        await self._coordinator.transfer_leadership(asked["to"] or None, timeout=TIMEOUT_S * 5)
        status = await self._snapshots.status(fresh=True)
        return _json({"leader": status and status.leader})


def _from_another_site(request: Request) -> bool:
    """An application that mounts the dashboard may let other sites read its answers and send any header, by CORS."""
    site, mode = request.headers.get("sec-fetch-site"), request.headers.get("sec-fetch-mode")
    return site in ("cross-site", "same-site") and mode != "navigate"


async def _body(request: Request, **fields: type) -> dict[str, Any]:
    """Read a command, and log who has given it."""
    try:
        found = await request.json()
    except (ValueError, RecursionError, ClientDisconnect):
        found = None
    if not isinstance(found, dict) or any(type(found.get(name)) is not kind for name, kind in fields.items()):
        raise HTTPException(
            400, "send JSON with " + ", ".join(f"{name} ({kind.__name__})" for name, kind in fields.items())
        )
    # A step's result may be confidential. JSON escapes line breaks, so that a value cannot forge a log line.
    details = json.dumps({name: value for name, value in found.items() if name != "result"}, separators=(",", ":"))
    action = request.scope["path"].rpartition("/")[2]
    log.warning("web.command user=%s action=%s request=%s", json.dumps(request.state.user.name), action, details)
    return found


def _json(value: object, status: int = 200) -> Response:
    """In ASCII: an error or the id of a run may hold text that UTF-8 cannot."""
    return Response(json.dumps(value, separators=(",", ":")), status, dict(_HEADERS), "application/json")


async def _alive(request: Request) -> Response:
    return _json({"alive": True})


async def _back_to_dashboard(request: Request) -> Response:
    """A browser asks for a password only after status 401, which no other route sends it if viewers need none."""
    return RedirectResponse("./", 303)


def _file(name: str, kind: str) -> Callable[[Request], Awaitable[Response]]:
    async def answer(request: Request) -> Response:
        if name == "page.html" and not request.url.path.endswith("/"):
            # Mounted below a path: the dashboard's links are relative to that path.
            return RedirectResponse(request.url.path + "/")
        return Response((files(__package__) / name).read_bytes(), media_type=kind)

    return answer


async def _failed(request: Request, error: Exception) -> Response:
    assert isinstance(error, CoordinationError)
    status = 503 if isinstance(error, Unavailable) else 504 if isinstance(error, Indeterminate) else 400
    return _json({"error": error_text(error.detail), "hint": error.hint, "applied": error.applied}, status)
