"""Tests for the ordered index of records, reservations and wake-ups on every backend that runs jobs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

import pytest

import tenure
from tenure.core.index import (
    NUMBER_MAX,
    QUEUE_MAX_BYTES,
    RESERVATION_S,
    WAKE_AHEAD_S,
    Position,
)
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.errors import VersionConflictError
from tenure.stores.backend import StoreBackend
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_index import TIMEOUT_S, Client
from tests.support import eventually

SECOND = 1_000_000
_numbers = itertools.count(1)


@pytest.fixture
def one(pair: CoordinatorPair) -> Client:
    return Client(pair.one, f"index{next(_numbers)}/")


@pytest.fixture
def other(pair: CoordinatorPair, one: Client) -> Client:
    return Client(pair.other, one.prefix)


@pytest.fixture
def waiters(pair: CoordinatorPair, one: Client, other: Client) -> Iterator[tuple[Client, Client]]:
    """Provide two listening clients with separate connections."""
    if pair.one is pair.other:
        pytest.skip("this coordinator has only one client")
    with one.listening(), other.listening():
        eventually(lambda: one.backend.is_woken_remotely() and other.backend.is_woken_remotely(), TIMEOUT_S)
        yield one, other


def test_listing_is_ordered_by_queue_time_and_key(one: Client, other: Client) -> None:
    places = [
        ("a", 0, "z"), ("a", 9, "y"), ("a", 10, "B"), ("a", 10, "a"), ("a", 10, "a-"), ("a", NUMBER_MAX, "c"),
        ("a-", 1, "d"), ("a/", 1, "e"), ("a/b", 0, "f"), ("aB", 0, "g"), ("a_", 0, "h"), ("ab", 0, "i"), ("b", 0, "j"),
    ]  # fmt: skip
    written = {key: one.put(key, queue, time, NUMBER_MAX, value=key.encode()) for queue, time, key in places[::-1]}
    one.write("without-position", b"")
    rows = other.indexed()
    assert other.places(rows) == places
    assert [row.record for row in rows] == [written[key] for _, _, key in places]
    assert other.places(other.indexed("a/")) == places[7:9]
    assert other.places(other.indexed("a_")) == places[10:11]
    assert other.indexed("c") == []
    for at, row in enumerate(rows, 1):
        assert other.indexed(after=row[:3], limit=3) == rows[at : at + 3]
    assert other.indexed("a/", after=rows[0][:3]) == rows[7:9]
    assert other.indexed("a/", after=rows[-1][:3]) == []


@pytest.mark.parametrize("limit", [1, 3, 20])
def test_listing_up_to_a_level_has_every_record_with_at_most_that_level(one: Client, limit: int) -> None:
    levels = [2, 0, 1, 2, 2, 2, 2, 2, 1, 0, 2]
    for time, level in enumerate(levels):
        one.put(f"k{time}", "ab"[time // 6], time, level)
    rows = page = one.indexed(limit=limit, level=1)
    while len(page) == limit:
        page = one.indexed(after=page[-1][:3], limit=limit, level=1)
        rows = rows + page
    assert [row.time for row in rows if levels[row.time] <= 1] == [1, 2, 8, 9]
    assert rows == [row for row in one.indexed() if row in rows]


def test_listing_of_large_records_is_only_short_at_the_end(one: Client) -> None:
    for number in range(20):
        one.put(f"k{number}", "q", number, value=bytes(RECORD_VALUE_MAX_BYTES))
    assert [row.time for row in one.indexed(limit=19)] == list(range(19))
    assert len(one.indexed()) == 20


def test_position_is_written_and_deleted_with_the_record(one: Client, other: Client) -> None:
    first = one.put("k", "a", 5)
    one.put("stays", "a", 7)
    assert other.sizes() == {"a": (2, 5)}
    with pytest.raises(VersionConflictError):
        one.write("k", b"", Position(one.prefix + "b", 1), expected=0)
    assert other.sizes() == {"a": (2, 5)}
    one.write("k", b"", Position(one.prefix + "b", 6), expected=first.version)
    assert other.sizes() == {"a": (1, 7), "b": (1, 6)}
    assert other.sizes("b") == {"b": (1, 6)}
    one.write("k", b"")
    assert other.places(other.indexed()) == [("a", 7, "stays")]
    one.write("stays", None)
    assert (other.indexed(), other.sizes(), other.take({"a": NUMBER_MAX}, 1).next_in_s) == ([], {}, math.inf)


def test_queue_name_can_have_the_maximum_length(one: Client) -> None:
    queue = "_-:./".ljust(QUEUE_MAX_BYTES - len(one.prefix), "q")
    one.put("k", queue, 1)
    assert one.keys(one.take({queue: 1}, 1)) == ["k"]


def test_take_merges_the_due_records_of_its_queues_by_time(one: Client, other: Client) -> None:
    places = {"a1": ("a", 1), "b2": ("b", 2), "a3": ("a", 3), "b4": ("b", 4), "ab": ("ab", 0)}
    written = {key: one.put(key, *place, value=key.encode()) for key, place in places.items()}
    one.put("a-later", "a", 3 + 2 * SECOND)
    one.put("b-later", "b", 9 * SECOND)
    taken = other.take({"a": 3, "b": 8 * SECOND, "empty": NUMBER_MAX}, 10)
    assert list(taken.records) == [(one.key(key), written[key]) for key in ("a1", "b2", "a3", "b4")]
    assert taken.next_in_s == pytest.approx(1.0)


def test_take_stops_at_its_limit_and_answers_each_want(one: Client) -> None:
    for key, queue, time in (("a1", "a", 1), ("a2", "a", 2), ("b1", "b", 1), ("c1", "c", 1)):
        one.put(key, queue, time)
    wants = [one.want({queue: 5}, limit) for queue, limit in (("a", 1), ("b", 1), ("c", 0), ("d", 1))]
    answers = [(one.keys(taken), taken.next_in_s) for taken in one.take_all(*wants)]
    assert answers == [(["a1"], 0), (["b1"], math.inf), ([], 0), ([], math.inf)]
    assert one.keys(one.take({"c": 5}, 1)) == ["c1"]


def test_take_ignores_records_above_its_level(one: Client) -> None:
    for time, level in enumerate((3, 2, 3, 0)):
        one.put(f"k{time}", "q", time, level)
    taken = one.take({"q": NUMBER_MAX}, 10, level=2)
    assert (one.keys(taken), taken.next_in_s) == (["k1", "k3"], math.inf)
    assert one.keys(one.take({"q": 0}, 10, level=3)) == ["k0"]


def test_reserved_record_is_skipped_but_listed(one: Client, other: Client) -> None:
    def second_take_skips_it() -> bool:
        queue = f"q{next(_numbers)}/"
        one.put(f"{queue}1", queue, 1)
        one.put(f"{queue}2", queue, 2)
        began = one.backend.loop.clock()
        first, second = one.take({queue: 5}, 1), other.take({queue: 5}, 5)
        if one.backend.loop.clock() - began >= RESERVATION_S / 2:
            return False
        assert (one.keys(first), one.keys(second), second.next_in_s) == ([f"{queue}1"], [f"{queue}2"], math.inf)
        assert (len(one.indexed(queue)), one.sizes(queue)) == (2, {queue: (2, 1)})
        return True

    # Try again if the machine stalled for so long that the reservation may have ended.
    assert any(second_take_skips_it() for _ in range(10))


def test_reservation_ends_with_a_write_or_after_a_while(one: Client, other: Client) -> None:
    one.put("k", "q", 1)
    ((_, taken),) = one.take({"q": 1}, 1).records
    written = one.write("k", b"again", Position(one.prefix + "q", 1), expected=taken.version)
    assert list(other.take({"q": 1}, 1).records) == [(one.key("k"), written)]
    eventually(lambda: one.take({"q": 1}, 1).records, TIMEOUT_S)


def test_write_wakes_a_waiting_client(one: Client) -> None:
    with one.listening():
        if isinstance(one.backend, StoreBackend):
            # A store's client joins waiting lists only once its connection for notifications is open.
            eventually(one.backend.is_woken_remotely, TIMEOUT_S)
        one.take({"q": NUMBER_MAX}, 1, name="list")
        one.put("k", "q", 1, wakes="list")
        one.wait_for("list")


def test_write_wakes_the_client_that_joined_last_and_then_the_other(waiters: tuple[Client, Client]) -> None:
    first, last = waiters
    for client in waiters:
        client.take({"q": NUMBER_MAX}, 1, name="list")
    first.put("k1", "q", 1, wakes="list")
    last.wait_for("list")
    first.put("k2", "q", 2, wakes="list")
    first.wait_for("list")


def test_write_wakes_a_client_whose_level_is_high_enough(waiters: tuple[Client, Client]) -> None:
    high, low = waiters
    high.take({"q": NUMBER_MAX}, 1, level=2, name="list")
    low.take({"q": NUMBER_MAX}, 1, level=1, name="list")
    low.put("k", "q", 1, level=2, wakes="list")
    high.wait_for("list")
    assert_not_woken(low)


@pytest.mark.parametrize("how", ["reaches its limit", "stops waiting"])
def test_client_that_leaves_the_list_passes_its_turn_on(waiters: tuple[Client, Client], how: str) -> None:
    waiting, leaving = waiters
    for client in waiters:
        client.take({"q": 0}, 1, name="list")
    leaving.put("k1", "q", 0)
    leaving.put("k2", "q", int(WAKE_AHEAD_S * SECOND) // 2)
    leaving.take({"q": 0}, 1 if how == "reaches its limit" else 0, name="list", wait=how == "reaches its limit")
    waiting.wait_for("list")
    leaving.put("k3", "q", 0, wakes="list")
    assert_not_woken(leaving)


def test_turn_is_not_passed_on_for_a_distant_record(waiters: tuple[Client, Client]) -> None:
    waiting, leaving = waiters
    waiting.take({"q": 0}, 1, name="list")
    leaving.put("k", "q", int(WAKE_AHEAD_S * SECOND) * 2)
    leaving.take({"q": 0}, 1, name="list", wait=False)
    assert_not_woken(waiting)


def test_closed_client_is_not_woken(pair: CoordinatorPair, waiters: tuple[Client, Client]) -> None:
    waiting, writer = waiters
    waiting.take({"q": NUMBER_MAX}, 1, name="list")
    with tenure.connect(pair.endpoints) as coordinator, Client(coordinator, waiting.prefix).listening() as closing:
        closing.take({"q": NUMBER_MAX}, 1, name="list")
    writer.put("k", "q", 1, wakes="list")
    waiting.wait_for("list")


def assert_not_woken(client: Client) -> None:
    """Wake the client for another list, and check that no wake-up arrived before that one."""
    client.take({"marker": NUMBER_MAX}, 1, name="marker")
    client.put("marker", "marker", 1, wakes="marker")
    client.wait_for("marker")
    # A store's client repeats a wake-up that has had no effect.
    assert set(client.woken) == {"marker"}
