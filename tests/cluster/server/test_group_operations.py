"""Membership and leadership transfer requests, and how a client interprets their replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

import tenure
from tenure.cluster.client.replies import refusal
from tenure.cluster.local import LocalNode
from tenure.cluster.platform.ports import ChangeOutcome, ReplicatedLog
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.server.handlers import change_group
from tenure.cluster.server.validation import fault
from tenure.core.limits import NODE_ID_MAX_BYTES
from tenure.runtime.errors import CoordinationError, Unavailable, UsageError
from tests.cluster.server.support import RawClient, run_on_node

pytestmark = pytest.mark.quick

ID = b"i" * 16


class Log:
    """A fake log that records each request and reports a preset outcome."""

    def __init__(self, outcome: ChangeOutcome | None = None) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self._outcome = outcome or ChangeOutcome("done")

    def change_members(self, add: bool, node_id: str, request: bytes, settled: Callable[[ChangeOutcome], None]) -> None:
        self.asked.append((add, node_id, request))
        settled(self._outcome)

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        self.asked.append((to,))
        settled(self._outcome)


def answers_of(log: Log, *operation: Any, role: str = "admin") -> list[Any]:
    got: list[bytes] = []
    first = change_group(cast(ReplicatedLog, log), role, "someone", list(operation), got.append)
    (answer,) = got if first is None else [first]
    found: list[Any] = unpack(answer)
    return found


def test_operations_reach_log_with_normalized_address(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "tenure")
    log = Log()
    assert answers_of(log, Op.MEMBER_ADD, " h:1", ID) == [Status.OK]
    assert answers_of(log, Op.MEMBER_REMOVE, "[::1]:7", ID) == [Status.OK]
    assert answers_of(log, Op.TRANSFER, "h:2") == [Status.OK]
    assert answers_of(log, Op.TRANSFER, "") == [Status.OK]
    assert log.asked == [(True, "h:1", ID), (False, "[::1]:7", ID), ("h:2",), (None,)]
    assert caplog.text.count("cluster.change_requested") == len(log.asked)
    assert "cluster.change_requested operation=MEMBER_ADD member=h:1 by=someone" in caplog.text


@pytest.mark.parametrize("role", ["client", "peer"])
@pytest.mark.shows("G6")
def test_group_changes_require_admin_role(role: str) -> None:
    log = Log()
    for operation in ((Op.MEMBER_ADD, "h:1", ID), (Op.MEMBER_REMOVE, "h:1", ID), (Op.TRANSFER, "")):
        status, text, _, again = answers_of(log, *operation, role=role)
        assert (status, again) == (Status.REFUSED, False)
        assert "admin role" in text
    assert not log.asked


def test_invalid_address_is_rejected_before_log() -> None:
    log = Log()
    for name in ("", "h", "h:x", "h:99999"):
        assert answers_of(log, Op.MEMBER_ADD, name, ID)[0] == Status.REFUSED
    assert not log.asked


def test_outcomes_map_to_replies_and_errors() -> None:
    cases: list[tuple[bool, type[CoordinationError]]] = [(True, Unavailable), (False, UsageError)]
    for again, kind in cases:
        answer = answers_of(Log(ChangeOutcome("refused", "it cannot be", "do this", again)), Op.MEMBER_ADD, "h:1", ID)
        assert answer == [Status.REFUSED, "it cannot be", "do this", again]
        error = refusal(answer, "members add h:1")
        assert type(error) is kind
        assert str(error) == "members add h:1: it cannot be; do this"
        assert error.applied == "no"
    assert answers_of(Log(ChangeOutcome("unsure")), Op.MEMBER_ADD, "h:1", ID) == [Status.UNSURE]


@pytest.mark.parametrize(
    ("operation", "fine"),
    [
        ([Op.MEMBER_ADD, "h:1", ID], True),
        ([Op.MEMBER_ADD, "h" * NODE_ID_MAX_BYTES, ID], True),
        ([Op.MEMBER_ADD, "h" * (NODE_ID_MAX_BYTES + 1), ID], False),
        ([Op.MEMBER_ADD, b"h:1", ID], False),
        ([Op.MEMBER_ADD, "h:1", b"short"], False),
        ([Op.MEMBER_REMOVE, "h:1"], False),
        ([Op.MEMBERS], True),
        ([Op.MEMBERS, ""], False),
        ([Op.TRANSFER, ""], True),
        ([Op.TRANSFER, None], False),
    ],
)
def test_argument_validation(operation: list[Any], fine: bool) -> None:
    assert (fault(operation) == "") is fine


def test_only_raft_leader_lists_members() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"O" * 16)
        (status, found) = await raw.ask([int(Op.MEMBERS)])
        assert (status, [member["role"] for member in found["members"]]) == (Status.OK, ["leader"])
        node.server.role_changed(False, 2, "elsewhere:1")
        # A node that has just stepped down would otherwise report a group without a leader.
        assert (await raw.ask([int(Op.MEMBERS)]))[:1] == [Status.NOT_LEADER]
        assert (await raw.ask([int(Op.STATUS)]))[0] == Status.OK

    run_on_node(scenario)


def test_local_coordinator_rejects_member_changes() -> None:
    with tenure.local() as coordinator:
        (me,) = coordinator.members.list()
        assert (me.node_id, me.role, me.voter) == ("local", "leader", True)
        with pytest.raises(tenure.UsageError, match="a local coordinator has no Raft group"):
            coordinator.members.add("h:1")
