"""Tests for the basic lease operations on every kind of coordinator, in the blocking and asyncio forms."""

from __future__ import annotations

import logging
import math
import threading
import time
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest

from tenure import LeaderLatch, LeaseLostError, Lock, UsageError
from tenure.runtime import logs
from tenure.testing import FakeCoordinator
from tenure.types import Extended, NotHeld
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import TIMEOUT_S, Form
from tests.support import eventually
from tests.support.real_time import wait_for_renewal

pytestmark = pytest.mark.quick


@pytest.mark.shows("B6")
def test_free_lease_is_granted_immediately(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name, wait_time=0, lease_time=30, node_id="me")
    assert (lease.name, lease.slot, lease.node_id, lease.lease_time) == (name, 0, "me", 30.0)
    assert lease.confidence == "held"
    assert 20 < lease.remaining() <= 30
    lease.check()
    assert not lease.lost.is_set()
    assert form.on(lease, "release") is True


@pytest.mark.shows("I1")
def test_held_lease_is_not_granted(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name)
    assert form.acquire(pair.one, name) is None
    assert form.acquire(pair.other, name, wait_time=0.05) is None
    form.on(lease, "release")


@pytest.mark.shows("I1")
def test_grants_are_limited_to_max_leaders(pair: CoordinatorPair, form: Form, name: str) -> None:
    leases = [form.acquire(coordinator, name, max_leaders=3) for coordinator in (pair.one, pair.other, pair.one)]
    assert sorted(lease.slot for lease in leases) == [0, 1, 2]
    assert form.acquire(pair.other, name, max_leaders=3) is None
    assert form.acquire(pair.other, name, max_leaders=5) is None
    form.on(leases[1], "release")
    again = form.acquire(pair.other, name, max_leaders=3)
    assert again.slot == leases[1].slot
    for lease in (leases[0], leases[2], again):
        form.on(lease, "release")


