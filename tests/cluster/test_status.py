"""A node's status on the wire."""

from __future__ import annotations

import pytest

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
