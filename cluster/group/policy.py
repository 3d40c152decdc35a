"""Decides who votes in a managed group, and when a closing replica may stop. This module does no I/O and has no state.

There is one rule for leaving: a closing voter stops only when the voters that stay are enough, and the leader changes
the members until they are. If no replica stays, nothing changes, and the leader stops last.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

CLOSING_DELAY_S: Final = 1.0
"""A closing voter keeps its vote this long, so that stopping all replicas together moves no votes."""

SHRINK_AFTER_S: Final = 5.0
"""How long a closing voter that is needed waits for a spare, or for the other replicas to close too."""

HEARD_S: Final = 1.0
"""After this long, a new leader has normally heard from all replicas."""

SETTLE_S: Final = 2.0
"""A new leader gives up on no replica for this long, because busy nodes look dead."""

PAUSE_MAX_S: Final = 10.0
"""A replica that falls silent without closing may be paused or restarting, so it counts as staying for this long."""

PROBATION_S: Final = 10.0
"""The crash of a second voter ends the group, so a lone spare first runs this long, or for ``replace_after``."""

REDUNDANT_VOTERS: Final = 3
"""The fewest voters that survive a crash."""


class Spare(NamedTuple):
    """A replica that can become a voter.

    Attributes:
        started_at: in seconds since the Unix epoch.
        running_s: how long it has been running.
    """

    address: str
    zone: str = ""
    started_at: float = 0.0
    running_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Voter:
    """A member of the Raft group, as the leader sees it.

    Attributes:
        silent_s: how long it has not acknowledged the log as a voter, or None while it keeps up.
        closing_s: how long it has been closing, or None if it is not.
        done: it is closing and has finished its work, so it asks for permission to stop.
        restarts: it is closing, but another process of its replica will start again without the data.
        reported: it has a current offer, and has responded since a replica last asked for permission to stop.
        can_lead: it has told this leader that it is connected to all responsive members.
        stranded: its data is on a replica that cannot vote with it, and which becomes a spare once it is removed.
    """

    address: str
    zone: str = ""
    started_at: float = 0.0
    silent_s: float | None = None
    closing_s: float | None = None
    done: bool = False
    restarts: bool = False
    reported: bool = True
    can_lead: bool = True
    stranded: bool = False

    @property
    def responds(self) -> bool:
        return self.silent_s is None

    @property
    def is_leaving(self) -> bool:
        return self.closing_s is not None and self.closing_s >= CLOSING_DELAY_S

    @property
    def is_overdue(self) -> bool:
        return self.responds and self.closing_s is not None and self.closing_s >= SHRINK_AFTER_S

    @property
    def is_staying(self) -> bool:
        return self.responds and self.closing_s is None


@dataclass(frozen=True, slots=True)
class PolicyInput:
    """Everything that the policy decides on.

    Attributes:
        leading_s: how long ``leader`` has been the Raft leader without being paused.
        target: the number of voters that the group should have.
        others_stay: some replica has said within ``PAUSE_MAX_S`` that it is not closing, even if it cannot vote yet.
        discovered: how many addresses discovery lists, or None if that is unknown.
    """

    voters: Sequence[Voter]
    spares: Sequence[Spare]
    leader: str
    leading_s: float
    target: int
    replace_after_s: float
    others_stay: bool = True
    discovered: int | None = None

    @property
    def is_settled(self) -> bool:
        return self.leading_s >= SETTLE_S

    @property
    def staying(self) -> list[Voter]:
        return [voter for voter in self.voters if voter.is_staying]

    @property
    def followers(self) -> list[Voter]:
        return [voter for voter in self.voters if voter.address != self.leader]

    @property
    def all_close(self) -> bool:
        voter_stays = any(voter.closing_s is None and (voter.silent_s or 0.0) < PAUSE_MAX_S for voter in self.voters)
        return self.is_settled and not self.others_stay and not voter_stays


class VoterChange(NamedTuple):
    """One change. With ``replaces``, that voter is removed after ``address`` has caught up and before it is added."""

    action: Literal["add", "remove", "transfer"]
    address: str
    reason: str
    replaces: str = ""


# Changing the voters.


def next_step(group: PolicyInput) -> VoterChange | None:
    """Return the next change, or None if the group should stay as it is for now."""
    if step := _transfer(group) or _shrink(group):
        return step
    if len(group.voters) > group.target:
        return _remove_surplus(group)
    return _add_spare(group) or _remove_dead(group) or _spread(group)


def cannot_wait(group: PolicyInput) -> bool:
    """Return whether a closing voter needs another change now, although a spare is still catching up."""
    return any(voter.is_overdue for voter in group.voters) and bool(_transfer(group) or _shrink(group))


def _transfer(group: PolicyInput) -> VoterChange | None:
    successors = [voter for voter in group.staying if voter.can_lead]
    if successors and any(voter.is_leaving and voter.address == group.leader for voter in group.voters):
        return VoterChange("transfer", min(successors, key=_seniority).address, "the leader is closing")
    return None


def _shrink(group: PolicyInput) -> VoterChange | None:
    overdue = [voter for voter in group.followers if voter.is_overdue]
    if not overdue or not group.staying or group.leading_s < HEARD_S or _are_enough(len(group.staying), group):
        return None
    silent = [voter for voter in group.voters if not voter.responds]
    return VoterChange("remove", (silent or overdue)[0].address, "too few voters stay")


def _remove_surplus(group: PolicyInput) -> VoterChange | None:
    others_respond = sum(voter.responds for voter in group.voters) - 1
    can_commit = others_respond > (len(group.voters) - 1) // 2
    if replaced := _dead(group) or [voter for voter in group.followers if voter.is_leaving and can_commit]:
        return VoterChange("remove", replaced[0].address, "it was replaced")
    if not group.is_settled or (can_commit and any(voter.is_leaving for voter in group.voters)):
        return None
    zones = Counter(voter.zone for voter in group.voters)
    dispensable = max(
        group.followers,
        key=lambda voter: (not voter.responds, not voter.is_staying, zones[voter.zone], _seniority(voter)),
    )
    return VoterChange("remove", dispensable.address, "too many voters")


def _add_spare(group: PolicyInput) -> VoterChange | None:
    spare = best_spare(group.spares, [voter.zone for voter in group.staying])
    if spare is None:
        return None
    if dead := _dead(group):
        return VoterChange("add", spare.address, f"{dead[0].address} is gone", replaces=dead[0].address)
    if leaving := [voter for voter in group.voters if voter.is_leaving]:
        return VoterChange("add", spare.address, f"{leaving[0].address} is closing")
    if len(group.voters) == len(group.spares) == 1 and spare.running_s < min(PROBATION_S, group.replace_after_s):
        return None
    return VoterChange("add", spare.address, "too few voters") if len(group.voters) < group.target else None


def _remove_dead(group: PolicyInput) -> VoterChange | None:
    for voter in _dead(group):
        if voter.stranded:
            return VoterChange("remove", voter.address, "its data is on a replica that waits")
        is_dispensable = len(group.voters) > REDUNDANT_VOTERS or _was_scaled_in(voter, group)
        if is_dispensable and (voter.silent_s or 0.0) >= group.replace_after_s:
            return VoterChange("remove", voter.address, "it does not respond, and there is no spare")
    return None


def _was_scaled_in(voter: Voter, group: PolicyInput) -> bool:
    """Return whether a silent voter was stopped on purpose, and the service has had fewer replicas since.

    One of three voters that returns can restore the majority after a second failure. One that never returns keeps the
    others from moving to new addresses. The addresses are only counted, because a voter may advertise another one.
    """
    return voter.is_leaving and group.discovered is not None and group.discovered < len(group.voters)


def _spread(group: PolicyInput) -> VoterChange | None:
    """Add a voter in a zone that has too few. The surplus is then removed from the fullest zone."""
    zones = [voter.zone for voter in group.staying if voter.reported]
    spare = best_spare([spare for spare in group.spares if spare.running_s >= group.replace_after_s], zones)
    if spare is None or not group.is_settled or len(zones) < group.target:
        return None
    if max(map(zones.count, zones)) - zones.count(spare.zone) < 2:
        return None
    return VoterChange("add", spare.address, "its zone has too few voters")


def _dead(group: PolicyInput) -> list[Voter]:
    return [
        voter
        for voter in group.voters
        if voter.silent_s is not None
        if voter.is_leaving or (group.is_settled and (voter.stranded or voter.silent_s >= group.replace_after_s))
    ]


# Letting closing voters stop.


def with_one_staying(voters: Sequence[Voter], leader: str) -> Sequence[Voter]:
    """If no voter stays, treat one of those that restart as staying, so that it keeps the data for the others."""
    restarting = [voter for voter in voters if voter.restarts and voter.responds]
    if not restarting or any(voter.is_staying for voter in voters):
        return voters
    # One that is still working has not begun to use up its ``drain_timeout``.
    last = max(restarting, key=lambda voter: (not voter.done, voter.address == leader))
    return [replace(voter, closing_s=None, done=False) if voter is last else voter for voter in voters]


def _are_enough(count: int, group: PolicyInput) -> bool:
    """Return whether this many voters are a majority. Three or more must still be one after a crash."""
    return (count - 1 if count >= REDUNDANT_VOTERS else count) > len(group.voters) // 2


def followers_may_stop(group: PolicyInput) -> bool:
    """Return whether the followers that are done may stop and keep their votes. No change may be in progress."""
    if group.spares or group.leading_s < HEARD_S:
        return False
    remaining = group.staying
    if group.all_close:
        remaining = [voter for voter in group.voters if voter.responds and not voter.done]
    return _are_enough(sum(voter.reported for voter in remaining), group)


def is_winding_down(group: PolicyInput) -> bool:
    """Return whether all replicas are closing, and a voter keeps running only so that others can finish their work."""
    waiting = [voter.address for voter in group.voters if voter.responds and voter.done]
    return group.all_close and bool(waiting) and (group.leader in waiting or not followers_may_stop(group))


# Choosing among replicas.


def _seniority(replica: Spare | Voter) -> tuple[float, str]:
    """Order replicas from the oldest to the newest, which autoscalers usually remove first."""
    return replica.started_at, replica.address


def best_spare(spares: Iterable[Spare], zones_of_voters: Sequence[str]) -> Spare | None:
    """Return the oldest of the spares whose zones have the fewest voters."""
    return min(spares, key=lambda spare: (zones_of_voters.count(spare.zone), _seniority(spare)), default=None)
