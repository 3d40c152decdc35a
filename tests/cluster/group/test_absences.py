"""The leader of a static group reports a member that is missing, because nothing replaces it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.group.support import WITHIN_S
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.mark.shows("L2")
def test_leader_warns_once_about_a_missing_member_and_reports_its_return(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, options=["--replace-after", "1"]) as group:
        leader, dead = group.leader(), group.followers()[0]
        dead.kill()
        eventually(lambda: f"group.member_missing member={dead.address}" in leader.log(), WITHIN_S)
        dead.start()
        eventually(lambda: f"group.member_back member={dead.address}" in leader.log(), WITHIN_S)
        assert leader.log().count(f"group.member_missing member={dead.address}") == 1
