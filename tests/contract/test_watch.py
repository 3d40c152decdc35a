"""Tests that watches miss no events after subscribing, and that all clients see the same sequence numbers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from typing import Any

import pytest

import tenure
from tenure.cluster.client.watches.lease_history import HistoryListing
from tenure.testing import FakeCoordinator
from tenure.types import LeaseEvent, WatchGap
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Form

STEP_S = 15.0

pytestmark = [pytest.mark.quick, pytest.mark.needs("watches")]


def next_events(form: Form, watch: Any, count: int) -> list[Any]:
    """Return the next ``count`` events and close the watch."""
    found = [form.on(watch, "next", STEP_S) for _ in range(count)]
    form.on(watch, "close")
    return found


@pytest.mark.shows("D9")
def test_watch_receives_all_events_after_subscribing(pair: CoordinatorPair, form: Form, name: str) -> None:
    watch = form.call(pair.other, "watch", name)
    lease = form.acquire(pair.one, name, node_id="host-a:1")
    form.on(lease, "release")
    granted, released = next_events(form, watch, 2)
    who = (name, lease.slot, lease.token, "host-a:1")
    assert granted == LeaseEvent(granted.sequence, "granted", *who, cluster_time=granted.cluster_time)
    assert released == LeaseEvent(released.sequence, "released", *who, "completed", released.cluster_time)
    assert released.sequence > granted.sequence
    assert 0 <= released.cluster_time - granted.cluster_time < STEP_S
    for event in (granted, released):
        assert abs((event.at - datetime.now(timezone.utc)).total_seconds()) < STEP_S


def test_events_of_other_names_are_not_reported_as_a_gap(pair: CoordinatorPair, name: str) -> None:
    with pair.other.watch(f"{name}/mine") as watch:
        for _ in range(3):
            # The watcher is waiting on the server while the other name changes.
            with ThreadPoolExecutor(1) as pool:
                received = pool.submit(lambda: [watch.next(STEP_S), watch.next(STEP_S)])
                for each in ("other", "other", "mine"):
                    lease = pair.one.acquire(f"{name}/{each}")
                    assert lease is not None
                    lease.release()
            assert [event and event.kind for event in received.result()] == ["granted", "released"]


def test_lease_history_lists_holders_and_end_reasons(pair: CoordinatorPair, form: Form, name: str) -> None:
    first = form.acquire(pair.one, name, node_id="host-a:1", metadata={"worker_version": "1.4.2"})
    form.on(first, "release")
    second = form.acquire(pair.one, name, node_id="host-b:2", lease_time=0.3)
    # A longer name with the same prefix must not appear in the history.
    form.acquire(pair.one, f"{name}/other")
    third = form.acquire(pair.other, name, node_id="host-c:3", wait_time=STEP_S)
    # The short lease is granted again if it expires before its grant is delivered.
    held, expired, *undelivered, released = form.call(pair.one, "lease_history", name)
    assert {period.node_id for period in undelivered} <= {"host-b:2"}
    assert expired.token == second.token
    assert [(period.node_id, period.over, period.end, period.reason) for period in (released, expired, held)] == [
        ("host-a:1", True, "released", "completed"),
        ("host-b:2", True, "expired", ""),
        ("host-c:3", False, "", ""),
    ]
    assert (held.token, released.worker_version, expired.worker_version) == (third.token, "1.4.2", None)
    times = [released.since, released.until, expired.since, expired.until, held.since]
    assert times == sorted(times)
    # A store reads its clock separately for the start of a lease and for its end.
    assert 0.29 <= expired.held_for < STEP_S
    assert held.until is None


@pytest.mark.shows("D9")
@pytest.mark.needs("global_order")
def test_sequence_numbers_match_across_clients_and_allow_resuming(pair: CoordinatorPair, form: Form, name: str) -> None:
    one, other = form.call(pair.one, "watch", name), form.call(pair.other, "watch", name)
    leases = [form.acquire(pair.one, f"{name}/{number}") for number in range(3)]
    for lease in leases:
        form.on(lease, "release")
    seen = next_events(form, one, 6)
    assert next_events(form, other, 6) == seen
    assert [event.kind for event in seen] == ["granted"] * 3 + ["released"] * 3
    again = form.call(pair.other, "watch", name, after=seen[2].sequence)
    assert next_events(form, again, 3) == seen[3:]


@pytest.mark.shows("D9")
def test_expired_and_vacated_events_include_lease_name(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    watch = form.call(tenure_fake, "watch", name, extended=True)
    form.acquire(tenure_fake, f"{name}/over", lease_time=2)
    kept = form.acquire(tenure_fake, f"{name}/kept", lease_time=20, min_lease_time=3)
    form.on(kept, "extend", 30)
    form.on(kept, "release")
    tenure_fake.clock.advance(5)
    seen = next_events(form, watch, 6)
    # The Raft leader reports an expiry when it sweeps expired leases, which it does once a second when it is idle.
    assert sorted((event.name.rpartition("/")[2], event.kind) for event in seen) == [
        ("kept", "extended"),
        ("kept", "granted"),
        ("kept", "released"),
        ("kept", "vacated"),
        ("over", "expired"),
        ("over", "granted"),
    ]


@pytest.mark.parametrize("pair", ["embedded", "client"], indirect=True)
def test_revoked_event_reports_whether_it_was_forced(pair: CoordinatorPair, form: Form, name: str) -> None:
    watch = form.call(pair.one, "watch", name)
    with tenure.connect(pair.endpoints, role="admin") as operator:
        form.acquire(pair.one, name)
        operator.revoke(name)
        (revoked,) = operator.lease_history(name)
        operator.revoke(name, force=True)
        (freed,) = operator.lease_history(name)
    # The holder may still be running, so the period stays open until the lease's deadline at the latest.
    assert (revoked.over, revoked.end, revoked.reason) == (False, "revoked", "marked")
    assert revoked.until is not None
    assert revoked.until > datetime.now(timezone.utc)
    assert (freed.over, freed.end) == (True, "revoked")
    assert [(event.kind, event.reason) for event in next_events(form, watch, 3)] == [
        ("granted", ""),
        ("revoked", "marked"),
        ("revoked", "forced"),
    ]


@pytest.mark.shows("D9")
def test_watch_reports_gap_for_discarded_events(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name)
    watch = form.call(pair.one, "watch", name, after=1)
    gap = form.on(watch, "next", STEP_S)
    form.on(watch, "close")
    form.on(lease, "release")
    assert isinstance(gap, WatchGap)
    assert (gap.after, gap.sequence > 1) == (1, True)


def test_lease_history_terminates_under_constant_activity(monkeypatch: pytest.MonkeyPatch) -> None:
    pages: list[int] = []
    take = HistoryListing.take

    with tenure.local() as coordinator:

        def take_and_be_busy(listing: HistoryListing, page: Any) -> None:
            take(listing, page)
            pages.append(page[1])
            assert len(pages) < 10, "the listing does not terminate"
            with coordinator.acquire("other"):  # type: ignore[union-attr]
                pass

        monkeypatch.setattr(HistoryListing, "take", take_and_be_busy)
        with coordinator.acquire("job"):  # type: ignore[union-attr]
            assert [period.end for period in coordinator.lease_history("job")] == [""]
        assert [period.end for period in coordinator.lease_history("job")] == ["released"]
