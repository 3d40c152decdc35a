"""Limits on the time that a Raft group, its data structures and ``tenure lock`` take."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure.runtime.env import boot_clock
from tests.cli import support_guard, support_lock
from tests.cli.support_lock import locks
from tests.cluster.faults import support_regions
from tests.cluster.faults.support_failover import fail_over_behind_mapped_ports
from tests.cluster.faults.support_group import LinkedGroup, NamespaceGroup, status_of
from tests.cluster.faults.support_netns import inside, network
from tests.cluster.net.proc_counters import cpu_times_of
from tests.cluster.server.support_wait_queues import Bench
from tests.cluster.support_prefork import Gunicorn, share_a_node
from tests.ext.table.encoding import batch
from tests.ext.table.support_costs import acquires, fill, fresh
from tests.ext.wire.frames import renew, request
from tests.ext.wire.support import new_queue, reader_of
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.system.large_group import form_one_group

__all__ = ["locks"]

LINUX_ONLY = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def group(tmp_path: Path) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path) as started:
        yield started


def test_guard_kills_its_command_within_a_tenth_of_a_second(tmp_path: Path) -> None:
    script = support_guard.IGNORES_TERM
    run = support_guard.Guarded(tmp_path, "sh", "-c", script, lease_s=2.0, term_lead=0.4, kill_lead=0.1, grace=30.0)
    try:
        assert run.report("exited") == "137"
        assert boot_clock() < run.deadline
    finally:
        run.close()


def test_command_stops_before_its_lease_expires(group: NodeGroup, locks: support_lock.Locks, tmp_path: Path) -> None:
    beats = tmp_path / "beats"
    lock = locks.start("job", "--lease-time", "3", "--", *support_lock.IGNORES_TERM, str(beats))
    eventually(lambda: support_lock.lines(beats), 30)
    for node in group.nodes:
        node.pause()
    paused_at = time.monotonic()
    assert lock.wait(30) == 137
    assert float(support_lock.lines(beats)[-1]) < paused_at + 3.0


def test_sigterm_frees_a_lock_within_a_second(group: NodeGroup, locks: support_lock.Locks, tmp_path: Path) -> None:
    lock = locks.start("job", "--lease-time", "600", "--", "sh", "-c", "touch started; sleep 100")
    eventually((tmp_path / "started").exists, 30)
    with tenure.connect(group.endpoints) as coordinator:
        lock.terminate()
        lease = coordinator.acquire("job", wait_time=1.0)
        assert lease is not None
        lease.release()


def test_client_quickly_finds_the_successor_of_a_silent_leader(tmp_path: Path) -> None:
    with (
        network(3) as net,
        inside(net.hub),
        NamespaceGroup(tmp_path, net, ("--durability", "process", "--election-timeout", "0.3")) as group,
        tenure.connect(group.endpoints, timeout=20.0) as coordinator,
    ):
        lease = coordinator.acquire("job", lease_time=3.0, auto_extend=True)
        assert lease is not None
        net.unplug(group.leader().address.rpartition(":")[0])
        began = boot_clock()
        coordinator.records.put("key", b"value")
        assert boot_clock() - began < 1.8
        assert not lease.lost.wait(3.5)
        assert lease.release()


def test_client_quickly_finds_the_new_leader_behind_mapped_ports(tmp_path: Path) -> None:
    assert max(fail_over_behind_mapped_ports(tmp_path)) < 1.8


def test_distance_between_regions_causes_no_election(tmp_path: Path) -> None:
    with (
        LinkedGroup(tmp_path, options=support_regions.OPTIONS, delay_s=support_regions.ONE_WAY_S) as group,
        tenure.connect(group.endpoints, timeout=30.0) as coordinator,
    ):
        leader = group.leader()
        term = status_of(leader).term
        for _ in range(40):
            coordinator.records.put("key", b"value")
        assert status_of(leader).term == term


def test_sibling_takes_over_a_shared_node_within_two_seconds(tmp_path_factory: pytest.TempPathFactory) -> None:
    gunicorn = Gunicorn(tmp_path_factory.mktemp("prefork"), preload=False)
    try:
        assert share_a_node(gunicorn, runs=4) < 2.0
    finally:
        gunicorn.close()


@LINUX_ONLY
def test_idle_node_takes_less_than_one_percent_of_a_core(group: NodeGroup) -> None:
    watched_s = 8.0
    with tenure.connect(group.endpoints) as coordinator:
        for number in range(1_000):
            assert coordinator.acquire(f"idle/{number}", lease_time=3600.0) is not None
        time.sleep(1.0)
        before = {node: cpu_times_of(node.pid) for node in group.nodes}
        time.sleep(watched_s)
        shares = [cpu_times_of(node.pid).since(before[node]).ran_s / watched_s for node in group.nodes]
        coordinator.close(limit=0)
    assert max(shares) < 0.01


def test_dropping_connection_takes_linear_time() -> None:
    """A quadratic implementation took several seconds for this many waiters."""
    bench = Bench()
    bench.host.free_at[b"a"] = 1e9
    for conn in (1, 2):
        for _ in range(8_000):
            bench.arrive(b"a", conn=conn)
    began = time.process_time()
    bench.queues.drop_connection(2)
    assert time.process_time() - began < 0.3
    assert bench.queues.length(b"a") == 8_000


def test_drop_does_not_scan_queue() -> None:
    """2,000 connections close together while the queue is full. Scanning it for each one would take minutes."""
    queue = new_queue(queue_max=200_000)
    for conn_id in range(2000):
        reader_of(queue, conn_id).feed(b"".join(request(rid, renew()) for rid in range(1, 101)))
    assert queue.queued == 200_000
    begun = time.process_time()
    assert sum(queue.drop(conn_id) for conn_id in range(2000)) == 200_000
    assert time.process_time() - begun < 1.0
    assert queue.seal(0) is None


def test_index_growth_is_incremental() -> None:
    """No single acquire pays for growing the index. Rehashing all slots in one step would take 20 ms or more."""
    table = fresh()
    full = (1 << 20) * 13 // 16
    fill(table, full - 100)
    before = table.memory_bytes
    took = []
    for operation in acquires(full - 100, 5_000):
        data = batch([operation], 0, 1)
        began = time.thread_time_ns()
        table.apply(data)
        took.append(time.thread_time_ns() - began)
    assert table.memory_bytes > before + (8 << 20), "the index was expected to grow during this test"
    assert table.lease_count == full + 4_900
    # Sum the three slowest operations, with a margin for machine noise. A full rehash would exceed it on its own.
    assert sum(sorted(took)[-3:]) < 12_000_000, f"{[ns / 1e6 for ns in sorted(took)[-5:]]} ms"


@pytest.mark.shows("O33")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("tls", [False, True], ids=["a secret", "certificates"])
def test_fifty_replicas_have_each_had_a_lock_within_a_minute(tmp_path: Path, tls: bool) -> None:
    assert form_one_group(tmp_path, tls) < 60
