"""Clients that watch lease events during faults. They must receive every event in order, or a gap notice (D9).

Watching is not one of the random workloads, because adding it would change the history of existing seeds.
"""

from __future__ import annotations

import asyncio
from typing import Any

from tenure.cluster.client.watches.watch_events import read_page
from tenure.core.values import LeaseEvent, WatchGap
from tenure.runtime.errors import CoordinationError
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.worker import Worker
from tests.simulation.cluster.world import World
from tests.simulation.violation import Violation

DELIVERED_WITHIN_S = 30.0


class Watcher:
    """A watch run by one worker. ``received`` and ``gaps`` count the events and the gap notices that it received."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._observer = worker.world.observer
        self.seen = -1
        self.received = self.gaps = 0
        self._task = asyncio.get_running_loop().create_task(self._watch())

    async def _watch(self) -> None:
        while True:
            try:
                # Each new watch resumes where the previous one stopped, as a replacement process would.
                after = None if self.seen < 0 else self.seen
                async with await self._worker.coordinator.aio.watch(after=after, extended=True) as watch:
                    self.seen = watch.sequence
                    for _ in range(40):
                        self._take(await watch.next())
            except CoordinationError:
                await asyncio.sleep(0.1)
            except Violation as violation:
                self._worker.world.fail(violation)
                return

    def _take(self, event: LeaseEvent | WatchGap | None) -> None:
        assert event is not None
        if isinstance(event, WatchGap):
            self.gaps += 1
            if event.after != self.seen:
                raise Violation(
                    f"{self._worker.name} had seen event {self.seen}, but received a gap after {event.after} (D9)"
                )
        else:
            self.received += 1
            self._check(event)
        self.seen = event.sequence

    def _check(self, event: LeaseEvent) -> None:
        if event.sequence != self.seen + 1:
            raise Violation(f"{self._worker.name} received event {event.sequence} after {self.seen} without a gap (D9)")
        row: list[Any] | None = self._observer.event(event.sequence)
        expected = (
            None if row is None else read_page([0, event.sequence, event.sequence, [row]], event.sequence - 1)[0][0]
        )
        if event != expected:
            raise Violation(f"{self._worker.name} received {event}, expected {expected} (D9)")

    async def close(self, newest: int) -> None:
        """Wait until the watcher has received all events up to ``newest``, then stop it."""
        until = self._worker.world.loop.time() + DELIVERED_WITHIN_S
        while self.seen < newest and not self._task.done():
            if self._worker.world.loop.time() > until:
                raise Violation(
                    f"{self._worker.name} is still at event {self.seen} of {newest} after {DELIVERED_WITHIN_S:g} s (D9)"
                )
            await asyncio.sleep(0.05)
        self._task.cancel()
        await asyncio.wait({self._task})


class Watched(Faults):
    """Injects the usual random faults while two watchers are running."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.watchers: list[Watcher] = []

    async def run(self, until: float) -> None:
        self.watchers = [Watcher(worker) for worker in self.world.workers[:2]]
        await super().run(until)

    async def repair(self) -> None:
        await super().repair()
        newest = self.world.observer.table.next_event - 1
        for watcher in self.watchers:
            await watcher.close(newest)
        self.world.counts["events told"] += sum(watcher.received for watcher in self.watchers)
        self.world.counts["gaps told"] += sum(watcher.gaps for watcher in self.watchers)
