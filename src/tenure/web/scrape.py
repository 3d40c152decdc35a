"""The handler of ``/metrics``, which answers in time even if the backend does not."""

from __future__ import annotations

import asyncio
from typing import Final

from tenure.health.metrics import leader_gauges, problem_gauges
from tenure.runtime.errors import CoordinationError
from tenure.runtime.extras import extra
from tenure.web.holders import backend_gauges
from tenure.web.responses import gauges
from tenure.web.snapshots import Snapshots

with extra("web"):
    from starlette.exceptions import HTTPException
    from starlette.requests import Request
    from starlette.responses import Response

# How long a scrape waits for the backend.
TIMEOUT_S: Final = 2.0


class Scrape:
    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots = snapshots

    async def metrics(self, request: Request) -> Response:
        try:
            with extra("prometheus"):
                from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
        except ImportError as error:
            raise HTTPException(501, str(error)) from None
        gauge_texts = await asyncio.gather(
            self._problem_gauges(), self._leader_gauges(), self._job_gauges(), self._backend_gauges()
        )
        body = generate_latest() + "".join(gauge_texts).encode(errors="replace")
        return Response(body, media_type=CONTENT_TYPE_LATEST)

    async def _backend_gauges(self) -> str:
        try:
            ready, holders = await asyncio.gather(self._snapshots.ready.get(), self._snapshots.holders.get())
        except CoordinationError:
            return backend_gauges(False, {})
        return backend_gauges(ready, holders)

    async def _problem_gauges(self) -> str:
        return problem_gauges(await self._snapshots.problems.for_scrape(TIMEOUT_S))

    async def _leader_gauges(self) -> str:
        try:
            found = await self._snapshots.elections.for_scrape(TIMEOUT_S)
        except CoordinationError:
            found = None
        return leader_gauges(each.status for each in found or ())

    async def _job_gauges(self) -> str:
        return gauges(await self._snapshots.jobs_for_scrape(TIMEOUT_S))
