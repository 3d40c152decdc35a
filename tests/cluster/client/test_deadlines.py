"""Checks that requests time out on schedule, even when a timeout callback sets a new deadline."""

from __future__ import annotations

import random

import pytest

from tenure.cluster.client.link.request import Request
from tenure.cluster.client.link.timeouts import RESOLUTION_S, Deadlines
from tests.simulation.virtual.world import SimWorld


class Item(Request):
    """A request that extends its deadline by ``again_s`` when it first times out."""

    def __init__(self, again_s: float = 0.0) -> None:
        self.again_s = again_s
        self.due_at: list[float] = []


def run_deadlines(dated: list[tuple[float, Item]], until_s: float) -> None:
    world = SimWorld(random.Random(1))
    loop, env = world.loop, world.host("me").env()
    start_s = env.clock()

    def due(item: Request) -> None:
        assert isinstance(item, Item)
        item.due_at.append(env.clock() - start_s)
        if item.again_s and len(item.due_at) == 1:
            deadlines.set(item, env.clock() + item.again_s)

    deadlines = Deadlines(env, due)
    for at_s, item in dated:
        deadlines.set(item, start_s + at_s)
    loop.call_later(until_s, loop.stop)
    loop.run_forever()
    loop.close()


@pytest.mark.parametrize("again_s", [0.0, 0.1, 60.0])
def test_a_postponed_deadline_does_not_hide_earlier_ones(again_s: float) -> None:
    first, second, third = Item(again_s), Item(), Item()
    run_deadlines([(1.0, first), (1.5, second), (2.0, third)], 70.0)
    assert len(first.due_at) == (2 if again_s else 1)
    for item, expected in ((first, 1.0), (second, 1.5), (third, 2.0)):
        assert expected <= item.due_at[0] <= expected + 2 * RESOLUTION_S
