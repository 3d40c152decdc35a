"""A latch in any form, with a log of its callbacks."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import tenure
from tenure import LeaderLatch
from tenure.electors.leadership.latch import AsyncLeaderLatch
from tests.contract.support_forms import TIMEOUT_S
from tests.support import eventually


class CallbackLog:
    """Records a latch's callbacks in order, along with the current lease during each ``on_elected``."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.leases: list[Any] = []
        self.current: list[Any] = []
        self.hold = threading.Event()
        self.hold.set()

    def elected(self, lease: Any) -> None:
        self.leases.append(lease)
        self.current.append(tenure.current_lease())
        self.calls.append("elected")

    def lost(self, lease: Any) -> None:
        assert lease.token == self.leases[-1].token
        assert self.hold.wait(TIMEOUT_S)
        self.calls.append("lost")


class Latch:
    """A blocking adapter for ``LeaderLatch`` and ``AsyncLeaderLatch``."""

    def __init__(
        self, form: str, loop: asyncio.AbstractEventLoop, coordinator: Any, name: str, log: CallbackLog, **options: Any
    ) -> None:
        self.loop = None if form == "blocking" else loop
        kind: Any = LeaderLatch if form == "blocking" else AsyncLeaderLatch
        self.latch = kind(coordinator, name, on_elected=log.elected, on_lost=log.lost, **options)
        self._log = log

    def leads(self) -> bool:
        """Wait until the latch is the leader and has called ``on_elected``."""
        elected: bool = self.do("wait", TIMEOUT_S)
        if elected:
            eventually(lambda: self._log.calls[-1:] == ["elected"], TIMEOUT_S, "on_elected is called")
        return elected

    def do(self, operation: str, *args: Any) -> Any:
        method = getattr(self.latch, operation)
        if self.loop is None:
            return method(*args)

        async def on_loop() -> Any:
            return method() if operation == "start" else await method(*args)

        return asyncio.run_coroutine_threadsafe(on_loop(), self.loop).result(TIMEOUT_S)
