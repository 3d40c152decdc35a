"""Tests for the operator commands ``node``, ``status``, ``leases`` and ``revoke`` (scenario E13)."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import pytest

import tenure as api
from tests.cli.support_cli import WITHIN_S, fill, is_one_line, start, status_with_quorum, tenure
from tests.contract.support_forms import ThreadCall
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"


@contextmanager
def running(
    arguments: list[str], directory: Path, env: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[str]]:
    """Start a node process and wait until it reports that it is ready."""
    process = start(["node", *arguments], directory, env=env)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert re.fullmatch(r"tenure: node \S+ is ready\n", line), (line, process.communicate())
        yield process
    finally:
        process.kill()
        process.communicate()


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def addresses(directory: Path) -> list[str]:
    (port,) = free_ports(1)
    found = [f"127.0.0.1:{port}", f"localhost:{port}", f"unix:{directory}/socket"]
    return [*found, f"[::1]:{port}"] if has_ipv6() else found


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_stops_cleanly(tmp_path: Path, number: int) -> None:
    (port,) = free_ports(1)
    with running(["--listen", f"127.0.0.1:{port}", "--single"], tmp_path) as process:
        process.send_signal(number)
        assert process.wait(WITHIN_S) == 0
        assert process.stderr is not None
        assert "Traceback" not in process.stderr.read()
    assert (tmp_path / "tenure-data" / f"127.0.0.1:{port}").is_dir()


def test_every_form_of_address_works(tmp_path: Path) -> None:
    for at, address in enumerate(addresses(tmp_path)):
        with running(["--listen", address, "--single", "--data-dir", f"data-{at}"], tmp_path):
            result = tenure(["status", "--connect", address, "--json"], tmp_path)
            assert result.returncode == 0, (address, result.stderr)
            assert json.loads(result.stdout)["leader"] == address


def test_options_come_from_the_environment(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    env = {
        "TENURE_LISTEN": f"127.0.0.1:{port}",
        "TENURE_SINGLE": "1",
        "TENURE_EPHEMERAL": "yes",
        "TENURE_LOG_FORMAT": "json",
        "TENURE_LOG_LEVEL": "debug",
    }
    with running([], tmp_path, env) as process:
        process.terminate()
        assert process.stderr is not None
        lines = [json.loads(line) for line in process.stderr.read().splitlines()]
        assert process.wait(WITHIN_S) == 0
    assert lines
    assert {"time", "level", "logger", "event"} <= set(lines[0])
    assert not list(tmp_path.iterdir()), "an ephemeral node stores nothing"


def test_node_accepts_only_clients_with_correct_secret(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    (tmp_path / "secret").write_text("correct horse battery staple")
    (tmp_path / "other").write_text("incorrect horse battery staple")
    node = ["--listen", address, "--single", "--secret-file", "secret"]
    with running(node, tmp_path) as process:
        good = tenure(["status", "--connect", address, "--secret-file", "secret"], tmp_path)
        assert good.returncode == 0, good.stderr
        for more in ([], ["--secret-file", "other"]):
            bad = tenure(["status", "--connect", address, *more], tmp_path)
            assert bad.returncode == 1
            assert is_one_line(bad.stderr), bad.stderr
            assert "secret" in bad.stderr
            assert "horse" not in bad.stderr
        process.terminate()
        assert process.stderr is not None
        assert "horse" not in process.stderr.read()


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path_factory.mktemp("group")) as group:
        yield group


@pytest.mark.parametrize("option", ["--single", "--peers"])
@pytest.mark.shows("I1")
def test_stored_membership_overrides_command_line(tmp_path: Path, option: str) -> None:
    with NodeGroup(tmp_path) as group:
        node = group.nodes[0]
        node.kill()
        (port,) = free_ports(1)
        peers = [] if option == "--single" else [f"{group.nodes[1].address},127.0.0.1:{port}"]
        process = start(["node", "--listen", node.address, "--data-dir", str(node.data_dir), option, *peers], tmp_path)
        try:
            assert process.stderr is not None
            log_line = next(line for line in iter(process.stderr.readline, "") if "raft.peers_ignored" in line)
            assert all(member.address in log_line for member in group.nodes), log_line
            members = {member.address for member in group.nodes}

            def has_rejoined() -> bool:
                found = json.loads(tenure(["status", "--connect", node.address, "--json"], tmp_path).stdout or "{}")
                return bool(found) and found["has_quorum"] and {each["node_id"] for each in found["members"]} == members

            eventually(has_rejoined, 20.0, "the node is still a member of its group")
        finally:
            process.terminate()
            process.communicate(timeout=20)


@pytest.mark.shows("I1")
def test_empty_node_with_different_peers_adopts_group_membership(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group:
        node = group.nodes[0]
        node.kill()
        (port,) = free_ports(1)
        peers = ",".join([*(member.address for member in group.nodes), f"127.0.0.1:{port}"])
        process = start(["node", "--listen", node.address, "--ephemeral", "--peers", peers], tmp_path)
        try:
            members = {member.address for member in group.nodes}

            def has_rejoined() -> bool:
                found = json.loads(tenure(["status", "--connect", node.address, "--json"], tmp_path).stdout or "{}")
                return bool(found) and found["has_quorum"] and {each["node_id"] for each in found["members"]} == members

            eventually(has_rejoined, 30.0, "the node counts only the members of its group")
        finally:
            process.terminate()
            process.communicate(timeout=20)


def test_waiting_node_logs_missing_peers(tmp_path: Path) -> None:
    one, two, three = (f"127.0.0.1:{port}" for port in free_ports(3))
    process = start(["node", "--listen", one, "--ephemeral", "--peers", f"{one},{two},{three}"], tmp_path)
    try:
        assert process.stderr is not None
        line = next(line for line in iter(process.stderr.readline, "") if "node.waiting" in line)
        assert f"for={two},{three}" in line
    finally:
        process.terminate()
        process.communicate(timeout=10)


def test_status_shows_members_leader_and_quorum(group: NodeGroup, tmp_path: Path) -> None:
    def status(*options: str) -> str:
        return status_with_quorum(["--connect", group.endpoints, *options], tmp_path).stdout

    text = status()
    assert "quorum        yes" in text
    assert all(node.address in text for node in group.nodes)
    found = json.loads(status("--json"))
    assert found["has_quorum"] is True
    assert {member["node_id"] for member in found["members"]} == {node.address for node in group.nodes}
    # The leader may change between two calls.
    eventually(lambda: f"Raft leader   {group.leader().address}" in status(), WITHIN_S)
    eventually(lambda: json.loads(status("--json"))["leader"] == group.leader().address, WITHIN_S)


def test_leases_shows_who_holds_what(group: NodeGroup, tmp_path: Path) -> None:
    with api.connect(group.endpoints) as coordinator:
        lease = coordinator.acquire(
            "nightly/a", lease_time=100.0, node_id="host-a:1", metadata={"worker_version": "1.4.2"}
        )
        other = coordinator.acquire("weekly", lease_time=100.0)
        assert lease is not None
        assert other is not None
        waiting = ThreadCall(lambda: coordinator.acquire("nightly/a", wait_time=30, node_id="host-b:2"))
        eventually(lambda: coordinator.state("nightly/a").waiters, 20)
        text = tenure(["leases", "--connect", group.endpoints, "--prefix", "nightly/"], tmp_path)
        assert text.returncode == 0, text.stderr
        head, row, foot = text.stdout.splitlines()
        assert head.split()[:4] == ["name", "slot", "holder", "token"]
        assert row.split()[:4] == ["nightly/a", "0", "host-a:1", str(lease.token)]
        assert (head.split()[-2:], row.split()[-2:]) == (["version", "waiting"], ["1.4.2", "host-b:2"])
        assert foot == "1 lease"
        found = json.loads(tenure(["leases", "--connect", group.endpoints, "--json"], tmp_path).stdout)["leases"]
        assert {(each["name"], each["token"]) for each in found} >= {
            ("nightly/a", lease.token),
            ("weekly", other.token),
        }
        lease.release()
        other.release()
        waiting.result().release()


def test_leases_watch_prints_events_until_interrupted(group: NodeGroup, tmp_path: Path) -> None:
    command = ["leases", "--connect", group.endpoints, "--prefix", "watched", "--watch", "--json"]
    watching = start(command, tmp_path)
    try:
        assert watching.stdout is not None
        assert json.loads(watching.stdout.readline()) == {"leases": []}
        with api.connect(group.endpoints) as coordinator:
            lease = coordinator.acquire("watched", node_id="host-a:1")
            assert lease is not None
            lease.release()
        granted, released = (json.loads(watching.stdout.readline()) for _ in range(2))
        what = {"name": "watched", "slot": 0, "token": lease.token, "node_id": "host-a:1"}
        assert {**granted, **what, "kind": "granted", "reason": ""} == granted
        assert {**released, **what, "kind": "released", "reason": "completed"} == released
        assert granted["cluster_time"] <= released["cluster_time"]
        assert abs(datetime.fromisoformat(granted["at"]).timestamp() - time.time()) < 60
        watching.send_signal(signal.SIGINT)
        assert watching.wait(WITHIN_S) == 130
        assert watching.stderr is not None
        assert watching.stderr.read() == ""
    finally:
        watching.kill()
        watching.communicate()
    again = start([*command[:-1], "--after", str(granted["sequence"] - 1)], tmp_path)
    try:
        assert again.stdout is not None
        text = f"watched slot=0 token={lease.token} holder=host-a:1\n"
        assert re.sub(TIME, "AT", again.stdout.readline()) == f"{granted['sequence']} AT granted {text}"
        assert re.sub(TIME, "AT", again.stdout.readline()) == f"{released['sequence']} AT released (completed) {text}"
    finally:
        again.kill()
        again.communicate()


def test_leases_history_shows_holders_and_end_reasons(group: NodeGroup, tmp_path: Path) -> None:
    command = ["leases", "--connect", group.endpoints, "--history", "nightly-report"]
    with api.connect(group.endpoints) as coordinator:
        first = coordinator.acquire("nightly-report", node_id="web-1:1", metadata={"worker_version": "1.4.2"})
        assert first is not None
        first.release()
        second = coordinator.acquire("nightly-report", lease_time=100.0, node_id="web-2:2")
        assert second is not None
        _, held, released = tenure(command, tmp_path).stdout.splitlines()
        assert re.fullmatch(rf"web-2:2 +{TIME} +now +[\d.]+ m?s +- +- +0 +{second.token}", held)
        assert re.fullmatch(
            rf"web-1:1 +{TIME} +{TIME} +[\d.]+ m?s +released: completed +1.4.2 +0 +{first.token}", released
        )
        assert tenure(["revoke", "nightly-report", "--connect", group.endpoints], tmp_path).returncode == 0
        listed = tenure(command, tmp_path).stdout.splitlines()[1]
        assert re.search(rf"revoked: free once the holder releases it, or at {TIME}", listed)
        found = json.loads(tenure([*command, "--json"], tmp_path).stdout)["history"]
        assert [(each["node_id"], each["over"], each["end"]) for each in found] == [
            ("web-2:2", False, "revoked"),
            ("web-1:1", True, "released"),
        ]
        second.release()


def test_the_history_and_its_times_survive_a_restart_of_each_node(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, api.connect(group.endpoints) as coordinator:
        for holder in ("web-1:1", "web-2:2"):
            lease = coordinator.acquire("job", node_id=holder)
            assert lease is not None
            lease.release()
        # Let the group sit idle. The next Raft leader resumes cluster time from the last log entry.
        until = time.monotonic() + 2.0
        eventually(lambda: time.monotonic() > until)
        before = coordinator.lease_history("job")
        for node in group.nodes:
            # Restart every node, so that the final Raft leader has loaded the whole history from disk.
            node.kill()
            node.start()
            eventually(lambda: coordinator.status().has_quorum, 20.0)
            extra = coordinator.acquire("other", wait_time=20.0)
            assert extra is not None
            extra.release()
        after = coordinator.lease_history("job")
        assert [(each.node_id, each.held_for) for each in after] == [(each.node_id, each.held_for) for each in before]
        for now, then in zip(after, before, strict=True):
            assert now.since is not None
            assert then.since is not None
            assert abs(now.since - then.since).total_seconds() < 0.5


def test_leases_watch_reports_gap_in_events(group: NodeGroup, tmp_path: Path) -> None:
    watching = start(["leases", "--connect", group.endpoints, "--prefix", "gap", "--watch", "--after", "5"], tmp_path)
    try:
        assert watching.stdout is not None
        assert "gap: events after 5 are no longer available" in watching.stdout.readline()
        assert watching.stdout.readline().startswith("name")
    finally:
        watching.kill()
        watching.communicate()


def test_revoke_frees_lease_immediately_only_with_force(group: NodeGroup, tmp_path: Path) -> None:
    with api.connect(group.endpoints) as coordinator:
        lease = coordinator.acquire("revoked", lease_time=100.0)
        assert lease is not None
        marked = tenure(["revoke", "revoked", "--connect", group.endpoints, "--json"], tmp_path)
        assert json.loads(marked.stdout) == {"name": "revoked", "revoked": 1}
        eventually(lambda: lease.confidence == "lost", WITHIN_S, "the holder is notified")
        assert coordinator.acquire("revoked") is None
        freed = tenure(["revoke", "revoked", "--connect", group.endpoints, "--force"], tmp_path)
        assert freed.stdout == "1 lease of revoked revoked\n"
        again = coordinator.acquire("revoked")
        assert again is not None
        again.release()


def test_status_without_majority_exits_69(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group:
        alive, *others = group.nodes
        eventually(lambda: getattr(alive.status(), "cluster_id", ""), 20.0, "the node knows its group id")
        for node in others:
            node.kill()

        def unavailable() -> bool:
            result = tenure(["status", "--connect", alive.address, "--timeout", "2"], tmp_path)
            return result.returncode == 69

        eventually(unavailable, WITHIN_S, "the remaining node reports that it has no majority")
        text = tenure(["status", "--connect", alive.address, "--timeout", "20"], tmp_path)
        assert "quorum        no" in text.stdout or is_one_line(text.stderr)
        known = text.stdout.splitlines()[0]
        alive.kill()
        alive.start()
        text = tenure(["status", "--connect", alive.address, "--timeout", "20"], tmp_path)
        assert text.stdout.splitlines()[0] == known, "a restarted node knows its group even without a leader"


def test_full_stderr_pipe_does_not_block_node(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    read, write = os.pipe()
    fill(write)
    arguments = ["node", "--listen", f"127.0.0.1:{port}", "--single", "--log-level", "debug"]
    process = start(arguments, tmp_path, stderr=write)
    os.close(write)
    try:
        assert process.stdout is not None
        assert re.fullmatch(r"tenure: node \S+ is ready\n", process.stdout.readline())
        for number in range(5):
            # Each connection writes more lines to the debug log.
            with api.connect(f"127.0.0.1:{port}") as coordinator:
                lease = coordinator.acquire(f"job-{number}", lease_time=60)
                assert lease is not None
                lease.release()
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    finally:
        process.kill()
        process.communicate()
        os.close(read)


@pytest.mark.parametrize("trouble", ["full disk", "reader gone", "reader stopped"])
def test_node_serves_when_stdout_is_unwritable(tmp_path: Path, trouble: str) -> None:
    (port,) = free_ports(1)
    read, write = os.pipe()
    if trouble == "full disk":
        if not Path("/dev/full").exists():
            pytest.skip("there is no /dev/full")
        os.close(write)
        write = os.open("/dev/full", os.O_WRONLY)
    elif trouble == "reader gone":
        os.close(read)
        read = os.open(os.devnull, os.O_RDONLY)
    else:
        fill(write)
    with (tmp_path / "log").open("w") as log:
        process = start(
            ["node", "--listen", f"127.0.0.1:{port}", "--single"], tmp_path, stdout=write, stderr=log.fileno()
        )
    os.close(write)
    try:
        with api.connect(f"127.0.0.1:{port}", timeout=20.0) as coordinator:
            lease = coordinator.acquire("job", lease_time=60)
            assert lease is not None
            lease.release()
            # The node prints its "ready" line shortly after a Raft leader is elected, so make another request.
            eventually(
                lambda: coordinator.acquire("another", lease_time=0.1) is not None, WITHIN_S, "the node keeps serving"
            )
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0, (tmp_path / "log").read_text()
    finally:
        process.kill()
        process.communicate()
        os.close(read)
