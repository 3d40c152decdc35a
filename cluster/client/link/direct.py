"""Requests to one particular node. The other clients in this package always follow the Raft leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from tenure.cluster.client.link.connector import Connector
from tenure.cluster.platform.ports import Connection, Env, Hello
from tenure.cluster.platform.wakeup import PatientTimer
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.maps import from_map
from tenure.cluster.protocol.status import NodeStatus
from tenure.runtime.errors import CoordinationError

LINK_ERRORS: Final = (OSError, asyncio.TimeoutError, CoordinationError)
"""What opening or using a ``DirectLink`` can raise."""

KEEP_S: Final = 60.0
"""A kept link is closed at this age, because a name may lead to another node by then."""
KEPT_MAX: Final = 64
"""The links take file descriptors from the application."""

_LENGTH_BYTES: Final = 4

NodeAnswers = dict[str, NodeStatus | Exception]
"""The STATUS reply of each address, or the reason why there is none."""


class DirectLink:
    """A connection that carries one request at a time.

    Attributes:
        on_news: called when the node pushes a message, and when the connection closes.
    """

    def __init__(self, env: Env, connection: Connection, epoch: int) -> None:
        self._env = env
        self._connection = connection
        self._epoch = epoch
        self._number = 0
        self._received = bytearray()
        self._reply: asyncio.Future[list[Any]] | None = None
        self.on_news: Callable[[], object] = lambda: None
        connection.on_closed = self._closed
        connection.on_data = self._read

    @classmethod
    async def open(cls, env: Env, connector: Connector, address: str, hello: Hello) -> DirectLink:
        connection, welcome = await connector.open(env, address, hello)
        return cls(env, connection, welcome.epoch)

    @property
    def is_open(self) -> bool:
        return self._connection.reason is None

    def send(self, *operation: Any) -> None:
        """Send a request, and ignore its reply."""
        self._connection.write(frame(pack((1, self._epoch, (int(operation[0]), *operation[1:])))))

    async def call(self, timeout_s: float, *operation: Any, patient: bool = False) -> list[Any]:
        """Send a request and return its reply. If there is none in time, close the link and raise ConnectionError.

        A ``patient`` call waits longer while this process is short of CPU time. See ``PatientTimer``.
        """
        if not self.is_open:
            raise ConnectionError(self._connection.reason)
        self._number = max(self._number, 1) + 1
        self._reply = asyncio.get_running_loop().create_future()
        self._connection.write(frame(pack((self._number, self._epoch, (int(operation[0]), *operation[1:])))))
        give_up = partial(self.close, f"no response within {timeout_s:g} s")
        timer = PatientTimer(self._env, timeout_s, give_up) if patient else self._env.call_later(timeout_s, give_up)
        try:
            return await self._reply
        finally:
            timer.cancel()

    def close(self, reason: str = "") -> None:
        self._connection.close(reason)

    def _read(self, data: bytes) -> None:
        received = self._received
        received.extend(data)
        while len(received) >= (end := _LENGTH_BYTES + int.from_bytes(received[:_LENGTH_BYTES], "big")):
            try:
                number, reply, *_ = unpack(bytes(received[_LENGTH_BYTES:end]))
            except (ValueError, TypeError):
                self.close("protocol error: malformed reply")
                return
            del received[:end]
            if not number:
                self.on_news()
            elif number == self._number and self._reply is not None and not self._reply.done():
                self._reply.set_result(reply)

    def _closed(self, reason: str) -> None:
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(ConnectionError(reason))
        self.on_news()


async def call_node(
    env: Env, connector: Connector, role: str, name: str, address: str, timeout_s: float, *operation: Any
) -> list[Any]:
    """Connect as ``name``, send one request, and return its reply. Raises one of ``LINK_ERRORS``."""
    link = await DirectLink.open(env, connector, address, Hello(role, name, env.entropy(16)))
    try:
        return await link.call(timeout_s, *operation)
    finally:
        link.close()


class KeptLinks:
    """Keeps links open between requests, because a TLS handshake costs about twenty times as much as a request.

    For the same reason its calls are patient, since a call that times out closes its link.
    """

    def __init__(self) -> None:
        self._idle: dict[tuple[str, str, str], DirectLink] = {}
        self._closed = False

    async def call_node(
        self, env: Env, connector: Connector, role: str, name: str, address: str, timeout_s: float, *operation: Any
    ) -> list[Any]:
        """Like the function ``call_node``, for a request that is safe to send twice."""
        key = (role, name, address)
        if (link := self._idle.pop(key, None)) is not None:
            until = env.clock() + timeout_s / 2
            try:
                return await link.call(timeout_s, *operation, patient=True)
            except ConnectionError:
                # A link that breaks says nothing about the node that is at this address now. One that is silent does.
                if env.clock() >= until:
                    raise
            finally:
                self._keep(key, link)
        link = await DirectLink.open(env, connector, address, Hello(role, name, env.entropy(16)))
        env.call_later(KEEP_S, link.close)
        try:
            return await link.call(timeout_s, *operation, patient=True)
        finally:
            self._keep(key, link)

    def _keep(self, key: tuple[str, str, str], link: DirectLink) -> None:
        self._idle = {other: kept for other, kept in self._idle.items() if kept.is_open}
        if self._closed or key in self._idle or len(self._idle) >= KEPT_MAX:
            link.close()
        else:
            self._idle[key] = link

    def close(self) -> None:
        self._closed = True
        for link in self._idle.values():
            link.close()


def replica_status(reply: list[Any]) -> NodeStatus:
    """Decode a replica's reply to STATUS. Raises ValueError if it is malformed, or lacks the replica's report."""
    _, fields = reply
    status = from_map(NodeStatus, fields)
    if not status.report.address:
        raise ValueError("the reply has no report")
    return status


async def ask_nodes(
    env: Env,
    connector: Connector,
    role: str,
    name: str,
    addresses: Iterable[str],
    timeout_s: float,
    enough: Callable[[NodeStatus], bool] = lambda status: False,
    concurrency: int | None = None,
    links: KeptLinks | None = None,
) -> NodeAnswers:
    """Ask several nodes for their status. An answer for which ``enough`` is true ends the wait for the rest.

    All are asked at once, unless ``concurrency`` limits that. The timeout of each starts when it is asked. Without
    ``links``, each request has a new connection.
    """
    call = call_node if links is None else links.call_node
    answers: NodeAnswers = {}
    wanted = list(dict.fromkeys(addresses))
    order = list(wanted)
    if concurrency is not None and concurrency < len(wanted):
        # Otherwise, all who ask at the same time would begin with the same nodes.
        env.random.shuffle(order)
    permits = asyncio.Semaphore(concurrency or len(wanted))
    finished = asyncio.Event()

    async def ask(address: str) -> None:
        try:
            async with permits:
                status = replica_status(await call(env, connector, role, name, address, timeout_s, Op.STATUS))
            answers[address] = status._replace(clock_ahead_s=status.wall_ms / 1000 - env.wall())
            if enough(status):
                finished.set()
        except (*LINK_ERRORS, ValueError) as error:
            answers[address] = error
        if len(answers) == len(wanted):
            finished.set()

    tasks = [env.spawn(ask(address), f"tenure-status {address}") for address in order]
    try:
        if tasks:
            await finished.wait()
    finally:
        for task in tasks:
            task.cancel()
    return {address: answers[address] for address in wanted if address in answers}
