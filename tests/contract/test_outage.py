"""Tests that an outage raises ``Unavailable`` or ``Indeterminate`` and is never reported as contention."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

import tenure
from tenure import Indeterminate, Unavailable
from tenure.types import LeaseEvent
from tests.contract.conftest import FORMS, STRATEGIC_FORMS
from tests.contract.support_forms import TIMEOUT_S, Form, Work
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

every_form = pytest.mark.parametrize("form", [*FORMS, *STRATEGIC_FORMS], indirect=True)


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path_factory.mktemp("outage")) as group:
        yield group


@contextlib.contextmanager
def majority_lost(group: NodeGroup, coordinator: tenure.Coordinator) -> Iterator[None]:
    """Freeze the followers. The coordinator has a short timeout only meanwhile, when its calls are meant to fail."""
    with contextlib.ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        for node in group.followers():
            node.pause()
            stack.callback(node.resume)
        patch.setattr(coordinator._backend, "timeout_s", 0.5)
        yield
    group.wait_ready()


@pytest.mark.shows("rule 6")
def test_connect_to_closed_port_raises_unavailable() -> None:
    (port,) = free_ports(1)
    with pytest.raises(Unavailable, match=f"127.0.0.1:{port}"):
        tenure.connect(f"127.0.0.1:{port}", timeout=0.5)


@every_form
@pytest.mark.shows("rule 6")
def test_lost_majority_raises_and_leaves_name_free(group: NodeGroup, form: Form, name: str) -> None:
    group.start()
    work = Work()
    with tenure.connect(group.endpoints, timeout=TIMEOUT_S) as coordinator:
        assert form.is_free(coordinator, name)
        with majority_lost(group, coordinator):
            # The calls run concurrently because each one waits for its timeout. They use different names so that they
            # do not queue behind each other.
            asked = [(f"{name}/{each}/{wait_s}", each, wait_s) for each in (False, True) for wait_s in (0, 0.5)]
            calls = [form.start(coordinator, one, work, result=each, wait_time=wait_s) for one, each, wait_s in asked]
            for call in calls:
                with pytest.raises((Unavailable, Indeterminate)):
                    call.result()
        # The timed-out requests are cancelled in the background, so they must not end up holding a lease.
        eventually(
            lambda: all(form.is_free(coordinator, each[0]) for each in asked),
            within_s=TIMEOUT_S,
            what="the locks are free",
        )
    assert work.calls == 0


@pytest.mark.shows("rule 6")
def test_assert_leader_with_verify_fails_without_majority(group: NodeGroup, name: str) -> None:
    group.start()
    with (
        tenure.connect(group.endpoints, timeout=TIMEOUT_S) as coordinator,
        tenure.LeaderElector(coordinator).leading(name),
    ):
        tenure.assert_leader(verify=True)
        with majority_lost(group, coordinator):
            # The local check still passes because the lease has not expired, but the Raft group cannot confirm it.
            tenure.assert_leader()
            with pytest.raises(Unavailable, match="verify"):
                tenure.assert_leader(verify=True)
            tenure.assert_leader()


@pytest.mark.shows("A4")
def test_lease_survives_raft_leader_crash(group: NodeGroup, form: Form, name: str) -> None:
    group.start()
    work = Work()
    with tenure.connect(group.endpoints, timeout=TIMEOUT_S) as coordinator:
        call = form.start(coordinator, name, work, lease_time=60, auto_extend=True)
        work.wait_started()
        group.leader().kill()
        # The run keeps its lease during and after the Raft election.
        assert form.acquire(coordinator, name, wait_time=0) is None
        assert work.lease.confidence == "held"
        work.finish("value")
        assert call.result() == "value"
        successor = form.acquire(coordinator, name)
        assert successor.token > work.lease.token
        form.on(successor, "release")


@pytest.mark.shows("D9")
def test_watch_misses_no_events_when_raft_leader_crashes(group: NodeGroup, name: str) -> None:
    group.start()
    with tenure.connect(group.endpoints, timeout=TIMEOUT_S) as coordinator, coordinator.watch(name) as watch:
        events, tokens = [], []
        for _ in range(3):
            for _ in range(2):
                lease = coordinator.acquire(name, wait_time=0)
                assert lease is not None
                tokens.append(lease.token)
                lease.release()
            events.append(watch.next(20))
            # Force the watch's next request to go to a different node.
            group.leader().kill()
            group.start()
        events += [watch.next(20) for _ in range(9)]
    assert [(event.kind, event.token) for event in events if isinstance(event, LeaseEvent)] == [
        (kind, token) for token in tokens for kind in ("granted", "released")
    ]
