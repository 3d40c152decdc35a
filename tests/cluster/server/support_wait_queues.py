"""Runs the wait queues without a node, in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from tenure.cluster.server.waiting.wait_queues import QueuedAcquire, WaitQueues
from tests.simulation.virtual.loop import VirtualLoop


class VirtualEnv:
    """A fake ``Env`` for the wait queues that runs in virtual time."""

    def __init__(self) -> None:
        self.loop = VirtualLoop()
        self.clock = self.loop.time
        self.call_later = self.loop.call_later

    def call_soon(self, fn: Callable[..., Any], *args: Any) -> Any:
        return self.loop.call_later(0.0, fn, *args)

    def run_until(self, when: float) -> None:
        while self.loop.fire_next(when):
            pass
        self.loop.move_to(when)

    def turn(self) -> None:
        """Run the callbacks that are due, but not the callbacks that those schedule."""
        for timer in self.loop.pending(self.clock()):
            if not timer.cancelled():
                self.loop.fire_next(self.clock())

    def pending(self) -> int:
        return len(self.loop.pending())


class Host:
    def __init__(self, env: VirtualEnv) -> None:
        self.env = env
        self.free_at: dict[bytes, float] = {}
        self.silent: set[int] = set()
        self.proposed: list[QueuedAcquire] = []
        self.notifications: list[tuple[str, QueuedAcquire]] = []

    def alive(self, waiter: QueuedAcquire) -> bool:
        return waiter.number not in self.silent

    def free_in_s(self, waiter: QueuedAcquire, name: bytes) -> float:
        return self.free_at.get(name, 0.0) - self.env.clock()

    def propose(self, waiter: QueuedAcquire) -> None:
        self.proposed.append(waiter)

    def unresponsive(self, waiter: QueuedAcquire) -> None:
        self.notifications.append(("unresponsive", waiter))

    def timed_out(self, waiter: QueuedAcquire) -> None:
        self.notifications.append(("timed out", waiter))


class Bench:
    def __init__(self) -> None:
        self.env = VirtualEnv()
        self.host = Host(self.env)
        self.waited: set[bytes] = set()
        # The stand-ins implement only what the queues use.
        self.queues = WaitQueues(self.env, self.host, self.waited)  # type: ignore[arg-type]
        self._ids = count(1)

    def arrive(self, *names: bytes, conn: int = 1, wait_s: float = 60.0) -> QueuedAcquire:
        number = next(self._ids)
        waiter = QueuedAcquire(conn, number, number.to_bytes(16, "big"), names, 1, b"", self.env.clock() + wait_s)
        self.queues.arrive(waiter)
        return waiter

    def grant(self, waiter: QueuedAcquire, until: float) -> None:
        for name in waiter.names:
            self.host.free_at[name] = until
        self.queues.remove(waiter)
        self.env.run_until(self.env.clock())
