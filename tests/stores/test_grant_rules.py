"""Tests for single attempts to acquire a lease on a store. The test controls the clock and executes every request."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.core.arguments import AcquireSpec
from tenure.stores import Swap
from tenure.stores.rules.bodies import Unsettled
from tenure.stores.rules.grants import CONFIRM_S, Acquisition, Refusal
from tenure.stores.rules.requests import Rule, Together
from tenure.stores.rules.waiters import TURN_S
from tests.simulation.stores.processes import Process
from tests.simulation.stores.world import World

pytestmark = pytest.mark.quick

LEASE_S = 100


@pytest.fixture
def world() -> World:
    world = World(0, "lost writes")
    world.fences, world.grace_s = True, 30.0
    return world


class Client:
    """A process with one request for the lease ``one``."""

    def __init__(self, world: World, id: str, max_leaders: int = 1) -> None:
        self.world = world
        self.holding = Process(world, id, 0.0, 0).holding
        spec = AcquireSpec((b"one",), LEASE_S * 1000, 0, max_leaders, 0, False, b"", id.encode(), True)
        self.request = Acquisition("one", id, spec)

    def run(self, rule: Rule[Any], stop_at_write: bool = False) -> Any:
        """Return the rule's result, or with ``stop_at_write`` its first write to the lease, which is not executed."""
        execute, response = self.world._execute, None
        while True:
            try:
                request = rule.send(response)
            except StopIteration as stop:
                return stop.value
            if stop_at_write and isinstance(request, Swap) and request.key == "n/one":
                return request
            response = list(map(execute, request.requests)) if isinstance(request, Together) else execute(request)

    def attempt(self, wait: bool = False) -> str:
        """Return ``"granted"`` or the reason for the refusal. An inconclusive attempt is repeated."""
        for _ in range(3):
            self.result = self.run(self.holding.grants.attempt(self.request, wait))
            if self.result != Refusal("again"):
                break
        return self.result.why if isinstance(self.result, Refusal) else "granted"

    def write_in_flight(self) -> Any:
        return self.run(self.holding.grants.attempt(self.request, False), stop_at_write=True)

    def withdraw(self) -> None:
        self.run(self.holding.grants.withdraw(self.request))


def holder(world: World, id: str = "holder", max_leaders: int = 1) -> Client:
    client = Client(world, id, max_leaders)
    assert client.attempt() == "granted"
    return client


def test_token_increases_when_the_clock_of_the_store_goes_back(world: World) -> None:
    first = holder(world)
    first.withdraw()
    world.store_ahead = -3600
    assert holder(world, "second").result.entry.token > first.result.entry.token


def test_delayed_write_does_not_grant_a_withdrawn_request(world: World) -> None:
    client = Client(world, "a")
    delayed = client.write_in_flight()
    client.withdraw()
    world._execute(delayed)
    assert Client(world, "b").attempt() == "granted"


@pytest.mark.parametrize(
    ("delay_s", "fails_over", "is_kept"), [(1, False, True), (CONFIRM_S + 1, False, False), (45, True, False)]
)
def test_grant_with_lost_response_is_kept_only_if_its_token_is_still_safe(
    world: World, delay_s: float, fails_over: bool, is_kept: bool
) -> None:
    client = Client(world, "a")
    world._execute(client.write_in_flight())
    (token,) = client.request.tokens
    if fails_over:
        world.epoch = "second"
        assert Client(world, "b").attempt() == "grace"
    world.now += delay_s
    assert client.attempt() == "granted"
    assert (client.result.entry.token == token) is is_kept


def test_grant_invalidates_the_delayed_writes_of_former_holders(world: World) -> None:
    former = holder(world)
    former.withdraw()
    pending = (Unsettled("progress", former.result.entry.token),)
    former.run(former.holding.rules.names.change("one", lambda draft: setattr(draft.body, "unsettled", pending)))
    version = world._seen("r/progress").version
    holder(world, "successor")
    assert world._seen("r/progress").version != version


@pytest.mark.parametrize("leaves", ["withdraws", "stops waiting", "dies"])
def test_free_slot_is_reserved_for_the_first_waiter_until_it_leaves(world: World, leaves: str) -> None:
    former, first, second = holder(world), Client(world, "a"), Client(world, "b")
    assert [first.attempt(wait=True), second.attempt(wait=True)] == ["held", "held"]
    if leaves == "withdraws":
        first.withdraw()
    elif leaves == "stops waiting":
        first.attempt()
    former.withdraw()
    assert Client(world, "newcomer").attempt() == "queue"
    if leaves == "dies":
        for _ in range(2):
            assert second.attempt(wait=True) == "queue"
            world.now += 0.6 * TURN_S
    assert second.attempt(wait=True) == "granted"


def test_transaction_of_a_former_holder_blocks_only_its_slot_and_only_for_its_lease_time(world: World) -> None:
    former = holder(world, max_leaders=2)
    world.fence("one", former.result.entry.token, lambda: None)
    former.withdraw()
    world.now += LEASE_S / 2
    assert holder(world, "a", max_leaders=2).result.entry.slot == 1
    client = Client(world, "b", max_leaders=2)
    assert client.attempt() == "fenced"
    world.now += client.result.seconds - 0.5
    assert (client.attempt(), len(world.transactions)) == ("fenced", 1)
    world.now += 1
    assert [client.attempt(), client.attempt()] == ["fenced", "granted"]


@pytest.mark.parametrize("epoch", ["another", "second"])
@pytest.mark.parametrize("emptied", [False, True])
def test_nothing_is_granted_during_the_grace_period(world: World, epoch: str, emptied: bool) -> None:
    survivor = holder(world)
    survivor.withdraw()
    world.epoch = epoch
    if emptied:
        world.documents.clear()
    else:
        # ``tenure init`` only skips the grace period of a new store.
        survivor.run(survivor.holding.rules.grace.skip())
    for seconds in (world.grace_s - 0.5, 1):
        assert [survivor.attempt(), Client(world, "newcomer").attempt()] == ["grace", "grace"]
        world.now += seconds
    assert survivor.attempt() == "granted"
