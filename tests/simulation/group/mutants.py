"""Deliberate bugs in the rules for forming a group, choosing its voters and recovering it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any
from unittest import mock

from tenure.cluster.group import forming, policy
from tenure.cluster.group.policy import PolicyInput, VoterChange
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.members import JOINING
from tenure.cluster.raft.node import RaftNode
from tenure.cluster.recovery import recover
from tenure.cluster.replica import finder, manager, phases, survivor
from tenure.cluster.replica.contact import LeaderContact
from tenure.cluster.replica.directory import DataDirectory
from tenure.cluster.replica.manager import Manager
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.readiness import Readiness
from tenure.cluster.replica.replica import Replica
from tenure.cluster.server.server import Server
from tests.simulation.group import forming as starts
from tests.simulation.group import mistakes, sequences, succession_mutants
from tests.simulation.group.run import PROFILES, Sequence, play_sequence
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, Patch, patched, replaced

POLICY = "Violation: policy: .*"
SECOND_GROUP = SAFETY + "a second group formed"
SMALL_GROUP = SAFETY + "wrong number of voters"
STOPPED = LIVENESS + "the group goes on"
STUCK = LIVENESS + "finish(es)? closing"
TOO_EARLY = POLICY + "ready for the rollout"
UNSETTLED = LIVENESS + "the group is whole"


def _arguments(owner: object, name: str, change: Callable[..., tuple[Any, ...]]) -> Patch:
    """Change the arguments of a function."""
    return replaced(owner, name, lambda original: lambda *given: original(*change(*given)))


def _result(owner: object, name: str, change: Callable[..., object]) -> Patch:
    """Change the result of a function. ``change`` gets the result, followed by the arguments."""
    return replaced(owner, name, lambda original: lambda *given: change(original(*given), *given))


def _after_wait(action: Callable[[Replica], None]) -> Patch:
    return _result(Readiness, "wait", lambda _, readiness, why: action(readiness._replica))


def _reports(**changes: Any) -> Patch:
    return _result(Replica, "report", lambda report, _: report._replace(**changes))


def _voters(**changes: Any) -> Patch:
    return _result(Manager, "_voters", lambda voters, *_: [replace(voter, **changes) for voter in voters])


def _always(owner: object, name: str, result: object) -> Patch:
    return patched(owner, name, lambda *_: result)


def _steps(change: Callable[[VoterChange | None, PolicyInput], VoterChange | None]) -> Patch:
    return _result(policy, "next_step", change)


def _without_steps(reason: str) -> Patch:
    return _steps(lambda step, _: None if step and reason in step.reason else step)


def _mutant(patch: Patch, profile: str | Sequence, expected: str, seed: int = 0) -> Mutant:
    return Mutant(
        patch, partial(play_sequence, PROFILES[profile] if isinstance(profile, str) else profile), expected, seed
    )


# Forming.


def _count_addresses(me: Any, poll: Any, found: Any) -> tuple[Any, ...]:
    by_address = {address: report._replace(address=address) for address, report in poll.reports.items()}
    return me, poll, {me.incarnation if key == me.address else key: each for key, each in by_address.items()}


def _skip_silent(me: Any, poll: Any) -> tuple[Any, ...]:
    return me, poll._replace(listed=[address for address in poll.listed if address in poll.reports])


def _forget_group(_: None, directory: DataDirectory, state: object) -> None:
    if not directory.has_data:
        directory.save(cluster_id=b"", voters=0)


def _abandon_formed_group(replica: Replica) -> None:
    if replica.node is not None and replica.meta.joined and not replica.meta.cluster_id:
        replica.become_spare(voters=0)


def _ignore_cluster_id(own: Replica, env: object, config: Any, *rest: Any) -> tuple[Any, ...]:
    return own, env, replace(config, cluster_id=b""), *rest


def _only_listed(me: Any, poll: Any) -> tuple[Any, ...]:
    return me, poll._replace(reports={key: each for key, each in poll.reports.items() if key in poll.listed})


async def _accepted(*_: object) -> None:
    return None


@contextmanager
def _leaderless_groups_adopted() -> Iterator[None]:
    def all_led(poll: Any) -> Any:
        return poll._replace(led={each.cluster_id: each.address for each in poll.reports.values()})

    async def search(own: finder.ReplicaFinder, me: Any) -> Any:
        return all_led(await original(own, me))

    original = finder.ReplicaFinder.search
    with (
        mock.patch.object(finder.ReplicaFinder, "search", search),
        mock.patch.object(LeaderContact, "apply", _accepted),
    ):
        yield


FORMING = {
    "too few replicas form a group": _mutant(
        _arguments(forming, "_incomplete", lambda me, *rest: (me._replace(wanted_voters=2), *rest)),
        starts.too_few,
        SMALL_GROUP,
        seed=3,
    ),
    "a replica with two addresses counts twice": _mutant(
        _arguments(forming, "_incomplete", _count_addresses), starts.too_few, SMALL_GROUP, seed=3
    ),
    "silent addresses are skipped": _mutant(
        _arguments(forming, "decide", _skip_silent), starts.partitioned, SECOND_GROUP
    ),
    "replicas need not find the same set": _mutant(
        _always(forming, "_digest", b""), starts.overlapping, SECOND_GROUP, seed=1
    ),
    "many replicas need not find the same addresses": _mutant(
        _always(forming, "_digest", b""), starts.as_if_many(starts.overlapping), SECOND_GROUP, seed=1
    ),
    "one of many replicas relies on its sample": _mutant(
        _reports(found_no_group=True), starts.one_of_many_addresses_is_silent, TOO_EARLY
    ),
    "a group forms without a delay": _mutant(
        patched(phases, "FORM_AFTER_S", 0.0), starts.briefly_disjoint, SECOND_GROUP
    ),
    "replicas found earlier are forgotten": _mutant(
        patched(finder, "REMEMBERED_MAX", 0), starts.changing_sides, SECOND_GROUP, seed=1
    ),
    "only the latest answer is compared": _mutant(
        _arguments(forming, "decide", _only_listed), sequences.eight_of_ten_are_listed, UNSETTLED
    ),
    "an attempt is never abandoned": _mutant(patched(phases, "ABANDON_AFTER_S", inf), "founding", UNSETTLED, seed=3),
    "an attempt is not resumed": _mutant(_reports(founders=()), "founding", UNSETTLED, seed=1),
    "a formed group is abandoned": _mutant(_after_wait(_abandon_formed_group), "founding", "Violation"),
    "spares do not store the cluster id": _mutant(
        _result(DataDirectory, "prepare", _forget_group), "reboot", SECOND_GROUP
    ),
    "cluster_id does not prevent forming": _mutant(
        _arguments(Replica, "__init__", _ignore_cluster_id), starts.disjoint_with_cluster_id, SECOND_GROUP
    ),
    "replicas stop polling": _mutant(
        lambda: mock.patch.multiple(phases, POLL_AGAIN_S=1e6, LEADER_POLL_S=1e6),
        starts.disjoint,
        LIVENESS + "each group reports the other",
    ),
    "a group without a leader is adopted": _mutant(
        _leaderless_groups_adopted, sequences.group_without_a_leader, POLICY + "stored the id"
    ),
    "a group that has ended is adopted": _mutant(
        patched(LeaderContact, "apply", _accepted), sequences.newcomer_after_the_permission, POLICY + "had ended"
    ),
    "a leader without a majority accepts a replica": _mutant(
        patched(Manager, "_respond_after_commit", lambda _, respond, reply: respond(reply)),
        sequences.newcomer_just_after_the_majority_crashed,
        POLICY + "had ended",
    ),
    "one of two groups is adopted": _mutant(
        _arguments(forming, "_choose_group", lambda groups: (groups[:1],)), sequences.two_groups, POLICY + "chose one"
    ),
    "a second group is soon forgotten": _mutant(
        patched(finder, "SECOND_GROUP_S", 0.9), sequences.two_groups, POLICY + "stopped reporting"
    ),
}


# Who votes.


def _offer_while_closing(offer: Any, _: Replica) -> Any:
    return offer if offer.data_of else offer._replace(closing_s=None)


def _spread_votes(step: VoterChange | None, group: PolicyInput) -> VoterChange | None:
    is_due = group.spares and group.is_settled
    return step or (VoterChange("add", group.spares[0].address, "") if is_due else None)


def _set_aside_without_leader(replica: Replica) -> None:
    if replica.node and replica.view is None and replica.directory.has_data and replica.processes.state.ready:
        replica.become_spare()


def _in_newest_list(own: MemberChanges, name: str) -> bool:
    return name in own._members.names or own._members.others.get(name) == JOINING


def _ignore_move(original: Any) -> property:
    return property(lambda own: original.fget(own) and not (own.is_placed and own.meta.data_state == "active"))


POLICIES = {
    "a closing voter is not replaced": _mutant(_without_steps("is closing"), "rollout", STUCK),
    "a closing voter does not wait for its successor": _mutant(
        _arguments(policy, "followers_may_stop", lambda group: (replace(group, spares=()),)),
        "rollout",
        POLICY + "without handing its vote",
        seed=3,
    ),
    "a closing spare still offers to vote": _mutant(
        _result(Replica, "offer", _offer_while_closing), "scale-in", POLICY + "a closing spare"
    ),
    "votes move without a delay": _mutant(
        patched(policy, "CLOSING_DELAY_S", 0.0), "reboot", POLICY + "a vote was moved"
    ),
    "members that do not vote count as staying": _mutant(_voters(silent_s=None, reported=True), "drain", POLICY),
    "a dead voter is not replaced": _mutant(_without_steps("is gone"), "replacement", LIVENESS + "is replaced"),
    "replace_after is ignored": _mutant(
        _arguments(policy, "next_step", lambda group: (replace(group, replace_after_s=0.0),)),
        "replacement",
        POLICY + "before replace_after",
        seed=1,
    ),
    "a spare is added before the dead voter is removed": _mutant(
        _steps(lambda step, _: step and step._replace(replaces="")), "replacement", POLICY + "added before"
    ),
    "a new leader judges voters at once": _mutant(
        patched(policy, "SETTLE_S", 0.0), "reboot", POLICY + "right after an election"
    ),
    "too few voters stay too few": _mutant(_without_steps("too few"), "resize", UNSETTLED),
    "too many voters stay too many": _mutant(_without_steps("too many"), "resize", UNSETTLED, seed=5),
    "zones are ignored": _mutant(
        _arguments(policy, "best_spare", lambda spares, zones: (spares, ())),
        "replacement",
        POLICY + "the best spare",
        seed=14,
    ),
    "a vote moves although the zones are even": _mutant(
        _steps(_spread_votes), "replacement", POLICY + "without a reason"
    ),
    "the newest spare is preferred": _mutant(
        patched(policy, "_seniority", lambda each: (-each.started_at, each.address)),
        "replacement",
        POLICY + "the best spare",
        seed=1,
    ),
    "a failed spare is chosen again": _mutant(
        patched(manager, "PASS_OVER_S", 0.0), "replacement", LIVENESS + "is replaced", seed=9
    ),
    "data is set aside after a timeout": _mutant(
        _after_wait(_set_aside_without_leader), "faults", SAFETY + "set its data aside", seed=7
    ),
    "data is set aside before the removal is committed": _mutant(
        patched(MemberChanges, "involves", _in_newest_list), "faults", SAFETY + "set its data aside", seed=1
    ),
    "a removed voter keeps its data": _mutant(_always(Manager, "_is_removed", False), "resize", UNSETTLED, seed=5),
    "data votes under a new address": _mutant(replaced(DataDirectory, "is_passive", _ignore_move), "recovery", SAFETY),
    "a replica is ready during a replacement": _mutant(
        _always(Manager, "_is_changing", False), "rollout", POLICY + "was ready while a voter was missing", seed=1
    ),
    "a member is ready before it votes": _mutant(
        patched(Node, "problem", lambda _: None), "rollout", POLICY + "was ready", seed=15
    ),
}


# Leaving, growing and spreading.


def _leader_first(allowed: bool, own: Manager, address: str, offer: object, group: PolicyInput) -> bool:
    return address == group.leader if group.all_close else allowed


def _needs_its_leader(reason: str, replica: Replica, node: Node) -> str:
    return reason if replica.view is not None else ""


LEAVING = {
    "a closing voter needs no permission": _mutant(
        _always(Replica, "_reason_to_stop", "any"), sequences.scale_to_one_and_back, STOPPED
    ),
    "the group never shrinks": _mutant(_always(policy, "_shrink", None), sequences.scale_to_one_and_back, STUCK),
    "the group shrinks at once": _mutant(
        patched(policy, "SHRINK_AFTER_S", 0.01), sequences.stop_all, POLICY + "the members changed"
    ),
    "the group shrinks although a majority stays": _mutant(
        _always(policy, "_are_enough", False), sequences.restart_keeps_the_vote, POLICY + "the members changed"
    ),
    "a closing voter is removed before a silent one": _mutant(
        _result(
            policy,
            "_shrink",
            lambda step, group: (
                step and step._replace(address=max(group.followers, key=lambda voter: voter.responds).address)
            ),
        ),
        sequences.silent_failure_then_close,
        f"{STUCK}|{STOPPED}",
    ),
    "shrinking waits for a slow spare": _mutant(
        _always(Manager, "_cancel_if_in_the_way", None), sequences.slow_spare, STUCK
    ),
    "a response from before the request counts": _mutant(
        _voters(reported=True), sequences.silent_failure_then_close, STOPPED
    ),
    "three of five voters are enough": _mutant(
        patched(policy, "_are_enough", lambda count, group: count > len(group.voters) // 2),
        sequences.five_to_three_and_crash_at_once,
        STOPPED,
    ),
    "a silent voter stays without a spare": _mutant(
        _always(policy, "_remove_dead", None), sequences.five_to_three_then_crash, STOPPED
    ),
    "the leader does not stop last": _mutant(_result(Manager, "_may_stop", _leader_first), sequences.stop_all, STUCK),
    "the permission ends with its leader": _mutant(
        _result(Replica, "_reason_to_stop", _needs_its_leader), sequences.delete_all_with_a_slow_one, STUCK
    ),
    "a resized group stays static on its member": _mutant(
        _always(Replica, "notice_resize", None), sequences.static_group_grows, LIVENESS
    ),
    "a paused replica counts as gone": _mutant(
        patched(policy, "PAUSE_MAX_S", manager.OFFER_EXPIRY_S), sequences.last_replica_is_paused, STOPPED
    ),
    "a new leader knows no spares": _mutant(
        patched(manager, "SPARES_NAMED_MAX", 0), sequences.last_spare_is_paused_while_the_leader_changes, STOPPED
    ),
    "a lone spare votes at once": _mutant(
        patched(policy, "PROBATION_S", 0.0), sequences.release_crashes_beside_one_replica, STOPPED
    ),
    "ephemeral workers restart together": _mutant(
        _voters(restarts=False), sequences.ephemeral_workers_are_recycled_together, STOPPED
    ),
    "votes are not spread": _mutant(_always(policy, "_spread", None), sequences.zone_fails_after_growth, STOPPED),
    "a vote is spread to a new spare": _mutant(
        _result(Replica, "offer", lambda offer, _: offer._replace(running_s=1e6)),
        sequences.zone_fails_after_growth,
        POLICY + "had just started",
    ),
}


# Readiness for a rollout.


def _protection(change: Callable[[Any, Any], Any]) -> Patch:
    """Change the poll from which a replica concludes that there is nothing to protect."""
    return _arguments(forming, "has_nothing_to_protect", lambda me, poll: (me, change(me, poll)))


def _follow_problem(replica: Replica) -> None:
    replica.processes.publish(rollout_ready=replica.problem() is None)


READINESS = {
    "a newcomer is not called back": _mutant(
        patched(Replica, "_call_back", lambda _, address, done: done("")), mistakes.newcomer_cannot_be_called, TOO_EARLY
    ),
    "the first replica waits for a group": _mutant(
        _always(forming, "has_nothing_to_protect", False),
        sequences.silent_address_may_hide_a_group,
        LIVENESS + "it is ready",
    ),
    "a timeout counts as a refusal": _mutant(
        _always(forming.PollResult, "is_vacant", True), sequences.silent_address_may_hide_a_group, TOO_EARLY
    ),
    "an unlisted replica is ready": _mutant(
        _protection(lambda me, poll: poll._replace(reports={me.address: me})),
        sequences.unlisted_replica_is_not_ready,
        TOO_EARLY,
    ),
    "a group without a leader is not protected": _mutant(
        _protection(lambda me, poll: poll._replace(listed=[me.address], reports={me.address: me})),
        sequences.group_without_a_leader,
        TOO_EARLY,
    ),
    "the group in cluster_id is not protected": _mutant(
        _reports(wanted_id=b""), sequences.cluster_id_names_a_missing_group, TOO_EARLY
    ),
    "a static group is not protected": _mutant(_after_wait(_follow_problem), sequences.static_group_grows, TOO_EARLY),
    "readiness follows the state of the group": _mutant(
        _after_wait(_follow_problem), "platform", POLICY + "lost its readiness", seed=6
    ),
}


# Recovery.


def _least_advanced(own: recover.Survivors) -> str:
    reports = own.holders or own.reports
    return min(reports, key=lambda address: reports[address].position)


@contextmanager
def _quorum_ignored() -> Iterator[None]:
    """Hide the quorum from the command and from the survivors, once the command has started."""
    hide = _result(Server, "status", lambda status, _: status._replace(has_quorum=False))
    with ExitStack() as stack:

        def started(*_: object) -> None:
            stack.enter_context(hide())

        stack.enter_context(_result(recover.Recovery, "__init__", started)())
        yield


def _only_the_source(own: Any, survivors: recover.Survivors, *rest: Any) -> tuple[Any, ...]:
    return own, replace(survivors, reports={survivors.source: survivors.reports[survivors.source]}), *rest


RECOVERY = {
    "old voters elect a leader before they poll": _mutant(
        _always(RaftNode, "hold_elections", None),
        mistakes.old_voters_return_while_discovery_is_slow,
        POLICY + "beside its successor",
    ),
    "a group with a quorum is recovered": _mutant(_quorum_ignored, "recovery", POLICY + "with a quorum", seed=8),
    "the least advanced survivor is used": _mutant(
        patched(recover.Survivors, "source", property(_least_advanced)), "recovery", SAFETY + "is lost", seed=1
    ),
    "survivors stay in the old group": _mutant(
        _arguments(recover.Recovery, "run", _only_the_source),
        "partitioned-recovery",
        SAFETY + "with the help of a survivor",
    ),
    "predecessors are not recorded": _mutant(
        patched(survivor, "split_ids", lambda _: (bytes(16),)), "recovery", LIVENESS, seed=4
    ),
}

MUTANTS = {**FORMING, **POLICIES, **LEAVING, **READINESS, **RECOVERY, **succession_mutants.MUTANTS}
