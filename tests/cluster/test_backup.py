"""Restore a backup taken under load into a new group, and recover a group from one surviving node (E11, E15)."""

from __future__ import annotations

import subprocess
import threading
import time
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import tenure as command
from tests.cluster.support_backup import restore, run_json
from tests.support import eventually
from tests.support.nodes import NodeGroup, NodeProcess

LEASE_S = 3.0


class Load:
    """Acquires short leases on three threads, releases every other one, and records all tokens."""

    def __init__(self, coordinator: tenure.Coordinator) -> None:
        self.tokens: list[int] = []
        self.errors: list[BaseException] = []
        self._coordinator = coordinator
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(3)]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int) -> None:
        turn = 0
        while not self._stop.is_set():
            turn += 1
            try:
                lease = self._coordinator.acquire(f"load-{number}-{turn % 50}", lease_time=1.0, timeout=1.0)
                if lease is not None:
                    self.tokens.append(lease.token)
                    if turn % 2:
                        lease.release()
            except (tenure.Unavailable, tenure.Indeterminate, tenure.LeaseLostError):
                continue
            except BaseException as error:
                self.errors.append(error)
                return

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        assert not self.errors


@pytest.mark.shows("E15", "I2")
def test_restored_group_grants_nothing_until_old_leases_expire(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints) as before:
        early = before.acquire("early", lease_time=LEASE_S)
        assert early is not None
        load = Load(before)
        try:
            eventually(lambda: len(load.tokens) > 100 or load.errors, 30.0, "grants under load")
            saved = run_json(["snapshot", "save", "backup", "--connect", group.endpoints], tmp_path)
            assert saved["longest_lease"] == LEASE_S
            assert run_json(["snapshot", "inspect", "backup"], tmp_path)["backup_id"] == saved["backup_id"]
            count = len(load.tokens)
            eventually(lambda: len(load.tokens) > count + 50 or load.errors, 30.0, "grants after the backup")
            early.release()
            late = before.acquire("late", lease_time=LEASE_S)
            assert late is not None
            for node in group.nodes:
                node.kill()
        finally:
            load.end()
        made = [restore(node, "backup", tmp_path) for node in group.nodes]
        assert len({each["cluster_id"] for each in made} | {saved["cluster_id"]}) == 2
        assert made[0]["wait"] == LEASE_S
        # Take the time first, because the group may form and begin its wait before ``start`` returns.
        begun = time.monotonic()
        group.start()
        group.wait_ready()
        with tenure.connect(group.endpoints) as after:
            eventually(lambda: after.status().cluster_id == made[0]["cluster_id"], 20.0, "the group has its id")
            lease = after.acquire("late", lease_time=10.0, wait_time=60.0)
            granted_s = time.monotonic() - begun
            assert lease is not None, "a waiting client gets the lease after the wait"
            assert granted_s >= LEASE_S * 0.98
            assert late.confidence == "lost", "granted while an old holder still relies on it"
            assert lease.token > max([*load.tokens, late.token, early.token])
            fresh = after.acquire("early", lease_time=10.0)
            assert fresh is not None
            assert fresh.token > lease.token


def save_local_backup(node: NodeProcess, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Try to save a backup from the local state of a node that has just been started."""
    return command(["snapshot", "save", "last-resort", "--any-node", "--connect", node.address, "--timeout", "20"], cwd)


@pytest.mark.shows("E11")
def test_recovered_survivor_continues_alone_and_rejects_old_members(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints) as before:
        held = before.acquire("job", lease_time=LEASE_S)
        assert held is not None
        # A node that is killed before it learns the group's id would be rejected for a different reason.
        eventually(
            lambda: all(getattr(node.status(), "cluster_id", "") for node in group.nodes),
            20.0,
            "all nodes know their group id",
        )
        for node in group.nodes:
            node.kill()
        survivor, lost, _ = group.nodes
        survivor.start()
        refused = save_local_backup(survivor, tmp_path)
        assert refused.returncode == 69
        assert "recover" in refused.stderr, (
            "a restarted node knows of no committed entries, so its backup would be empty and grant leases immediately"
        )
        survivor.kill()
        call = ["recover", "--listen", survivor.address, "--single", "--data-dir", str(survivor.data_dir)]
        found = run_json(call, tmp_path)
        assert not found["done"]
        assert run_json([*call, "--yes"], tmp_path)["found"]["index"] == found["found"]["index"]
        survivor.peers = (survivor.address,)
        survivor.start()
        with tenure.connect(survivor.address, timeout=20.0) as after:
            lease = after.acquire("job", lease_time=10.0, wait_time=60.0, timeout=20.0)
            assert lease is not None
            assert lease.token > held.token
            assert held.confidence == "lost"
            lost.start()
            eventually(lambda: "different clusters" in lost.log(), 20.0, "a node of the old group is refused")
            assert lease.extend(10.0)
            assert [member["node_id"] for member in after.status().members] == [survivor.address]
