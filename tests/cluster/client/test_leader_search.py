"""Checks that the leader search spreads clients across nodes, backs off, and follows leader hints promptly."""

from __future__ import annotations

import itertools
import random

import pytest

from tenure.cluster.client.link.leader_search import (
    ANNOUNCEMENT_WAIT_S,
    HEDGE_S,
    PAUSE_MAX_S,
    PAUSE_MIN_S,
    SEARCH_AGAIN_MIN_S,
    LeaderSearch,
)
from tenure.runtime.errors import AuthenticationError
from tests.cluster.client.support import World, simulate

NODES = ["a:1", "b:1", "c:1"]


def new_search(seed: int = 1) -> LeaderSearch:
    search = LeaderSearch(list(NODES), random.Random(seed))
    search.begin(0.0)
    return search


def attempts(search: LeaderSearch, since: float, until: float) -> list[tuple[float, str]]:
    """Return the time and address of each attempt in a search where every node refuses the connection."""
    made = []
    now = since
    while now < until:
        if address := search.next(now, "", ()):
            made.append((now, address))
            search.failed(address, "refused", None, now, at_follower=False)
        now += max(search.wait_s(now), 0.001)
    return made


@pytest.mark.shows("G4")
def test_clients_begin_at_different_nodes() -> None:
    assert {new_search(seed).next(0.0, "", ()) for seed in range(30)} == set(NODES)


def test_another_attempt_starts_only_when_the_first_takes_long() -> None:
    search = new_search()
    first = search.next(0.0, "", ())
    assert search.next(HEDGE_S / 2, "", (first,)) == ""
    second = search.next(HEDGE_S, "", (first,))
    assert second not in ("", first)
    # Unresponsive nodes must not keep the search from reaching the remaining one.
    assert {first, second, search.next(2 * HEDGE_S, "", (first, second))} == set(NODES)


def handshakes_while_the_leader_is_overloaded(seconds: float) -> int:
    """Each of fifty replicas names the same leader at once, and every attempt to reach that one times out."""
    leader, *others = [f"replica-{number}:1" for number in range(50)]
    search = LeaderSearch([leader, *others], random.Random(1))
    search.begin(0.0)
    connected = ""
    dialling: dict[str, float] = {}
    count = 0
    for now in (tick / 100 for tick in range(int(seconds * 100))):
        if dialling and now >= dialling[leader]:
            dialling.clear()
            search.failed(leader, "timed out", None, now, at_follower=bool(connected))
        address = search.next(now, connected, dialling)
        count += bool(address)
        if address == leader:
            dialling[leader] = now + 2.0
        elif address:
            connected = address
            search.reached(address, address, leader, now)
    return count


def test_slow_leader_does_not_send_the_client_to_all_other_replicas() -> None:
    assert 4 <= handshakes_while_the_leader_is_overloaded(10.0) <= 12


def test_few_attempts_run_at_once_if_all_nodes_are_slow() -> None:
    search = LeaderSearch([f"replica-{number}:1" for number in range(50)], random.Random(1))
    search.begin(0.0)
    dialling: list[str] = []
    for tick in range(200):
        if address := search.next(tick / 100, "", dialling):
            dialling.append(address)
    assert 3 <= len(dialling) <= 6


def test_the_client_also_connects_to_current_members() -> None:
    search = new_search()
    search.learn(["b:1", "d:1", "e:1"])
    assert {address for _, address in attempts(search, 0.0, 5.0)} == {*NODES, "d:1", "e:1"}
    search.learn(["b:1"])
    assert {address for _, address in attempts(search, 5.0, 20.0)} == set(NODES)


def test_client_follows_leader_hint_immediately() -> None:
    search = new_search()
    first = search.next(0.0, "", ())
    leader = next(node for node in NODES if node != first)
    search.reached(first, first, leader, 0.001)
    assert search.next(0.001, first, ()) == leader
    search.named("elsewhere:9", 0.002)
    assert search.next(0.002, first, ()) == "elsewhere:9"


def test_client_waits_for_follower_hint_then_tries_other_nodes() -> None:
    search = new_search()
    search.reached("a:1", "a:1", "", 5.0)
    assert search.next(5.0 + ANNOUNCEMENT_WAIT_S / 2, "a:1", ()) == ""
    assert search.next(5.0 + ANNOUNCEMENT_WAIT_S, "a:1", ()) in ("b:1", "c:1")


@pytest.mark.shows("H8")
def test_a_node_behind_a_mapped_port_is_found_at_the_address_where_it_answered() -> None:
    search = new_search()
    for address in NODES:
        search.reached(address, f"10.0.0.{address[0]}:7101", "", 0.0)
    search.named("10.0.0.b:7101", 1.0)
    assert search.next(1.0, "a:1", ()) == "b:1"


