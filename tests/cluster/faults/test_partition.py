"""Partitions between real nodes: an isolated leader, a node that comes back, and a node that receives nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
import tenure.errors
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.maps import from_map
from tenure.cluster.protocol.status import NodeStatus
from tests.cluster.faults.support_frame_client import REFUSALS, FrameClient, acquire, wait_for
from tests.cluster.faults.support_group import (
    ELECTION_S,
    LONGEST_S,
    STEADY,
    LinkedGroup,
    follows,
    leads,
    status_of,
    wait,
)
from tests.cluster.faults.support_links import CLIENT
from tests.support import eventually
from tests.support.nodes import NodeProcess

ATTEMPTS = 3
READ_REQUESTS = (
    acquire("remembered", b"q"),
    wait_for(10, acquire("remembered", b"r")),
    [int(Op.RECORD_GET), b"remembered"],
    [int(Op.STATE), b"remembered", True],
)


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LinkedGroup]:
    with LinkedGroup(tmp_path_factory.mktemp("partition"), options=STEADY) as made:
        yield made


@pytest.fixture
def group(started: LinkedGroup) -> LinkedGroup:
    started.links.heal()
    eventually(lambda: all(follows(node) for node in started.nodes), 30.0, "all nodes know the leader")
    return started


@pytest.mark.shows("E2", "E3", "I1")
def test_isolated_leader_steps_down_and_serves_nothing(group: LinkedGroup) -> None:
    old = group.leader()
    with tenure.connect(old.address, timeout=20.0) as near_old:
        lease = near_old.acquire("job", lease_time=600.0)
        assert lease is not None
        # The client is on the old leader's side of the partition. Otherwise it would find the new leader.
        for node in group.other_than(old):
            group.links.part(CLIENT, node.address)
        group.links.isolate(old.address)
        # The old leader may reply for one election timeout, because no other node can be elected before then.
        wait(ELECTION_S)
        with pytest.raises(tenure.CoordinationError):
            near_old.state("job", consistent=True, timeout=0.5)
        eventually(lambda: not leads(old), 30.0, "the isolated leader steps down")
        with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
            near_old.acquire("job", timeout=0.5)
        with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
            near_old.acquire("other", timeout=0.5)

        for node in group.other_than(old):
            group.links.rejoin(CLIENT, node.address)
        others = ",".join(node.address for node in group.other_than(old))
        new: list[NodeProcess] = []

        def led_by_another() -> bool:
            new[:] = [node for node in group.other_than(old) if leads(node)]
            return bool(new)

        eventually(led_by_another, 30.0, "another node leads")
        with tenure.connect(others) as elsewhere:
            # The lease survives the change of Raft leader and still belongs to the same holder.
            assert elsewhere.acquire("job") is None
            assert elsewhere.state("job", consistent=True).leader is not None
            assert lease.confidence == "held"
            other = elsewhere.acquire("other", lease_time=60.0)
            assert other is not None
            before = status_of(new[0])
            group.links.heal()
            eventually(lambda: follows(old), 20.0, "the old leader is back")
            after = status_of(new[0])
            assert (after.role, after.term) == ("leader", before.term), "a returning node must not depose the leader"
            assert [status_of(node).term for node in group.nodes] == 3 * [before.term]
            assert other.release()
        assert lease.release()


@pytest.mark.shows("A2")
def test_partitioned_holder_learns_why_it_lost_its_lease(group: LinkedGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    with tenure.connect(group.endpoints) as holder:
        # A pause of this process would take precedence as the reason.
        monkeypatch.setattr(type(holder._backend.loop), "paused_s", lambda _: 0.0)
        lease = holder.acquire("cut-off", lease_time=10.0, auto_extend=True)
        assert lease is not None
        for node in group.nodes:
            group.links.part(CLIENT, node.address)
        assert lease.lost.wait(20.0)
        assert lease.lost.reason is tenure.errors.LossReason.UNREACHABLE
        assert re.match(r"last renewed \d+\.\d s ago; 127\.0\.0\.1:\d+", lease.lost.detail), lease.lost.detail
        holder.close(limit=0)


@pytest.mark.shows("E2")
def test_isolated_leader_serves_no_reads_before_it_steps_down(group: LinkedGroup) -> None:
    """One election timeout after the partition, the node still considers itself the leader but must not reply."""
    for _ in range(ATTEMPTS):
        answers = _answers_without_a_majority(group)
        if answers:
            break
        # The leader stepped down before any request reached it, so try again.
        group.links.heal()
        eventually(lambda: all(follows(node) for node in group.nodes), 30.0, "all nodes know the leader")
    assert answers
    assert {answer[0] for answer in answers} <= REFUSALS, answers


def _answers_without_a_majority(group: LinkedGroup) -> list[list[Any]]:
    """Return the replies of an isolated Raft leader between one election timeout and the moment it steps down."""
    old = group.leader()
    with FrameClient(old, 1) as holder, FrameClient(old, 2) as waiter, FrameClient(old, 3) as asking:
        assert holder.ask(acquire("remembered", b"h"))[0][0] == Status.OK
        waits = waiter.send(wait_for(60_000, acquire("remembered", b"w")))
        eventually(lambda: _status(waiter).waiters == 1, 20.0, "a client is waiting")
        answered = [answer[0] for answer in asking.ask(*READ_REQUESTS)]
        assert answered == [Status.HELD, Status.HELD, Status.OK, Status.OK]
        group.links.isolate(old.address)
        wait(ELECTION_S)
        asked: list[int] = []
        while True:
            numbers = asking.send(*READ_REQUESTS)
            # Requests on one connection are handled in order, so a leader here was also the leader for those above.
            if _status(asking).role != "leader":
                break
            asked += numbers
            _status(waiter)
            wait(0.1)
        return [asking.answer(number) for number in asked] + [waiter.answer(number) for number in waits if asked]


def _status(asking: FrameClient) -> NodeStatus:
    return from_map(NodeStatus, asking.ask([int(Op.STATUS)])[0][1])


@pytest.mark.shows("E3")
def test_node_that_receives_nothing_does_not_depose_the_leader(group: LinkedGroup) -> None:
    leader = group.leader()
    before = status_of(leader)
    deaf = group.other_than(leader)[0]
    for node in group.other_than(deaf):
        group.links.block(node.address, deaf.address)
    wait(1.1 * LONGEST_S)
    group.links.heal()
    eventually(lambda: follows(deaf), 20.0, "the node follows the leader again")
    after = status_of(leader)
    assert (after.role, after.term) == ("leader", before.term)
