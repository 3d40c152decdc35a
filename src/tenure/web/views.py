"""The handlers of the routes that only read."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any, Final, TypeVar

from tenure._coordinator import AsyncCoordinator
from tenure.core.plain import plain
from tenure.jobs.admin import lookup, search
from tenure.jobs.model.codec import Unreadable
from tenure.jobs.model.errors import RunNotFound
from tenure.jobs.storage import name_slot, run_key
from tenure.jobs.storage.listing import open_runs
from tenure.runtime.errors import CoordinationError
from tenure.runtime.extras import extra
from tenure.runtime.text import program, shell_word
from tenure.web import elections
from tenure.web.access import HOST_SESSION, Access
from tenure.web.jobs import from_record, with_values
from tenure.web.replies import json_response
from tenure.web.responses import details, failure_groups, overview, problem_list, selection
from tenure.web.snapshots import Cache, Snapshots

with extra("web"):
    from starlette.exceptions import HTTPException
    from starlette.requests import Request
    from starlette.responses import Response, StreamingResponse


T = TypeVar("T")
ROWS_MAX: Final = 200


class Views:
    def __init__(self, coordinator: AsyncCoordinator, snapshots: Snapshots, access: Access) -> None:
        self._coordinator = coordinator
        self._snapshots = snapshots
        self._access = access

    async def ready(self, request: Request) -> Response:
        try:
            ready = (await self._snapshots.backend.get()).ready
        except CoordinationError:
            ready = False
        return json_response({"ready": ready}, 200 if ready else 503)

    async def overview(self, request: Request) -> Response:
        backend = await self._snapshots.backend.get()
        promises = self._coordinator.promises
        where = {"store": promises.store, "can": plain(promises), "promises": promises.sentences(), **plain(backend)}
        # Keep the countdown running while the snapshot is cached.
        where["grants_in"] = max(0.0, backend.grants_in - self._snapshots.backend.age_s())
        user = request.state.user
        session = request.scope.get(HOST_SESSION)
        who = {
            "role": "admin" if user.admin else "viewer",
            "user": user.name,
            "can_log_in": self._access.can_log_in(user),
            "csrf": session and session.csrf,
        }
        return json_response({**who, **where, "ready": backend.ready, "at": self._snapshots.storage.now()})

    async def problems(self, request: Request) -> Response:
        """Return the result of the health check, and how many elections and jobs there are, if that is known."""
        problems = await self._snapshots.problems.get()
        known = self._snapshots.elections.last
        now, jobs = self._snapshots.jobs.last or (0.0, None)
        totals = {"elections": None if known is None else len(known), "jobs": None if jobs is None else len(jobs)}
        return json_response({**problem_list(problems, jobs or (), now), "totals": totals})

    async def elections(self, request: Request) -> Response:
        params = request.query_params
        known = await _read(request, self._snapshots.elections)
        page = _integer(request, "page", 1)
        found = elections.listing(known, params.get("search", ""), params.get("show", "all"), page)
        return json_response({"age": self._snapshots.elections.age_s(), **found})

    async def election(self, request: Request) -> Response:
        name = request.query_params.get("name", "")
        known = await _read(request, self._snapshots.elections)
        if (election := next((each for each in known if each.status.name == name), None)) is None:
            return json_response({"error": f"There is no election named “{name}”."}, 404)
        return json_response({"age": self._snapshots.elections.age_s(), **elections.details(election)})

    async def leases(self, request: Request) -> Response:
        """Return the leases whose name or holder contains every word of ``search``.

        With ``show=plain``, those of elections and jobs are left out.
        """
        words = request.query_params.get("search", "").lower().split()
        leases = await _read(request, self._snapshots.leases)
        if request.query_params.get("show") == "plain":
            known = await _read(request, self._snapshots.elections)
            _, jobs = await _read(request, self._snapshots.jobs)
            leases = elections.other_leases(leases, known, (job.name for job in jobs))
        found = [lease for lease in leases if all(word in f"{lease.name} {lease.node_id}".lower() for word in words)]
        rows = [{**plain(lease), "worker_version": lease.worker_version} for lease in found[:ROWS_MAX]]
        counts = {"total": len(leases), "holders": len({lease.node_id for lease in leases}), "found": len(found)}
        return json_response({**counts, "age": self._snapshots.leases.age_s(), "leases": rows})

    async def jobs(self, request: Request) -> Response:
        now, jobs = await _read(request, self._snapshots.jobs)
        found = overview(jobs, now, request.query_params.get("search", ""), request.query_params.get("show", "all"))
        return json_response({"at": now, "age": self._snapshots.jobs.age_s(), **found})

    async def job(self, request: Request) -> Response:
        now, jobs = await _read(request, self._snapshots.jobs)
        name = request.query_params.get("name", "")
        if (job := next((each for each in jobs if each.name == name), None)) is None:
            return json_response({"error": f"No job is registered as “{name}”."}, 404)
        storage = self._snapshots.storage
        run = None
        missing = None
        if (id := request.query_params.get("run")) and not _wants_last_read(request):
            # An unreadable run is already reported among the job's problems.
            with contextlib.suppress(Unreadable):
                try:
                    run = with_values(await lookup.shown_run(storage, name_slot(name), id), storage.now())
                except RunNotFound as error:
                    missing = error.hint
        found = details(job, now, run)
        return json_response({"at": now, "age": self._snapshots.jobs.age_s(), **found, "missing": missing})

    async def runs(self, request: Request) -> Response:
        """Return a page of runs, with the parameters of ``Jobs.find``.

        ``parent_job`` and ``parent`` select the children of one run. With those, or a prefix without ``contains``,
        the matches are counted.
        """
        params = {name: value for name, value in request.query_params.items() if value}
        storage = self._snapshots.storage
        state: Any = params.get("state")
        name = params.get("name")
        after = params.get("after")
        parent = run_key(name_slot(params.get("parent_job", "")), params["parent"]) if "parent" in params else ""
        query = search.RunQuery(params.get("prefix", ""), state, parent, params.get("contains", ""))
        counts = None
        if query.parent or (query.prefix and not query.contains):
            found, counts, *_ = await search.find_and_count(
                storage, name, query, search.PAGE_SIZE, after, read_max=search.COUNT_MAX
            )
        else:
            found = await search.find(storage, name, query, search.PAGE_SIZE, after)
        runs = [{"job": run.job, **plain(from_record(run, storage.now()))} for run in found.runs]
        return json_response({"runs": runs, "next": found.next, "complete": found.complete, "counts": counts})

    async def children(self, request: Request) -> Response:
        """Return the number of runs in each state that one run has submitted."""
        params = request.query_params
        found = await _read(request, self._snapshots.children(params.get("name", ""), params.get("run", "")))
        return json_response({"children": [{**plain(each), "notes": each.notes()} for each in found]})

    async def failures(self, request: Request) -> Response:
        """Return a job's failures, grouped by day in the user's time zone (``utc_offset``, in minutes)."""
        params = request.query_params
        offset_s = 60 * max(-1440, min(1440, _integer(request, "utc_offset", 0)))
        failures = await _read(request, self._snapshots.failures(params.get("name", "")))
        groups = await asyncio.to_thread(failure_groups, failures, params.get("search", ""), offset_s)
        command = f"{program()} jobs failures {shell_word(params.get('name', ''))}"
        return json_response({**groups, "command": command})

    async def selection(self, request: Request) -> Response:
        params = request.query_params
        storage = self._snapshots.storage
        state = params.get("state", "")
        stored = {"retrying": ["waiting"], "ready": ["ready", "scheduled"]}.get(state, [state])
        found = await open_runs(storage, name_slot(params.get("name", "")), only=stored)
        runs = [run for job in found.values() for run in job.runs]
        return json_response(selection(runs, storage.now(), state, params.get("step"), incident="incident" in params))

    async def name(self, request: Request) -> Response:
        cache = self._snapshots.name(request.query_params.get("name", ""))
        return json_response({**await _read(request, cache), "age": cache.age_s()})

    async def events(self, request: Request) -> Response:
        """Stream lease events as server-sent events. ``?after=N`` resumes after event number N."""
        after = request.headers.get("last-event-id") or request.query_params.get("after")
        if after is not None and not (after.isdecimal() and len(after) < 20):
            raise HTTPException(400, "after must be the sequence number of an event")
        watch = await self._coordinator.watch(
            request.query_params.get("prefix", ""), after=None if after is None else int(after)
        )

        async def lines() -> AsyncIterator[str]:
            async with watch:
                async for event in watch:
                    yield f"id: {event.sequence}\ndata: {json.dumps(plain(event))}\n\n"

        return StreamingResponse(lines(), media_type="text/event-stream")


def _wants_last_read(request: Request) -> bool:
    """Return whether the request asks for the data that was last read, as the page does during an outage."""
    return "last_read" in request.query_params


async def _read(request: Request, cache: Cache[T]) -> T:
    return cache.last_read() if _wants_last_read(request) else await cache.get()


def _integer(request: Request, name: str, default: int) -> int:
    try:
        return int(request.query_params.get(name, default))
    except ValueError:
        raise HTTPException(400, f"{name} must be an integer") from None
