"""Tests for single attempts to acquire a lease on a store. The test controls the clock and executes every request."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.core.arguments import AcquireSpec
from tenure.errors import Indeterminate
from tenure.stores import Swap
from tenure.stores.rules.bodies import Unsettled
from tenure.stores.rules.grants import CONFIRM_S, Acquisition, Refusal
from tenure.stores.rules.records import RecordWrite
from tenure.stores.rules.requests import Rule, Together
from tenure.stores.rules.sweep import IDLE_S, Sweep
from tenure.stores.rules.waiters import TURN_S, WAITERS_MAX
from tests.simulation.stores.processes import Process
from tests.simulation.stores.world import World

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

    def run(self, rule: Rule[Any], stop_at: str = "") -> Any:
        """Return the rule's result, or its first write to the key ``stop_at``, which is not executed."""
        execute, response = self.world._execute, None
        while True:
            try:
                request = rule.send(response)
            except StopIteration as stop:
                return stop.value
            if isinstance(request, Swap) and request.key == stop_at:
                return request
            response = list(map(execute, request.requests)) if isinstance(request, Together) else execute(request)

    def attempt(self, wait: bool = False) -> str:
        """Return ``"granted"`` or the reason for the refusal. An inconclusive attempt is repeated."""
        for _ in range(3):
            self.result = self.run(self.holding.grants.attempt(self.request, wait))
            if self.result != Refusal("again"):
                break
        return self.result.why if isinstance(self.result, Refusal) else "granted"

    def withdraw(self) -> None:
        self.run(self.holding.grants.withdraw(self.request))


def holder(world: World, id: str = "holder", max_leaders: int = 1) -> Client:
    client = Client(world, id, max_leaders)
    assert client.attempt() == "granted"
    return client


@pytest.mark.parametrize(("grace_s", "trusted_s"), [(0, LEASE_S), (30, 30), (300, LEASE_S)])
@pytest.mark.shows("I8")
def test_holder_stops_before_its_lease_or_a_grace_period_can_end(world: World, grace_s: int, trusted_s: int) -> None:
    world.grace_s = grace_s
    first, successor = holder(world), Client(world, "successor")
    assert 0.95 * trusted_s < first.result.deadline - first.holding.loop.clock() < 0.99 * trusted_s
    for share, outcome in ((0, "held"), (0.99, "held"), (1.01, "granted")):
        world.now = share * LEASE_S
        assert successor.attempt() == outcome


def test_token_increases_when_the_clock_of_the_store_goes_back(world: World) -> None:
    first = holder(world)
    first.withdraw()
    world.store_ahead = -3600
    assert holder(world, "second").result.entry.token > first.result.entry.token


@pytest.mark.parametrize(
    ("delay_s", "new_epoch", "is_kept"), [(1, "", True), (CONFIRM_S + 1, "", False), (45, "a", False), (45, "z", False)]
)
def test_grant_with_lost_response_is_kept_only_if_its_token_is_still_safe(
    world: World, delay_s: float, new_epoch: str, is_kept: bool
) -> None:
    client = Client(world, "a")
    world._execute(client.run(client.holding.grants.attempt(client.request, False), stop_at="n/one"))
    (token,) = client.request.tokens
    if new_epoch:
        world.epoch = new_epoch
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


def delayed_write(client: Client) -> tuple[RecordWrite, Swap]:
    """Begin a fenced write, and return it with its request to the store, which is not executed."""
    write = RecordWrite("progress", b"late", client.result, None, "", False, "write")
    return write, client.run(write.run(client.holding.rules), stop_at="r/progress")


def test_sweep_invalidates_the_delayed_writes_of_a_dead_holder_before_it_deletes_the_lease(world: World) -> None:
    _, swap = delayed_write(holder(world))
    sweeper = Client(world, "sweeper")
    for _ in range(2):
        world.now += 2 * IDLE_S
        sweeper.run(Sweep(sweeper.holding.rules).run())
    assert "n/one" not in world.documents
    holder(world, "successor")
    is_applied, _ = world._execute(swap)
    assert not is_applied


def test_write_that_is_still_in_flight_when_its_lease_ends_is_not_reported_as_rejected(world: World) -> None:
    client = holder(world)
    write, swap = delayed_write(client)
    world.now += 2 * LEASE_S
    with pytest.raises(Indeterminate, match="the lease has ended"):
        client.run(write.run(client.holding.rules))
    is_applied, _ = world._execute(swap)
    assert is_applied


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
    second.withdraw()
    assert Client(world, "newcomer").attempt() == "granted"


@pytest.mark.parametrize(("ahead", "outcome"), [(WAITERS_MAX - 1, "queue"), (WAITERS_MAX, "granted")])
def test_waiter_behind_a_full_queue_can_be_overtaken_but_is_served(world: World, ahead: int, outcome: str) -> None:
    former, last, newcomer = holder(world), Client(world, "last"), Client(world, "newcomer")
    others = [Client(world, str(number)) for number in range(ahead)]
    assert {client.attempt(wait=True) for client in (*others, last)} == {"held"}
    for client in (*others, former):
        client.withdraw()
    assert newcomer.attempt() == outcome
    newcomer.withdraw()
    assert last.attempt(wait=True) == "granted"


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


@pytest.mark.parametrize("max_leaders", [1, 3])
def test_transaction_blocks_every_slot_of_a_group_with_another_size(world: World, max_leaders: int) -> None:
    first, second = (holder(world, id, max_leaders=2) for id in "ab")
    world.fence("one", second.result.entry.token, lambda: None)
    first.withdraw()
    second.withdraw()
    assert Client(world, "c", max_leaders).attempt() == "fenced"


@pytest.mark.parametrize("emptied", [False, True])
def test_nothing_is_granted_during_the_grace_period(world: World, emptied: bool) -> None:
    survivor = holder(world)
    survivor.withdraw()
    world.now += 1
    world.epoch = "second"
    if emptied:
        world.documents.clear()
    else:
        # ``tenure init`` only skips the grace period of a new store.
        survivor.run(survivor.holding.rules.grace.skip())
    for seconds in (world.grace_s - 0.5, 1):
        assert [survivor.attempt(), Client(world, "newcomer").attempt()] == ["grace", "grace"]
        world.now += seconds
    assert survivor.attempt() == "granted"
    assert survivor.holding.rules.grace.known_losses()


def test_smaller_limit_of_a_later_holder_applies(world: World) -> None:
    holder(world, "a", max_leaders=3)
    holder(world, "b", max_leaders=2)
    assert Client(world, "c", max_leaders=3).attempt() == "held"
