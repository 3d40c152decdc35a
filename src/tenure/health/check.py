"""Runs the health check: first the backend, and then each area that depends on it.

An area is a coroutine function that reads its facts and passes them to pure rules. With a blocking coordinator it must
not suspend, so it waits only through ``Requests``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.facts import BackendFacts
from tenure.core.problems import Problem
from tenure.health.backend import backend_problems, unreachable, unwritable
from tenure.runtime.errors import CoordinationError, UsageError

OUTAGES: Final = ("unreachable", "no_quorum")
"""The kinds of problem during which elections and jobs cannot be checked."""

AreaCheck = Callable[[AnyCoordinator], Awaitable[list[Problem]]]


async def read_facts(coordinator: AnyCoordinator) -> BackendFacts:
    """Raises CoordinationError if the backend is unreachable."""
    requests = coordinator._requests("problems")
    return await requests.backend.facts(requests.timeout_s, requests.wait)


async def find_problems(coordinator: AnyCoordinator, *areas: AreaCheck) -> list[Problem]:
    """Return the problems of the backend and of ``areas``. During an outage, the areas are not checked."""
    try:
        return await _check(coordinator, areas)
    except UsageError:
        raise
    except CoordinationError as error:
        return [unreachable(coordinator.promises, error, coordinator._backend.loop.wall())]


async def _check(coordinator: AnyCoordinator, areas: Sequence[AreaCheck]) -> list[Problem]:
    facts = await read_facts(coordinator)
    found = backend_problems(coordinator.promises, facts)
    requests = coordinator._requests("problems")
    error = await requests.backend.write_error(requests.timeout_s, requests.wait)
    try:
        for area in () if _has_outage(found) else areas:
            found += await area(coordinator)
    except CoordinationError:
        # A Raft leader takes a moment to notice that it has lost its quorum, so its first answer may be out of date.
        if facts.group is not None:
            found = backend_problems(coordinator.promises, await read_facts(coordinator))
        if not (error or _has_outage(found)):
            raise
    return [unwritable(coordinator.promises, error, facts.now), *found] if error else found


def _has_outage(found: Sequence[Problem]) -> bool:
    return any(each.kind in OUTAGES for each in found)
