"""Wait queues serve clients in arrival order, propose one waiter per name at a time, and skip unresponsive clients."""

from __future__ import annotations

import pytest

from tests.cluster.server.support_wait_queues import Bench


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_waiters_are_served_in_arrival_order(bench: Bench) -> None:
    first, second, third = bench.arrive(b"job"), bench.arrive(b"job"), bench.arrive(b"job")
    assert bench.host.proposed == [first]
    bench.grant(first, until=5.0)
    assert bench.host.proposed == [first]
    bench.env.run_until(4.9)
    assert bench.host.proposed == [first]
    bench.env.run_until(5.0)
    assert bench.host.proposed == [first, second]
    bench.grant(second, until=7.0)
    bench.host.free_at[b"job"] = 6.0
    bench.queues.freed([b"job"])
    bench.env.run_until(6.0)
    assert bench.host.proposed == [first, second, third]


@pytest.mark.shows("F3")
def test_one_waiter_is_proposed_for_one_freed_slot(bench: Bench) -> None:
    bench.host.free_at[b"job"] = 10.0
    waiters = [bench.arrive(b"job") for _ in range(5)]
    bench.host.free_at[b"job"] = 0.0
    bench.queues.freed([b"job"])
    bench.queues.freed([b"job"])
    assert bench.host.proposed == waiters[:1]


@pytest.mark.shows("C4")
def test_timed_out_waiter_is_notified_and_removed(bench: Bench) -> None:
    bench.host.free_at[b"job"] = 100.0
    waiter = bench.arrive(b"job", wait_s=2.0)
    bench.env.run_until(2.0)
    assert bench.host.notifications == [("timed out", waiter)]
    bench.env.run_until(2.0)
    assert bench.queues.count == 0
    assert not bench.waited
    assert bench.env.pending() == 0


def test_timeout_during_proposal_waits_for_outcome(bench: Bench) -> None:
    waiter = bench.arrive(b"job", wait_s=1.0)
    bench.env.run_until(2.0)
    assert bench.host.notifications == []
    bench.queues.refused(waiter)
    bench.env.turn()
    assert bench.host.notifications == [("timed out", waiter)]


@pytest.mark.shows("A1")
def test_unresponsive_waiter_is_not_proposed(bench: Bench) -> None:
    bench.host.free_at[b"job"] = 3.0
    silent, live = bench.arrive(b"job", conn=1), bench.arrive(b"job", conn=2)
    bench.host.silent.add(1)
    bench.env.run_until(3.0)
    assert bench.host.proposed == [live]
    assert bench.host.notifications == [("unresponsive", silent)]


@pytest.mark.shows("C4")
def test_closed_connection_is_removed_from_all_queues(bench: Bench) -> None:
    bench.host.free_at = {b"a": 9.0, b"b": 9.0}
    bench.arrive(b"a", b"b", conn=1)
    bench.arrive(b"b", conn=1)
    behind = bench.arrive(b"b", conn=2)
    bench.queues.drop_connection(1)
    bench.env.run_until(9.0)
    assert bench.host.proposed == [behind]
    assert bench.queues.count == 1


def test_acquire_all_is_proposed_when_first_in_all_its_queues(bench: Bench) -> None:
    bench.host.free_at = {b"a": 1.0}
    single = bench.arrive(b"a")
    both = bench.arrive(b"a", b"b")
    late = bench.arrive(b"b")
    assert bench.host.proposed == []
    bench.env.run_until(1.0)
    assert bench.host.proposed == [single]
    bench.grant(single, until=2.0)
    bench.env.run_until(2.0)
    assert bench.host.proposed == [single, both]
    bench.grant(both, until=3.0)
    bench.env.run_until(3.0)
    assert bench.host.proposed == [single, both, late]


def test_rejected_waiter_keeps_its_position(bench: Bench) -> None:
    first, second = bench.arrive(b"job"), bench.arrive(b"job")
    bench.host.free_at[b"job"] = 4.0
    bench.queues.refused(first)
    bench.env.run_until(4.0)
    assert bench.host.proposed == [first, first]
    assert bench.queues.first(b"job") is first
    assert second.proposed is False


