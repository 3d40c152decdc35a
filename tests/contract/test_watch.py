"""Watches with every coordinator: all agree on the numbers of events, and nothing is missed after the subscription."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from typing import Any

import pytest

import tenure
from tenure.cluster.client.lease_history import HistoryListing
from tenure.types import LeaseEvent, WatchGap
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Form

STEP_S = 15.0

pytestmark = pytest.mark.needs("watches")


def told(form: Form, watch: Any, count: int) -> list[Any]:
    """Return the next events, and close the watch."""
    found = [form.on(watch, "next", STEP_S) for _ in range(count)]
    form.on(watch, "close")
    return found


@pytest.mark.shows("D9")
def test_whoever_watches_is_told_of_everything_from_then_on(ways: Coordinators, form: Form, name: str) -> None:
    watch = form.verb(ways.other, "watch", name)
    lease = form.acquire(ways.one, name, node_id="host-a:1")
    form.on(lease, "release")
    granted, released = told(form, watch, 2)
    who = (name, lease.slot, lease.token, "host-a:1")
    assert granted == LeaseEvent(granted.sequence, "granted", *who, cluster_time=granted.cluster_time)
    assert released == LeaseEvent(released.sequence, "released", *who, "completed", released.cluster_time)
    assert released.sequence > granted.sequence
    assert 0 <= released.cluster_time - granted.cluster_time < STEP_S
    for event in (granted, released):
        assert abs((event.at - datetime.now(timezone.utc)).total_seconds()) < STEP_S


def test_events_of_other_names_are_not_reported_as_a_gap(ways: Coordinators, name: str) -> None:
    with ways.other.watch(f"{name}/mine") as watch:
        for _ in range(3):
            # The watcher is waiting on the server while the other name changes.
            with ThreadPoolExecutor(1) as pool:
                received = pool.submit(lambda: [watch.next(STEP_S), watch.next(STEP_S)])
                for each in ("other", "other", "mine"):
                    lease = ways.one.acquire(f"{name}/{each}")
                    assert lease is not None
                    lease.release()
            assert [event and event.kind for event in received.result()] == ["granted", "released"]


def test_the_history_of_a_name_says_who_held_it_and_why_it_changed(ways: Coordinators, form: Form, name: str) -> None:
    first = form.acquire(ways.one, name, node_id="host-a:1", metadata={"worker_version": "1.4.2"})
    form.on(first, "release")
    form.acquire(ways.one, name, node_id="host-b:2", lease_time=0.3)
    # A name that begins with the same text.
    form.acquire(ways.one, f"{name}/other")
    third = form.acquire(ways.other, name, node_id="host-c:3", wait_time=STEP_S)
    held, expired, released = form.verb(ways.one, "lease_history", name)
    assert [(period.node_id, period.over, period.end, period.reason) for period in (released, expired, held)] == [
        ("host-a:1", True, "released", "completed"),
        ("host-b:2", True, "expired", ""),
        ("host-c:3", False, "", ""),
    ]
    assert (held.token, released.worker_version, expired.worker_version) == (third.token, "1.4.2", None)
    times = [released.since, released.until, expired.since, expired.until, held.since]
    assert times == sorted(times)
    assert 0.3 <= expired.held_for < STEP_S
    assert held.until is None


@pytest.mark.shows("D9")
@pytest.mark.needs("global_order")
def test_all_give_an_event_the_same_number_and_any_resumes(ways: Coordinators, form: Form, name: str) -> None:
    one, other = form.verb(ways.one, "watch", name), form.verb(ways.other, "watch", name)
    leases = [form.acquire(ways.one, f"{name}/{number}") for number in range(3)]
    for lease in leases:
        form.on(lease, "release")
    seen = told(form, one, 6)
    assert told(form, other, 6) == seen
    assert [event.kind for event in seen] == ["granted"] * 3 + ["released"] * 3
    again = form.verb(ways.other, "watch", name, after=seen[2].sequence)
    assert told(form, again, 3) == seen[3:]


@pytest.mark.parametrize("ways", ["local", "client"], indirect=True)
@pytest.mark.shows("D9")
def test_the_end_of_a_lease_has_its_name(ways: Coordinators, form: Form, name: str) -> None:
    watch = form.verb(ways.one, "watch", name, extended=True)
    form.acquire(ways.one, f"{name}/over", lease_time=0.2)
    kept = form.acquire(ways.one, f"{name}/kept", lease_time=20, min_lease_time=0.3)
    form.on(kept, "extend", 30)
    form.on(kept, "release")
    seen = told(form, watch, 6)
    # An expiry is reported when the raft leader sweeps expired leases, which it does once a second if nothing else happens.
    assert sorted((event.name.rpartition("/")[2], event.kind) for event in seen) == [
        ("kept", "extended"),
        ("kept", "granted"),
        ("kept", "released"),
        ("kept", "vacated"),
        ("over", "expired"),
        ("over", "granted"),
    ]


@pytest.mark.parametrize("ways", ["embedded", "client"], indirect=True)
def test_revocations_say_whether_by_force(ways: Coordinators, form: Form, name: str) -> None:
    watch = form.verb(ways.one, "watch", name)
    with tenure.connect(ways.endpoints, role="admin") as operator:
        form.acquire(ways.one, name)
        operator.revoke(name)
        (revoked,) = operator.lease_history(name)
        operator.revoke(name, force=True)
        (freed,) = operator.lease_history(name)
    # Its holder may still run, so the name is free at its deadline at the latest.
    assert (revoked.over, revoked.end, revoked.reason) == (False, "revoked", "marked")
    assert revoked.until is not None
    assert revoked.until > datetime.now(timezone.utc)
    assert (freed.over, freed.end) == (True, "revoked")
    assert [(event.kind, event.reason) for event in told(form, watch, 3)] == [
        ("granted", ""),
        ("revoked", "marked"),
        ("revoked", "forced"),
    ]


@pytest.mark.shows("D9")
def test_what_is_not_known_any_more_is_said(ways: Coordinators, form: Form, name: str) -> None:
    lease = form.acquire(ways.one, name)
    watch = form.verb(ways.one, "watch", name, after=1)
    gap = form.on(watch, "next", STEP_S)
    form.on(watch, "close")
    form.on(lease, "release")
    assert isinstance(gap, WatchGap)
    assert (gap.after, gap.sequence > 1) == (1, True)


def test_the_history_ends_although_something_happens_all_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    pages: list[int] = []
    take = HistoryListing.take

    with tenure.local() as coordinator:

        def take_and_be_busy(listing: HistoryListing, page: Any) -> None:
            take(listing, page)
            pages.append(page[1])
            assert len(pages) < 10, "it never ends"
            with coordinator.acquire("other"):  # type: ignore[union-attr]
                pass

        monkeypatch.setattr(HistoryListing, "take", take_and_be_busy)
        with coordinator.acquire("job"):  # type: ignore[union-attr]
            assert [period.end for period in coordinator.lease_history("job")] == [""]
        assert [period.end for period in coordinator.lease_history("job")] == ["released"]
