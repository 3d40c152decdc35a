"""Jobs on real servers that crash, go back to a backup, or are full."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest

import tenure
from tenure.jobs import Run
from tests.jobs.support_jobs import QUICK, Service, only, states
from tests.stores.support_servers import Postgres, Redis
from tests.support import eventually
from tests.support_cluster import NodeGroup
from tests.system.test_backup import said

SHORT = tenure.JobOptions(lease_time=1, poll=0.05)


@pytest.mark.long
@pytest.mark.shows("K13")
@pytest.mark.timeout(120)
def test_run_from_a_backup_waits_for_a_person(tmp_path: Path) -> None:
    service = Service()

    def bill(run: Run) -> None:
        run.step("charge", lambda key: service.charge(run.id, key))

    with NodeGroup(tmp_path, 1) as group:
        with tenure.connect(group.endpoints) as before:
            job = tenure.job(before, "job", options=SHORT)(bill)
            job.submit("a")
            said(["snapshot", "save", "backup", "--connect", group.endpoints], tmp_path)
            assert job.run("a").state == "done"
        (node,) = group.nodes
        node.kill()
        node.data_dir = tmp_path / "restored"
        said(
            ["snapshot", "restore", "backup", "--listen", node.address, "--single", "--data-dir", str(node.data_dir)],
            tmp_path,
        )
        group.start()
        group.wait_ready()
        with tenure.connect(group.endpoints) as after, tenure.job(after, "job", options=SHORT)(bill):
            eventually(lambda: states(after) == {"a": "failed"}, 60)
            assert ("backup" in str(only(after).error), service.effects) == (True, {"a": 1})
            after.jobs.retry("job", "a")
            eventually(lambda: not states(after), 20)


@pytest.mark.shows("K13")
@pytest.mark.parametrize("kind", ["postgresql", pytest.param("redis", marks=pytest.mark.long)])
@pytest.mark.timeout(120)
def test_times_during_a_crash_of_the_store_go_on_the_list(kind: str) -> None:
    ran: list[str] = []
    server = Postgres() if kind == "postgresql" else Redis("appendonly yes", "appendfsync always")
    with server.running(), tenure.connect(f"{server.url}?grace=0.5", timeout=2) as coordinator:
        with tenure.job(coordinator, "job", every=0.2, options=SHORT)(lambda run: ran.append(run.id)):
            eventually(lambda: ran, 30)
            server.stop()
            down, before = time.time(), len(ran)
            eventually(lambda: time.time() > down + 0.5, 5)
            server.start()
            eventually(lambda: len(ran) > before + 1, 60)
        (listed,) = [run for run in coordinator.jobs.state("job").stuck if "the times from" in str(run.error)]
        assert (listed.state, listed.id in ran, len(ran)) == ("failed", False, len(set(ran)))


def fill(coordinator: tenure.Coordinator) -> list[str]:
    """Use up a raft group's room for records, to the last byte."""
    keys: list[str] = []
    for size in (1 << 16, 1 << 12, 1 << 8, 1 << 4, 0):
        with contextlib.suppress(tenure.Unavailable):
            while True:
                coordinator.records.put(key := f"f{len(keys)}", bytes(size))
                keys.append(key)
    return keys


@pytest.mark.shows("K14")
@pytest.mark.parametrize("when", ["before the intent", "after the call"])
def test_full_records_delay_a_step_and_leave_no_doubt(when: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    with tenure.local() as coordinator:
        filled: list[str] = []

        def make_room() -> None:
            coordinator.records.delete(filled.pop(0))

        def charge(key: str) -> str:
            calls.append(key)
            if when == "after the call":
                filled.extend(fill(coordinator))
            return "x" * 1000

        @tenure.job(coordinator, "job", options=QUICK)
        def job(run: Run) -> None:
            if when == "before the intent" and not filled:
                filled.extend(fill(coordinator))
            assert run.step("charge", charge) == "x" * 1000

        async def while_the_sender_waits(seconds: float) -> None:
            assert len(calls) == (when == "after the call")
            make_room()

        monkeypatch.setattr(job._ledger, "sleep", while_the_sender_waits)
        assert job.run("a").state != "done"
        assert (job.run("a").state, len(calls)) == ("done", 1)


@pytest.mark.long
@pytest.mark.shows("K13")
@pytest.mark.timeout(120)
def test_time_whose_run_the_store_has_forgotten_goes_on_the_list() -> None:
    """The process outlives the store, so it knows that it has submitted the time. That does not mean that the run has finished."""
    tried: list[str] = []

    def fails(run: Run) -> None:
        tried.append(run.id)
        raise OSError

    with Redis().running() as server, tenure.connect(f"{server.url}?grace=0.5", timeout=2) as coordinator:
        with tenure.job(coordinator, "job", every=1, options=SHORT)(fails):
            eventually(lambda: tried, 30)
            server.ask("SAVE")
            saved = {run.id for run in coordinator.jobs.runs("job")}
            eventually(lambda: set(tried) - saved, 30)
            forgotten = min(set(tried) - saved)
            server.restart()
            eventually(lambda: coordinator.ready() and _times_in_doubt(coordinator), 30)
        assert _times_in_doubt(coordinator)[0].split()[3] <= forgotten


def _times_in_doubt(coordinator: tenure.Coordinator) -> list[str]:
    return [run.error for run in coordinator.jobs.runs("job") if run.error and run.error.startswith("the times from")]
