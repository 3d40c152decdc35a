"""An embedded node keeps running at close while the other processes need it for their quorum."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.backend import is_draining
from tenure.electors.candidates.roster import roster_name
from tests.support import eventually
from tests.support.nodes import free_ports


class Group:
    """Three embedded nodes. The default drain timeout outlasts the test, so a drain must finish for another reason."""

    def __init__(self, directory: Path, caplog: pytest.LogCaptureFixture) -> None:
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.opened: list[tenure.Coordinator] = []
        self.pool = ThreadPoolExecutor(4)
        self._directory = directory
        self._caplog = caplog

    def join(self, index: int, *, drain_timeout: float = 600) -> tenure.Coordinator:
        address, data_dir = self.addresses[index], str(self._directory / str(index))
        coordinator = tenure.join(
            address, self.addresses, data_dir=data_dir, ready_timeout=0, drain_timeout=drain_timeout
        )
        self.opened.append(coordinator)
        return coordinator

    def start(self, *, drain_timeout: float = 600) -> list[tenure.Coordinator]:
        nodes = [self.join(index, drain_timeout=drain_timeout) for index in range(3)]
        for node in nodes:
            node.state("formed", consistent=True, timeout=30)
        eventually(lambda: all(each["connected"] for node in nodes for each in node.status().members), 30)
        return nodes

    def close(self, coordinator: tenure.Coordinator) -> Future[None]:
        return self.pool.submit(coordinator.close)

    def logged(self, event: str, index: int) -> str:
        """Wait for a log event of one node, and return its message."""
        prefix = f"{event} node={self.addresses[index]} "
        eventually(lambda: prefix in self._caplog.text, 30, prefix)
        return next(message for message in self._caplog.messages if message.startswith(prefix))


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory, caplog: pytest.LogCaptureFixture) -> Iterator[Group]:
    caplog.set_level("INFO", "tenure")
    yield (made := Group(tmp_path_factory.mktemp("drain"), caplog))
    for coordinator in made.opened:
        coordinator.close(limit=0)
    made.pool.shutdown()


def drains(coordinator: tenure.Coordinator) -> bool:
    return is_draining(coordinator._backend)


def leases_known_to(coordinator: Any) -> int:
    return int(coordinator._backend.shutdown.drain.runner.node.server.table.lease_count)


def hold(coordinator: tenure.Coordinator) -> tenure.Lease:
    lease = coordinator.acquire("work", lease_time=600, timeout=30)
    assert lease is not None
    return lease


def test_nodes_that_close_together_keep_the_quorum_until_the_last_one_closes(group: Group) -> None:
    first, second, busy = group.start()
    # This lease is never released, like that of a crashed client. It must not delay the shutdown.
    hold(busy)
    closing = [group.close(first), group.close(second)]
    group.logged("node.draining", 0)
    group.logged("node.draining", 1)
    for number in range(20):
        busy.records.put(f"result/{number}", b"saved", timeout=30)
    assert not all(each.done() for each in closing)
    busy.close(limit=0.001)
    for each in closing:
        each.result(30)


def test_rolling_restart_does_not_wait_for_lease_holders(group: Group) -> None:
    first, _, busy = group.start()
    hold(busy)
    group.close(first).result(30)
    assert "reason=quorum_remains" in group.logged("node.drained", 0)


def test_drain_ends_when_a_stopped_node_returns(group: Group) -> None:
    first, second, busy = group.start()
    hold(busy)
    first.close()
    closing = group.close(second)
    group.logged("node.draining", 1)
    group.join(0)
    closing.result(30)
    assert "reason=quorum_remains" in group.logged("node.drained", 1)


def test_drain_ends_when_the_last_lease_is_released(group: Group) -> None:
    first, second, busy = group.start()
    # A candidate's lease is not work.
    assert busy.acquire(roster_name("work"), lease_time=600, timeout=30)
    lease = hold(busy)
    first.close()
    closing = group.close(second)
    group.logged("node.draining", 1)
    lease.release()
    closing.result(30)
    assert "reason=no_leases" in group.logged("node.drained", 1)


def test_drain_is_bounded_by_its_timeout(group: Group) -> None:
    first, second, busy = group.start(drain_timeout=0.1)
    hold(busy)
    first.close()
    group.close(second).result(30)
    assert group.addresses[2] in group.logged("node.drain_timeout", 1)


def test_close_with_limit_zero_skips_the_drain(group: Group) -> None:
    first, second, busy = group.start()
    hold(busy)
    first.close()
    group.pool.submit(second.close, limit=0).result(30)


def test_shared_nodes_wait_for_a_worker_that_does_not_run_a_node(group: Group) -> None:
    nodes = group.start()
    busy = group.join(2)
    lease = hold(busy)
    closing = [group.close(node) for node in nodes]
    for index in range(3):
        group.logged("node.draining", index)
    for number in range(20):
        busy.records.put(f"result/{number}", b"saved", timeout=30)
    lease.release()
    for each in closing:
        each.result(30)


def test_workers_start_no_work_during_a_drain_and_resume_when_the_quorum_is_safe(group: Group) -> None:
    first, second, _ = group.start()
    group.opened.append(worker := tenure.connect(group.addresses, timeout=30))
    calls: list[str] = []
    finish = threading.Event()

    def send(key: str) -> None:
        calls.append(key)
        finish.wait(60)

    def function(run: Any) -> None:
        run.step("send", send)

    with tenure.job(worker, "job", concurrency=1)(function) as job:
        job.submit("a")
        eventually(lambda: calls, 30)
        job.submit("b")
        first.close()
        closing = group.close(second)
        eventually(lambda: drains(worker), 30)
        finish.set()
        eventually(lambda: worker.jobs.run("job", "a").state != "running", 30)
        notified = worker._backend.drain_period()[1]
        eventually(lambda: worker._backend.drain_period()[1] > notified + 0.5, 30, "more notifications have arrived")
        assert (worker.jobs.run("job", "b").state, len(calls)) == ("ready", 1)

        group.join(0)
        closing.result(30)
        eventually(lambda: worker.jobs.run("job", "b").state == "done", 30)
        assert len(calls) == 2


@pytest.mark.parametrize("leader", [1, 2], ids=["the draining node leads", "the other node leads"])
def test_clients_are_notified_of_a_drain(group: Group, leader: int) -> None:
    first, second, busy = group.start()
    hold(busy)
    first.close()
    with tenure.connect(group.addresses, role="admin", timeout=30) as admin:
        admin.transfer_leadership(group.addresses[leader], timeout=30)
    group.close(second)
    eventually(lambda: drains(busy), 30)


def test_nodes_that_all_close_wait_for_a_connected_worker(group: Group) -> None:
    nodes = group.start()
    group.opened.append(worker := tenure.connect(group.addresses, timeout=30))
    lease = worker.acquire("work", auto_extend=True)
    assert lease is not None
    eventually(lambda: all(leases_known_to(node) for node in nodes), 30, "every node has applied the lease")
    closing = [group.close(node) for node in nodes]
    eventually(lambda: drains(worker), 30)
    worker.records.put("result", b"saved")
    lease.release()
    for each in closing:
        each.result(30)


def test_workers_are_not_paused_if_another_process_will_take_over_the_shared_node(group: Group) -> None:
    first, second, busy = group.start(drain_timeout=2)
    successor = group.join(1)
    hold(busy)
    eventually(lambda: leases_known_to(second), 30, "the node has applied the lease")
    first.close(limit=0)
    group.close(second).result(30)
    group.logged("node.drain_timeout", 1)
    assert not drains(busy)

    busy.state("taken-over", consistent=True, timeout=30)
    group.close(successor)
    eventually(lambda: drains(busy), 30)


def test_run_in_progress_can_run_another_job_during_a_drain(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.jobs.definition.DIRECT_RUN_DRAIN_S", 0.0)
    first, second, busy = group.start()
    inner = tenure.job(busy, "inner")(lambda run: None)

    @tenure.job(busy, "outer")
    def outer(run: Any) -> None:
        first.close()
        group.close(second)
        eventually(lambda: drains(busy), 30)
        run.step("inner", lambda key: inner.run("a").state)

    hold(busy)
    assert group.pool.submit(outer.run, "a").result(20).state == "done"
    assert busy.jobs.run("inner", "a").state == "done"


def test_direct_run_can_start_early_in_a_drain(group: Group) -> None:
    first, second, busy = group.start()
    hold(busy)
    first.close()
    group.close(second)
    eventually(lambda: drains(busy), 30)
    assert group.pool.submit(tenure.job(busy, "job")(lambda run: None).run, "a").result(20).state == "done"
