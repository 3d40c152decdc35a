"""Runs the dashboard's server inside a simulation, and records its responses for a browser to render afterwards."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import quote, urlencode

from tenure.web.access import HOST_SESSION, DashboardUser, HostSession
from tenure.web.application import hosted_app

# The fields whose text decides what a page shows. Of any other field, only its type and whether it is empty count.
CHOICES = {"state", "status", "kind", "command", "reason", "end", "problem"}


class Page(NamedTuple):
    """The fragment of a page's URL, and the status and body of the response from each endpoint that it calls."""

    fragment: str
    responses: dict[str, tuple[int, Any]]


def objects_in(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list | tuple):
        for each in value:
            yield from objects_in(each)


def _shape(value: Any, field: str = "") -> Hashable:
    if isinstance(value, dict):
        return frozenset((name, _shape(each, name)) for name, each in value.items())
    if isinstance(value, str) and field in CHOICES:
        return value
    return type(value).__name__, bool(value)


async def _without_thread(function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


class Recorder:
    """Collects the pages that contain an object, such as a job or a run, in a shape that is new for that tab."""

    def __init__(self) -> None:
        self.pages: list[Page] = []
        self._seen: set[Hashable] = set()
        self._common: dict[str, tuple[int, Any]] = {}
        self._is_outage = False

    def watch(self, world: Any, every: int) -> None:
        """Run a world that uses a store, and visit all pages after ``every`` events, so most often while it is busy."""
        step = world.timeline.step

        def steps() -> Iterator[None]:
            process, coordinator = world.connect("dashboard")
            self._app = hosted_app(coordinator.blocking)
            while True:
                for _ in range(every):
                    yield step()
                visit = process.spawn(self._visit_all())
                while not visit.done():
                    yield step()
                visit.result()

        with (
            mock.patch.object(world.timeline, "step", steps().__next__),
            mock.patch.object(asyncio, "to_thread", _without_thread),
        ):
            world.run()

    async def _visit_all(self) -> None:
        self._common = {endpoint: await self._get(endpoint, {}) for endpoint in ("overview", "problems")}
        self._is_outage = bool(self._common["overview"][1]["outage"])
        await self._visit([""], jobs={}, elections={}, leases={"show": "plain"}, problems={})
        await self._visit(["leases"], leases={})
        await self._visit(["store"], overview={})
        for job in (await self._visit(["jobs"], jobs={})).get("jobs", ()):
            await self._visit_job(job["name"])
        for election in (await self._visit(["elections"], elections={})).get("elections", ()):
            query = {"name": election["name"]}
            await self._visit(["elections", election["name"]], election=query, name=query)

    async def _visit_job(self, name: str) -> None:
        job = await self._visit(["jobs", name], job={"name": name})
        runs = [*job.get("open", ()), *job.get("history", ())]
        new = [run for run in runs if self._has_news("run", run)]
        if new:
            await self._visit(["failures", name], failures={"name": name})
            found = await self._visit(["runs", name], runs={"name": name})
            new += [run for run in found.get("runs", ()) if self._has_news("run", run)]
        for run in new:
            await self._visit(["jobs", name, run["id"]], job={"name": name, "run": run["id"]})

    async def _visit(self, route: list[str], **queries: dict[str, str]) -> Any:
        """Make the requests of one page, and return the body of the first response."""
        responses = {endpoint: await self._get(endpoint, query) for endpoint, query in queries.items()}
        if self._has_news((route[0], len(route), self._is_outage), responses):
            fragment = "#/" + "/".join(quote(part, safe="") for part in route)
            self.pages.append(Page(fragment, self._common | responses))
        return next(iter(responses.values()))[1]

    def _has_news(self, place: Hashable, value: Any) -> bool:
        new = {(place, _shape(each)) for each in objects_in(value)} - self._seen
        self._seen |= new
        return bool(new)

    async def _get(self, endpoint: str, query: dict[str, str]) -> tuple[int, Any]:
        if self._is_outage:
            query = {**query, "last_read": ""}
        scope = {
            "type": "http",
            "method": "GET",
            "path": f"/api/{endpoint}",
            "query_string": urlencode(query).encode(),
            "headers": [],
            HOST_SESSION: HostSession(DashboardUser("ada", admin=True), None),
        }
        sent = []

        async def receive() -> Any:
            return {"type": "http.request"}

        async def send(message: Any) -> None:
            sent.append(message)

        await self._app(scope, receive, send)
        start, end = sent
        return start["status"], json.loads(end["body"])
