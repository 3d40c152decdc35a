"""The metrics that nodes serve, scraped from real processes."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.cluster.support_metrics import MeteredGroup, Samples, fetch, scrape
from tests.support import eventually
from tests.support.nodes import free_ports

WORKER = """
import sys, tenure
coordinator = tenure.connect(sys.argv[1])
lease = coordinator.acquire("poll", max_leaders=2, lease_time=10, wait_time=20, auto_extend=True)
print("holds", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeteredGroup]:
    with MeteredGroup(tmp_path_factory.mktemp("group"), names="poll,nightly-report") as group:
        yield group


def test_every_node_serves_its_metrics_and_one_leads(group: MeteredGroup) -> None:
    with tenure.connect(group.endpoints) as coordinator:
        lease = coordinator.acquire("a-secret-name")
        assert lease is not None
        found: dict[str, Samples] = {}

        def is_led() -> bool:
            found.update(group.scrape())
            return all(samples["has_quorum", ""] for samples in found.values())

        eventually(is_led, 20.0, "every node is in contact with the leader")
        leader = coordinator.status().leader
        lease.release()
    assert [samples["raft_leader", ""] for node, samples in found.items() if node != leader] == [0, 0]
    first = found[str(leader)]
    assert (first["raft_leader", ""], first["has_quorum", ""], first["clients", ""]) == (1, 1, 1)
    assert all(first["member_connected", node.address] == 1 for node in group.nodes)
    assert {key[0] for key in first} >= {"journal_bytes", "raft_term", "waiters", "pauses_total", "member_lag_entries"}
    assert not any("secret" in label for samples in found.values() for _, label in samples)
    eventually(lambda: ("disk_free_bytes", "") in group.scrape()[str(leader)], 20.0, "the disk is measured")


def test_metrics_show_current_and_previous_holder(group: MeteredGroup) -> None:
    def holders() -> dict[str, float]:
        found = group.scrape().values()
        return {
            label.removeprefix("nightly-report"): at
            for each in found
            for (metric, label), at in each.items()
            if "holder" in metric
        }

    now = pytest.approx(time.time(), abs=60)
    with tenure.connect(group.endpoints, role="admin") as coordinator:
        tenure.LeaderElector(coordinator, tenure.ElectionOptions(node_id='"web-1" ')).run_if_leader(
            "nightly-report", lambda: None
        )
        lease = coordinator.acquire("nightly-report", node_id=" web-2 ")
        assert lease is not None
        assert holders() == {"0 web-2 ": now, '"web-1" completed': now}
        coordinator.revoke("nightly-report")
        lease.release()
        assert holders() == holders() == {" web-2 revoked": now}
        # If the latest release is buried under more events than a scrape reads, an older one must not be shown.
        tenure.LeaderElector(coordinator).run_if_leader("nightly-report", lambda: None)
        for number in range(5):
            assert coordinator.acquire_all(
                [f"noise-{number}-{each}" for each in range(64)], metadata={"filler": "x" * 4000}
            )
        assert holders() == {}


def test_leading_counts_the_holders_of_all_processes_and_notices_a_kill(group: MeteredGroup, tmp_path: Path) -> None:
    eventually(lambda: (group.leading("poll"), group.leading("nightly-report")) == (0, 0), 20.0)
    command = [sys.executable, "-c", WORKER, group.endpoints]
    workers = [
        subprocess.Popen(command, cwd=tmp_path, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for _ in range(2)
    ]
    try:
        for worker in workers:
            assert worker.stdout is not None
            assert worker.stdout.readline() == b"holds\n"
        eventually(lambda: group.leading("poll") == 2, 20.0, "both holders are counted")
        workers[0].kill()
        eventually(lambda: group.leading("poll") == 1, 20.0, "the lease of the killed worker ends")
        # The next Raft leader must report the same.
        killed = group.leader()
        killed.kill()
        eventually(lambda: group.leading("poll") == 1, 20.0, "the next Raft leader reports the holder")
        killed.start()
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()


def test_an_embedded_node_serves_its_metrics_until_it_is_closed(tmp_path: Path) -> None:
    (port, metrics) = free_ports(2)
    with tenure.join(
        f"127.0.0.1:{port}", single=True, data_dir=str(tmp_path / "data"), metrics=f"127.0.0.1:{metrics}"
    ) as coordinator:
        lease = coordinator.acquire("job")
        assert lease is not None
        found = scrape(f"127.0.0.1:{metrics}")
        assert (found["leases", ""], found["raft_leader", ""]) == (1, 1)
        assert found["journal_syncs_total", ""] > 0
        assert 0 < found["journal_sync_seconds_total", ""] < 60
    with pytest.raises(urllib.error.URLError):
        scrape(f"127.0.0.1:{metrics}")


def test_invalid_http_requests_are_harmless(group: MeteredGroup) -> None:
    address = next(iter(group.metrics.values()))
    with pytest.raises(urllib.error.HTTPError, match="404"):
        fetch(f"http://{address}/")
    host, _, port = address.partition(":")
    silent = [socket.create_connection((host, int(port)), timeout=20) for _ in range(16)]
    try:
        silent[0].sendall(b"x" * 10_000)
        assert silent[0].recv(1) == b""
    except ConnectionResetError:
        pass
    finally:
        for connection in silent:
            connection.close()
    eventually(lambda: scrape(address), 20.0)
