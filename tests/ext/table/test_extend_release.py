"""Extending, checking, releasing and abandoning a lease."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tenure.core.limits import LEASE_MAX_MS
from tests.ext.table.encoding import At
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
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


@pytest.mark.shows("I4")
def test_extension_keeps_token_and_counts_from_now(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.pass_time(400)
    assert client.one(extend(b"job", 1, 1, lease_ms=2_000)) == [OK, 2_000]
    assert client.events == [[EXTENDED, b"job", 0, 1, b"node1", 0]]
    assert client.one(check(b"job", 1, 1)) == [OK, 2_000]
    assert client.one(acquire(b"job", 1))[1] == 1


@pytest.mark.shows("I4")
def test_extension_never_shortens_lease(client: TableClient) -> None:
    client.one(acquire(b"job", 1, lease_ms=5_000))
    assert client.one(extend(b"job", 1, 1, lease_ms=100)) == [OK, 5_000]
    assert client.events == []


@pytest.mark.parametrize("wrong", [extend, check, release])
@pytest.mark.shows("I4")
def test_wrong_token_id_or_name_changes_nothing(client: TableClient, wrong: Callable[..., list[object]]) -> None:
    client.one(acquire(b"job", 1))
    before = client.state()
    assert (
        client.all(wrong(b"job", 1, 2), wrong(b"job", 2, 1), wrong(b"other", 1, 1), wrong(b"job", 1, 0))
        == [[NOT_HELD]] * 4
    )
    assert client.state() == before


@pytest.mark.parametrize("wrong", [extend, check, release])
@pytest.mark.shows("I7")
def test_expired_lease_is_not_held_before_sweep(
    make: Callable[..., Machine], wrong: Callable[..., list[object]]
) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1))
    client.pass_time(1_000)
    assert client.one(wrong(b"job", 1, 1)) == [NOT_HELD]
    assert client.events == []


@pytest.mark.shows("I4")
def test_token_of_earlier_lease_with_same_id_is_stale(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(release(b"job", 1, 1))
    client.one(acquire(b"job", 1))
    assert client.all(extend(b"job", 1, 1), release(b"job", 1, 1), check(b"job", 1, 1)) == [[NOT_HELD]] * 3
    assert client.one(check(b"job", 1, 2)) == [OK, 1_000]


@pytest.mark.shows("I5")
def test_release_frees_name_and_is_safe_to_repeat(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one(release(b"job", 1, 1, outcome=2)) == [OK]
    assert client.events == [[RELEASED, b"job", 0, 1, b"node1", 2]]
    assert client.one(release(b"job", 1, 1)) == [NOT_HELD]
    assert client.one(acquire(b"job", 2))[0] == OK


# The minimum hold time. A lease that is released before `min_ms` has passed is "dead" but still occupies its slot.


@pytest.mark.parametrize("outcome", [1, 2, 3, 4])
def test_early_release_keeps_slot_for_min_hold_time(client: TableClient, outcome: int) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.pass_time(200)
    assert client.one(release(b"job", 1, 1, outcome)) == [OK]
    assert client.events == [[RELEASED, b"job", 0, 1, b"node1", outcome]]
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 400, 1, 0]
    client.pass_time(399)
    assert client.one(acquire(b"job", 2))[:3] == [HELD, b"node1", 1]
    assert client.wait(1) == [[VACATED, b"job", 0, 1, b"node1", 0]]
    assert client.one(acquire(b"job", 2))[0] == OK


def test_min_hold_time_is_skipped_if_action_never_started(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    assert client.one(release(b"job", 1, 1, outcome=0)) == [OK]
    assert client.one(acquire(b"job", 2))[0] == OK


def test_release_after_min_hold_time_frees_slot(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.pass_time(600)
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2))[0] == OK


def test_min_hold_time_counts_from_grant_despite_extension(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600))
    client.one(extend(b"job", 1, 1, lease_ms=60_000))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 600, 1, 0]


@pytest.mark.shows("I4")
def test_released_lease_in_min_hold_cannot_be_changed(client: TableClient) -> None:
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
def test_retry_does_not_return_released_lease_in_min_hold(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600, max_leaders=2))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 1, max_leaders=2)) == [OK, 2, 1, 1_000, False]


@pytest.mark.shows("I1")
def test_released_lease_in_min_hold_still_enforces_its_max_leaders(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=600, max_leaders=1))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2, max_leaders=5))[0] == HELD


@pytest.mark.shows("I7")
def test_finished_min_hold_is_vacated_before_next_grant(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1, min_ms=600))
    client.one(release(b"job", 1, 1))
    client.pass_time(600)
    assert client.one(release(b"job", 1, 1)) == [NOT_HELD]
    assert client.one(acquire(b"job", 2))[0] == OK
    assert client.kinds() == [VACATED, 1]


# Abandoning


def test_abandon_ignores_min_hold_time(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=1_000))
    assert client.one(abandon(b"job", 1)) == [OK]
    assert client.events == [[ABANDONED, b"job", 0, 1, b"node1", 0]]
    assert client.one(acquire(b"job", 2))[0] == OK


@pytest.mark.shows("I5")
def test_abandon_of_unheld_lease_is_noop(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.all(abandon(b"job", 2), abandon(b"other", 1)) == [[OK], [OK]]
    assert client.events == []
    assert client.one(check(b"job", 1, 1))[0] == OK


def test_longest_requested_lease_time_is_remembered(client: TableClient) -> None:
    client.one(acquire(b"job", 1, lease_ms=2_000))
    assert client.state()[At.LONGEST] == 2_000
    client.one(extend(b"job", 1, 1, lease_ms=LEASE_MAX_MS))
    client.one(abandon(b"job", 1))
    assert client.state()[At.LONGEST] == LEASE_MAX_MS
