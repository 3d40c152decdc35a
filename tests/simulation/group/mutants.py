"""Deliberate bugs in the rules for forming a group, choosing its voters and recovering it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any
from unittest import mock

from tenure.cluster.replica.tracker import Tracker

from tenure.cluster.group import forming, policy
from tenure.cluster.group.policy import PolicyInput, VoterChange
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.members import JOINING
from tenure.cluster.recovery import recover
from tenure.cluster.replica import drain, manager, survivor, tracker
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.replica import Replica
from tenure.cluster.server.server import Server
from tests.simulation.group import succession_mutants
from tests.simulation.group.run import play
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, Patch, patched, replaced

POLICY = "Violation: policy: .*"
SECOND_GROUP = SAFETY + "a second group formed"
SMALL_GROUP = SAFETY + "wrong number of voters"
UNSETTLED = LIVENESS + "the group is whole"


def _arguments(owner: object, name: str, change: Callable[..., tuple[Any, ...]]) -> Patch:
    """Change the arguments of a function."""
    return replaced(owner, name, lambda original: lambda *given: original(*change(*given)))


def _result(owner: object, name: str, change: Callable[..., object]) -> Patch:
    """Change the result of a function. ``change`` gets the result, followed by the arguments."""
    return replaced(owner, name, lambda original: lambda *given: change(original(*given), *given))


def _reports(**changes: Any) -> Patch:
    return _result(Replica, "report", lambda report, _: report._replace(**changes))


def _views(**changes: Any) -> Patch:
    return _arguments(Tracker, "_accept", lambda own, view: (own, view._replace(**changes)))


def _steps(change: Callable[[VoterChange | None, PolicyInput], VoterChange | None]) -> Patch:
    return _result(policy, "next_step", change)


def _without_steps(reason: str) -> Patch:
    return _steps(lambda step, _: None if step and reason in step.reason else step)


def _mutant(patch: Patch, profile: str, expected: str, seed: int = 0) -> Mutant:
    return Mutant(patch, partial(play, profile), expected, seed)


# Forming.


def _count_addresses(me: Any, survey: Any, found: Any) -> tuple[Any, ...]:
    by_address = {address: report._replace(address=address) for address, report in survey.reports.items()}
    return me, survey, {me.incarnation if key == me.address else key: each for key, each in by_address.items()}


def _skip_silent(me: Any, survey: Any) -> tuple[Any, ...]:
    return me, survey._replace(listed=[address for address in survey.listed if address in survey.reports])


def _forget_group(_: None, replica: Replica) -> None:
    if not replica.has_data:
        replica.meta.save(cluster_id=b"", voters=0)


def _ignore_cluster_id(replica: Replica) -> tuple[Replica]:
    replica.config = replace(replica.config, cluster_id=b"")
    return (replica,)


def _abandon_formed_group(_: None, own: Tracker, survey: object) -> None:
    replica = own._replica
    if replica.meta.joined and not replica.meta.cluster_id:
        replica.become_spare(voters=0)


FORMING = {
    "too few replicas form a group": _mutant(
        _arguments(forming, "_incomplete", lambda me, *rest: (me._replace(wanted_voters=2), *rest)),
        "split",
        SMALL_GROUP,
    ),
    "a replica with two addresses counts twice": _mutant(
        _arguments(forming, "_incomplete", _count_addresses), "split", SMALL_GROUP
    ),
    "silent addresses are skipped": _mutant(_arguments(forming, "decide", _skip_silent), "split", SECOND_GROUP, seed=1),
    "replicas need not find the same set": _mutant(
        patched(forming, "_digest", lambda _: b""), "split", SECOND_GROUP, seed=2
    ),
    "a group forms without a delay": _mutant(patched(tracker, "FORM_AFTER_S", 0.0), "split", SECOND_GROUP, seed=5),
    "replicas found earlier are forgotten": _mutant(
        patched(tracker, "REMEMBERED_MAX", 0), "split", SECOND_GROUP, seed=111
    ),
    "an attempt is never abandoned": _mutant(patched(tracker, "ABANDON_AFTER_S", inf), "founding", UNSETTLED, seed=2),
    "an attempt is not resumed": _mutant(_reports(founders=()), "founding", UNSETTLED, seed=1),
    "a formed group is abandoned": _mutant(
        _result(Tracker, "_consider", _abandon_formed_group), "founding", "Violation"
    ),
    "spares do not store the cluster id": _mutant(
        _result(Replica, "_check_directory", _forget_group), "reboot", SECOND_GROUP, seed=4
    ),
    "cluster_id does not prevent forming": _mutant(
        _arguments(Replica, "_check_directory", _ignore_cluster_id), "split", SECOND_GROUP, seed=4
    ),
    "replicas stop looking": _mutant(
        lambda: mock.patch.multiple(tracker, LOOK_AGAIN_S=1e6, LEADER_LOOK_S=1e6),
        "split",
        LIVENESS + "each group reports the other",
        seed=13,
    ),
}


# Who votes.


def _offer_while_closing(offer: Any, _: Replica) -> Any:
    return offer if offer.data_of else offer._replace(closing_s=-1.0)


def _remove_dead(step: VoterChange | None, group: PolicyInput) -> VoterChange | None:
    dead = [voter for voter in group.voters if (voter.silent_s or 0.0) > group.replace_after_s]
    return step or (VoterChange("remove", dead[0].address, "") if dead else None)


def _spread_votes(step: VoterChange | None, group: PolicyInput) -> VoterChange | None:
    zones = [voter.zone for voter in group.voters]
    better = [spare for spare in group.spares if spare.zone not in zones]
    return step or (VoterChange("add", better[0].address, "") if better and group.leading_s > policy.SETTLE_S else None)


def _set_aside_without_leader(_: None, own: Tracker, survey: object) -> None:
    replica = own._replica
    if replica.view is None and replica.has_data and replica.processes.state.ready:
        replica.become_spare()


def _in_newest_list(own: MemberChanges, name: str) -> bool:
    return name in own._members.names or own._members.others.get(name) == JOINING


def _ignore_move(part: Any, replica: Replica) -> Any:
    return replace(part, passive=False) if replica.meta.joined and replica.meta.standing == "active" else part


POLICIES = {
    "a closing voter is not replaced": _mutant(_without_steps("is closing"), "rollout", LIVENESS + "finish closing"),
    "a closing voter does not wait for its successor": _mutant(
        patched(drain.NodeDrain, "_hands_over", lambda _: False), "rollout", POLICY + "without handing its vote", seed=2
    ),
    "a closing spare still offers to vote": _mutant(
        _result(Replica, "offer", _offer_while_closing), "scale-in", POLICY + "a closing spare", seed=14
    ),
    "votes move without a delay": _mutant(
        patched(policy, "CLOSING_DELAY_S", 0.0), "reboot", POLICY + "a vote was moved", seed=4
    ),
    "voters that are needed do not wait for a spare": _mutant(
        _views(staying=0), "scale-in", POLICY + "without a quorum", seed=6
    ),
    "the drain counts nodes that do not vote": _mutant(
        _arguments(drain, "_Announced", lambda link, votes, closing: (link, True, closing)), "drain", POLICY
    ),
    "a dead voter is not replaced": _mutant(_without_steps("is gone"), "replacement", LIVENESS + "is replaced"),
    "replace_after is ignored": _mutant(
        _arguments(policy, "next_step", lambda group: (replace(group, replace_after_s=0.0),)),
        "replacement",
        POLICY + "before replace_after",
        seed=1,
    ),
    "a voter is removed without a replacement": _mutant(
        _steps(_remove_dead), "replacement", POLICY + "without a replacement", seed=3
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
        seed=4,
    ),
    "a vote moves for its zone": _mutant(_steps(_spread_votes), "replacement", POLICY + "without a reason", seed=4),
    "the newest spare is preferred": _mutant(
        patched(policy, "_seniority", lambda each: (-each.started_at, each.address)),
        "replacement",
        POLICY + "the best spare",
    ),
    "a failed spare is chosen again": _mutant(
        patched(manager, "PASS_OVER_S", 0.0), "replacement", LIVENESS + "is replaced", seed=6
    ),
    "data is set aside after a timeout": _mutant(
        _result(Tracker, "_consider", _set_aside_without_leader), "faults", SAFETY + "set its data aside"
    ),
    "data is set aside before the removal is committed": _mutant(
        patched(MemberChanges, "involves", _in_newest_list), "faults", SAFETY + "set its data aside"
    ),
    "a removed voter keeps its data": _mutant(_views(removed=False), "resize", UNSETTLED),
    "data votes under a new address": _mutant(_result(Replica, "_choose_part", _ignore_move), "recovery", SAFETY),
    "a replica is ready during a replacement": _mutant(
        _views(changing=False), "rollout", POLICY + "was ready while a voter was missing"
    ),
    "a member is ready before it votes": _mutant(
        patched(Node, "problem", lambda _: None), "rollout", POLICY + "was ready"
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
    "a group with a quorum is recovered": _mutant(_quorum_ignored, "recovery", POLICY + "with a quorum", seed=4),
    "the least advanced survivor is used": _mutant(
        patched(recover.Survivors, "source", property(_least_advanced)), "recovery", SAFETY + "is lost"
    ),
    "survivors stay in the old group": _mutant(
        _arguments(recover.Recovery, "run", _only_the_source),
        "partitioned-recovery",
        SAFETY + "with the help of a survivor",
    ),
    "predecessors are not recorded": _mutant(
        patched(survivor, "split_ids", lambda _: (bytes(16),)), "recovery", UNSETTLED, seed=3
    ),
}

MUTANTS = {**FORMING, **POLICIES, **RECOVERY, **succession_mutants.MUTANTS}
