"""Each problem of a Raft group is provoked on real nodes, and clears when its cause ends."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tenure
import tenure.types
from tenure.cluster.client import operations
from tenure.cluster.replica import delay, node, phases
from tenure.core.values import moment
from tenure.health import backend
from tests.cli.support_cli import findings, run
from tests.cluster.faults.support_machine import small_disk
from tests.cluster.group.conftest import fleet
from tests.cluster.group.support import Fleet
from tests.health.support import WITHIN_S, await_problems
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

__all__ = ["fleet"]

THRESHOLDS = pytest.mark.parametrize("real", [False, pytest.param(True, marks=pytest.mark.campaign)])


@THRESHOLDS
@pytest.mark.shows("L9")
def test_a_voter_is_missing_until_a_spare_replaces_it(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, real: bool
) -> None:
    replace_after = 30 if real else 3
    if not real:
        monkeypatch.setattr(backend, "MISSING_MARGIN_S", 1.0)
    fleet.form(replace_after=replace_after)
    dead, client = fleet.leader(), fleet.connect()
    await_problems(client)
    eventually(lambda: client.status().tolerates == 1, WITHIN_S)
    began = time.time()
    fleet.kill(dead)
    await_problems(client, (dead, "voter_missing"))
    assert time.time() - began > replace_after + backend.MISSING_MARGIN_S - 1
    # A new client knows how long it has been, because the leader does.
    (missing,) = await_problems(fleet.connect(), (dead, "voter_missing"))
    assert (time.time() - missing.since.timestamp()) > replace_after + backend.MISSING_MARGIN_S
    assert "start another replica" in missing.message
    assert client.status().tolerates == 0

    spare = fleet.start(replace_after=replace_after)
    await_problems(client)
    eventually(lambda: client.status().tolerates == 1, WITHIN_S)
    changes = [(spare, "added"), (dead, "removed")]
    eventually(lambda: [(each.node_id, each.kind) for each in client.status().changes] == changes, WITHIN_S)


@pytest.mark.campaign
def test_a_new_process_reports_a_frozen_member_of_a_static_group(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, options=["--replace-after", "1"]) as group, tenure.connect(group.endpoints) as client:
        frozen = group.followers()[0]
        frozen.pause()
        try:
            await_problems(client, (frozen.address, "voter_missing"))
            assert "tenure members add" in run(tmp_path, f"health --connect {group.endpoints}", 1)
        finally:
            frozen.resume()
        await_problems(client)


def test_without_a_quorum_that_is_the_only_problem_for_everybody(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operations, "ELECTION_WAIT_S", 0.5)
    monkeypatch.setattr("tenure.jobs.admin.health.NO_WORKER_S", 0.0)
    survivor, *lost = fleet.form()
    fleet.await_ready(spare := fleet.start())
    client = fleet.connect()
    tenure.job(client, "mail")(print).submit("a")
    await_problems(fleet.running[spare], ("mail", "no_worker"))
    fleet.kill(*lost)
    for coordinator in (client, fleet.running[survivor], fleet.running[spare]):
        (problem,) = await_problems(coordinator, ("raft", "no_quorum"))
        assert f"waiting for the data of {', '.join(sorted(lost))}." in problem.message
        assert f"run 'tenure recover --connect {survivor}'" in problem.message
    assert [each.id for each in asyncio.run(client.aio.jobs.problems())] == ["backend/raft:no_quorum"]
    began = time.time()
    (listed,) = json.loads(run(tmp_path, f"health --connect {spare} --timeout 1 --json", 1))["problems"]
    assert (listed["kind"], listed["since"] < moment(began).isoformat()) == ("no_quorum", True)
    fleet.start(lost[0])
    await_problems(client, ("mail", "no_worker"))


def test_data_that_has_returned_at_a_new_address_is_not_awaited(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "ELECTION_WAIT_S", 0.5)
    *returning, lost = fleet.form()
    fleet.kill(*returning, lost)
    for address in returning:
        fleet.start(data=address)
    # A new replica does not use a group without a leader, but its health check must see that group.
    client = fleet.running[fleet.start()]
    eventually(lambda: f"waiting for the data of {lost}." in client.problems()[0].message, WITHIN_S)


@pytest.mark.shows("M6")
def test_a_replica_with_discover_beside_a_static_group_names_one_command(fleet: Fleet, tmp_path: Path) -> None:
    member = fleet.start(discover=None, single=True)
    newcomer = fleet.start(voters=5)
    for address in (member, newcomer):
        await_problems(fleet.running[address], ("raft", "static_group"))
    (finding,) = findings(tmp_path, newcomer)
    assert "'tenure members resize 5'" in finding
    fleet.kill(newcomer)
    await_problems(fleet.running[member])


def test_the_command_reports_a_group_that_it_cannot_reach(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    shown = run(tmp_path, f"health --connect {address} --timeout 0.2", 1)
    assert shown.startswith("backend raft: unreachable, since ")
    assert address in shown
    assert shown.endswith("\n    See docs/runbook/unreachable.md\n1 problem\n")
    with tenure.join(address, single=True, ephemeral=True):
        assert run(tmp_path, f"health --connect {address}") == "no problems\n"


def test_a_second_group_is_reported_until_it_stops(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(phases, "POLL_AGAIN_S", 0.25)
    other = Fleet(tmp_path / "other")
    try:
        own, strangers = other.pool.map(Fleet.form, (fleet, other))
        client = fleet.running[own[0]]
        await_problems(client)
        fleet.listed.append(strangers[0])
        (problem,) = await_problems(client, ("raft", "second_group"))
        assert strangers[0] in problem.message
    finally:
        other.stop()
    await_problems(client)


@contextmanager
def busy_threads(count: int) -> Iterator[None]:
    stop = threading.Event()

    def spin() -> None:
        while not stop.is_set():
            pass

    threads = [threading.Thread(target=spin) for _ in range(count)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@THRESHOLDS
def test_a_node_stalls_while_its_application_is_busy(monkeypatch: pytest.MonkeyPatch, real: bool) -> None:
    if not real:
        monkeypatch.setattr(delay, "WINDOW_S", 0.4)
        monkeypatch.setattr(backend, "STALLING_S", 1.0)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with tenure.join(address, single=True, ephemeral=True) as coordinator:
        with busy_threads(2):
            (problem,) = await_problems(coordinator, (address, "node_stalling"))
        assert "node_process=True" in problem.message
        await_problems(coordinator)


def test_a_disk_that_is_nearly_full_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "DISK_CHECK_S", 0.05)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        small_disk(tmp_path / "disk", 96 << 20) as disk,
        tenure.join(address, single=True, data_dir=str(disk.inside / "data")) as coordinator,
    ):
        await_problems(coordinator)
        (disk.inside / "filler").write_bytes(bytes(66 << 20))
        await_problems(coordinator, (address, "storage_nearly_full"))
        disk.empty()
        await_problems(coordinator)


def test_a_rollout_and_scaling_raise_no_problem(fleet: Fleet) -> None:
    old = fleet.form(replace_after=30)
    client, done = fleet.connect(), threading.Event()

    def watch() -> list[list[tenure.types.Problem]]:
        seen = []
        while not done.wait(0.05):
            seen.append(client.problems())
        return seen

    watching = fleet.pool.submit(watch)
    try:
        for address in old:
            fleet.await_ready(fleet.start(replace_after=30))
            fleet.close(address)
        voters = list(fleet.running)
        fleet.await_ready(*(more := [fleet.start(replace_after=30) for _ in range(2)]))
        fleet.close(voters[0], more[1])
        fleet.await_voters(*voters[1:], more[0])
    finally:
        done.set()
    assert {each.message for problems in watching.result() for each in problems} == set()
    assert len(watching.result()) > 5