@pytest.mark.shows("H8")
def test_an_address_that_never_answered_is_not_tried_first_again() -> None:
    search = new_search()
    inner = ["10.0.0.1:7101", "10.0.0.2:7101"]
    search.learn(inner)
    for address in inner:
        search.failed(address, "no answer", None, 0.0, at_follower=False)
    search.found("a:1", "10.0.0.1:7101")
    search.begin(100.0, "a:1")
    tried = [address for _, address in attempts(search, 100.0, 100.001 + 5 * 0.001)]
    assert set(tried[:2]) == {"b:1", "c:1"}, "the lost leader must be tried after the other nodes"
    # Even when a hint points to the unreachable address again, the endpoints are tried first.
    search.begin(200.0)
    search.named(inner[1], 200.0)
    assert search.next(200.0, "", ()) in NODES


def test_a_leader_that_was_listed_before_it_listened_is_tried_first() -> None:
    search = new_search()
    search.failed("c:1", "refused", None, 0.0, at_follower=False)
    search.begin(10.0)
    search.reached("a:1", "a:1", "c:1", 10.0)
    assert search.next(10.0, "a:1", ()) == "c:1"


def test_a_leader_that_never_answered_gets_its_turn_while_the_hints_alternate() -> None:
    search = new_search()
    search.learn([*NODES, "d:1"])
    search.failed("d:1", "refused", None, 0.0, at_follower=False)
    search.begin(10.0)
    # The nodes b and c are cut off from the leader.
    hints, tried = {"a:1": "d:1", "b:1": "", "c:1": ""}, []
    for now in range(10, 30, 2):
        tried.append(address := search.next(now, "", ()))
        if address in hints:
            search.reached(address, address, hints[address], now)
    assert "d:1" in tried


@pytest.mark.shows("G4", "H11")
def test_backoff_grows_with_outage_and_has_jitter() -> None:
    made = [attempts(new_search(seed), 0.0, 600.0) for seed in range(50)]
    counts = [
        [sum(since <= at < until for at, _ in one) for one in made] for since, until in ((0, 1), (9, 10), (500, 600))
    ]
    in_first_second, in_tenth, later = (sum(count) / len(count) for count in counts)
    assert 5 < in_first_second < 15
    assert in_tenth < 1.0
    assert 100 / PAUSE_MAX_S < later < 3 * 100 / PAUSE_MAX_S
    # The backoff is spread evenly up to the limit.
    pauses = [after - before for one in made for (before, _), (after, _) in itertools.pairwise(one[100:])]
    assert max(pauses) <= PAUSE_MAX_S + 0.001
    assert min(pauses) < 0.1 * PAUSE_MAX_S
    assert 0.45 * PAUSE_MAX_S < sum(pauses) / len(pauses) < 0.55 * PAUSE_MAX_S
    firsts = sorted(at for one in made for at, _ in one[3:4])
    assert firsts[-1] - firsts[0] > PAUSE_MIN_S / 2


@pytest.mark.shows("H11")
def test_new_call_shortens_backoff() -> None:
    search = new_search()
    last, _ = attempts(search, 0.0, 300.0)[-1]
    assert search.shorten_backoff(last)
    assert not search.shorten_backoff(last + 0.1), "further calls must not speed up the search again"
    assert not attempts(search, last, last + SEARCH_AGAIN_MIN_S - 0.01)
    assert {address for _, address in attempts(search, last, last + SEARCH_AGAIN_MIN_S + 0.01)} == set(NODES)


def test_an_error_type_counts_only_if_all_nodes_agree() -> None:
    search = new_search()
    for node in NODES:
        assert search.failure_info("", False).kind is None
        search.failed(node, "no", AuthenticationError, 0.0, at_follower=False)
    assert search.failure_info("", False).kind is AuthenticationError
    assert all(node in search.failure_info("", False).text for node in NODES)


@pytest.mark.shows("G4")
def test_many_clients_find_new_leader_without_stampede() -> None:
    async def scenario(world: World) -> None:
        crowd = [world.another(f"c{n}") for n in range(100)]
        for one in crowd:
            assert await one.aio.acquire(
                f"job/{one!r}".replace("<", "").replace(">", "").replace(" ", "/"), lease_time=60
            )
        world.cluster.kill("n1:1")
        started = world.now
        mark = len(world.cluster.dialled)
        world.env.call_later(1.0, world.cluster.lead, "n3:1")
        await world.until(lambda: sum(conn.address == "n3:1" for conn in world.cluster.conns) >= 100)
        assert world.now - started < 1.2
        # Within that second, each of the 100 clients connected only a few times, at different moments.
        times = sorted(at - started for _, at in world.cluster.dialled[mark:])
        assert len(times) < 100 * 12
        first = [at for at in times if at < 0.003]
        assert len(first) < 40
        for one in crowd:
            await one.aio.close(limit=0)

    simulate(scenario, leaks=False)


def test_a_slow_leader_is_not_called_at_its_other_address() -> None:
    search = new_search()
    search.found("a:1", "b:1")
    search.begin(1.0, "a:1")
    assert {search.next(now, "a:1", (), leading=True) for now in range(1, 9)} == {"c:1"}
    # A connection to a follower has no time limit, and the other address may lead to another node by now.
    assert {search.next(now, "a:1", ()) for now in range(10, 19)} == {"b:1", "c:1"}


def test_a_node_is_not_called_at_two_addresses_at_once() -> None:
    search = new_search()
    search.found("a:1", "b:1")
    assert {search.next(now, "", ("a:1",)) for now in range(9)} == {"c:1"}
