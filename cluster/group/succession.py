"""Decides how a managed group goes on after its voters have returned at other addresses. No I/O and no state.

Raft knows a voter by its address, so such a group cannot elect a leader although no data is missing. Its data
directories then hold one last election, which must be unanimous, and the winner starts a new group from its log:

1. Each directory leaves the old group, which freezes its log, and draws a random *candidacy*.
2. Once all members have left, each names the candidacy of the most recent log as its *successor*.
3. A directory that all members have named names itself. It has won, and its candidacy is the new cluster id.

Each step is saved before another replica can see it, and none depends on a replica's current address. A directory that
has named another can never win, and only then may those that had named it choose again. So there is one winner at most,
and the votes still converge if a more recent log turns up late.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from tenure.cluster.protocol.limits import PREDECESSORS_MAX
from tenure.cluster.protocol.status import Report
from tenure.runtime.errors import CoordinationError, Unavailable
from tenure.runtime.text import program


class SuccessionStep(NamedTuple):
    """What a replica without a leader does next.

    Attributes:
        successor: for "name", the candidacy to name.
        waiting: for "wait", the reason, unless an ordinary election can end the wait.
    """

    action: Literal["wait", "leave", "name", "found"] = "wait"
    successor: bytes = b""
    waiting: CoordinationError | None = None


def decide(me: Report, others: Collection[Report]) -> SuccessionStep:
    """Return the next step for the replica ``me``. None of these replicas knows a leader of its group."""
    if has_won(me):
        return SuccessionStep("found")
    holders = holders_of(me, others)
    if not holders or _can_elect(holders):
        return SuccessionStep()
    if winner := next(filter(has_won, holders), None):
        return _wait_for([winner.address])
    if any(each.left and not each.candidacy for each in holders):
        return SuccessionStep(
            waiting=Unavailable("a recovery by command has not finished", f"run '{program()} recover' again")
        )
    best = max(holders, key=_rank)
    unjoined = {each.incarnation for each in (me, *others) if not each.has_data}
    if missing := _without(best, holders, unjoined):
        return SuccessionStep(waiting=_missing_data(best, missing, _removed_since(best, missing, [me, *others])))
    if not me.has_data:
        return _wait_for([best.address])
    if not me.left:
        return SuccessionStep("leave")
    if staying := _without(best, [each for each in holders if each.left], unjoined):
        return _wait_for(staying)
    if best is me and not me.successor:
        undecided = _without(me, _supporters(me, holders), unjoined)
        return _wait_for(undecided) if undecided else SuccessionStep("found")
    if best.candidacy and not best.successor and _may_choose(me, holders):
        return SuccessionStep("name", best.candidacy)
    return _wait_for([best.address])


def last_voters(me: Report, others: Collection[Report]) -> dict[str, bool]:
    """Return the members of the most recent log, and for each whether one of these replicas has its data.

    Members that are known to have been removed since are left out. The result is empty if the voters are unknown.
    """
    holders = holders_of(me, others)
    best = max(holders, key=_rank, default=me)
    missing = _without(best, holders, {each.incarnation for each in (me, *others) if not each.has_data})
    removed = _removed_since(best, missing, [me, *others])
    if removed and removed == missing:
        return {}
    return {address: address not in missing for address, _ in best.members if address not in removed}


def _removed_since(log: Report, missing: Sequence[str], reports: Collection[Report]) -> list[str]:
    """Return the missing members that run as spares and have set a later log aside. This is only for messages."""
    ends = {each.address: each.set_aside for each in reports if each.voters}
    return [
        address
        for address in missing
        if (end := ends.get(address)) and end.cluster_id == log.cluster_id and end.position >= log.position
    ]


def has_won(report: Report) -> bool:
    return bool(report.candidacy) and report.successor == report.candidacy


def holders_of(me: Report, others: Iterable[Report]) -> list[Report]:
    """Return the replicas that have a voter's data from the group of ``me``, which may be one of them."""
    distinct = [me, *(each for each in others if (each.address, each.incarnation) != (me.address, me.incarnation))]
    return [each for each in distinct if each.members and (each is me or _in_same_group(me, each))]


def _in_same_group(me: Report, other: Report) -> bool:
    if me.cluster_id and other.cluster_id:
        return me.cluster_id == other.cluster_id
    # A bootstrap node may have stopped before it learned the id.
    return not me.has_data or (me.data_of, me.incarnation) in other.founders