def logged_grants(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    """Return what follows the token in each log line about a grant."""
    prefix = f"lease.granted name={name} slot=0 token="
    lines = [record.getMessage() for record in caplog.records]
    return [line.removeprefix(prefix).partition(" ")[2] for line in lines if line.startswith(prefix)]


@pytest.mark.needs("fair_queue")
def test_grant_log_names_previous_holder(
    pair: CoordinatorPair, form: Form, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "tenure")
    first = form.acquire(pair.one, name, node_id="web-3")
    second = form.start_call(pair.other, "acquire", name, wait_time=60)
    eventually(lambda: pair.one.state(name, consistent=True).waiters, TIMEOUT_S, "the second client waits")
    form.on(first, "release")
    form.on(second.result(), "release")
    eventually(lambda: logged_grants(caplog, name) == ["", "after=completed previous=web-3"], TIMEOUT_S)


def test_grant_log_says_that_previous_lease_expired(
    tenure_fake: FakeCoordinator, form: Form, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "tenure")
    form.acquire(tenure_fake, name, lease_time=10, node_id="web-2:811")
    second = form.start_call(tenure_fake, "acquire", name, wait_time=60)
    eventually(lambda: tenure_fake.state(name).waiters, TIMEOUT_S, "the second client waits")
    tenure_fake.clock.advance(11)
    form.on(second.result(), "release")
    eventually(lambda: logged_grants(caplog, name) == ["", "after=expired previous=web-2:811"], TIMEOUT_S)


@pytest.mark.shows("N34")
def test_only_leaders_log_their_leases(pair: CoordinatorPair, name: str, caplog: pytest.LogCaptureFixture) -> None:
    def events() -> list[str]:
        assert logs.flush(TIMEOUT_S)
        lines = [each for each in caplog.messages if name in each or each.startswith("session.opened")]
        return [each.split()[0] for each in lines]

    caplog.set_level(logging.INFO, "tenure")
    # An unusual lease time needs a new session.
    with Lock(pair.one, name, lease_time=37):
        pass
    assert events() == []
    with closing(LeaderLatch(pair.one, name)) as latch:
        latch.start()
        eventually(lambda: latch.is_leader, TIMEOUT_S)
    assert events() == ["latch.elected", "latch.term_ended"]


@pytest.mark.shows("I2")
def test_tokens_strictly_increase(pair: CoordinatorPair, form: Form, name: str) -> None:
    tokens = []
    for coordinator in (pair.one, pair.other) * 4:
        lease = form.acquire(coordinator, name)
        tokens.append(lease.token)
        form.on(lease, "release")
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 2**53


@pytest.mark.shows("I5")
def test_release_is_idempotent_and_invalidates_lease(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name)
    assert form.on(lease, "release") is True
    form.on(lease, "release")
    successor = form.acquire(pair.other, name)
    assert form.on(lease, "extend") == NotHeld()
    form.on(lease, "release")
    with pytest.raises(LeaseLostError):
        lease.check()
    assert not form.is_free(pair.one, name)
    successor.check()
    form.on(successor, "release")


@pytest.mark.shows("I4")
def test_extend_keeps_the_token_and_never_shortens(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name, lease_time=30)
    token = lease.token
    assert isinstance(form.on(lease, "extend", 1), Extended)
    assert lease.remaining() > 20
    outcome = form.on(lease, "extend", timedelta(minutes=2))
    assert isinstance(outcome, Extended)
    assert 100 < outcome.remaining <= 120
    assert 100 < lease.remaining() <= 120
    assert lease.token == token
    form.on(lease, "release")


@pytest.mark.parametrize("bad", [0, -1, math.nan, math.inf, 10**9, "5", True])
@pytest.mark.shows("B6")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_extend_rejects_invalid_lease_time(pair: CoordinatorPair, form: Form, name: str, bad: Any) -> None:
    lease = form.acquire(pair.one, name)
    with pytest.raises(UsageError, match="lease_time"):
        form.on(lease, "extend", bad)
    lease.check()
    form.on(lease, "release")


@pytest.mark.shows("I4")
def test_expired_lease_is_lost_and_cannot_be_extended(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name, lease_time=0.3)
    notified = threading.Event()
    lease.lost.on_set(notified.set)
    assert notified.wait(TIMEOUT_S)
    assert lease.confidence == "lost"
    assert lease.remaining() <= 0
    with pytest.raises(LeaseLostError, match=name):
        lease.check()
    assert form.on(lease, "extend", 30) == NotHeld()
    eventually(lambda: form.is_free(pair.other, name), TIMEOUT_S, "the lock is free")


@pytest.mark.shows("C1", "I8")
def test_late_release_does_not_affect_successor(pair: CoordinatorPair, form: Form, name: str) -> None:
    late = form.acquire(pair.one, name, lease_time=0.3)
    successor = form.acquire(pair.other, name, wait_time=20)
    assert late.lost.is_set()
    assert successor.token > late.token
    form.on(late, "release")
    assert not form.is_free(pair.one, name)
    successor.check()
    form.on(successor, "release")


@pytest.mark.shows("C1")
def test_auto_extend_moves_the_deadline_of_holder_and_backend(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name, lease_time=10, auto_extend=True)
    first_deadline = time.monotonic() + 10
    wait_for_renewal(lease)
    assert pair.other.state(name, consistent=True).leader.expires_in + time.monotonic() > first_deadline + 1
    lease.check()
    assert form.on(lease, "release") is True
    assert form.is_free(pair.other, name)


def test_name_stays_occupied_for_min_lease_time(pair: CoordinatorPair, form: Form, name: str) -> None:
    began = time.monotonic()
    lease = form.acquire(pair.one, name, lease_time=30, min_lease_time=0.8)
    assert form.on(lease, "release") is True
    successor = form.acquire(pair.other, name, wait_time=20)
    assert time.monotonic() - began > 0.75
    assert successor.token > lease.token
    form.on(successor, "release")


@pytest.mark.needs("fair_queue")
def test_waiters_are_served_in_fifo_order(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder = form.acquire(pair.one, name)
    waiting = []
    for number, coordinator in enumerate((pair.other, pair.one, pair.other, pair.one)):
        waiting.append(form.start_call(coordinator, "acquire", name, wait_time=20, node_id=f"worker-{number}"))
        eventually(
            lambda: form.call(pair.one, "state", name, consistent=True).waiters == len(waiting),
            what="the client is queued",
        )
    line = ("worker-0", "worker-1", "worker-2", "worker-3")
    assert form.call(pair.other, "state", name).waiting == line
    (listed,) = form.leases(pair.other, name)
    assert (listed.waiters, listed.waiting) == (4, line)
    form.on(holder, "release")
    tokens = []
    for call in waiting:
        lease = call.result()
        tokens.append(lease.token)
        form.on(lease, "release")
    assert tokens == sorted(tokens)


@pytest.mark.shows("F1")
@pytest.mark.needs("fair_queue")
def test_max_leaders_works_as_read_write_lock(pair: CoordinatorPair, form: Form, name: str) -> None:
    """Readers and a writer exclude each other, and new readers cannot overtake a waiting writer."""
    readers = [form.acquire(coordinator, name, max_leaders=1024) for coordinator in (pair.one, pair.other)]
    assert form.acquire(pair.other, name, max_leaders=1) is None
    waiting = form.start_call(pair.one, "acquire", name, max_leaders=1, wait_time=20)
    eventually(lambda: form.call(pair.one, "state", name, consistent=True).waiters == 1, what="the writer waits")
    assert form.acquire(pair.other, name, max_leaders=1024) is None
    for reader in readers:
        form.on(reader, "release")
    writer = waiting.result()
    assert form.acquire(pair.other, name, max_leaders=1024) is None
    queued = [
        form.start_call(coordinator, "acquire", name, max_leaders=1024, wait_time=20)
        for coordinator in (pair.one, pair.other)
    ]
    eventually(lambda: form.call(pair.one, "state", name, consistent=True).waiters == 2, what="two readers wait")
    form.on(writer, "release")
    for reader in [call.result() for call in queued]:
        form.on(reader, "release")


@pytest.mark.shows("A11")
def test_lease_is_valid_after_waiting_longer_than_lease_time(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder = form.acquire(pair.one, name, lease_time=0.9)
    lease = form.acquire(pair.other, name, wait_time=20, lease_time=0.5)
    # Counted from the request, the lease would have ended before that of the holder.
    assert lease._state.deadline() > holder._state.deadline()
    assert lease.remaining() <= 0.5
    assert lease.token > holder.token
    form.on(lease, "release")


@pytest.mark.shows("C4")
def test_timed_out_wait_leaves_queue(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder = form.acquire(pair.one, name)
    assert form.acquire(pair.other, name, wait_time=0.1) is None
    state = form.call(pair.one, "state", name, consistent=True)
    assert (state.leader.token, state.waiters) == (holder.token, 0)
    form.on(holder, "release")
    state = form.call(pair.one, "state", name, consistent=True)
    assert (state.leader, state.waiters) == (None, 0)
    assert form.leases(pair.one, name) == []


def test_state_shows_the_leader(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name, lease_time=30, node_id="me")
    for coordinator in (pair.one, pair.other):
        state = form.call(coordinator, "state", name, consistent=True)
        assert (state.name, state.full_name) == (name, name)
        assert (state.leader.node_id, state.leader.token, state.leader.slot) == ("me", lease.token, 0)
        assert 20 < state.leader.expires_in <= 30
    form.on(lease, "release")


def test_group_state_counts_the_slots(pair: CoordinatorPair, form: Form, name: str) -> None:
    leases = [form.acquire(pair.one, name, max_leaders=3) for _ in range(2)]
    state = form.call(pair.other, "group_state", name, consistent=True)
    assert (state.max_leaders, state.active_count, state.available_slots) == (3, 2, 1)
    assert [leader.token for leader in state.leaders] == [lease.token for lease in leases]
    for lease in leases:
        form.on(lease, "release")


def test_leases_lists_live_leases_by_prefix(pair: CoordinatorPair, form: Form, name: str) -> None:
    names = [f"{name}/a", f"{name}/b", f"{name}0"]
    leases = [form.acquire(pair.one, each) for each in names]
    assert [info.name for info in form.leases(pair.other, f"{name}/")] == names[:2]
    assert [info.token for info in form.leases(pair.other, f"{name}/")] == [lease.token for lease in leases[:2]]
    for lease in leases:
        form.on(lease, "release")
    assert form.leases(pair.other, name) == []


def test_acquire_all_grants_all_or_none(pair: CoordinatorPair, form: Form, name: str) -> None:
    names = [f"{name}/{each}" for each in "cab"]
    blocker = form.acquire(pair.other, names[1])
    assert form.call(pair.one, "acquire_all", names) is None
    assert form.is_free(pair.one, names[0])
    waiting = form.start_call(pair.one, "acquire_all", names, wait_time=20)
    form.on(blocker, "release")
    leases = waiting.result()
    assert [lease.name for lease in leases] == names
    if pair.one.promises.global_order:
        assert len({lease.token for lease in leases}) == 3
    assert not any(form.is_free(pair.other, each) for each in names)
    leases.check()
    form.on(leases, "extend", 90)
    assert all(80 < lease.remaining() <= 90 for lease in leases)
    form.on(leases, "release")
    assert all(form.is_free(pair.other, each) for each in names)


@pytest.mark.parametrize("bad", ["", "-x", ".x", "a b", "a\n", "ä", "x" * 256, None, 7])
@pytest.mark.shows("B6")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_invalid_name_is_rejected(pair: CoordinatorPair, form: Form, bad: Any) -> None:
    with pytest.raises(UsageError, match="name"):
        form.acquire(pair.one, bad)


@pytest.mark.parametrize("field", ["lease_time", "wait_time", "min_lease_time"])
@pytest.mark.parametrize("bad", [-1, math.nan, math.inf, -math.inf, 10**12, "5", None, True])
@pytest.mark.shows("B6")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_invalid_duration_is_rejected(pair: CoordinatorPair, form: Form, name: str, field: str, bad: Any) -> None:
    with pytest.raises(UsageError, match=field):
        form.acquire(pair.one, name, **{field: bad})


@pytest.mark.shows("D5")
@pytest.mark.needs("global_order")
def test_concurrent_calls_each_receive_their_own_lease(pair: CoordinatorPair, form: Form, name: str) -> None:
    names = [f"{name}/{index}" for index in range(60)]
    calls = [form.start_call(pair.one, "acquire", each, node_id=each[-40:]) for each in names]
    leases = [call.result() for call in calls]
    assert [lease.name for lease in leases] == names
    assert [lease.node_id for lease in leases] == [each[-40:] for each in names]
    assert len({lease.token for lease in leases}) == len(names)
    for lease in leases:
        form.on(lease, "release")
