"""Decides who votes in a managed group. This module does no I/O and has no state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

CLOSING_DELAY_S: Final = 1.0
"""A closing voter keeps its vote this long, so that stopping all replicas together moves no votes."""

SETTLE_S: Final = 2.0
"""A new leader judges no voter for this long, because busy nodes look dead and it has yet to hear from the replicas."""


class Spare(NamedTuple):
    """A replica that can become a voter. ``started_at`` is in seconds since the Unix epoch."""

    address: str
    zone: str = ""
    started_at: float = 0.0


@dataclass(frozen=True, slots=True)
class Voter:
    """A member of the Raft group, as the leader sees it.

    Attributes:
        silent_s: how long it has not acknowledged the log as a voter, or None while it keeps up.
        closing_s: how long it has been closing, or None if it is not. Infinite if an operator asked to replace it.
        can_lead: it has told this leader that it is connected to all responsive members.
        stranded: its data is on a replica that cannot vote with it, and which becomes a spare once it is removed.
    """

    address: str
    zone: str = ""
    started_at: float = 0.0
    silent_s: float | None = None
    closing_s: float | None = None
    can_lead: bool = True
    stranded: bool = False

    @property
    def is_leaving(self) -> bool:
        return self.closing_s is not None and self.closing_s >= CLOSING_DELAY_S

    @property
    def is_staying(self) -> bool:
        return self.closing_s is None and self.silent_s is None


@dataclass(frozen=True, slots=True)
class PolicyInput:
    """Everything that the policy decides on.

    Attributes:
        leading_s: how long ``leader`` has been the Raft leader.
        target: the number of voters that the group should have.
    """

    voters: Sequence[Voter]
    spares: Sequence[Spare]
    leader: str
    leading_s: float
    target: int
    replace_after_s: float


class VoterChange(NamedTuple):
    """One change. With ``replaces``, that voter is removed after ``address`` has caught up and before it is added."""

    action: Literal["add", "remove", "transfer"]
    address: str
    reason: str
    replaces: str = ""


def next_step(group: PolicyInput) -> VoterChange | None:
    """Return the next change, or None if the group should stay as it is for now."""
    voters, settled = group.voters, group.leading_s >= SETTLE_S
    staying = [voter for voter in voters if voter.is_staying]
    leaving = [voter for voter in voters if voter.is_leaving and voter.silent_s is None]
    dead = [voter for voter in voters if _is_dead(voter, group.replace_after_s, settled)]
    followers_leaving = [voter for voter in leaving if voter.address != group.leader]

    if len(followers_leaving) < len(leaving) and (successors := [voter for voter in staying if voter.can_lead]):
        return VoterChange("transfer", min(successors, key=_seniority).address, "the leader is closing")
    if len(voters) > group.target:
        if dead or followers_leaving:
            return VoterChange("remove", (dead or followers_leaving)[0].address, "it was replaced")
        return (
            VoterChange("remove", _most_dispensable(group).address, "too many voters")
            if settled and not leaving
            else None
        )
    spare = best_spare(group.spares, {voter.zone for voter in staying})
    if spare is None:
        stranded = next((voter for voter in dead if voter.stranded), None)
        return (
            None if stranded is None else VoterChange("remove", stranded.address, "its data is on a replica that waits")
        )
    if dead:
        return VoterChange("add", spare.address, f"{dead[0].address} is gone", replaces=dead[0].address)
    if leaving:
        return VoterChange("add", spare.address, f"{leaving[0].address} is closing")
    return VoterChange("add", spare.address, "too few voters") if len(voters) < group.target else None


def _is_dead(voter: Voter, replace_after_s: float, settled: bool) -> bool:
    return voter.silent_s is not None and (voter.is_leaving or (settled and voter.silent_s >= replace_after_s))


def _seniority(replica: Spare | Voter) -> tuple[float, str]:
    """Order replicas from the oldest to the newest, which autoscalers usually remove first."""
    return replica.started_at, replica.address


def _most_dispensable(group: PolicyInput) -> Voter:
    zones = Counter(voter.zone for voter in group.voters)
    followers = (voter for voter in group.voters if voter.address != group.leader)
    return max(followers, key=lambda voter: (not voter.is_staying, zones[voter.zone], _seniority(voter)))


def best_spare(spares: Iterable[Spare], zones_with_voters: Collection[str]) -> Spare | None:
    """Return the oldest spare, preferring one in a zone without a voter."""
    return min(spares, key=lambda spare: (spare.zone in zones_with_voters, _seniority(spare)), default=None)


def dominant_zone(zones: Sequence[str]) -> str:
    """Return the zone whose failure would end the quorum of voters in these zones, or an empty string."""
    return next((zone for zone, count in Counter(zones).items() if count > len(zones) // 2), "")
