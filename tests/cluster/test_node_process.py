"""With ``node_process=True``, the node runs in a child process that the application supervises."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tenure
from tenure.cli.group.access import discover_group
from tenure.cli.main import actions_of, make_parser
from tenure.cluster.replica import delay, shared_node
from tenure.cluster.replica.node import Node
from tests.cluster.faults.support_group import hold_the_gil
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.cluster.program_shared_node import node_pid
from tests.support import eventually
from tests.support.nodes import free_ports

SECRET = "a secret that must stay private"
HOLDER = """
import sys, tenure
coordinator = tenure.join(sys.argv[1], single=True, data_dir=sys.argv[2], node_process=True)
lease = coordinator.acquire("work", lease_time=600)
print(lease.token, flush=True)
sys.stdin.read()
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@contextmanager
def holder(address: str, data: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-c", HOLDER, address, str(data)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        yield process
        process.kill()


@pytest.mark.quick
def test_child_runs_the_node_and_ends_with_the_coordinator(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "tenure")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with tenure.join(address, single=True, data_dir=str(tmp_path), secret=SECRET, node_process=True) as coordinator:
        child = node_pid(tmp_path)
        assert child != os.getpid()
        for name in ("cmdline", "environ"):
            assert SECRET.encode() not in Path(f"/proc/{child}/{name}").read_bytes()
        # Service managers send SIGTERM to all processes of a service, but the application still needs its node.
        os.kill(child, signal.SIGTERM)
        coordinator.records.put("key", b"value")
        assert is_running(child)
        eventually(lambda: "cluster.formed" in caplog.text, WITHIN_S, "the child's log reaches the application")
    assert not Path(f"/proc/{child}").exists()


def test_killed_child_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_node, "FAILURE_BACKOFF_S", 0.1)
    with tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(tmp_path), node_process=True) as parent:
        lease = parent.acquire("work", lease_time=60)
        assert lease is not None
        os.kill(node_pid(tmp_path), signal.SIGKILL)
        assert parent.acquire("work", timeout=WITHIN_S) is None
        assert lease.release()


def test_error_of_the_child_is_raised(tmp_path: Path) -> None:
    (tmp_path / "meta").write_bytes(b"rubbish")
    with pytest.raises(tenure.CoordinationError, match="meta"):
        tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(tmp_path), node_process=True)


def test_child_ends_when_its_parent_is_killed(tmp_path: Path) -> None:
    with holder(f"127.0.0.1:{free_ports(1)[0]}", tmp_path):
        child = node_pid(tmp_path)
    eventually(lambda: not is_running(child), WITHIN_S)


def test_managed_group_of_children_hands_a_vote_over(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        first, *others = fleet.form(4, node_process=True, secret=SECRET)
        fleet.close(first)
        assert fleet.voters() == set(others)
    finally:
        fleet.stop()


@pytest.mark.shows("L5")
def test_node_beside_busy_threads_names_the_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(delay, "WINDOW_S", 0.5)
    # On a busy machine, this process may get only a small share of a core.
    monkeypatch.setattr(delay, "BUSY_SHARE", 0.01)
    monkeypatch.setattr(shared_node, "LOCK_FILE_CHECK_S", 0.02)
    address, done = f"127.0.0.1:{free_ports(1)[0]}", threading.Event()

    def compute() -> None:
        while not done.is_set():
            sum(range(100))

    with tenure.join(address, single=True, data_dir=str(tmp_path)):
        threads = [threading.Thread(target=compute) for _ in range(2)]
        for thread in threads:
            thread.start()
        try:
            eventually(lambda: "node_process=True" in caplog.text, WITHIN_S)
            parser = make_parser("status", actions_of("status")[""], "tenure")
            options = parser.finish(parser.parse_args(["--connect", address, "--timeout", str(WITHIN_S)]))
            eventually(lambda: discover_group(options).answers[address].delay_ms > 0, WITHIN_S)
        finally:
            done.set()


@pytest.mark.shows("U9")
def test_lease_that_expires_beside_busy_threads_names_the_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observe(meter: object, node: Node, late_s: float) -> None:
        node.delayed_since = 1.0 if is_busy else None

    def detail_of_a_loss() -> str:
        eventually(lambda: bool(coordinator._backend.loop.overload()) == is_busy, WITHIN_S)
        lease = coordinator.acquire(f"work-{is_busy}", lease_time=1, auto_extend=True)
        assert lease is not None
        hold_the_gil(1.1)
        assert lease.lost.wait(WITHIN_S)
        return lease.lost.detail

    monkeypatch.setattr(delay.DelayMeter, "observe", observe)
    is_busy = False
    with tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(tmp_path)) as coordinator:
        assert "node_process" not in detail_of_a_loss()
        is_busy = True
        assert "node_process=True" in detail_of_a_loss()
