"""Tests for revocation, which notifies the holder and frees the name once the holder has released the lease."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure import NotLeaderError, UsageError
from tenure.errors import LossReason
from tenure.types import NotHeld
from tests.contract.conftest import FORMS, STORES, CoordinatorPair
from tests.contract.support_forms import Form, Work, lost
from tests.support import eventually

pytestmark = [pytest.mark.quick, pytest.mark.parametrize("pair", ["embedded", "client", *STORES], indirect=True)]


@pytest.fixture
def operator(pair: CoordinatorPair) -> Iterator[Any]:
    with tenure.connect(pair.endpoints, role="admin") as coordinator:
        yield coordinator


@pytest.mark.parametrize("form", FORMS, indirect=True)
@pytest.mark.shows("rule 7")
def test_revoked_lease_is_freed_only_after_action_finishes(
    pair: CoordinatorPair, form: Form, name: str, operator: Any
) -> None:
    work = Work(ignore_cancel=True)
    call = form.start(pair.one, name, work, result=True, auto_extend=True)
    work.wait_started()
    assert form.call(operator, "revoke", name) == 1
    eventually(work.lease.lost.is_set, what="the holder is notified")
    assert work.lease.confidence == "lost"
    # The name stays occupied until the action has finished.
    assert not form.is_free(pair.other, name)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.REVOKED)
    assert form.is_free(pair.other, name)


@pytest.mark.parametrize("form", ["asyncio", "future"], indirect=True)
@pytest.mark.shows("rule 7")
def test_revocation_cancels_action(pair: CoordinatorPair, form: Form, name: str, operator: Any) -> None:
    work = Work()
    call = form.start(pair.one, name, work, result=True)
    work.wait_started()
    assert operator.revoke(name) == 1
    assert lost(call) == (None, None, work.lease.token, LossReason.REVOKED)
    assert work.cancelled.is_set()
    assert form.is_free(pair.other, name)


@pytest.mark.shows("I4")
def test_revoked_lease_cannot_be_extended(pair: CoordinatorPair, form: Form, name: str, operator: Any) -> None:
    lease = form.acquire(pair.one, name)
    assert operator.revoke(name) == 1
    assert operator.revoke(name) == 0
    assert form.on(lease, "extend", 90) == NotHeld()
    assert form.on(lease, "release") is False
    assert form.is_free(pair.other, name)


@pytest.mark.shows("F2")
def test_revoking_one_slot_does_not_affect_others(pair: CoordinatorPair, form: Form, name: str, operator: Any) -> None:
    leases = [form.acquire(pair.one, name, max_leaders=2) for _ in range(2)]
    assert operator.revoke(name, leases[1].slot) == 1
    eventually(leases[1].lost.is_set, what="the holder is notified")
    leases[0].check()
    assert not leases[0].lost.is_set()
    for lease in leases:
        form.on(lease, "release")


def test_revoke_by_token_does_not_affect_successor(pair: CoordinatorPair, name: str, operator: Any) -> None:
    first, other = (pair.one.acquire(name, max_leaders=2) for _ in range(2))
    first.release()
    successor = pair.one.acquire(name, max_leaders=2)
    assert (operator.revoke(name, token=first.token, force=True), operator.revoke(name, token=other.token)) == (0, 1)
    eventually(other.lost.is_set, what="the holder is notified")
    assert (successor.slot, successor.release(), other.release()) == (first.slot, True, False)
    with pytest.raises(UsageError, match="one of them"):
        operator.revoke(name, 0, token=first.token)


@pytest.mark.full
def test_revoke_by_token_is_atomic(pair: CoordinatorPair, name: str, operator: Any) -> None:
    """The lease changes hands constantly, so the holder often changes between ``state`` and ``revoke``."""
    asked, lost_tokens, over = set[int](), [], threading.Event()

    def take_turns() -> None:
        while not over.is_set():
            if (lease := pair.one.acquire(name)) is not None and not lease.release():
                lost_tokens.append(lease.token)

    def revoke_the_holder() -> bool:
        if leader := operator.state(name).leader:
            asked.add(leader.token)
            operator.revoke(name, token=leader.token, force=True)
        return len(asked) >= 60

    with ThreadPoolExecutor() as pool:
        turns = [pool.submit(take_turns) for _ in range(3)]
        try:
            eventually(revoke_the_holder, 40)
        finally:
            over.set()
    assert [turn.result() for turn in turns] == [None] * 3
    assert set(lost_tokens) <= asked


def test_forced_revocation_frees_name_immediately(pair: CoordinatorPair, form: Form, name: str, operator: Any) -> None:
    lease = form.acquire(pair.one, name)
    assert form.call(operator, "revoke", name, force=True) == 1
    successor = form.acquire(pair.other, name)
    assert successor.token > lease.token
    eventually(lease.lost.is_set, what="the former holder is notified")
    form.on(lease, "release")
    successor.check()
    form.on(successor, "release")


@pytest.mark.needs("raft_group")
def test_revoking_needs_the_admin_role(pair: CoordinatorPair, form: Form, name: str) -> None:
    lease = form.acquire(pair.one, name)
    with pytest.raises(UsageError, match="admin"):
        form.call(pair.other, "revoke", name)
    lease.check()
    form.on(lease, "release")


@pytest.mark.shows("rule 7")
def test_assert_leader_with_verify_detects_revocation(pair: CoordinatorPair, name: str, operator: Any) -> None:
    async def in_a_task() -> None:
        async with tenure.aio.LeaderElector(pair.one, tenure.ElectionOptions(on_lost="signal")).leading(name) as lease:
            assert await tenure.aio.assert_leader(verify=True) is lease
            with pytest.raises(UsageError, match=r"tenure\.aio\.assert_leader"):
                tenure.assert_leader(verify=True)
            assert operator.revoke(name, force=True) == 1
            with pytest.raises(NotLeaderError, match=name):
                await tenure.aio.assert_leader(verify=True)

    def in_a_thread() -> None:
        with tenure.LeaderElector(pair.one).leading(name) as lease:
            assert tenure.assert_leader(name, verify=True) is lease
            assert operator.revoke(name, force=True) == 1
            with pytest.raises(NotLeaderError, match=name):
                tenure.assert_leader(verify=True)

    with pytest.raises(tenure.LeaseLostError):
        in_a_thread()
    with pytest.raises(tenure.LeaseLostError):
        asyncio.run(in_a_task())
