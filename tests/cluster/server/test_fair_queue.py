"""The fair queue serves all clients round-robin within one shared time slice, and recovers from a client's error."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from tenure.cluster.platform.ports import Env
from tenure.cluster.server.batcher import SLICE_S
from tenure.cluster.server.connections import FairQueue

pytestmark = pytest.mark.quick


class Loop:
    """A fake ``Env`` in which each clock read takes a fraction of a time slice."""

    def __init__(self, reads_per_slice: int) -> None:
        self.now = 0.0
        self._cost_s = SLICE_S / reads_per_slice
        self._soon: list[Callable[[], None]] = []

    def clock(self) -> float:
        self.now += self._cost_s
        return self.now

    def call_soon(self, fn: Callable[..., None], *args: Any) -> None:
        self._soon.append(lambda: fn(*args))

    def turn(self) -> bool:
        """Run one iteration of the event loop, and return whether there was any work."""
        soon, self._soon = self._soon, []
        for call in soon:
            call()
        return bool(soon)

    def turns(self) -> None:
        """Run the event loop until it is idle."""
        while self.turn():
            pass


class Client:
    queued = False

    def __init__(self, name: str, log: list[str], requests: int) -> None:
        self.name, self.left, self._log = name, requests, log
        self.fails = False

    def step(self) -> bool:
        if self.fails:
            self.fails = False
            raise ZeroDivisionError
        self._log.append(self.name)
        self.left -= 1
        return self.left > 0


def crowd(reads_per_slice: int, *requests: int) -> tuple[Loop, Any, list[str], list[Client]]:
    loop = Loop(reads_per_slice)
    log: list[str] = []
    return (
        loop,
        FairQueue(cast(Env, loop)),
        log,
        [Client(name, log, each) for name, each in zip("abc", requests, strict=True)],
    )


def test_clients_share_one_time_slice_round_robin() -> None:
    loop, turns, log, clients = crowd(6, 40, 40, 40)
    for client in clients:
        turns.serve(client)
    begun = len(log)
    assert begun <= 7, "the first slice is shared as well"
    while all(client.left > 10 for client in clients):
        before = len(log)
        assert loop.turn()
        now = log[before:]
        assert 3 <= len(now) <= 7, now
        assert max(map(now.count, "abc")) - min(map(now.count, "abc")) <= 1, now
    loop.turns()
    assert [client.left for client in clients] == [0, 0, 0]
    assert not any(client.queued for client in clients)


def test_single_client_is_served_immediately() -> None:
    _, turns, log, (one, _, _) = crowd(6, 3, 0, 0)
    turns.serve(one)
    assert log == ["a"] * 3
    assert not one.queued


def test_client_is_served_again_after_error() -> None:
    loop, turns, _, (one, other, _) = crowd(1, 3, 3, 0)
    turns.serve(one)
    turns.serve(other)
    failing = next(client for client in (one, other) if client.queued)
    failing.fails = True
    with pytest.raises(ZeroDivisionError):
        loop.turns()
    assert not failing.queued
    turns.serve(failing)
    loop.turns()
    assert failing.left == 0
