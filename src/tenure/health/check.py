"""Runs the health check: first the backend, and then each area that depends on it.

An area is a coroutine function that reads its facts and passes them to pure rules. With a blocking coordinator it must
not suspend, so it passes the result of each call through ``settled``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timezone

from tenure.core.coordinator import AsyncBaseCoordinator, BaseCoordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.problems import Problem, problem
from tenure.core.runtime.steps import settled

AnyCoordinator = BaseCoordinator | AsyncBaseCoordinator
AreaCheck = Callable[[AnyCoordinator], Awaitable[list[Problem]]]


async def find_problems(coordinator: AnyCoordinator, *areas: AreaCheck) -> list[Problem]:
    """Return the problems of the backend and of ``areas``. During an outage, return only the outage."""
    found: list[Problem] = []
    try:
        await settled(coordinator.ready())
        for area in areas:
            found += await area(coordinator)
    except UsageError:
        raise
    except CoordinationError as error:
        return [problem("backend", coordinator.promises.store, "unreachable", datetime.now(timezone.utc), str(error))]
    return found
