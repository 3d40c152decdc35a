"""Queries each node for its own status.

A coordinator cannot do this, because it switches to the Raft leader as soon as it finds it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final

from tenure.cluster.client.link.connector import Connector, TcpConnector
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.core.errors import CoordinationError
from tenure.core.runtime.io_thread import IoThread

_LENGTH_BYTES: Final = 4


def query_nodes(
    addresses: Iterable[str], *, secret: Secret = None, tls: Tls | None = None, timeout_s: float = 5.0
) -> dict[str, Any]:
    """Return the STATUS reply of each node that responds within ``timeout_s``, keyed by address.

    Each reply gets an extra key, ``clock_ahead_s``: the seconds by which the node's wall clock is ahead of this
    machine's.
    """
    wanted = list(addresses)
    connector = TcpConnector(wanted, Secrets.of(secret), timeout_s, None if tls is None else Credentials(tls))
    io = IoThread("tenure-status", RealEnv)
    try:
        answers = io.run(_query_all(io.env, connector, wanted, timeout_s))
    finally:
        io.stop()
    return {address: answer for address, answer in zip(wanted, answers, strict=True) if answer is not None}


async def _query_all(
    env: Env, connector: Connector, addresses: list[str], timeout_s: float
) -> list[Mapping[str, Any] | None]:
    return await asyncio.gather(*(_ask(env, connector, address, timeout_s) for address in addresses))


async def _ask(env: Env, connector: Connector, address: str, timeout_s: float) -> Mapping[str, Any] | None:
    try:
        return await asyncio.wait_for(_status(env, connector, address), timeout_s)
    except (OSError, asyncio.TimeoutError, CoordinationError, ValueError):
        return None


async def _status(env: Env, connector: Connector, address: str) -> Mapping[str, Any]:
    stream, _ = await connector.open(env, address, Hello("client", "status", env.entropy(16)))
    answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    received = bytearray()

    def on_data(data: bytes) -> None:
        received.extend(data)
        while len(received) >= _LENGTH_BYTES:
            end = _LENGTH_BYTES + int.from_bytes(received[:_LENGTH_BYTES], "big")
            if len(received) < end:
                return
            number, reply, *_ = unpack(bytes(received[_LENGTH_BYTES:end]))
            del received[:end]
            # Request number 0 marks a push message, not a reply.
            if number and not answer.done():
                status = reply[1]
                answer.set_result({**status, "clock_ahead_s": status["wall_ms"] / 1000 - env.wall()})

    def on_closed(reason: str) -> None:
        if not answer.done():
            answer.set_exception(ConnectionError(reason))

    stream.on_closed, stream.on_data = on_closed, on_data
    stream.write(frame(pack((1, 0, (int(Op.STATUS),)))))
    try:
        found: Mapping[str, Any] = await answer
        return found
    finally:
        stream.close()
