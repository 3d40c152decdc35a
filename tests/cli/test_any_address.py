"""The operator's commands describe the Raft group as it is, whichever address they are given."""

from __future__ import annotations

import json
import resource
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import findings, run
from tests.cluster.group.conftest import fleet
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.support import eventually
from tests.support.nodes import free_ports

__all__ = ["fleet"]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.fixture
def usual_limit_on_open_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.shows("L8", "U20")
@pytest.mark.usefixtures("usual_limit_on_open_files")
@pytest.mark.parametrize("odd", [pytest.param("extra", marks=pytest.mark.quick), "stale"])
def test_commands_describe_a_static_group_through_a_node_that_is_no_member(
    tmp_path: Path, stack: ExitStack, odd: str
) -> None:
    *members, outsider, gone = (f"127.0.0.1:{port}" for port in free_ports(5))

    def join(address: str, peers: list[str]) -> tenure.Coordinator:
        joined = tenure.join(address, peers, data_dir=str(tmp_path / address), ready_timeout=0)
        stack.callback(joined.close, limit=0)
        return joined

    nodes = [join(address, members) for address in members]
    eventually(lambda: all(node.ready(timeout=WITHIN_S) for node in nodes), WITHIN_S)
    join(outsider, members if odd == "extra" else [members[0], gone, outsider])

    def ask(line: str) -> Any:
        return json.loads(run(tmp_path, f"{line} --connect {outsider} --json"))

    status = ask("status")
    assert [(row["node_id"], row["lag"] is None) for row in status["members"]] == [(m, False) for m in sorted(members)]
    assert [row["node_id"] for row in ask("members list")["members"]] == sorted(members)
    assert ask("snapshot save first")["members"] == ask("snapshot save second --any-node")["members"] == sorted(members)
    assert ask(f"transfer {members[1]}") == {"leader": members[1]}
    same_machine, client = findings(tmp_path, outsider)
    assert outsider not in same_machine
    assert client.startswith(f"notice: {outsider} is not a member")

    for node in nodes[1:]:
        node.close(limit=0)
    eventually(lambda: not nodes[0].status().has_quorum, WITHIN_S)
    status = json.loads(run(tmp_path, f"status --connect {outsider} --json", 69))
    assert (status["node_id"], [row["node_id"] for row in status["members"]]) == (members[0], sorted(members))
    assert gone not in "".join(findings(tmp_path, outsider))


@pytest.mark.shows("L8")
def test_commands_manage_a_group_through_a_spare(fleet: Fleet, tmp_path: Path) -> None:
    voters = fleet.form(zone="west")
    fleet.await_ready(spare := fleet.start(zone="east", voters=5))
    rows = [line.split() for line in run(tmp_path, "members list", TENURE_DISCOVER=spare).splitlines()]
    assert {row[0]: (row[1] == "spare", row[-1]) for row in rows[1:]} == {
        **dict.fromkeys(voters, (False, "west")),
        spare: (True, "east"),
    }
    assert "kind          managed, 3 voters\n" in run(tmp_path, f"status --discover {spare}")
    for line in ("snapshot save first", "snapshot save second --any-node"):
        assert json.loads(run(tmp_path, f"{line} --connect {spare} --json"))["members"] == sorted(voters)
    settings, zone = findings(tmp_path, voters[0])
    assert zone.startswith("notice: A majority of the voters is in the zone west")
    assert settings.startswith(f"warning: {spare} is configured for a managed group of 5 voters")
    assert "stop the replica" in run(tmp_path, f"members remove {voters[0]} --connect {spare}", 2)
    assert "chooses its own voters" in run(tmp_path, f"members add {voters[0]} --connect {spare}", 2)
    assert "will keep 5 voters" in run(tmp_path, f"members resize 5 --connect {spare}")
    (advice,) = [each for each in findings(tmp_path, spare) if "replicas" in each]
    assert advice.endswith("; Run at least 5 replicas, and the group grows by itself.")


def test_status_says_what_a_replica_waits_for(fleet: Fleet, tmp_path: Path) -> None:
    alone = fleet.start()
    eventually(lambda: "needs 3 replicas" in run(tmp_path, f"status --connect {alone}", 69), WITHIN_S)
    (finding,) = findings(tmp_path, alone)
    assert finding.startswith(f"error: No Raft group was found, and {alone} is waiting: a new Raft group needs 3")


def test_doctor_reports_a_second_group(fleet: Fleet, tmp_path: Path) -> None:
    other = Fleet(tmp_path / "other")
    try:
        both = f"{fleet.form()[0]},{other.form()[0]}"
        assert findings(tmp_path, both)[0].startswith("error: There is a second Raft group")
    finally:
        other.stop()
