"""Tests that a latch acquires its lease, reports a loss before a successor starts, and then rejoins the queue."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure import UsageError
from tenure.testing import FakeCoordinator
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import TIMEOUT_S, Form, LoopThread
from tests.contract.support_latch import CallbackLog, Latch
from tests.support import eventually

pytestmark = pytest.mark.quick


class LatchFactory:
    def __init__(self, form: str, loop: asyncio.AbstractEventLoop) -> None:
        self.form = form
        self._loop = loop
        self._made: list[Latch] = []

    def __call__(self, coordinator: Any, name: str, log: CallbackLog, **options: Any) -> Latch:
        self._made.append(Latch(self.form, self._loop, coordinator, name, log, **options))
        return self._made[-1]

    def close(self) -> None:
        for latch in self._made:
            latch.do("close")


@pytest.fixture
def make_latch(form: Form, loop_thread: LoopThread) -> Iterator[LatchFactory]:
    maker = LatchFactory(form.name, loop_thread.loop)
    yield maker
    maker.close()


@pytest.mark.shows("I1")
@pytest.mark.needs("fair_queue")
def test_second_latch_takes_over_when_leader_closes(pair: CoordinatorPair, make_latch: LatchFactory, name: str) -> None:
    logs = CallbackLog(), CallbackLog()
    one, other = make_latch(pair.one, name, logs[0]), make_latch(pair.other, name, logs[1])
    one.do("start")
    assert one.leads()
    other.do("start")
    eventually(lambda: pair.one.state(name, consistent=True).waiters == 1, what="the second latch is queued")
    assert other.do("wait", 0) is False
    assert (one.latch.is_leader, other.latch.is_leader) == (True, False)
    # Inside the callback, ``current_lease()`` returned the latch's lease.
    assert [lease.token for lease in logs[0].current] == [one.latch.lease.token]
    assert other.latch.lease is None
    one.do("close")
    assert (one.latch.is_leader, logs[0].calls) == (False, ["elected", "lost"])
    assert other.leads()
    assert logs[1].leases[0].token > logs[0].leases[0].token
    assert one.do("wait", 0) is False


def test_latch_renews_its_lease(tenure_fake: FakeCoordinator, make_latch: LatchFactory, name: str) -> None:
    log = CallbackLog()
    latch = make_latch(tenure_fake, name, log, lease_time=10)
    latch.do("start")
    assert latch.leads()
    tenure_fake.clock.advance(30)
    assert tenure_fake.acquire(name) is None
    assert latch.latch.is_leader
    assert log.calls == ["elected"]


@pytest.mark.shows("C9")
def test_closing_latch_holds_lease_until_on_lost_returns(
    pair: CoordinatorPair, make_latch: LatchFactory, name: str
) -> None:
    log = CallbackLog()
    latch = make_latch(pair.one, name, log)
    latch.do("start")
    assert latch.leads()
    if make_latch.form == "blocking":
        log.hold.clear()
        closing = threading.Thread(target=latch.do, args=("close",))
        closing.start()
        eventually(lambda: not latch.latch.is_leader, what="the latch steps down")
        # ``on_lost`` has not returned yet, so the lease is still held.
        assert pair.other.acquire(name) is None
        log.hold.set()
        closing.join(TIMEOUT_S)
    latch.do("close")
    assert log.calls == ["elected", "lost"]
    lease = pair.other.acquire(name)
    assert lease is not None
    lease.release()


@pytest.mark.parametrize("pair", ["client", "memory"], indirect=True)
@pytest.mark.shows("rule 7")
def test_revoked_latch_calls_on_lost_and_rejoins_queue(
    pair: CoordinatorPair, make_latch: LatchFactory, name: str
) -> None:
    log = CallbackLog()
    latch = make_latch(pair.one, name, log)
    latch.do("start")
    assert latch.leads()
    successor = tenure.LeaderElector(pair.other, tenure.ElectionOptions(wait_time=20))
    with tenure.connect(pair.endpoints, role="admin") as operator:
        seen: list[list[str]] = []
        following = threading.Thread(target=lambda: successor.run_if_leader(name, lambda: seen.append([*log.calls])))
        following.start()
        eventually(lambda: pair.one.state(name, consistent=True).waiters == 1, what="the successor is queued")
        assert operator.revoke(name) == 1
        following.join(TIMEOUT_S)
    # ``on_lost`` had already been called when the successor's action ran.
    assert seen == [["elected", "lost"]]
    assert latch.leads()
    assert log.calls == ["elected", "lost", "elected"]
    assert log.leases[1].token > log.leases[0].token


@pytest.mark.shows("F6")
def test_tenant_latch_uses_prefixed_name(pair: CoordinatorPair, make_latch: LatchFactory, name: str) -> None:
    latch = make_latch(pair.one, name, CallbackLog())
    latch.latch = latch.latch.for_tenant("acme")
    latch.do("start")
    assert latch.leads()
    assert latch.latch.lease.name == f"tenant:acme:{name}"
    state = latch.do("state", name)
    assert (state.name, state.full_name, state.leader.token) == (
        name,
        f"tenant:acme:{name}",
        latch.latch.lease.token,
    )
    with pytest.raises(UsageError, match="started"):
        latch.latch.for_tenant("other")


@pytest.mark.shows("B6")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_latch_rejects_invalid_arguments_and_second_start(
    pair: CoordinatorPair, make_latch: LatchFactory, name: str
) -> None:
    latch = make_latch(pair.one, name, CallbackLog())
    with pytest.raises(UsageError, match="not started"):
        latch.do("wait", 0)
    with pytest.raises(UsageError, match="name"):
        make_latch(pair.one, "a b", CallbackLog())
    latch.do("start")
    with pytest.raises(UsageError, match="started"):
        latch.do("start")
    with pytest.raises(UsageError, match="timeout"):
        latch.do("wait", -1)
    latch.do("close")
    latch.do("close")
    closed = make_latch(pair.one, name, CallbackLog())
    closed.do("close")
    with pytest.raises(UsageError, match="closed"):
        closed.do("start")
