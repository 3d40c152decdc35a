"""A minimal client that sends raw frames to a single node, without retries, failover or deadlines."""

from __future__ import annotations

import socket
from typing import Any, Final

from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op, Status
from tests.cluster.net.attackers import authenticated, frame_of
from tests.support.nodes import NodeProcess

ANSWERS_WITHIN_S: Final = 30.0
REFUSALS: Final = {Status.NOT_LEADER, Status.STALE_EPOCH, Status.WRONG_EPOCH, Status.UNSURE}
"""The replies of a node that is not the Raft leader: the request was not applied, or its outcome is unknown."""


class FrameClient:
    """A connection for use in a ``with`` block. ``number`` identifies the client."""

    def __init__(self, node: NodeProcess, number: int) -> None:
        self._caller: socket.socket
        self._caller, self._epoch = authenticated(node.address, number)
        self._caller.settimeout(ANSWERS_WITHIN_S)
        self._sent = 0
        self._found: dict[int, list[Any]] = {}

    def send(self, *operations: list[Any]) -> list[int]:
        """Send the operations in a single write and return their request ids."""
        numbers = list(range(self._sent + 1, self._sent + 1 + len(operations)))
        self._sent += len(operations)
        frames = [frame(pack([number, self._epoch, each])) for number, each in zip(numbers, operations, strict=True)]
        self._caller.sendall(b"".join(frames))
        return numbers

    def answer(self, number: int) -> list[Any]:
        """Return the reply to the request with this id. Raises TimeoutError if it does not arrive in time."""
        while number not in self._found:
            found, answer, *_ = unpack(frame_of(self._caller))
            self._found[found] = answer
        return self._found[number]

    def ask(self, *operations: list[Any]) -> list[list[Any]]:
        return [self.answer(number) for number in self.send(*operations)]

    def __enter__(self) -> FrameClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._caller.close()


def acquire(name: str, acquisition: bytes) -> list[Any]:
    """Return a request for a one-minute lease. ``acquisition`` is a single byte that is repeated to form its id."""
    return [int(Op.ACQUIRE), acquisition * 16, name.encode(), 60_000, 1, 0, 0, b"asking", b""]


def wait_for(wait_ms: int, acquisition: list[Any]) -> list[Any]:
    return [int(Op.WAIT), wait_ms, acquisition]
