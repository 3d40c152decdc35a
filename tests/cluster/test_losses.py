"""Which events in a Raft group count as possible lost writes, and which wall clock its clients follow."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure.cluster.platform.files import BEFORE_RECOVERY_SUFFIX
from tenure.testing import FakeCoordinator
from tests.cluster.support_backup import restore, run_json
from tests.support import eventually
from tests.support.losses import PATIENCE_S, assert_covers, decided_losses
from tests.support.nodes import NodeGroup


def test_client_follows_the_wall_clock_of_the_leader(tenure_group: NodeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    with tenure.connect(tenure_group.endpoints) as coordinator:
        backend, real = raft_of(coordinator), time.time
        monkeypatch.setattr(backend.dispatcher, "wall", lambda: real() + 86400)
        monkeypatch.setattr(backend.dispatcher._env, "wall", lambda: real() + 86400)
        eventually(backend.server_wall, PATIENCE_S, "the leader's clock has been read")
        assert backend.server_wall() == pytest.approx(real(), abs=PATIENCE_S)
        assert decided_losses(coordinator) == ()


def test_local_coordinator_has_no_losses_and_no_other_clock() -> None:
    with FakeCoordinator() as coordinator:
        assert (decided_losses(coordinator), coordinator._backend.server_wall()) == ((), None)


def test_only_a_restored_backup_is_a_loss(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints, timeout=PATIENCE_S) as coordinator:
        assert decided_losses(coordinator) == ()
        saving = time.time()
        run_json(["snapshot", "save", "backup", "--connect", group.endpoints], tmp_path)
        before, version = time.time(), coordinator.records.put("lost", b"").version
        for restored in (False, True, False):
            earlier = decided_losses(coordinator)
            for node in group.nodes:
                node.kill()
            for node in group.nodes if restored else ():
                restore(node, "backup", tmp_path)
            group.start()
            coordinator.records.get("lost")
            assert coordinator._backend.known_losses() is None
            assert len(decided_losses(coordinator)) == len(earlier) + restored
        (loss,) = decided_losses(coordinator)
        assert (loss,) == earlier
        assert_covers(loss, coordinator, version, before)
        assert loss.since >= saving


def test_each_recovery_is_a_loss_since_the_last_write_of_the_survivor(tmp_path: Path) -> None:
    started = time.time()
    with NodeGroup(tmp_path) as group:
        survivor, endpoints = group.nodes[0], group.endpoints
        for count in (1, 2):
            with tenure.connect(endpoints, timeout=PATIENCE_S) as coordinator:
                version = coordinator.records.put("key", b"").version
                eventually(
                    lambda: getattr(survivor.status(), "cluster_id", ""), PATIENCE_S, "the node knows its group id"
                )
            for node in group.nodes:
                node.kill()
            killed = time.time()
            run_json(
                ["recover", "--listen", survivor.address, "--single", "--data-dir", str(survivor.data_dir), "--yes"],
                tmp_path,
            )
            shutil.rmtree(f"{survivor.data_dir}{BEFORE_RECOVERY_SUFFIX}")
            survivor.peers, endpoints = (survivor.address,), survivor.address
            survivor.start()
            with tenure.connect(endpoints, timeout=PATIENCE_S) as coordinator:
                found = decided_losses(coordinator)
                assert len(found) == count
                assert_covers(found[-1], coordinator, version, killed)
                assert found[-1].since > started - PATIENCE_S
