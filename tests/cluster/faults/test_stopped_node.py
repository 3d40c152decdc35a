"""A node is paused with SIGSTOP for longer than an election takes, and resumes with stale requests and stale state."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import tenure
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.env import boot_clock
from tests.cluster.faults.support_frame_client import REFUSALS, FrameClient, acquire, wait_for
from tests.cluster.faults.support_group import LONGEST_S, STEADY, caught_up, follows, leads, status_of
from tests.support import eventually
from tests.support.nodes import NodeGroup

SETTLED_WITHIN_S = 30.0


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path_factory.mktemp("stopped"), options=STEADY) as made:
        yield made


@pytest.fixture
def group(started: NodeGroup) -> Iterator[NodeGroup]:
    eventually(lambda: all(follows(node) for node in started.nodes), SETTLED_WITHIN_S, "all nodes know the leader")
    yield started
    for node in started.nodes:
        node.resume()


def _terms(group: NodeGroup) -> dict[str, tuple[str, int]]:
    return {node.address: (status_of(node).role, status_of(node).term) for node in group.nodes}


@pytest.mark.shows("B2", "E3", "I1", "I4")
def test_request_queued_at_a_paused_leader_is_not_granted(group: NodeGroup) -> None:
    old = group.leader()
    others = [node for node in group.nodes if node is not old]
    with (
        FrameClient(old, 1) as late,
        tenure.connect([node.address for node in others], timeout=SETTLED_WITHIN_S) as elsewhere,
    ):
        ((status, token, *_),) = late.ask(acquire("late/before", b"b"))
        assert status == Status.OK, "the client works before the pause"
        old.pause()
        sent = late.send(
            acquire("late/taken", b"t"),
            wait_for(60_000, acquire("late/taken", b"w")),
            acquire("late/free", b"f"),
            [int(Op.RELEASE), b"b" * 16, b"late/before", token, 0],
        )
        eventually(lambda: any(leads(node) for node in others), SETTLED_WITHIN_S, "another node leads")
        taken = elsewhere.acquire("late/taken", lease_time=600.0)
        assert taken is not None
        assert taken.token > token
        new = next(node for node in others if leads(node))
        term = status_of(new).term
        old.resume()
        answers = [late.answer(number) for number in sent]
        assert {answer[0] for answer in answers} <= REFUSALS, answers
        eventually(lambda: follows(old), SETTLED_WITHIN_S, "the old leader follows")
        assert _terms(group) == {
            node.address: ("leader" if node is new else "follower", term) for node in group.nodes
        }, "a returning node must not depose the leader"
        found = {lease.name: (lease.token, lease.node_id) for lease in elsewhere.leases("late/")}
        assert found == {"late/before": (token, "asking"), "late/taken": (taken.token, taken.node_id)}
        assert taken.confidence == "held"
        assert taken.release()


@pytest.mark.shows("E3")
def test_paused_follower_causes_no_outage_and_no_election(group: NodeGroup) -> None:
    leader = group.leader()
    before = status_of(leader)
    sleeper = group.followers()[0]
    with tenure.connect(leader.address, timeout=SETTLED_WITHIN_S) as coordinator:
        sleeper.pause()
        until = boot_clock() + 1.1 * LONGEST_S
        while boot_clock() < until:
            lease = coordinator.acquire("job", lease_time=60.0)
            assert lease is not None
            assert lease.release()
        sleeper.resume()
        eventually(lambda: caught_up(group, sleeper), SETTLED_WITHIN_S, "the follower has caught up")
        assert coordinator.acquire("job") is not None
    assert _terms(group) == {
        node.address: ("leader" if node is leader else "follower", before.term) for node in group.nodes
    }
