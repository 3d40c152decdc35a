"""Tests for the reason and detail reported for a lost lease, using real processes that are killed or paused."""

from __future__ import annotations

import logging
import os
import pickle
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure import ElectionOptions
from tenure.errors import LossReason
from tenure.observe import ElectionEvent, ElectionListener
from tenure.observe.history import History, MemorySink
from tenure.observe.listeners import flush
from tenure.observe.metrics import MemoryMetrics
from tenure.testing import FakeCoordinator
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.support.real_time import expire_now


@pytest.fixture
def group(tmp_path: Path) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path, size=1) as group:
        yield group


class Losses(ElectionListener):
    def __init__(self) -> None:
        self.events: list[ElectionEvent] = []

    def on_lost(self, event: ElectionEvent) -> None:
        self.events.append(event)


def test_outage_gives_same_loss_reason_in_every_report(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    listener, metrics, sink = Losses(), MemoryMetrics(), MemorySink()
    leases: list[tenure.Lease] = []

    def work() -> None:
        lease = tenure.assert_leader()
        assert isinstance(lease, tenure.Lease)
        leases.append(lease)
        with tenure_fake.outage():
            tenure_fake.clock.advance(10)

    with History(sink) as history:
        options = ElectionOptions(lease_time=10, auto_extend=True)
        elector = tenure.LeaderElector(tenure_fake, options, listeners=[listener, history, metrics])
        with caplog.at_level(logging.WARNING):
            result = elector.run_if_leader_result("job", work)
        assert flush(20)
    assert isinstance(result, tenure.LeaseLost)
    lost = leases[0].lost
    assert lost.reason is LossReason.UNREACHABLE
    assert re.fullmatch(r"last renewed 9\.\d s ago; .*simulated outage.*", lost.detail), lost.detail
    assert (result.reason, result.detail) == (lost.reason, lost.detail)
    assert [(event.reason, event.detail) for event in listener.events] == [(lost.reason, lost.detail)]
    assert metrics.counted("lost", reason="unreachable") == 1
    assert [(run.status, run.reason, run.message) for run in sink.runs()] == [("lost", "unreachable", lost.detail)]
    assert f"lease_time=10 reason=unreachable: {lost.detail}" in caplog.text
    with pytest.raises(tenure.LeaseLostError, match=re.escape(lost.detail)) as caught:
        leases[0].check()
    assert caught.value.reason is LossReason.UNREACHABLE
    assert pickle.loads(pickle.dumps(caught.value)).reason is LossReason.UNREACHABLE


@pytest.mark.parametrize(
    ("fault", "problem"), [("kill", ": (Connection refused|Connect call failed)"), ("pause", " did not respond")]
)
def test_loss_detail_names_the_node_and_its_problem(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch, fault: str, problem: str
) -> None:
    with tenure.connect(group.endpoints) as coordinator:
        lease = coordinator.acquire("job", lease_time=60, auto_extend=True)
        assert lease is not None
        assert (lease.lost.reason, lease.lost.detail) == (None, "")
        loop = coordinator._backend.loop
        # A pause of this process would take precedence as the reason.
        monkeypatch.setattr(type(loop), "paused_s", lambda _: 0.0)
        getattr(group.nodes[0], fault)()
        eventually(lambda: re.search(group.endpoints + problem, loop.error()), 30, "the client notices")
        expire_now(lease)
        assert lease.lost.reason is LossReason.UNREACHABLE
        assert re.search(group.endpoints + problem, lease.lost.detail)
        coordinator.close(limit=0)


def test_lease_without_auto_extend_is_reported_as_expired(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=1.5)
    assert lease is not None
    tenure_fake.clock.advance(2)
    assert lease.lost.reason is LossReason.EXPIRED
    assert lease.lost.detail == "last renewed 1.5 s ago, without auto_extend"


def test_revoke_close_and_release_have_distinct_reasons(tenure_fake: FakeCoordinator) -> None:
    leases = [tenure_fake.acquire(name) for name in ("revoked", "closing", "released")]
    revoked, closing, released = (lease for lease in leases if lease is not None)
    assert tenure_fake.revoke("revoked") == 1
    eventually(revoked.lost.is_set, what="the holder is notified")
    released.release()
    with pytest.raises(tenure.LeaseLostError) as caught:
        released.check()
    tenure_fake.close(limit=0)
    assert (revoked.lost.reason, closing.lost.reason) == (LossReason.REVOKED, LossReason.CLOSING)
    assert (caught.value.reason, released.lost.reason) == (LossReason.RELEASED, None)


PAUSED = """
import sys, tenure
with tenure.connect(sys.argv[1]) as coordinator:
    lease = coordinator.acquire("job", lease_time=1.5, auto_extend=True)
    print("holds", flush=True)
    sys.stdin.readline()
    print(repr(lease.lost.reason), lease.lost.detail, flush=True)
    coordinator.close(limit=0)
"""


def test_paused_process_reports_pause_as_reason(group: NodeGroup) -> None:
    command = [sys.executable, "-c", PAUSED, group.endpoints]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stdout.readline() == "holds\n"
        os.kill(holder.pid, signal.SIGSTOP)
        stopped = time.monotonic()
        holder.stdin.write("go\n")
        holder.stdin.flush()
        eventually(lambda: time.monotonic() > stopped + 2.5, 30)
        os.kill(holder.pid, signal.SIGCONT)
        output = holder.stdout.readline()
        assert output.startswith("<LossReason.PAUSED: 'paused'> last renewed "), output
        assert "this process was paused for " in output


FORKED = """
import os, tenure
with tenure.local() as coordinator:
    lease = coordinator.acquire("job", auto_extend=True)
    if not os.fork():
        print(repr(lease.lost.reason), flush=True)
        os._exit(0)
    os.wait()
    print(lease.lost.reason, lease.release(), flush=True)
"""


def test_forked_child_reports_fork_as_reason() -> None:
    done = subprocess.run([sys.executable, "-c", FORKED], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.splitlines() == ["<LossReason.PROCESS_FORKED: 'process_forked'>", "None True"]
