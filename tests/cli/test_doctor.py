"""Tests that ``tenure doctor`` finds each kind of problem, and reports nothing for a healthy Raft group."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.types
from tenure.cli.group.checks import CHECKS, GroupState
from tenure.cluster.net.secrets import ROLES
from tenure.cluster.platform import machine
from tenure.cluster.protocol.status import NodeStatus, Report
from tests.cli.support_cli import WITHIN_S
from tests.cli.support_cli import tenure as command
from tests.support import eventually
from tests.support.nodes import NodeGroup

HEALTHY = NodeStatus(
    has_quorum=True,
    cluster_id="ab",
    machine="",
    syncs=1000,
    sync_s=2.0,
    election_min_ms=1000,
    clock_ahead_s=0.0,
    descriptors_max=11_000,
    memory_bytes=4 << 30,
    tls=True,
    report=Report(has_data=True),
)
ADDRESSES = ["10.0.0.1:7101", "10.0.0.2:7101", "10.0.0.3:7101"]


def found(changes: dict[str, Any], members: list[str] = ADDRESSES) -> list[tuple[str, str]]:
    """Return the findings for a healthy group after applying ``changes`` to its last node."""
    nodes = dict.fromkeys(members, HEALTHY)
    nodes[members[-1]] = HEALTHY._replace(**changes)
    return [(finding.severity, finding.text) for check in CHECKS for finding in check(GroupState(members, nodes, []))]


@pytest.mark.quick
def test_a_healthy_group_has_no_findings() -> None:
    assert found({}) == []


@pytest.mark.quick
@pytest.mark.parametrize(
    ("changes", "severity", "text"),
    [
        ({"sync_s": 400.0}, "warning", "takes 400 ms, which is too slow for an election timeout of 1000 ms"),
        ({"delay_ms": 80}, "notice", "waiting for the GIL, most recently for 80 ms"),
        ({"clock_ahead_s": 90.0}, "warning", "10.0.0.3:7101 is 90.0 s ahead"),
        ({"descriptors_max": 1024}, "notice", "limited to 1024 file descriptors"),
        ({"memory_bytes": 128 << 20}, "warning", "has 128 MiB of memory"),
        ({"tls": False}, "warning", "without TLS"),
    ],
)
def test_each_node_problem_is_found(changes: dict[str, Any], severity: str, text: str) -> None:
    ((reported, what),) = found(changes)
    assert reported == severity
    assert text in what


def test_too_few_members_are_reported() -> None:
    assert [severity for severity, _ in found({}, ADDRESSES[:1])] == ["notice"]
    ((severity, text),) = found({}, ADDRESSES[:2])
    assert (severity, "2 members" in text) == ("warning", True)


@pytest.mark.parametrize(
    ("last", "text"),
    [
        ((b"new", b"old"), "every replica lists the same peer secret first"),
        ((b"new",), "every replica lists the same peer secret first"),
        ((b"old",), "and spare:1 may not have the new one"),
        ((b"old", b"new"), "and spare:1 may not have the new one"),
        (None, "and spare:1 may not have the new one"),
    ],
)
def test_the_old_secret_can_go_once_every_replica_has_the_new_one(last: tuple[bytes, ...] | None, text: str) -> None:
    nodes = dict.fromkeys(ADDRESSES, HEALTHY._replace(secret_fingerprints={"peer": (b"new", b"old")}))
    others = {} if last is None else {"spare:1": HEALTHY._replace(secret_fingerprints={"peer": last})}
    state = GroupState(ADDRESSES, nodes, [], others=others, spares=["spare:1"])
    (finding,) = [finding for check in CHECKS for finding in check(state) if "secret" in finding.text]
    assert text in finding.text


@pytest.mark.quick
@pytest.mark.shows("T18")
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("forgotten", [ADDRESSES[0], "spare:1"])
@pytest.mark.parametrize(
    ("listed", "text"),
    [
        ((b"new", b"old"), "{role} secret first, but the old one still works on {forgotten}"),
        ((b"old",), "the {role} secret of {forgotten} differs"),
    ],
)
def test_a_replica_that_still_accepts_the_old_secret_is_named(
    role: str, forgotten: str, listed: tuple[bytes, ...], text: str
) -> None:
    finished: dict[str, tuple[bytes, ...]] = dict.fromkeys(ROLES, (b"new",))
    nodes = dict.fromkeys([*ADDRESSES, "spare:1"], HEALTHY._replace(secret_fingerprints=finished))
    nodes[forgotten] = HEALTHY._replace(secret_fingerprints={**finished, role: listed})
    others = {"spare:1": nodes.pop("spare:1")}
    state = GroupState(ADDRESSES, nodes, [], others=others, spares=["spare:1"])
    (finding,) = [finding for check in CHECKS for finding in check(state) if "secret" in finding.text]
    assert finding.severity == "warning"
    assert text.format(role=role, forgotten=forgotten) in finding.text


def test_node_that_refuses_the_command_is_not_reported_as_down() -> None:
    state = GroupState(ADDRESSES, dict.fromkeys(ADDRESSES[1:], HEALTHY), [], refusals={ADDRESSES[0]: "role disabled"})
    (finding,) = [finding for check in CHECKS for finding in check(state)]
    assert (finding.severity, "refuses" in finding.text) == ("warning", True)


def test_nearly_expired_lease_is_reported() -> None:
    def lease(name: str, expires_in: float, session: int) -> tenure.types.LeaseInfo:
        return tenure.types.LeaseInfo(name, 0, 1, "web-1:1", expires_in, 60 - expires_in, 60.0, 1, session, False)

    leases = [lease("report", 5, 0), lease("poll", 5, 7), lease("import", 50, 0)]
    nodes = dict.fromkeys(ADDRESSES, HEALTHY)
    (finding,) = [finding for check in CHECKS for finding in check(GroupState(ADDRESSES, nodes, leases))]
    assert finding.text.startswith("report: more than 80% of the lease time has passed")


def test_lease_that_may_not_survive_an_election_is_reported() -> None:
    lease = tenure.types.LeaseInfo("short", 0, 1, "web-1:1", 2.0, 0.0, 2.0, 1, 7, False)
    nodes = dict.fromkeys(ADDRESSES, HEALTHY)
    (finding,) = [finding for check in CHECKS for finding in check(GroupState(ADDRESSES, nodes, [lease]))]
    assert finding.text.startswith("short: the lease time is shorter than 4 s")


@pytest.mark.shows("U19")
def test_nodes_that_share_a_machine_without_a_boot_id_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "_BOOT_ID", str(tmp_path / "missing"))
    nodes = {}
    for address, host in zip(ADDRESSES, ("mac-1", "mac-1", "mac-2"), strict=True):
        monkeypatch.setattr(machine, "host_name", lambda host=host: host)
        nodes[address] = HEALTHY._replace(machine=machine.describe()["machine"])
    (finding,) = [finding for check in CHECKS for finding in check(GroupState(ADDRESSES, nodes, []))]
    assert finding.text.startswith(f"{ADDRESSES[0]} and {ADDRESSES[1]} run on the same machine")


def test_doctor_examines_a_real_group(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints) as coordinator:

        def texts(status: int = 1) -> list[str]:
            result = command(["doctor", "--connect", group.endpoints, "--json"], tmp_path)
            assert result.returncode == status, result.stderr
            findings = json.loads(result.stdout)["findings"]
            # The nodes cannot raise their limit on open files after ``ulimit -n``.
            return [each["text"] for each in findings if "file descriptors" not in each["text"]]

        # After any pause, a healthy group briefly reports no quorum.
        same = "run on the same machine, so they can fail together"
        eventually(lambda: [text.endswith(same) for text in texts()] == [True], WITHIN_S)
        holders = [
            coordinator.acquire("pool", max_leaders=2, metadata={"worker_version": version})
            for version in ("1.4.1", "1.4.2")
        ]
        assert all(holders)
        killed, second = group.followers()
        killed.kill()
        silent = f"node {killed.address} did not respond"
        versions = "pool is held by workers with different versions: 1.4.1, 1.4.2"
        eventually(lambda: silent in (output := "\n".join(texts())) and versions in output, WITHIN_S)
        second.kill()
        # The leader notices the loss of its quorum only after an election timeout.
        error = "error: The Raft group has no quorum, so it cannot grant leases\n    Start "
        doctor = ["doctor", "--connect", group.endpoints]
        eventually(lambda: command(doctor, tmp_path).stdout.startswith(error), WITHIN_S)


@pytest.mark.shows("U9")
def test_doctor_names_the_remedy_if_a_node_is_too_slow_to_respond(tmp_path: Path) -> None:
    # The kernel accepts the connection, but no process responds.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        result = command(["doctor", "--connect", address, "--timeout", "0.5"], tmp_path)
    assert result.returncode == 69
    assert "that the nodes are running" in result.stderr
    assert "node_process=True" in result.stderr


def test_remedies_name_a_refusal_and_both_forms_of_a_setting() -> None:
    nodes = dict.fromkeys(ADDRESSES[:2], HEALTHY._replace(peer_refusals={ADDRESSES[2]: "another secret"}))
    text = str([finding for check in CHECKS for finding in check(GroupState(ADDRESSES, nodes, [], voters=3))])
    assert all(words in text for words in ("another secret", "voters=3 to join()", "--voters 3"))
    assert "if it is down" not in text