def test_drain_returns_all_waiters_and_cancels_timers(bench: Bench) -> None:
    bench.host.free_at[b"b"] = 5.0
    waiters = {bench.arrive(b"a"), bench.arrive(b"b"), bench.arrive(b"b")}
    assert set(bench.queues.drain()) == waiters
    assert bench.queues.count == 0
    assert not bench.waited
    assert bench.env.pending() == 0


@pytest.mark.shows("G5")
def test_queues_are_rechecked_in_one_callback_after_disconnect(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.waiting.wait_queues.SLICE_S", 0.0)
    names = [b"n%d" % number for number in range(20)]
    for conn in (1, 2):
        for name in names:
            bench.arrive(name, name + b"x", conn=conn)
    assert len(bench.host.proposed) == 20
    bench.queues.drop_connection(1)
    assert bench.env.pending() == 1 + 20, "one callback for all names, plus a timer per waiter"
    bench.env.run_until(bench.env.clock())
    assert len(bench.host.proposed) == 40


@pytest.mark.shows("G5")
def test_unresponsive_waiters_are_dropped_in_slices(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Dropping 100,000 waiters in one event loop iteration took longer than an election timeout."""
    monkeypatch.setattr("tenure.cluster.server.waiting.wait_queues.SLICE_S", 0.0)
    bench.host.free_at[b"a"] = 50.0
    silent = [bench.arrive(b"a", conn=1) for _ in range(20)]
    live = [bench.arrive(b"a", conn=2) for _ in range(2)]
    bench.host.silent.add(1)
    bench.host.free_at[b"a"] = 0.0
    pending = bench.env.pending()
    bench.queues.freed([b"a"])
    for dropped in range(1, 21):
        assert bench.host.notifications == [("unresponsive", waiter) for waiter in silent[:dropped]]
        assert bench.host.proposed == []
        assert bench.env.pending() <= pending, "only one recheck is scheduled at a time"
        bench.env.turn()
    assert bench.host.proposed == live[:1]


@pytest.mark.shows("G5")
def test_simultaneous_timeouts_are_handled_in_slices(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.waiting.wait_queues.SLICE_S", 0.0)
    bench.host.free_at[b"a"] = 50.0
    waiters = [bench.arrive(b"a", wait_s=2.0) for _ in range(20)]
    bench.env.loop.move_to(2.0)
    for _ in range(30):
        before = len(bench.host.notifications)
        bench.env.turn()
        assert len(bench.host.notifications) - before <= 1
    assert bench.host.notifications == [("timed out", waiter) for waiter in waiters]
    assert bench.env.pending() == 0


@pytest.mark.shows("F3")
def test_no_timeout_for_waiter_granted_or_removed_after_deadline(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.waiting.wait_queues.SLICE_S", 0.0)
    bench.host.free_at[b"a"] = 50.0
    granted, _, drained = [bench.arrive(b"a", conn=conn, wait_s=2.0) for conn in (1, 2, 3)]
    bench.env.loop.move_to(2.0)
    bench.env.turn()
    assert bench.host.notifications == []
    bench.host.free_at[b"a"] = 0.0
    bench.queues.freed([b"a"])
    assert bench.host.proposed == [granted]
    bench.queues.drop_connection(2)
    bench.env.turn()
    assert bench.queues.drain() == [granted, drained]
    bench.env.run_until(3.0)
    assert bench.host.notifications == []


@pytest.mark.shows("C4")
def test_early_timer_still_times_out_waiter(bench: Bench) -> None:
    """uvloop timers can fire up to a millisecond early."""
    waiter = bench.arrive(b"job", wait_s=1.0)
    bench.env.loop.move_to(0.9995)
    assert waiter.timer is not None
    waiter.timer.cancel()
    bench.queues._expire(waiter)
    bench.env.turn()
    bench.host.free_at[b"job"] = 50.0
    bench.env.loop.move_to(0.9998)
    bench.queues.refused(waiter)
    bench.env.run_until(2.0)
    assert bench.host.notifications == [("timed out", waiter)]
