"""Replicas that start together do not overload each other while they search for their group."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from tenure.cluster.group.forming import ASK_ALL_UP_TO
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.status import Report
from tenure.cluster.replica.finder import SEARCH_CONCURRENCY, ReplicaFinder

pytestmark = pytest.mark.shows("N36")

ADDRESSES = [f"replica-{number}:7400" for number in range(ASK_ALL_UP_TO)]


async def poll(seed: int, *, searching: bool) -> tuple[list[str], int]:
    """Return the addresses in the order of the calls, and the highest number of simultaneous calls."""
    called: list[str] = []
    running = highest = 0

    async def refuse(env: Any, address: str, hello: Any) -> None:
        nonlocal running, highest
        called.append(address)
        running += 1
        highest = max(highest, running)
        await asyncio.sleep(0)
        running -= 1
        raise ConnectionRefusedError

    env = RealEnv(asyncio.get_running_loop())
    env.random.seed(seed)
    finder = ReplicaFinder(env, Mock(discover=None, peers=ADDRESSES), Mock(open=refuse), None)
    result = await (
        finder.search(Report("me:7400", wanted_voters=3)) if searching else finder.ask("me:7400", ADDRESSES)
    )
    env.close()
    assert sorted(result.errors) == sorted(ADDRESSES)
    return called, highest


def test_search_asks_a_few_at_a_time() -> None:
    called, highest = asyncio.run(poll(1, searching=True))
    assert (len(called), highest) == (len(ADDRESSES), SEARCH_CONCURRENCY)


def test_replicas_search_in_different_orders() -> None:
    first, _ = asyncio.run(poll(1, searching=True))
    second, _ = asyncio.run(poll(2, searching=True))
    assert first != second


def test_other_polls_do_not_queue_behind_dead_addresses() -> None:
    _, highest = asyncio.run(poll(1, searching=False))
    assert highest == len(ADDRESSES)
