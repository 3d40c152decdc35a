"""The handlers of the routes with which an admin changes something."""

from __future__ import annotations

import json
from typing import Any, Final

from tenure._coordinator import AsyncCoordinator
from tenure.electors.reports.editing import forget_election
from tenure.electors.reports.step_downs import request_step_down
from tenure.runtime import logs
from tenure.runtime.extras import extra
from tenure.web import commands, incident
from tenure.web.replies import json_response
from tenure.web.snapshots import Snapshots

with extra("web"):
    from starlette.exceptions import HTTPException
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import Response

logger = logs.Logger(__name__)

BODY_MAX_BYTES: Final = 1 << 20
TIMEOUT_S: Final = 2.0


class Actions:
    def __init__(self, coordinator: AsyncCoordinator, snapshots: Snapshots) -> None:
        self._coordinator = coordinator
        self._snapshots = snapshots

    async def step_down(self, request: Request) -> Response:
        """Ask the leader with this fencing token to step down, so that a newer one is not affected."""
        params = await _body(request, name=str, token=int, backoff=int)
        name = params["name"]
        state = await self._coordinator.group_state(name, timeout=TIMEOUT_S)
        if (leader := next((each for each in state.leaders if each.token == params["token"]), None)) is None:
            return json_response({"error": f"Nothing was changed, because that process no longer leads “{name}”."}, 409)
        await request_step_down(self._coordinator, name, leader.slot, params["backoff"], node_id=leader.node_id)
        return json_response({"asked": leader.node_id})

    async def forget(self, request: Request) -> Response:
        params = await _body(request, name=str)
        try:
            await forget_election(self._coordinator, params["name"])
        finally:
            self._snapshots.elections.expire()
            self._snapshots.problems.expire()
        return json_response({"forgotten": params["name"]})

    async def revoke(self, request: Request) -> Response:
        params = await _body(request, name=str, token=int, force=bool)
        state = await self._coordinator.group_state(params["name"], timeout=TIMEOUT_S)
        left = max((leader.expires_in for leader in state.leaders if leader.token == params["token"]), default=0.0)
        return await self._revoke_leases([(params["name"], params["token"], left)], force=params["force"])

    async def drain(self, request: Request) -> Response:
        """Revoke all leases of one holder, for example before its machine is shut down."""
        params = await _body(request, node_id=str)
        leases = [each for each in await self._snapshots.leases.get(fresh=True) if each.node_id == params["node_id"]]
        return await self._revoke_leases([(each.name, each.token, each.expires_in) for each in leases], force=False)

    async def _revoke_leases(self, leases: list[tuple[str, int, float]], *, force: bool) -> Response:
        """Revoke leases, given as (name, fencing token, remaining seconds).

        Passing the token ensures that a newer holder, which the admin has not seen, is not affected.
        """
        ended = [
            left
            for name, token, left in leases
            if await self._coordinator.revoke(name, token=token, force=force, timeout=TIMEOUT_S)
        ]
        self._snapshots.leases.expire()
        self._snapshots.name.cache_clear()
        return json_response({"revoked": len(ended), "free_in": 0 if force else max(ended, default=0)})

    async def job_command(self, request: Request) -> Response:
        params = await _body(request, command=str, name=str)
        try:
            return json_response(await commands.execute(self._coordinator, params))
        finally:
            self._snapshots.jobs.expire()
            self._snapshots.problems.expire()

    async def incident(self, request: Request) -> Response:
        if request.method != "POST":
            return json_response(await incident.describe(self._coordinator))
        params = await _body(request, id=str, answer=str, restored_to=str)
        try:
            return json_response(await incident.answer(self._coordinator, params))
        finally:
            self._snapshots.jobs.expire()
            self._snapshots.problems.expire()

    async def transfer(self, request: Request) -> Response:
        params = await _body(request, to=str)
        await self._coordinator.transfer_leadership(params["to"] or None, timeout=TIMEOUT_S * 5)
        status = (await self._snapshots.backend.get(fresh=True)).status
        return json_response({"leader": status and status.leader})


async def _bounded_body(request: Request) -> bytearray:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > BODY_MAX_BYTES:
            raise HTTPException(413, f"the body must not be larger than {BODY_MAX_BYTES} bytes")
    return body


async def _body(request: Request, **fields: type) -> dict[str, Any]:
    """Parse and validate the JSON body of a command, and log the command with the user's name."""
    try:
        found = json.loads(await _bounded_body(request))
    except (ValueError, RecursionError, ClientDisconnect):
        found = None
    if not isinstance(found, dict) or any(type(found.get(name)) is not kind for name, kind in fields.items()):
        raise HTTPException(
            400,
            "the body must be a JSON object with "
            + ", ".join(f"{name} ({kind.__name__})" for name, kind in fields.items()),
        )
    # Omit a step's result, which may be confidential.
    details = json.dumps({name: value for name, value in found.items() if name != "result"}, separators=(",", ":"))
    action = request.scope["path"].rpartition("/")[2]
    logger.warning("web.command user=%s action=%s request=%s", json.dumps(request.state.user.name), action, details)
    return found
