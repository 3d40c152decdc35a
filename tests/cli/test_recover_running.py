"""``tenure recover --connect`` brings running applications back after their group has lost its majority."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure.cli.output import duration
from tenure.cluster.protocol.status import Report
from tenure.cluster.recovery.recover import Survivors, _check
from tests.cli.support_cli import run
from tests.cli.support_cli import tenure as tenure_command
from tests.cluster.faults.support_group import status_of
from tests.cluster.group.conftest import fleet
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.support import eventually
from tests.support.nodes import NodeGroup

__all__ = ["fleet"]

LEASE_S = 4


def use(application: tenure.Coordinator) -> int:
    """Write a record, and return the token of a lease that is left to expire."""
    application.records.put("key", b"value", timeout=WITHIN_S)
    lease = application.acquire("work", lease_time=LEASE_S, free_early=False, timeout=WITHIN_S)
    assert lease is not None
    return lease.token


def check_recovered(application: tenure.Coordinator, token: int, value: bytes | None = b"value") -> None:
    lease = application.acquire("work", lease_time=LEASE_S, wait_time=WITHIN_S, timeout=WITHIN_S)
    assert lease is not None
    assert lease.token > token
    record = application.records.get("key")
    assert (record and record.value) == value
    eventually(lambda: "incident" in [each.kind for each in application.problems()], WITHIN_S)
    lease.release()


def await_replicas(fleet: Fleet, *addresses: str) -> None:
    def replicated() -> bool:
        members = fleet.running[addresses[0]].members.list(timeout=WITHIN_S)
        return {each.node_id for each in members if not each.lag} == set(addresses)

    eventually(replicated, WITHIN_S, "all replicas are listed and up to date")


def test_one_command_brings_the_applications_back_after_two_voters_are_lost(fleet: Fleet, tmp_path: Path) -> None:
    survivor, *lost, spare, other_spare = addresses = fleet.form(5)
    application, client = fleet.running[spare], fleet.connect()
    token, old_id = use(client), client.status().cluster_id
    await_replicas(fleet, *addresses)
    assert "needs no recovery" in run(tmp_path, f"recover --connect {spare} --yes", 2)
    fleet.kill(*lost)
    assert "--empty would discard" in run(tmp_path, f"recover --connect {spare} --empty --longest-lease 1 --yes", 2)
    shown = run(tmp_path, "recover", TENURE_DISCOVER=spare, TENURE_LISTEN=spare)
    assert f"not responding  {', '.join(sorted(lost))}\nstarts from     {survivor}\n" in shown
    assert "make sure that the missing voters are stopped" in shown
    assert fleet.running[survivor].status().cluster_id == old_id

    began = time.monotonic()
    assert "first grant     in " in run(tmp_path, f"recover --connect {spare} --yes")
    check_recovered(application, token)
    assert time.monotonic() - began > LEASE_S
    check_recovered(client, token)
    fleet.await_voters(survivor, spare, other_spare)

    # The two old voters are a majority of the old group, but must not revive it for anybody.
    new_id = client.status().cluster_id
    returned = [fleet.start(address, cluster_id=old_id) for address in lost]
    fleet.await_ready(fresh := fleet.start(cluster_id=old_id))
    eventually(
        lambda: {each.node_id for each in client.members.list() if each.role == "spare"} == {*returned, fresh}, 30
    )
    eventually(lambda: {each.status().cluster_id for each in fleet.running.values()} == {new_id}, WITHIN_S)
    check_recovered(fleet.running[lost[0]], token)
    assert new_id != old_id


@pytest.mark.campaign
def test_recovery_right_after_the_loss_allows_for_a_long_election_timeout(fleet: Fleet, tmp_path: Path) -> None:
    addresses = fleet.form(election_timeout=4)
    await_replicas(fleet, *addresses)
    survivor = fleet.connect().status().leader
    fleet.kill(*(each for each in addresses if each != survivor))
    assert f"starts from     {survivor}\n" in run(tmp_path, f"recover --connect {survivor}")


def test_clients_never_return_to_the_old_group(fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.client.link.leader_link.ADOPT_AFTER_S", 0.0)
    survivor, *lost = fleet.form()
    client = fleet.connect()
    token = use(client)
    await_replicas(fleet, survivor, *lost)
    fleet.kill(*lost)
    run(tmp_path, f"recover --connect {survivor} --yes")
    check_recovered(client, token)
    fleet.kill(survivor)
    fleet.await_ready(*map(fleet.start, lost))
    with pytest.raises(tenure.Unavailable):
        client.records.get("key", timeout=2)


def test_old_voter_returns_with_the_new_cluster_id(fleet: Fleet, tmp_path: Path) -> None:
    survivor, *lost = fleet.form()
    fleet.kill(*lost)
    result = json.loads(run(tmp_path, f"recover --connect {survivor} --yes --json"))
    fleet.start(lost[0], cluster_id=result["cluster_id"])
    fleet.await_voters(survivor, lost[0])


@pytest.mark.shows("M11")
def test_dry_run_says_what_follows_and_the_wait_can_be_shortened(fleet: Fleet, tmp_path: Path) -> None:
    survivor, *lost = fleet.form()
    application = fleet.running[survivor]
    lease = application.acquire("long", lease_time=3600, timeout=WITHIN_S)
    assert lease is not None
    lease.release()
    token = use(application)
    await_replicas(fleet, survivor, *lost)
    fleet.kill(*lost)
    shown = run(tmp_path, f"recover --connect {survivor}")
    assert f"first grant     {duration(3600)} after the recovery" in shown
    assert "--longest-lease" in shown
    assert "'tenure incident'" in shown
    shorter = f"recover --connect {survivor} --longest-lease {LEASE_S}"
    assert json.loads(run(tmp_path, f"{shorter} --json"))["wait"] == LEASE_S
    run(tmp_path, f"{shorter} --yes")
    check_recovered(application, token)


def test_recovery_uses_the_data_of_a_removed_voter(fleet: Fleet, tmp_path: Path) -> None:
    removed, *others = fleet.form(4)
    token = use(fleet.running[others[0]])
    await_replicas(fleet, removed, *others)
    fleet.close(removed)
    # The vote may move just after the stop, and a voter that returns before then keeps it.
    fleet.await_voters(*others)
    fleet.await_ready(fleet.start(removed))
    application = fleet.running[removed]
    eventually((fleet.directory / removed / "set-aside").exists, WITHIN_S)
    fleet.kill(*others)
    assert "set aside" in run(tmp_path, f"recover --connect {removed} --yes")
    check_recovered(application, token)


@pytest.mark.shows("N24")
def test_recovery_is_refused_while_a_node_has_another_secret_unless_it_is_ignored(fleet: Fleet, tmp_path: Path) -> None:
    survivor, *lost = fleet.form()
    fleet.kill(*lost)
    stranger = fleet.start(lost[0], data="stranger", secret="the secret of another service")
    assert f"--ignore {stranger}" in run(tmp_path, f"recover --connect {survivor} --yes", 1)
    assert "nothing was changed" in run(tmp_path, f"recover --connect {survivor} --ignore {stranger}")


def test_empty_recovery_needs_consent_and_the_admin_role_and_is_a_loss(fleet: Fleet, tmp_path: Path) -> None:
    secrets = {role: role * 8 for role in ("peer", "client", "admin")}
    for role, secret in secrets.items():
        (tmp_path / role).write_text(f"{role}: {secret}")
    (tmp_path / "guessed").write_text(secrets["client"])
    *voters, spare = fleet.form(4, secret=secrets)
    application = fleet.running[spare]
    token = use(application)
    fleet.kill(*voters)
    line = f"recover --connect {spare} --yes --secret-file"
    assert "no secret for the role admin" in run(tmp_path, f"{line} client --empty --longest-lease 1", 2)
    assert "secret" in run(tmp_path, f"{line} guessed --empty --longest-lease 1", 1)
    for options in ("", "--empty"):
        assert "--longest-lease" in run(tmp_path, f"{line} admin {options}", 2)
    result = json.loads(run(tmp_path, f"{line} admin --empty --longest-lease 2 --json"))
    assert result["wait"] > 1
    check_recovered(application, token, None)
    backend = raft_of(application)
    (loss,) = backend.run(backend.losses(WITHIN_S))
    assert loss.since == 0


def test_replicas_with_a_cluster_id_start_again_after_losing_all_disks(fleet: Fleet, tmp_path: Path) -> None:
    addresses = fleet.form(ephemeral=True)
    token, cluster_id = use(fleet.running[addresses[0]]), fleet.running[addresses[0]].status().cluster_id
    fleet.kill(*addresses)
    # Without data, the first token comes from the wall clock's second.
    killed_at = int(time.time())
    eventually(lambda: int(time.time()) > killed_at)
    first, *others = (fleet.start(ephemeral=True, cluster_id=cluster_id) for _ in addresses)
    assert "missing voters" not in run(tmp_path, f"recover --connect {first} --empty --longest-lease 1")
    run(tmp_path, f"recover --connect {first} --empty --longest-lease 1 --yes")
    fleet.await_voters(first, *others)
    check_recovered(fleet.running[others[0]], token, None)


def test_backup_is_restored_into_one_replica(fleet: Fleet, tmp_path: Path) -> None:
    old = fleet.form()
    token, old_id = use(fleet.running[old[0]]), fleet.running[old[0]].status().cluster_id
    run(tmp_path, f"snapshot save backup --connect {old[0]}")
    fleet.kill(*old)
    shown = run(tmp_path, "snapshot restore backup --listen 0.0.0.0:7101 --discover shop:7101 --data-dir restored")
    assert "then run: tenure recover --discover shop:7101 --yes" in shown
    new = [fleet.start(cluster_id=old_id), fleet.start(data="restored", cluster_id=old_id), fleet.start()]
    eventually(lambda: f"starts from     {new[1]}" in run(tmp_path, f"recover --discover {','.join(new)}"), WITHIN_S)
    # The first replica names the others only after its next call of ``discover``.
    eventually(
        lambda: all(each in tenure_command(["recover", "--connect", new[0]], tmp_path).stdout for each in new), WITHIN_S
    )
    run(tmp_path, f"recover --connect {new[0]} --yes")
    check_recovered(fleet.running[new[2]], token)
    fleet.await_voters(*new)


def test_running_members_of_a_static_group_are_added_back(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, size=5) as group, tenure.connect(group.endpoints) as client:
        token = use(client)
        eventually(lambda: not any(each.lag for each in client.members.list()), WITHIN_S)
        first, second, wiped, *lost = group.nodes
        for node in (wiped, *lost):
            node.kill()
        shutil.rmtree(wiped.data_dir)
        wiped.start()
        eventually(lambda: wiped.address in run(tmp_path, f"recover --connect {first.address}").split("\n\n")[0], 30)
        shown = run(tmp_path, f"recover --connect {first.address} --yes")
        assert all(f"tenure members add {node.address} --connect" in shown for node in lost)
        check_recovered(client, token)
        assert {each.node_id for each in client.members.list()} == {first.address, second.address, wiped.address}
        lost[0].start()
        eventually(lambda: "replica.data_set_aside" in lost[0].log(), WITHIN_S)
        run(tmp_path, f"members add {lost[0].address} --connect {first.address}")


def test_wiped_member_that_still_follows_the_old_leader_is_added_back(tmp_path: Path) -> None:
    # With this timeout, the leader notices the loss of its quorum only after the wiped node has heard from it.
    with NodeGroup(tmp_path, options=("--election-timeout", "2")) as group:
        leader, (wiped, lost) = group.leader(), group.followers()
        for node in (wiped, lost):
            node.kill()
        shutil.rmtree(wiped.data_dir)
        wiped.start()
        eventually(lambda: not any(status_of(each).has_quorum for each in (leader, wiped)), WITHIN_S)
        eventually(lambda: wiped.address in run(tmp_path, f"recover --connect {leader.address}").split("\n\n")[0], 30)
        assert f"{wiped.address} is a member again" in run(tmp_path, f"recover --connect {leader.address} --yes")


def test_options_for_a_stopped_node_need_listen(tmp_path: Path) -> None:
    both = {"TENURE_CONNECT": "127.0.0.1:2", "TENURE_LISTEN": "127.0.0.1:2"}
    assert "--single is for a stopped node" in run(tmp_path, "recover --single", 2, **both)
    assert "does not exist" in run(tmp_path, "recover --listen 127.0.0.1:2 --single", 2, **both)
    assert "cannot be used together" in run(tmp_path, "recover --listen 127.0.0.1:2 --connect 127.0.0.1:1", 2)


def test_data_of_two_unrelated_groups_is_not_recovered_as_one() -> None:
    older = Report("a", cluster_id=b"older", has_data=True, position=(9, 900))
    newer = Report("b", cluster_id=b"newer", has_data=True, position=(1, 10))
    with pytest.raises(tenure.UsageError, match="a and b have the data of different Raft groups"):
        _check(Survivors({"a": older, "b": newer}, ()))
    related = Survivors({"a": older, "b": newer._replace(predecessors=(b"older",))}, ())
    _check(related)
    assert related.source == "b"
