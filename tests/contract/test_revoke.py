"""An operator ends a lease: the holder learns of it, and the name is free when the holder confirms."""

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
from tests.contract.conftest import FORMS, Coordinators
from tests.contract.support_forms import Form, Work, lost
from tests.support import eventually

pytestmark = pytest.mark.parametrize("ways", ["embedded", "client", "store"], indirect=True)


@pytest.fixture
def operator(ways: Coordinators) -> Iterator[Any]:
    with tenure.connect(ways.endpoints, role="admin") as coordinator:
        yield coordinator


@pytest.mark.parametrize("form", FORMS, indirect=True)
@pytest.mark.shows("rule 7")
def test_a_revoked_lease_is_lost_and_frees_the_name_when_its_holder_confirms(
    ways: Coordinators, form: Form, name: str, operator: Any
) -> None:
    work = Work(stubborn=True)
    call = form.start(ways.one, name, work, result=True, auto_extend=True)
    work.wait_started()
    assert form.verb(operator, "revoke", name) == 1
    eventually(work.lease.lost.is_set, what="the holder is told")
    assert work.lease.confidence == "lost"
    # Not before its work has ended.
    assert not form.is_free(ways.other, name)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.REVOKED)
    assert form.is_free(ways.other, name)


@pytest.mark.parametrize("form", ["asyncio", "future"], indirect=True)
@pytest.mark.shows("rule 7")
def test_a_revoked_lease_cancels_its_action(ways: Coordinators, form: Form, name: str, operator: Any) -> None:
    work = Work()
    call = form.start(ways.one, name, work, result=True)
    work.wait_started()
    assert operator.revoke(name) == 1
    assert lost(call) == (None, None, work.lease.token, LossReason.REVOKED)
    assert work.cancelled.is_set()
    assert form.is_free(ways.other, name)


@pytest.mark.shows("I4")
def test_a_revoked_lease_cannot_be_extended(ways: Coordinators, form: Form, name: str, operator: Any) -> None:
    lease = form.acquire(ways.one, name)
    assert operator.revoke(name) == 1
    assert operator.revoke(name) == 0
    assert form.on(lease, "extend", 90) == NotHeld()
    assert form.on(lease, "release") is False
    assert form.is_free(ways.other, name)


@pytest.mark.shows("F2")
def test_a_slot_is_revoked_alone(ways: Coordinators, form: Form, name: str, operator: Any) -> None:
    leases = [form.acquire(ways.one, name, max_leaders=2) for _ in range(2)]
    assert operator.revoke(name, leases[1].slot) == 1
    eventually(leases[1].lost.is_set, what="its holder is told")
    leases[0].check()
    assert not leases[0].lost.is_set()
    for lease in leases:
        form.on(lease, "release")


def test_a_token_is_revoked_alone_and_never_its_successor(ways: Coordinators, name: str, operator: Any) -> None:
    first, other = (ways.one.acquire(name, max_leaders=2) for _ in range(2))
    first.release()
    successor = ways.one.acquire(name, max_leaders=2)
    assert (operator.revoke(name, token=first.token, force=True), operator.revoke(name, token=other.token)) == (0, 1)
    eventually(other.lost.is_set, what="its holder is told")
    assert (successor.slot, successor.release(), other.release()) == (first.slot, True, False)
    with pytest.raises(UsageError, match="one of them"):
        operator.revoke(name, 0, token=first.token)


@pytest.mark.long
def test_a_token_is_checked_in_the_step_that_revokes(ways: Coordinators, name: str, operator: Any) -> None:
    """The name changes hands all the time, so its holder is often gone between a look and the revocation."""
    asked, lost_tokens, over = set[int](), [], threading.Event()

    def take_turns() -> None:
        while not over.is_set():
            if (lease := ways.one.acquire(name)) is not None and not lease.release():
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


def test_force_frees_at_once(ways: Coordinators, form: Form, name: str, operator: Any) -> None:
    lease = form.acquire(ways.one, name)
    assert form.verb(operator, "revoke", name, force=True) == 1
    successor = form.acquire(ways.other, name)
    assert successor.token > lease.token
    eventually(lease.lost.is_set, what="the former holder is told")
    form.on(lease, "release")
    successor.check()
    form.on(successor, "release")


@pytest.mark.needs("raft_group")
def test_revoking_needs_the_admin_role(ways: Coordinators, form: Form, name: str) -> None:
    lease = form.acquire(ways.one, name)
    with pytest.raises(UsageError, match="admin"):
        form.verb(ways.other, "revoke", name)
    lease.check()
    form.on(lease, "release")


@pytest.mark.shows("rule 7")
def test_a_verified_leader_is_what_the_raft_group_says(ways: Coordinators, name: str, operator: Any) -> None:
    async def in_a_task() -> None:
        async with tenure.electors.AsyncLeaderElector(ways.one, tenure.ElectionOptions(on_lost="signal")).leading(
            name
        ) as lease:
            assert await tenure.aio.assert_leader(verify=True) is lease
            with pytest.raises(UsageError, match=r"tenure\.aio\.assert_leader"):
                tenure.assert_leader(verify=True)
            assert operator.revoke(name, force=True) == 1
            with pytest.raises(NotLeaderError, match=name):
                await tenure.aio.assert_leader(verify=True)

    def in_a_thread() -> None:
        with tenure.LeaderElector(ways.one).leading(name) as lease:
            assert tenure.assert_leader(name, verify=True) is lease
            assert operator.revoke(name, force=True) == 1
            with pytest.raises(NotLeaderError, match=name):
                tenure.assert_leader(verify=True)

    with pytest.raises(tenure.LeaseLostError):
        in_a_thread()
    with pytest.raises(tenure.LeaseLostError):
        asyncio.run(in_a_task())
