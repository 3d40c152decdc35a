"""TCP proxies in front of the nodes, which let a test inject faults on individual links.

A link is one direction from a node (or ``CLIENT`` or ``ANY``) to another node. As with real TCP, a blocked link loses
nothing: data and the end of the stream stay in flight and arrive when the link is healed. ``cut`` resets connections
immediately. ``drop`` silently discards their data from then on, like a firewall that has lost its connection state.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from tenure.cluster.protocol.codec import unpack

CLIENT = "client"
ANY = "any"
HELLO_MAX_BYTES = 4096
CHUNK_BYTES = 16 << 10
# The most chunks in flight per direction. Beyond that, the sender's socket buffer fills up.
CHUNKS_MAX = 32
ANSWERS_WITHIN_S = 60.0

T = TypeVar("T")


@dataclass
class Rule:
    """The faults on one link. A ``bytes_per_s`` of 0 means unlimited bandwidth."""

    blocked: bool = False
    delay_s: float = 0.0
    bytes_per_s: float = 0.0


@dataclass(eq=False)
class Pipe:
    """One connection through a proxy. If ``lost`` is set, all data sent on it is discarded."""

    source: str
    target: str
    writers: tuple[asyncio.StreamWriter, asyncio.StreamWriter]
    lost: bool = False
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class Links:
    """Proxies in front of the nodes. ``real_ports`` maps each advertised address to the port the node really listens
    on.

    Attributes:
        clients: maps a process id to a name to use instead of ``CLIENT``, so that the client has its own links.
    """

    def __init__(self, real_ports: Mapping[str, int]) -> None:
        self.real_ports = dict(real_ports)
        self.clients: dict[int, str] = {}
        self.carried: Counter[tuple[str, str]] = Counter()
        self._rules: dict[tuple[str, str], Rule] = {}
        self._pipes: set[Pipe] = set()
        self._handlers: set[asyncio.Task[None]] = set()
        self._servers: list[asyncio.Server] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._loop = asyncio.new_event_loop()
        self._changed = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)

    # The interface for tests.

    def block(self, source: str, target: str) -> None:
        """Block traffic from ``source`` to ``target``. The opposite direction is not affected."""
        self._change(lambda: setattr(self._rule(source, target), "blocked", True))

    def part(self, one: str, other: str) -> None:
        """Block traffic between the two in both directions."""
        self.block(one, other)
        self.block(other, one)

    def rejoin(self, one: str, other: str) -> None:
        """Undo ``part``."""
        self._change(lambda: setattr(self._rule(one, other), "blocked", False))
        self._change(lambda: setattr(self._rule(other, one), "blocked", False))

    def isolate(self, node: str) -> None:
        """Block traffic between this node and all other nodes. Clients can still reach it."""
        for other in self.real_ports:
            if other != node:
                self.part(node, other)

    def delay(self, source: str, target: str, seconds: float) -> None:
        self._change(lambda: setattr(self._rule(source, target), "delay_s", seconds))

    def delay_nodes(self, seconds: float) -> None:
        """Add this one-way delay between every pair of nodes."""
        for one, other in itertools.permutations(self.real_ports, 2):
            self.delay(one, other, seconds)

    def throttle(self, source: str, target: str, bytes_per_s: float) -> None:
        self._change(lambda: setattr(self._rule(source, target), "bytes_per_s", bytes_per_s))

    def cut(self, one: str, other: str) -> int:
        """Reset all connections between the two, whichever side opened them, and return how many there were."""
        return self._call(lambda: self._cut(one, other))

    def drop(self, one: str, other: str) -> int:
        """Silently discard all further data on the existing connections between the two, and return their number."""
        return self._call(lambda: self._drop(one, other))

    def heal(self) -> None:
        """Remove all link faults. Dropped connections keep discarding data until they are closed."""
        self._change(self._rules.clear)

    @property
    def disturbed(self) -> bool:
        return bool(self._rules)

    # The implementation, which runs on the event loop's thread.

    def _rule(self, source: str, target: str) -> Rule:
        return self._rules.setdefault((source, target), Rule())

    def _between(self, one: str, other: str) -> list[Pipe]:
        return [pipe for pipe in self._pipes if _fits(one, other, pipe) or _fits(other, one, pipe)]

    def _cut(self, one: str, other: str) -> int:
        pipes = self._between(one, other)
        for pipe in pipes:
            for writer in pipe.writers:
                writer.transport.abort()
        return len(pipes)

    def _drop(self, one: str, other: str) -> int:
        pipes = self._between(one, other)
        for pipe in pipes:
            pipe.lost = True
        return len(pipes)

    def _is_blocked(self, source: str, target: str) -> bool:
        rule = self._rules.get((source, target))
        return rule is not None and rule.blocked

    async def _passable(self, *ways: tuple[str, str]) -> None:
        while any(self._is_blocked(*way) for way in ways):
            await self._changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _open(self) -> None:
        for address, port in self.real_ports.items():
            host, _, shown = address.rpartition(":")
            self._servers.append(await asyncio.start_server(self._acceptor(address, port), host, int(shown)))

    def _acceptor(
        self, target: str, port: int
    ) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], asyncio.Task[None]]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> asyncio.Task[None]:
            self._writers.append(writer)
            task = self._loop.create_task(self._serve(target, port, reader, writer))
            self._handlers.add(task)
            task.add_done_callback(self._handlers.discard)
            return task

        return accept

    async def _serve(self, target: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            hello, source = await self._who(reader)
            await self._passable((source, target), (target, source))
            back, forth = await asyncio.open_connection(target.rpartition(":")[0], port)
        except (OSError, asyncio.IncompleteReadError):
            writer.transport.abort()
            return
        self._writers.append(forth)
        pipe = Pipe(source, target, (writer, forth))
        self._pipes.add(pipe)
        forth.write(hello)
        ways = ((source, target, reader, forth), (target, source, back, writer))
        pipe.tasks = [self._loop.create_task(self._carry(pipe, *way)) for way in ways]
        try:
            await asyncio.wait(pipe.tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._pipes.discard(pipe)
            for task in pipe.tasks:
                task.cancel()
            await asyncio.gather(*pipe.tasks, return_exceptions=True)
            for each in pipe.writers:
                each.close()

    async def _who(self, reader: asyncio.StreamReader) -> tuple[bytes, str]:
        """Read the first message of a connection, and return it with the name of its sender."""
        head = await reader.readexactly(4)
        size = int.from_bytes(head, "big")
        if size > HELLO_MAX_BYTES:
            return head, CLIENT
        payload = await reader.readexactly(size)
        hello = unpack(payload)
        role, node_id = (hello[2], str(hello[4])) if isinstance(hello, list) and len(hello) > 4 else ("", "")
        if role == "peer" and node_id in self.real_ports:
            return head + payload, node_id
        # A client introduces itself as hostname:pid.
        return head + payload, next((name for pid, name in self.clients.items() if node_id.endswith(f":{pid}")), CLIENT)

    async def _carry(
        self, pipe: Pipe, source: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one direction of a connection, up to and including the end of the stream."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)

        async def take() -> None:
            data = b"-"
            while data:
                data = b""
                with contextlib.suppress(OSError):
                    data = await reader.read(CHUNK_BYTES)
                rule = self._rules.get((source, target))
                await in_flight.put((self._loop.time() + (rule.delay_s if rule is not None else 0.0), data))

        taking = self._loop.create_task(take())
        try:
            while True:
                due, data = await in_flight.get()
                await asyncio.sleep(max(0.0, due - self._loop.time()))
                await self._passable((source, target))
                if pipe.lost:
                    continue
                if not data:
                    return
                writer.write(data)
                await writer.drain()
                self.carried[(source, target)] += len(data)
                rule = self._rules.get((source, target))
                if rule is not None and rule.bytes_per_s:
                    await asyncio.sleep(len(data) / rule.bytes_per_s)
        except OSError:
            return
        finally:
            taking.cancel()
            await asyncio.gather(taking, return_exceptions=True)

    async def _shut(self) -> None:
        # asyncio leaks a connection that it is still accepting when its server closes, so stop accepting first.
        for listener in (each for server in self._servers for each in server.sockets):
            self._loop.remove_reader(listener.fileno())
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in self._handlers:
                task.cancel()
            await asyncio.wait(tasks, timeout=0.05)
            # A connection that was just accepted gets its handler in a callback.
            await asyncio.sleep(0)
        # Abort, because ``close`` would wait for a paused node to read its data.
        for writer in self._writers:
            if writer.transport.get_write_buffer_size() or not writer.is_closing():
                writer.transport.abort()
        for server in self._servers:
            server.close()
        await asyncio.sleep(0)

    # Calls from other threads.

    def _call(self, work: Callable[[], T]) -> T:
        async def run() -> T:
            return work()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(ANSWERS_WITHIN_S)

    def _change(self, work: Callable[[], object]) -> None:
        def both() -> None:
            work()
            self._wake()

        self._call(both)

    @contextlib.contextmanager
    def running(self) -> Iterator[Links]:
        """Run the proxies for the duration of a ``with`` block."""
        self._thread.start()
        try:
            asyncio.run_coroutine_threadsafe(self._open(), self._loop).result(ANSWERS_WITHIN_S)
            yield self
        finally:
            asyncio.run_coroutine_threadsafe(self._shut(), self._loop).result(ANSWERS_WITHIN_S)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


def _fits(source: str, target: str, pipe: Pipe) -> bool:
    return source in (pipe.source, ANY) and target in (pipe.target, ANY)
