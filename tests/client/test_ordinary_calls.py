"""The compiled form of an acquisition and a release leaves the same state as the functions in Python, whatever the reply."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from tenure.cluster.client.client import Client
from tenure.cluster.client.lease_state import LeaseState
from tenure.cluster.client.results import ThreadWaiter
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Outcome, Push, Status
from tests.client.support import World, story
from tests.lab.forms import in_python

pytestmark = pytest.mark.fast

TOKEN = 1 << 52
GRANT = [Status.OK, TOKEN, 1, 60_000, False]
Meanwhile = Callable[[World, Client], object]


def nothing(world: World, client: Client) -> None:
    pass


CASES: dict[str, tuple[Any, Meanwhile]] = {
    "granted": (GRANT, nothing),
    "granted after a while": (GRANT, lambda world, client: world.machine.jump(11)),
    "granted too long ago": (GRANT, lambda world, client: world.machine.jump(13)),
    "revoked meanwhile": (GRANT, lambda world, client: client.held.pushed([Push.REVOKED, b"job", 1, TOKEN])),
    "closing meanwhile": (GRANT, lambda world, client: setattr(client.dispatcher, "closing", True)),
    "short": ([Status.OK, TOKEN, 1, 1000, False], nothing),
    "revoked": ([Status.OK, TOKEN, 1, 60_000, True], nothing),
    "no token": ([Status.OK, True, 1, 60_000, False], nothing),
    "only ok": ([Status.OK], nothing),
    "false for ok": ([False, *GRANT[1:]], nothing),
    "held": ([Status.HELD, *GRANT[1:]], nothing),
    "not held": ([Status.NOT_HELD], nothing),
    "empty": ([], nothing),
    "no list": (0, nothing),
}


def plain(thing: object) -> dict[str, Any]:
    """All attributes that are numbers, flags or text."""
    found = {name: getattr(thing, name, None) for name in dir(thing) if name != "rid"}
    return {name: value for name, value in found.items() if isinstance(value, (int, float, bytes, str))}


def play(case: str, verb: str, reader: str) -> list[Any]:
    """What was sent, and the state right after the reply."""
    reply, meanwhile = CASES[case]

    async def tell(world: World) -> list[Any]:
        client, other = world.coordinator._client, await world.aio.acquire("other")
        dispatcher, held = client.dispatcher, client.held
        assert other is not None
        assert dispatcher.link.connection is not None
        stream, sent = dispatcher.link.connection._stream, []
        asked: list[Any] = []

        def ask(waiting: object, number: int, request: object, data: bytes, timeout_ms: int) -> bytes | None:
            sent.append((data[:4], unpack(data[4:])[1:], timeout_ms))
            asked.append(request)
            meanwhile(world, client)
            return pack([number, reply]) if reader == "caller" else None

        waiter = ThreadWaiter(dispatcher.wake_soon)
        with patch.object(stream, "ask", ask):
            if verb == "release":
                assert client.begin_release(other._state, Outcome.FAILED, waiter) == ""
            else:
                dispatcher.start(client.acquisition("job", 60, 2, 3, 4, False, None, None, None), waiter)
        (request,) = asked
        if reader != "caller":
            stream.on_data(frame(pack([request.rid, reply])))
        leases: list[LeaseState] = [other._state, *held.leases.values(), *getattr(request, "_leases", ())]
        left = [list(held._new), len(dispatcher._asked), len(dispatcher._inbox), len(request.asked_among), repr(waiter._error)]
        state = [sent, left, *map(plain, (request, waiter, dispatcher, *leases))]
        dispatcher.stop()
        return state

    with patch("tenure.cluster.client.results._blocked_loop_reported", True):
        return story(tell, leaks=False)


@pytest.mark.parametrize("reader", ["caller", "I/O thread"])
@pytest.mark.parametrize("verb", ["acquire", "release"])
@pytest.mark.parametrize("case", CASES)
def test_both_forms_leave_the_same_state(case: str, verb: str, reader: str) -> None:
    compiled = play(case, verb, reader)
    with in_python():
        assert play(case, verb, reader) == compiled


@pytest.mark.parametrize(("level", "replies_in_python"), [(logging.WARNING, 0), (logging.INFO, 2)])
def test_ordinary_calls_take_the_compiled_path_unless_they_are_logged(
    level: int, replies_in_python: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def tell(world: World) -> None:
        other = await world.aio.acquire("other")
        dispatcher = world.coordinator._client.dispatcher
        with caplog.at_level(level, "tenure"), patch.object(dispatcher, "replied", wraps=dispatcher.replied) as replied:
            lease = await world.aio.acquire("job")
            assert lease is not None
            assert await lease.release()
        assert replied.call_count == replies_in_python
        assert other is not None
        await other.release()

    story(tell)
