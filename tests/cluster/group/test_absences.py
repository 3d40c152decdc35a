"""The leader of a static group reports a member that is missing, because nothing replaces it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.group.support import WITHIN_S
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.mark.shows("L2")
def test_leader_warns_once_about_a_missing_member_and_reports_its_return(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, options=["--replace-after", "3"]) as group:

        def most_reports(event: str) -> int:
            """Look at every node, because the leader may change."""
            return max(node.log().count(f"{event} member={dead.address}") for node in group.nodes)

        dead = group.followers()[0]
        dead.kill()
        eventually(lambda: most_reports("group.member_missing"), WITHIN_S)
        dead.start()
        eventually(lambda: most_reports("group.member_back"), WITHIN_S)
        assert most_reports("group.member_missing") == 1
