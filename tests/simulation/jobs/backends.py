"""Two simulated backends behind an unreliable network: an in-memory store, and a ``LocalNode`` for the Raft client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from tenure.cluster.local import LocalConnector, LocalNode
from tenure.cluster.net import memory_pair
from tenure.cluster.platform.ports import Connection, Hello, Welcome
from tenure.core.backend import TIMEOUT_S, Backend
from tenure.core.index import INDEXED_PREFIX, Want
from tenure.core.promises import Promises
from tenure.runtime.errors import Indeterminate
from tenure.stores import FIRST_EPOCH, Document, Listed, Read, Reserved, Seen, Swap, lookup
from tenure.stores.backend import StoreBackend
from tenure.stores.index import MemoryIndex, MemoryWaitingLists, ScannedIndex
from tenure.stores.rules.requests import CountQueues, DescribeEpoch, ListIndex, Scan, Take
from tenure.stores.runner import StoreLoop
from tenure.stores.sender import PendingRequest
from tenure.stores.store import RECORDS, WAITING_LIST, EpochInfo
from tests.simulation.jobs.processes import Process, Timeline
from tests.simulation.virtual.client import simulated_client

GRACE_S = 8.0
LATE_MAX_S = 7.0


class Network:
    """A network that drops and delays messages at random.

    Attributes:
        loss: the probability that a message is dropped, and also the probability that it is delayed.
        on_write: called whenever a process sends a write, so that a fault can be injected at that moment.
    """

    def __init__(self, timeline: Timeline) -> None:
        self.timeline, self.random = timeline, timeline.random
        self.loss = 0.0
        self.on_write: Callable[[Process], object] = lambda process: None

    def loses(self, process: Process) -> bool:
        return process.name != "observer" and self.random.random() < self.loss

    def delay_s(self, process: Process) -> float:
        return self.random.uniform(0.3, LATE_MAX_S) if self.loses(process) else self.random.uniform(0.001, 0.01)


class _Row(NamedTuple):
    document: Document
    written: float


class _Change(NamedTuple):
    at: float
    key: str
    before: _Row | None
    durable: bool


class _Loop(StoreLoop):
    process: Process
    server: SimulatedStore
    scanned: ScannedIndex

    def dispatch(self, jobs: list[PendingRequest]) -> None:
        def finish(answers: list[Any]) -> None:
            if not timeout.cancelled:
                timeout.cancel()
                self.finished(jobs, answers)

        left_s = max(job.until for job in jobs) - self.clock()
        timeout = self.process.call_later(
            left_s, finish, [Indeterminate("timed out waiting for a response")] * len(jobs)
        )
        self.server.send(self.process, [job.request for job in jobs], finish)

    def listen(self) -> None:
        self.listening = self.server.notifies

    def _trim(self) -> None:
        """There are no connections to close."""


class SimulatedStore:
    """A simulated store similar to PostgreSQL. The seed decides if it has notifications, batching and ordered scans.

    The seed also decides if it has an index with waiting lists. Otherwise each client has its own reservations, as with
    the defaults of ``Store``, and a write wakes all clients.

    Attributes:
        machine: the simulated process that provides the store's clock.
        rollbacks: the times between which writes were really lost.
    """

    def __init__(self, network: Network) -> None:
        self.rollbacks: list[tuple[float, float]] = []
        self._network, self._timeline, draw = network, network.timeline, network.random
        self.machine = Process(network.timeline, "store")
        self.notifies, self._batches, self._in_order = (draw.random() < 0.75 for _ in range(3))
        self._page = draw.choice((4, 500, 500))
        self._indexes = draw.random() < 0.75
        self._index, self._waiting = MemoryIndex(), MemoryWaitingLists()
        self._rows: dict[str, _Row] = {}
        self._log: list[_Change] = []
        self._info = EpochInfo(FIRST_EPOCH, None, None, "database", "first timeline")
        self._down_until = 0.0
        self._loops: list[_Loop] = []

    def connect(self, process: Process) -> Backend:
        loop = _Loop(process, replace(lookup.find("memory:"), grace_s=GRACE_S))
        loop.process, loop.server, loop.sender._batches = process, self, self._batches
        loop.store.scans_in_order, loop.store.durability = self._in_order, "flushed"
        loop.store.keeps_waiting_lists, loop.scanned = self._indexes, ScannedIndex()
        loop.update_promises(Promises("simulation", loss="noticed", wakes="push" if self.notifies else "poll"))
        self._loops.append(loop)
        backend = StoreBackend(loop.target, TIMEOUT_S, loop=loop)
        backend.node_id = process.name.encode()
        return backend

    # Faults.

    def crash(self, down_s: float) -> None:
        """Crash and recover, keeping all writes up to and including the last durable one."""
        while self._log and not self._log[-1].durable:
            self._undo()
        self._restart(down_s, self._info.timeline)

    def lose_writes(self, last_s: float, down_s: float) -> list[str]:
        """Roll back the last ``last_s`` seconds of writes, and return the keys of the records that no longer exist."""
        before = list(self._rows)
        while self._log and self._log[-1].at > self._timeline.now - last_s:
            before.append(self._log[-1].key)
            self.rollbacks.append((self._log[-1].at, self._timeline.now))
            self._undo()
        self._restart(down_s, f"timeline {self._timeline.now}")
        return [key.removeprefix("r/") for key in before if key not in self._rows]

    def _undo(self) -> None:
        change = self._log.pop()
        self._rows.pop(change.key, None)
        if change.before is not None:
            self._rows[change.key] = change.before

    def _restart(self, down_s: float, timeline: str) -> None:
        self._down_until = max(self._down_until, self._timeline.now + down_s)
        began = self.machine.wall() + self._down_until - self._timeline.now
        self._index, self._waiting = MemoryIndex(), MemoryWaitingLists()
        for key, row in self._rows.items():
            self._index.place(key, row.document.position)
        last_write = max((row.written for row in self._rows.values()), default=None)
        self._info = EpochInfo(f"epoch {self._timeline.now}", began, last_write, "database", timeline)
        for loop in self._loops if self.notifies else ():
            loop.process.call_later(self._down_until - self._timeline.now + 0.5, loop.on_notification, "", "")

    # Requests.

    def send(self, process: Process, requests: list[Any], answer: Callable[[list[Any]], object]) -> None:
        network, timeline, epoch = self._network, self._timeline, self._info.epoch

        def arrive() -> None:
            if timeline.now < self._down_until or epoch != self._info.epoch:
                process.call_later(0.05, answer, [Indeterminate("the connection was lost")] * len(requests))
                return
            # The requests in a batch may be executed in any order.
            order = network.random.sample(range(len(requests)), len(requests))
            results = {place: self._execute(process, requests[place]) for place in order}
            if not network.loses(process):
                process.call_later(network.delay_s(process), answer, [results[place] for place in sorted(results)])

        if timeline.now >= process.cut_off_until and not network.loses(process):
            timeline.at(network.delay_s(process), arrive)
        if any(isinstance(each, Swap) for each in requests):
            network.on_write(process)

    def _execute(self, process: Process, request: Any) -> Any:
        if isinstance(request, Read):
            return self._seen(request.key)
        if isinstance(request, Swap):
            return self._swap(process, *request)
        if isinstance(request, Scan):
            return self._scan(request.prefix, request.cursor)
        if isinstance(request, (Take, ListIndex, CountQueues)):
            return self._use_index(next(loop for loop in reversed(self._loops) if loop.process is process), request)
        return self._info if isinstance(request, DescribeEpoch) else None

    def _use_index(self, loop: _Loop, request: Take | ListIndex | CountQueues) -> Any:
        index = self._index if self._indexes else loop.scanned
        if not self._indexes:
            prefix = RECORDS + INDEXED_PREFIX
            loop.scanned.update({key: row.document.value for key, row in self._rows.items() if key.startswith(prefix)})
        if isinstance(request, Take):
            return [self._take(loop, index, want) for want in request.wants]
        if isinstance(request, ListIndex):
            entries = index.listed(request.prefix, request.after, request.limit)
            return [Listed(each.queue, each.time, each.key, self._seen(each.key)) for each in entries]
        return index.sizes(request.prefix)

    def _take(self, loop: _Loop, index: MemoryIndex, want: Want) -> Reserved:
        now = self._timeline.now
        keys, next_in_s = index.take(want, now)
        if self._indexes:
            self._notify(self._waiting.after_take(loop, want, len(keys), next_in_s, now), WAITING_LIST, want.name)
        return Reserved({key: self._seen(key) for key in keys}, next_in_s)

    def _notify(self, loop: object | None, key: str, payload: str) -> None:
        if isinstance(loop, _Loop) and loop.listening:
            network, listener = self._network, loop.process
            if not listener.dead and self._timeline.now >= listener.cut_off_until and not network.loses(listener):
                listener.call_later(network.delay_s(listener), loop.on_notification, key, payload)

    def _seen(self, key: str) -> Seen:
        row, now, epoch = self._rows.get(key), self.machine.wall(), self._info.epoch
        return Seen(None, None, now, epoch) if row is None else Seen(row.document.value, row.document.id, now, epoch)

    def _scan(self, prefix: str, cursor: Any) -> tuple[dict[str, Seen], object]:
        def place(key: str) -> str:
            return key if self._in_order else key[::-1]

        keys = sorted((key for key in self._rows if key.startswith(prefix) and place(key) > (cursor or "")), key=place)
        page = keys[: self._page]
        return {key: self._seen(key) for key in page}, place(page[-1]) if len(keys) > len(page) else None

    def _swap(self, process: Process, key: str, version: object, new: Document | None) -> tuple[bool, Seen]:
        now = self._timeline.now
        if (before := self._seen(key)).version != version:
            return False, before
        self._log.append(_Change(now, key, self._rows.pop(key, None), new is not None and new.durable))
        if key.startswith("r/"):
            self._timeline.note(f"{process.name} {'writes' if new else 'deletes'} {key[2:]}")
        self._index.place(key, position := new.position if new else None)
        if new is not None:
            self._rows[key] = _Row(new, self.machine.wall())
            for loop in self._loops if new.wake else ():
                self._notify(loop, key, new.wake)
            if position is not None and position.wakes:
                self._notify(self._waiting.pop(position.wakes, position.level, now), WAITING_LIST, position.wakes)
        return True, self._seen(key)


class SimulatedNode:
    """Runs the node behind ``tenure.local()`` in its own simulated process. Like TCP, its connections preserve order.

    Attributes:
        machine: the node's process.
    """

    def __init__(self, network: Network) -> None:
        self.network = network
        self.machine = Process(network.timeline, "node")
        env: Any = self.machine
        self.node = LocalNode(env)
        self.links: list[_Link] = []

    def connect(self, process: Process) -> Backend:
        env: Any = process
        # With store="local" the client would assume that the node shares its clock.
        return simulated_client(_Connector(self), node_id=process.name, env=env, role="admin")

    def crash(self, down_s: float) -> None:
        """Reset all connections and make the node unresponsive for ``down_s`` seconds, without losing any data."""
        for link in self.links:
            link.reset()
        self.machine.freeze(down_s)


class _Connector(LocalConnector):
    def __init__(self, server: SimulatedNode) -> None:
        super().__init__(server.node)
        self._server = server

    async def open(self, env: Any, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        server = self._server
        await asyncio.sleep(0.005)
        if env.timeline.now < max(env.cut_off_until, server.machine.frozen_until):
            raise OSError("the node cannot be reached")
        far, welcome = await self.node.open_client(hello)
        ours, near = memory_pair(env, hello)
        server.links.append(_Link(server.network, env, near, far))
        return ours, welcome


class _Link:
    """Forwards data between a client's connection and the node's. A dropped message resets the connection."""

    def __init__(self, network: Network, client: Process, near: Connection, far: Connection) -> None:
        self._network, self._client, self._ends = network, client, (near, far)
        self._free_at = {near: 0.0, far: 0.0}
        self._broken = False
        near.on_data, far.on_data = self._from_client, lambda data: self._dispatch(near, data)
        near.on_closed = far.on_closed = lambda reason: self.reset()
        if network.random.random() < 0.7:
            # In the remaining cases, the whole machine dies and the node never sees the connection close.
            client.on_death.append(self.reset)

    def _from_client(self, data: bytes) -> None:
        self._dispatch(self._ends[1], data)
        self._network.on_write(self._client)

    def _dispatch(self, end: Connection, data: bytes) -> None:
        if self._network.loses(self._client):
            self.reset()
        elif not self._broken:
            self._later(end, lambda: end.write(data))

    def reset(self) -> None:
        if not self._broken:
            self._broken = True
            for end in self._ends:
                self._later(end, end.close)

    def _later(self, end: Connection, work: Callable[[], object]) -> None:
        timeline = self._network.timeline
        arrives = max(timeline.now, self._client.cut_off_until) + self._network.delay_s(self._client)
        self._free_at[end] = max(arrives, self._free_at[end] + 1e-6)
        timeline.at(self._free_at[end] - timeline.now, work)
