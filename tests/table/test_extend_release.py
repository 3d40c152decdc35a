"""Extending, checking and ending a lease."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tenure.core.limits import LEASE_MAX_MS
from tests.table.random_scripts import Machine
from tests.table.table_client import (
    ABANDONED,
    EXTENDED,
    HELD,
    NOT_HELD,
    OK,
    RELEASED,
    VACATED,
    TableClient,
    abandon,
    acquire,
    check,
    extend,
    release,
)

pytestmark = pytest.mark.fast


@pytest.mark.shows("I4")
def test_an_extension_keeps_the_token_and_counts_from_now(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.pass_time(400)
    assert client.one(extend(b"job", 1, 1, lease_ms=2_000)) == [OK, 2_000]
    assert client.events == [[EXTENDED, b"job", 0, 1, b"node1", 0]]
    assert client.one(check(b"job", 1, 1)) == [OK, 2_000]
    assert client.one(acquire(b"job", 1))[1] == 1


@pytest.mark.shows("I4")
def test_an_extension_never_shortens(client: TableClient) -> None:
    client.one(acquire(b"job", 1, lease_ms=5_000))
    assert client.one(extend(b"job", 1, 1, lease_ms=100)) == [OK, 5_000]
    assert client.events == []


@pytest.mark.parametrize("wrong", [extend, check, release])
@pytest.mark.shows("I4")
def test_a_wrong_token_id_or_name_changes_nothing(client: TableClient, wrong: Callable[..., list[object]]) -> None:
    client.one(acquire(b"job", 1))
    before = client.state()
    assert (
        client.all(wrong(b"job", 1, 2), wrong(b"job", 2, 1), wrong(b"other", 1, 1), wrong(b"job", 1, 0))
        == [[NOT_HELD]] * 4
    )
    assert client.state() == before


@pytest.mark.parametrize("wrong", [extend, check, release])
@pytest.mark.shows("I7")
def test_what_is_over_is_not_held_swept_or_not(
    make: Callable[..., Machine], wrong: Callable[..., list[object]]
) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1))
    client.pass_time(1_000)
    assert client.one(wrong(b"job", 1, 1)) == [NOT_HELD]
    assert client.events == []


@pytest.mark.shows("I4")
def test_a_token_of_an_earlier_lease_of_the_same_id_is_stale(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(release(b"job", 1, 1))
    client.one(acquire(b"job", 1))
    assert client.all(extend(b"job", 1, 1), release(b"job", 1, 1), check(b"job", 1, 1)) == [[NOT_HELD]] * 3
    assert client.one(check(b"job", 1, 2)) == [OK, 1_000]


@pytest.mark.shows("I5")
def test_a_release_frees_the_name_and_is_idempotent_in_effect(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one(release(b"job", 1, 1, outcome=2)) == [OK]
    assert client.events == [[RELEASED, b"job", 0, 1, b"node1", 2]]
    assert client.one(release(b"job", 1, 1)) == [NOT_HELD]
    assert client.one(acquire(b"job", 2))[0] == OK


# The least time that a name stays occupied


@pytest.mark.parametrize("outcome", [1, 2, 3, 4])
def test_an_early_end_keeps_the_slot_until_grant_plus_min(client: TableClient, outcome: int) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.pass_time(200)
    assert client.one(release(b"job", 1, 1, outcome)) == [OK]
    assert client.events == [[RELEASED, b"job", 0, 1, b"node1", outcome]]
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 400, 1, 0]
    client.pass_time(399)
    assert client.one(acquire(b"job", 2))[:3] == [HELD, b"node1", 1]
    assert client.wait(1) == [[VACATED, b"job", 0, 1, b"node1", 0]]
    assert client.one(acquire(b"job", 2))[0] == OK


def test_min_is_not_applied_if_the_action_never_started(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    assert client.one(release(b"job", 1, 1, outcome=0)) == [OK]
    assert client.one(acquire(b"job", 2))[0] == OK


def test_min_is_not_applied_after_it_has_passed(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.pass_time(600)
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2))[0] == OK


def test_min_counts_from_the_grant_also_after_extensions(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.one(extend(b"job", 1, 1, lease_ms=60_000))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 600, 1, 0]


@pytest.mark.shows("I4")
def test_a_dead_lease_can_only_be_looked_at(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.one(release(b"job", 1, 1))
    before = client.state()
    assert client.all(
        extend(b"job", 1, 1), check(b"job", 1, 1), release(b"job", 1, 1, outcome=0), abandon(b"job", 1)
    ) == [
        [NOT_HELD],
        [NOT_HELD],
        [OK],
        [OK],
    ]
    assert client.events == []
    assert client.state() == before


@pytest.mark.shows("I5")
def test_a_dead_lease_is_not_found_again_by_its_id(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600, max_leaders=2))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 1, max_leaders=2)) == [OK, 2, 1, 1_000, False]


@pytest.mark.shows("I1")
def test_a_dead_lease_counts_with_its_limit(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600, max_leaders=1))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2, max_leaders=5))[0] == HELD


@pytest.mark.shows("I7")
def test_a_dead_occupancy_that_is_over_is_vacated_before_the_grant(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1, min_ms=600))
    client.one(release(b"job", 1, 1))
    client.pass_time(600)
    assert client.one(release(b"job", 1, 1)) == [NOT_HELD]
    assert client.one(acquire(b"job", 2))[0] == OK
    assert client.kinds() == [VACATED, 1]


# Abandoning


def test_abandon_frees_at_once_whatever_min_says(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=1_000))
    assert client.one(abandon(b"job", 1)) == [OK]
    assert client.events == [[ABANDONED, b"job", 0, 1, b"node1", 0]]
    assert client.one(acquire(b"job", 2))[0] == OK


@pytest.mark.shows("I5")
def test_abandon_of_what_is_not_held_is_ok_and_nothing(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.all(abandon(b"job", 2), abandon(b"other", 1)) == [[OK], [OK]]
    assert client.events == []
    assert client.one(check(b"job", 1, 1))[0] == OK


def test_the_longest_lease_time_ever_asked_for_is_kept(client: TableClient) -> None:
    client.one(acquire(b"job", 1, lease_ms=2_000))
    assert client.state()[7] == 2_000
    client.one(extend(b"job", 1, 1, lease_ms=LEASE_MAX_MS))
    client.one(abandon(b"job", 1))
    assert client.state()[7] == LEASE_MAX_MS
