"""Starts and closes the processes of a supervisor in simulated time."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import tenure
from tests.electors.leadership.support_simulated import Service

_pids = itertools.count(1)


def start(service: Service, work: Any, keys: int = 3, host: str = "web", **options: Any) -> Callable[[], None]:
    """Start a process, and return a function that shuts it down in good order."""
    process, coordinator = service.connect(f"{host}:{next(_pids)}")
    supervisor = tenure.aio.Supervisor(coordinator, lambda: range(keys), work, **options)
    process.spawn(supervisor.run())

    async def close() -> None:
        await supervisor.close()
        await coordinator.close()

    return lambda: service.complete(process.spawn(close()))
