"""A node's status on the wire."""

from __future__ import annotations

import pytest

from tenure.cluster.client.rows import cluster_status
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.maps import from_map, to_map
from tenure.cluster.protocol.status import MemberStatus, NodeStatus, Report


def test_status_survives_the_wire_and_fields_of_a_later_release_are_ignored() -> None:
    status = NodeStatus(
        members=(MemberStatus("a:1", voter=False, lag=0), MemberStatus()),
        report=Report(founders=(("a:1", b"x"),)),
        silent_ms={"a:1": 5},
    )
    assert from_map(NodeStatus, unpack(pack({**to_map(status), "later": 1}))) == status


@pytest.mark.parametrize(
    "fields",
    [[], {"term": None}, {"leader": 1}, {"members": [{"lag": "1"}]}, {"restores": [[1]]}, {"silent_ms": {"a": "b"}}],
)
def test_wrong_type_at_any_depth_is_refused(fields: object) -> None:
    with pytest.raises(ValueError, match="malformed NodeStatus"):
        from_map(NodeStatus, fields)


@pytest.mark.shows("T17")
@pytest.mark.parametrize(("stalled_ms", "tolerates"), [(5000, 1), (5001, 0)])
def test_a_voter_that_stores_nothing_cannot_stand_in_for_another(stalled_ms: int, tolerates: int) -> None:
    members = tuple(MemberStatus(name, "follower", connected=True, voter=True) for name in ("a:1", "b:1", "c:1"))
    status = NodeStatus(has_quorum=True, members=members, stalled_ms={"c:1": stalled_ms})
    assert cluster_status(status).tolerates == tolerates