def _rank(report: Report) -> tuple[object, ...]:
    return report.position, report.established, report.incarnation, report.candidacy


def _can_elect(holders: Sequence[Report]) -> bool:
    """Return whether one of the directories that are still at their own addresses can win an ordinary election."""
    active = [each for each in holders if not each.passive]
    for candidate in active:
        members = dict(candidate.members)
        votes = {each.address for each in active if each.address in members and each.position <= candidate.position}
        if candidate.address in votes and len(votes) > len(members) // 2:
            return True
    return False


def _without(log: Report, holders: Sequence[Report], unjoined: Collection[bytes]) -> list[str]:
    """Return the members of this log whose data none of the holders has."""
    return [member[0] for member in log.members if not any(_is_data_of(each, member, unjoined) for each in holders)]


def _is_data_of(holder: Report, member: tuple[str, bytes], unjoined: Collection[bytes]) -> bool:
    """Tell a member's directory from an earlier one that had the same address.

    The earlier one still counts if its replacement never caught up, or if it has since taken the address back.
    """
    address, incarnation = member
    return holder.data_of == address and (
        incarnation in (b"", holder.incarnation, *unjoined) or member in holder.members
    )


def _supporters(me: Report, holders: Sequence[Report]) -> list[Report]:
    return [each for each in holders if each is me or each.successor == me.candidacy]


def _may_choose(me: Report, holders: Sequence[Report]) -> bool:
    """Return whether ``me`` has named no successor yet, or one that can no longer win."""
    return not me.successor or any(each.candidacy == me.successor and each.successor for each in holders)


def _wait_for(addresses: Sequence[str]) -> SuccessionStep:
    text = f"the Raft group is moving to new addresses, and waits for the data of {', '.join(addresses)}"
    return SuccessionStep(
        waiting=Unavailable(text, f"this takes a few seconds; if it lasts, see '{program()} recover --help'")
    )


def _missing_data(log: Report, missing: Sequence[str], removed: Collection[str]) -> CoordinationError:
    awaited = ", ".join(address for address in missing if address not in removed) or "its last voters"
    if not log.cluster_id:
        # A group gets its id from its first leader, so this is usually a first start.
        return Unavailable(
            f"the new Raft group has no leader yet, and waits for {awaited}",
            f"this is normal while replicas start; if it lasts, run '{program()} health'",
        )
    voters = (
        f"it went on without {', '.join(removed)}"
        if removed
        else f"its last known voters were {', '.join(dict(log.members))}"
    )
    return Unavailable(
        f"the Raft group has no leader: {voters}, and no running replica has the data of {awaited}",
        "start replicas with those data directories, at any addresses; "
        f"if that data is permanently lost, see '{program()} recover --help'",
    )


def yields(me: Report, other: Report, led: bool) -> bool:
    """Return whether ``me`` gives up its group for that of ``other``. ``led`` says whether its own has a leader.

    A recovery by command is the operator's decision. One that started by itself may have started from copies of the
    directories, which shows if the old group still has a leader, or has gone on beyond the log that was inherited.
    """
    own = me.cluster_id or me.wanted_id
    if me.successor and me.successor in (other.cluster_id, *other.predecessors):
        return True
    if own not in other.predecessors:
        return not (led or me.has_data) and _has_forgotten(other, me)
    inherited = next((end.position for end in other.inherited if end.cluster_id == own), None)
    return inherited is None or not (led or (me.established and me.position > inherited))


def _has_forgotten(other: Report, me: Report) -> bool:
    """Return whether the group of ``other`` has the same origin, and may have dropped that of ``me`` from its list."""
    is_known = other.cluster_id in (me.cluster_id, *me.predecessors)
    return not is_known and len(other.predecessors) >= PREDECESSORS_MAX and other.predecessors[0] in me.predecessors


def predecessors(reports: Collection[Report]) -> tuple[bytes, ...]:
    """Return the predecessors of a group that succeeds those of these replicas, oldest first.

    Their number is limited, but the first id and those in a ``cluster_id`` setting are never dropped.
    """
    lines = [(*each.predecessors, each.cluster_id or each.wanted_id) for each in reports]
    ids = list(dict.fromkeys(each for line in sorted(lines, key=len, reverse=True) for each in line if each))
    pinned = {*ids[:1], *(each.wanted_id for each in reports), *(each.cluster_id for each in reports)}
    kept = sorted(ids, key=lambda each: each in pinned)[-PREDECESSORS_MAX:]
    return tuple(each for each in ids if each in kept)
