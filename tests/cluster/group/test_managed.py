"""A managed group forms, replaces its voters and resizes by itself, with real nodes and sockets."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import Future
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.cluster.group.messages import Offer
from tenure.cluster.replica import phases
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.replica_files import SUCCESSORS
from tests.cluster.group.support import WITHIN_S, Fleet
from tests.support import eventually
from tests.support.nodes import free_ports


@pytest.mark.quick
@pytest.mark.shows("L1")
def test_all_replicas_are_replaced_and_nothing_is_lost(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    old = fleet.form()
    client = fleet.connect()
    lease = client.acquire("work", lease_time=10, auto_extend=True)
    assert lease is not None
    client.records.put("key", b"value")
    new = [fleet.start() for _ in old]
    fleet.await_ready(*new)
    fleet.close(*old)
    voters_after_closing = fleet.voters()
    fleet.await_voters(*new)
    record = client.records.get("key")
    assert (record and record.value, lease.confidence) == (b"value", "held")
    warnings = {each.message.split()[0] for each in caplog.records if each.levelname not in ("INFO", "DEBUG")}
    assert warnings <= {"raft.stalled", "node.delayed", "group.step_failed"}
    # Closing voters wait only a few seconds for their successors, so after a stall the group may shrink and grow again.
    if "raft.stalled" not in warnings:
        assert (voters_after_closing, "group.step_failed" in warnings) == (set(new), False)
    lease.release()


@pytest.mark.shows("L2")
def test_spares_replace_dead_voters_oldest_first(fleet: Fleet) -> None:
    first, second, third, older, newer = fleet.form(5, replace_after=3)
    roles = {member.node_id: (member.role == "spare", member.voter) for member in fleet.connect().members.list()}
    assert roles == {**dict.fromkeys((first, second, third), (False, True)), older: (True, False), newer: (True, False)}
    fleet.kill(first)
    fleet.await_voters(second, third, older)
    fleet.kill(second)
    fleet.await_voters(third, older, newer)


@pytest.mark.parametrize("pinned", [False, True], ids=["no cluster_id", "cluster_id"])
def test_new_replicas_join_the_old_group_after_a_blue_green_switch(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, pinned: bool
) -> None:
    blue = fleet.form()
    monkeypatch.setattr(phases, "FORM_AFTER_S", 2 * WITHIN_S)
    fleet.running[blue[0]].records.put("key", b"value")
    settings = {"cluster_id": fleet.running[blue[0]].status().cluster_id} if pinned else {}
    fleet.listed.clear()
    green = fleet.form(3, **settings)
    fleet.close(*green)
    fleet.await_ready(*[fleet.start(address, **settings) for address in green])
    fleet.close(*blue)
    assert fleet.voters() == set(green)
    assert fleet.running[green[0]].records.get("key") is not None


def test_blue_green_switch_forms_no_group_beside_one_without_a_quorum(
    fleet: Fleet, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    survivor, *lost = fleet.form()
    monkeypatch.setattr(phases, "FORM_AFTER_S", 2 * WITHIN_S)
    fleet.kill(*lost)
    eventually(lambda: not fleet.running[survivor].status().has_quorum, WITHIN_S)
    fleet.listed.clear()
    green, *_ = [fleet.start() for _ in range(3)]
    eventually(lambda: f"node={green} reason=the Raft group has no leader" in caplog.text, WITHIN_S)
    assert not fleet.running[green].status().cluster_id


def test_spare_does_not_report_dead_voters_as_connected(fleet: Fleet) -> None:
    *voters, spare = fleet.form(4)
    fleet.kill(*voters)
    eventually(lambda: not fleet.running[spare].status().has_quorum, WITHIN_S)
    members = {each["node_id"]: (each["role"], each["connected"]) for each in fleet.running[spare].status().members}
    assert [members[voter] for voter in voters] == [("follower", False)] * 3


def test_voter_that_closed_without_a_spare_is_replaced_as_soon_as_one_appears(fleet: Fleet) -> None:
    addresses = fleet.form()
    fleet.close(leader := fleet.leader())
    assert fleet.voters() == set(addresses)
    fleet.await_ready(new := fleet.start())
    assert fleet.voters() == {*addresses, new} - {leader}


@pytest.mark.shows("M2")
def test_group_shrinks_to_one_voter_and_grows_back(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    addresses = fleet.form(ephemeral=True)
    stays = min(set(addresses) - {fleet.leader()})
    fleet.close(*set(addresses) - {stays})
    assert fleet.voters() == {stays}
    fleet.running[stays].records.put("key", b"value", timeout=WITHIN_S)
    new = [fleet.start(ephemeral=True) for _ in range(2)]
    fleet.await_voters(stays, *new)
    fleet.kill(stays)
    assert fleet.running[new[0]].records.get("key", timeout=WITHIN_S) is not None
    assert "node.drain_timeout" not in caplog.text


@pytest.mark.shows("M1")
def test_voter_closes_right_after_another_has_crashed(fleet: Fleet) -> None:
    first, second, third, spare = fleet.form(4)
    fleet.kill(first)
    fleet.close(second)
    fleet.running[third].records.put("key", b"value", timeout=WITHIN_S)
    eventually(lambda: fleet.voters() >= {third, spare}, WITHIN_S)


@pytest.mark.shows("M6")
def test_resize_turns_a_single_node_into_a_managed_group(fleet: Fleet) -> None:
    single = fleet.start(discover=None, single=True)
    fleet.running[single].records.put("key", b"value", timeout=WITHIN_S)
    new = [fleet.start(ready_timeout=WITHIN_S) for _ in range(3)]
    assert not any(fleet.running[each].rollout_ready() for each in new)
    fleet.connect(role="admin").members.resize(3)
    eventually(lambda: all(fleet.running[each].rollout_ready() for each in new), WITHIN_S)
    fleet.close(single)
    fleet.await_voters(*new)
    assert fleet.running[new[0]].records.get("key", timeout=WITHIN_S) is not None


def test_closing_all_replicas_moves_no_vote(
    fleet: Fleet, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.group.policy.CLOSING_DELAY_S", 10.0)
    addresses = fleet.form(5)
    fleet.close(*addresses)
    assert "group.step action=add" not in caplog.text
    assert "node.drain_timeout" not in caplog.text


def test_spares_that_start_first_form_no_second_group(fleet: Fleet) -> None:
    addresses = fleet.form(6)
    cluster_id = fleet.running[addresses[0]].status().cluster_id
    fleet.kill(*addresses)
    spares = [fleet.start(address) for address in addresses[3:]]
    with pytest.raises(tenure.Unavailable):
        fleet.running[spares[0]].acquire("work", timeout=2)
    fleet.await_ready(*map(fleet.start, addresses[:3]), *spares)
    assert {replica.status().cluster_id for replica in fleet.running.values()} == {cluster_id}


def test_resize_adds_and_removes_voters(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "tenure")
    addresses = fleet.form(5)
    admin = fleet.connect(role="admin")
    admin.members.resize(5)
    fleet.await_voters(*addresses)
    admin.members.resize(3)
    eventually(lambda: [each.role for each in admin.members.list()].count("spare") == 2, WITHIN_S)
    assert (len(fleet.voters()), admin.status().voters) == (3, 3)
    assert "group.resized voters=5 by=" in caplog.text
    for voters in (1, 4, 9, "5"):
        with pytest.raises(tenure.UsageError, match="3, 5 or 7"):
            admin.members.resize(voters)  # type: ignore[arg-type]
    with pytest.raises(tenure.UsageError, match="admin"):
        fleet.connect().members.resize(5)


def test_voter_that_becomes_a_spare_sets_its_data_aside_and_keeps_its_leases(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A leader removes a surplus voter only after it has run this long without a pause, which frequent stalls prevent.
    monkeypatch.setattr("tenure.cluster.group.policy.SETTLE_S", 0.0)
    addresses = fleet.form(5, voters=5)
    leases = [fleet.running[each].acquire("work", max_leaders=5, lease_time=10, auto_extend=True) for each in addresses]
    admin = fleet.connect(role="admin")
    admin.members.resize(3)
    eventually(lambda: len(list(fleet.directory.glob("*/set-aside/meta*"))) == 2, WITHIN_S)
    eventually(
        lambda: (
            {path.parts[-3] for path in fleet.directory.glob("*/set-aside/journal*")} == set(addresses) - fleet.voters()
        ),
        WITHIN_S,
    )
    assert all(lease is not None and lease.release() for lease in leases)


@pytest.mark.shows("N30")
def test_application_with_a_leftover_directory_uses_the_new_group(fleet: Fleet) -> None:
    *voters, spare = fleet.form(4)
    fleet.kill(spare, *voters)
    first, *_ = fleet.form()
    fleet.running[first].records.put("key", b"value", timeout=WITHIN_S)
    assert fleet.running[fleet.start(data=spare)].records.get("key", timeout=WITHIN_S) is not None


def test_replica_that_returns_at_a_new_address_becomes_a_voter_again(fleet: Fleet) -> None:
    first, second, third = fleet.form(replace_after=3)
    fleet.kill(first)
    moved = fleet.start(data=first, replace_after=3)
    fleet.await_voters(second, third, moved)


def test_process_that_leaves_a_sibling_behind_moves_no_vote(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "tenure.cluster.replica.shared_node")
    *voters, spare = fleet.form(4)
    first, fleet.running[voters[0]] = fleet.running[voters[0]], fleet.join(voters[0])
    assert fleet.running[voters[0]].ready()
    first.close()
    eventually(lambda: caplog.text.count(f"shared_node.started node={voters[0]}") == 2, WITHIN_S)
    assert fleet.voters() == set(voters)
    assert "group.step" not in caplog.text
    fleet.close(voters[0])
    assert fleet.voters() == {*voters[1:], spare}


def test_successor_that_closes_just_as_it_is_relied_on_hands_the_vote_over(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    *voters, spare = fleet.form(4)
    sibling = fleet.join(voters[0])
    is_drained = Replica.is_drained
    closing: list[Future[None]] = []

    def close_sibling_afterwards(replica: Replica) -> bool:
        drained = is_drained(replica)
        if drained and not closing:
            closing.append(fleet.pool.submit(sibling.close))
            eventually(lambda: not replica.processes.has_successor(), WITHIN_S)
        return drained

    monkeypatch.setattr(Replica, "is_drained", close_sibling_afterwards)
    fleet.close(voters[0])
    closing[0].result(WITHIN_S)
    assert fleet.voters() == {*voters[1:], spare}


@pytest.mark.shows("N21")
def test_vote_moves_during_slow_work_if_the_sibling_closes_second(fleet: Fleet) -> None:
    *others, closing, spare = fleet.form(4)
    sibling = fleet.join(closing)
    shutdown = fleet.running[closing]._backend.shutdown
    shared: Any = shutdown.drain
    shutdown.announce()
    eventually(lambda: SUCCESSORS not in shared.files._locks, WITHIN_S, "the node's process is closing")
    sibling._backend.shutdown.announce()
    fleet.await_voters(*others, spare)


def test_last_of_several_closing_processes_hands_the_vote_over(fleet: Fleet) -> None:
    *voters, spare = fleet.form(4)
    sibling = fleet.join(voters[0])
    fleet.close(voters[0])
    sibling.close()
    assert fleet.voters() == {*voters[1:], spare}


def test_closing_sibling_does_not_restart_a_node_that_was_let_go(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "tenure.cluster.replica.shared_node")
    addresses = fleet.form()
    sibling = fleet.join(addresses[0])
    shutdown = sibling._backend.shutdown
    shared: Any = shutdown.drain
    shutdown.announce()
    eventually(lambda: SUCCESSORS not in shared.files._locks, WITHIN_S, "the sibling is closing")
    fleet.close(*addresses)
    with mock.patch.object(shared.files, "take_node", wraps=shared.files.take_node) as take_node:
        eventually(lambda: take_node.call_count > 1, WITHIN_S, "the sibling keeps getting the lock")
    assert caplog.text.count(f"shared_node.started node={addresses[0]}") == 1


def test_new_replica_is_not_ready_while_a_dead_voter_awaits_replacement(fleet: Fleet) -> None:
    fleet.form()
    fleet.kill(fleet.leader())
    assert all(replica.ready() for replica in fleet.running.values())
    with pytest.raises(tenure.Unavailable, match="a voter is being replaced"):
        fleet.start(ready_timeout=5)


def test_spare_does_not_claim_to_be_connected_to_the_voters(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """A closing leader would transfer its leadership right after adding the spare, which would lose the election."""
    voters, offers, make_offer = fleet.form(), {}, Replica.offer

    def recorded(replica: Replica) -> Offer:
        offers[replica.address] = offer = make_offer(replica)
        return offer

    monkeypatch.setattr(Replica, "offer", recorded)
    spare = fleet.start()
    eventually(lambda: spare in offers and set(offers[spare].unreached) == set(voters), WITHIN_S, "the spare says so")


def test_program_that_exits_without_closing_hands_its_vote_over(fleet: Fleet) -> None:
    """The master process of ``gunicorn --preload`` does that."""
    addresses = fleet.form(3)
    fleet.listed.append(leaving := f"127.0.0.1:{free_ports(1)[0]}")
    program = f"import sys, tenure; tenure.join({leaving!r}, discover={addresses}, ephemeral=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE):
        fleet.close(addresses[0])
        fleet.await_voters(*addresses[1:], leaving)
        fleet.await_ready(spare := fleet.start())
    assert fleet.voters() == {*addresses[1:], spare}


HOLDER = """
import sys, tenure
coordinator = tenure.join({address!r}, discover={listed}, ephemeral=True, ready_timeout=30)
sys.stdin.readline()
lease = coordinator.acquire("work", lease_time=6, auto_extend=True, timeout=30)
lease.lost.on_set(lambda *_: print("told to stop", flush=True))
"""


def test_lease_is_renewed_and_its_holder_is_told_while_the_exit_waits_for_a_spare(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.group.policy.SHRINK_AFTER_S", 600.0)
    first, second, third = addresses = fleet.form()
    fleet.listed.append(leaving := f"127.0.0.1:{free_ports(1)[0]}")
    command = [sys.executable, "-c", HOLDER.format(address=leaving, listed=addresses)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdin is not None
        assert program.stdout is not None
        fleet.close(first)
        fleet.await_voters(second, third, leaving)
        fleet.close(second)
        program.stdin.close()
        assert program.stdout.readline() == "told to stop\n"
        expiring = fleet.running[third].acquire("timer", lease_time=7, timeout=WITHIN_S)
        assert expiring is not None
        assert expiring.lost.wait(WITHIN_S)
        assert fleet.running[third].state("work", consistent=True).leader is not None
        program.kill()


def test_ephemeral_voter_hands_its_vote_over_although_a_sibling_remains(fleet: Fleet) -> None:
    *voters, spare = fleet.form(4, ephemeral=True)
    fleet.join(voters[0], ephemeral=True)
    fleet.close(voters[0])
    assert fleet.voters() == {*voters[1:], spare}
