"""Decides which group a replica belongs to, or that it forms one. This module does no I/O and has no state.

Forming is the only moment at which two groups can arise, because six replicas could form two groups of three. Each
replica therefore publishes a digest of the replicas that it has found, and a group forms only if all of them publish
the same one. A replica also keeps asking those that it found earlier. Whoever agreed to one set of replicas thus learns
about the group that may have come of it, even if discovery has since changed its answer, or gives only a part of it.

If many replicas all asked each other, the cost would grow with the square of their number. Beyond ``ASK_ALL_UP_TO``,
the digest therefore covers only addresses, which a replica has from discovery, and the bootstrap nodes follow from
those addresses. Only the bootstrap nodes ask everybody, and check the digests as before. The others ask just them.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from tenure.cluster.group import succession
from tenure.cluster.group.policy import Spare, best_spare
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.status import Report
from tenure.runtime.errors import CoordinationError, Unavailable
from tenure.runtime.text import program

ASK_ALL_UP_TO: Final = 16
"""Up to this many replicas all ask each other, so that the bootstrap nodes can be chosen by their zones and ages."""


class PollResult(NamedTuple):
    """The result of asking other replicas.

    Attributes:
        listed: the addresses that discovery lists.
        reports: the answers, by the address that was asked. It may include replicas that are no longer listed.
        errors: why the other addresses gave no answer.
        led: the leader of each group that has one, by cluster id.
        lookup_error: why ``listed`` may be out of date.
        second_groups: the addresses at which these replicas have seen a group other than their own.
    """

    listed: Collection[str]
    reports: Mapping[str, Report]
    errors: Mapping[str, Exception]
    led: Mapping[bytes, str] = {}
    lookup_error: CoordinationError | None = None
    second_groups: Collection[str] = ()

    @property
    def addresses(self) -> set[str]:
        """The addresses that are listed, and those of the replicas that respond although they no longer are."""
        listed = set(self.listed)
        return listed | {address for address, report in self.reports.items() if report.address not in listed}

    @property
    def is_complete(self) -> bool:
        return all(address in self.reports or address in self.errors for address in self.listed)

    def is_vacant(self, address: str) -> bool:
        """Return whether no node runs at this address. A timeout does not show that."""
        return isinstance(self.errors.get(address), ConnectionRefusedError | ConnectionResetError)

    def leader_for(self, cluster_id: bytes) -> str:
        """Return the leader of this group, or of any group if the id is empty, or else an empty string."""
        return next((leader for led, leader in self.led.items() if cluster_id in (b"", led)), "")


class FormingDecision(NamedTuple):
    """What to do next. Exactly one of the first four attributes is set.

    Attributes:
        adopt: a replica of a group that has a leader. This replica is to use that group if the leader accepts it.
        formed: the bootstrap nodes and their incarnations, if one has already formed the group with this replica.
        bootstrap_nodes: the first voters of a new group, once this has been the decision for a while.
        waiting: why none of these is possible yet.
        sees: the digest to publish.
    """

    adopt: Report | None = None
    formed: tuple[tuple[str, bytes], ...] = ()
    bootstrap_nodes: tuple[str, ...] = ()
    waiting: CoordinationError | None = None
    sees: bytes = b""


# A replica that has never seen a group.


def decide(me: Report, poll: PollResult) -> FormingDecision:
    """Return the next step for the replica ``me``."""
    reports = list(poll.reports.values())
    usable = [
        each for each in reports if each.cluster_id and me.wanted_id in (b"", each.cluster_id, *each.predecessors)
    ]
    if led := {each.cluster_id: each for each in usable if each.cluster_id in poll.led}:
        return _choose_group(list(led.values()))
    for report in reports:
        if (me.address, me.incarnation) in report.founders:
            return FormingDecision(formed=report.founders)
    if usable:
        return FormingDecision(waiting=refusal(poll) or _leaderless(me, usable, poll))
    if me.wanted_id or poll.lookup_error:
        return FormingDecision(waiting=poll.lookup_error or why_no_leader(me, poll))
    found = {report.incarnation: report for report in reports}
    # An address that is no longer listed may have gone to another service.
    listed_errors = {address: error for address, error in poll.errors.items() if address in poll.listed}
    refused = refusal(poll._replace(errors=listed_errors))
    if len(poll.addresses) <= ASK_ALL_UP_TO:
        sees = _digest((each.address, each.incarnation, each.started_at) for each in found.values())
        eligible = found
    else:
        sees = _digest(poll.addresses)
        first = first_in_line(poll, me.wanted_voters)
        eligible = {report.incarnation: report for address, report in poll.reports.items() if address in first}
        if me.incarnation not in eligible:
            return FormingDecision(waiting=refused or _left_to(first, poll), sees=sees)
    if waiting := refused or _incomplete(me, poll, found) or _disagreement(me, reports, sees):
        return FormingDecision(waiting=waiting, sees=sees)
    return FormingDecision(bootstrap_nodes=_bootstrap_nodes(eligible.values(), me.wanted_voters), sees=sees)


def first_in_line(poll: PollResult, count: int) -> list[str]:
    """Return the addresses of the ``count`` replicas that ask everybody, and bootstrap the group, if there are many.

    The order is that of a checksum, because neighboring addresses are often on the same machine. A vacant address and a
    replica's second address are skipped, so the result is only final once all of its addresses have been asked.
    """
    first: dict[bytes | str, str] = {}
    for address in sorted(poll.addresses, key=lambda each: (zlib.crc32(each.encode()), each)):
        if len(first) == count:
            break
        if address in poll.reports:
            first.setdefault(poll.reports[address].incarnation, address)
        elif not poll.is_vacant(address):
            first[address] = address
    return list(first.values())


def _left_to(first: Sequence[str], poll: PollResult) -> CoordinationError:
    for address in poll.listed:
        if address in poll.errors:
            return _unreachable(address, poll.errors[address])
    text = f"the replicas at {', '.join(first)} have not formed the Raft group yet"
    return Unavailable(text, "this is normal while replicas start; if it lasts, see replica.waiting in their logs")


def has_nothing_to_protect(me: Report, poll: PollResult) -> bool:
    """Return whether no other replica can have a group, as in the rollout that introduces tenure.

    An address that times out, or a node with another secret, may hide a group. One of many replicas relies on another
    that has asked all the same addresses.
    """
    reports = poll.reports.values()
    if me.wanted_id or poll.lookup_error or any(report.cluster_id or report.has_data for report in reports):
        return False
    if not all(poll.is_vacant(address) for address in poll.errors if address in poll.listed):
        return False
    if poll.is_complete:
        return any(report.incarnation == me.incarnation for report in reports)
    sees = _digest(poll.addresses)
    return any(report.found_no_group and report.sees == sees for report in reports)


def _choose_group(groups: Sequence[Report]) -> FormingDecision:
    if len(groups) == 1:
        return FormingDecision(adopt=groups[0])
    where = " and ".join(sorted(f"{report.cluster_id.hex()} at {report.address}" for report in groups)[:2])
    hint = "stop the replicas of the wrong group and delete their data, or choose a group with cluster_id="
    return FormingDecision(waiting=Unavailable(f"discovery leads to more than one Raft group: {where}", hint))


def _leaderless(me: Report, reports: Collection[Report], poll: PollResult) -> CoordinationError:
    if not poll.is_complete:
        return Unavailable("a Raft group was found, but not its leader", f"if this lasts, run '{program()} health'")
    return succession.decide(me, reports).waiting or Unavailable(
        f"the Raft group of the replica at {min(report.address for report in reports)} has no leader",
        f"this is normal while replicas start; if it lasts, run '{program()} health'",
    )


def _digest(replicas: Iterable[str | tuple[str, bytes, float]]) -> bytes:
    return hashlib.sha256(pack(sorted(replicas))).digest()


def _incomplete(me: Report, poll: PollResult, found: Mapping[bytes, Report]) -> CoordinationError | None:
    """Return an error unless discovery lists enough replicas, including this one, and all of them respond."""
    for address in poll.listed:
        if address not in poll.reports:
            return _unreachable(address, poll.errors.get(address))
    if me.incarnation not in found:
        return Unavailable(
            f"discovery does not list this replica, {me.address}, among its {len(poll.listed)} addresses",
            "check the name and the port in discover=; on Kubernetes, set publishNotReadyAddresses on the Service",
        )
    if len(found) < me.wanted_voters:
        return Unavailable(
            f"a new Raft group needs {me.wanted_voters} replicas, but discovery lists only {len(found)}",
            "start more replicas; for development, use single=True instead of discover=",
        )
    if len({report.address for report in found.values()}) < len(found):
        return Unavailable("several replicas advertise the same address", "give each replica its own advertise=")
    return None


def _unreachable(address: str, error: Exception | None) -> CoordinationError:
    """Return the error to report when a discovered address gives no answer."""
    if isinstance(error, CoordinationError):
        return type(error)(f"the replica at {address} cannot be used: {error.detail}", error.hint)
    return Unavailable(
        f"discovery lists {address}, which does not respond ({getattr(error, 'strerror', None) or error})",
        "a new Raft group forms only when every listed address responds; check the port in discover= and listen=",
    )


def _disagreement(me: Report, reports: Iterable[Report], sees: bytes) -> CoordinationError | None:
    """Return an error unless every replica that responds is empty and has found the same replicas."""
    for report in reports:
        if report.has_data:
            return Unavailable(
                f"the replica at {report.address} has formed a Raft group, which has no leader yet",
                f"this is normal while replicas start; if it lasts, run '{program()} health'",
            )
        if report.closing:
            return Unavailable(f"the replica at {report.address} is closing", "wait until it has stopped")
        if report.wanted_voters != me.wanted_voters:
            return Unavailable(
                f"the replica at {report.address} has different settings: it wants {report.wanted_voters} voters",
                "use the same discover= and voters= on all replicas",
            )
        if report.sees != sees:
            return Unavailable(
                f"the replica at {report.address} has found a different set of replicas",
                "this is normal while replicas start; if it lasts, check that discovery gives all the same answer",
            )
    return None


def _bootstrap_nodes(reports: Iterable[Report], count: int) -> tuple[str, ...]:
    spares = [Spare(report.address, report.zone, report.started_at) for report in reports]
    chosen: list[Spare] = []
    while len(chosen) < count and (spare := best_spare(spares, [each.zone for each in chosen])):
        chosen.append(spare)
        spares.remove(spare)
    return tuple(sorted(spare.address for spare in chosen))


# Any other replica.


def _current_groups(reports: Collection[Report]) -> dict[bytes, Report]:
    """Return one report for each cluster id, except for the groups that a recovery has replaced."""
    replaced = {cluster_id for report in reports for cluster_id in report.predecessors}
    return {each.cluster_id: each for each in reports if each.cluster_id and each.cluster_id not in replaced}


def group_to_join(me: Report, poll: PollResult, *, has_leader: bool) -> Report | None:
    """Return a replica of a group that has replaced that of ``me``, or that its static peers turn out to have."""
    own = me.cluster_id or me.wanted_id
    for report in _current_groups(poll.reports.values()).values():
        if succession.yields(me, report, has_leader or own in poll.led):
            return report
        is_wanted = report.cluster_id == own if own else report.voters > 0
        if is_wanted and report.cluster_id in poll.led and not (me.cluster_id or me.has_data):
            return report
    return None


def may_be_left_over(me: Report, poll: PollResult) -> bool:
    """Return whether only a directory without a log ties ``me`` to its group, of which there is no other sign."""
    if me.wanted_id or me.best_log is not None:
        return False
    for other in poll.reports.values():
        is_related = not {me.cluster_id, *me.predecessors}.isdisjoint((other.cluster_id, *other.predecessors))
        if is_related and _shows_group(other, poll):
            return False
    return True


def _shows_group(report: Report, poll: PollResult) -> bool:
    """Return whether a report shows that a group exists.

    A cluster id alone may be left over from a group that ended long ago.
    """
    return report.best_log is not None or report.cluster_id in poll.led


def second_group(me: Report, poll: PollResult) -> Report | None:
    """Return a replica of another group. One that a recovery has replaced counts only if it has a leader."""
    if not me.cluster_id:
        return None
    replaced = [cluster_id for cluster_id in me.predecessors if cluster_id not in poll.led]
    for other in poll.reports.values():
        if other.cluster_id not in (b"", me.cluster_id, *replaced) and _shows_group(other, poll):
            return other
    return None


def why_spare_waits(address: str, known_voters: Sequence[str]) -> CoordinationError:
    """Return the reason for a replica without data. It knows the voters only if it has heard from a leader."""
    voters = ", ".join(each for each in known_voters if each != address)
    return Unavailable(
        "no Raft leader was found yet" + (f"; the last known voters were {voters}" if voters else ""),
        "start the last voters with their data; if the replicas were stopped one by one, that is the last one to stop",
    )


def refusal(poll: PollResult) -> CoordinationError | None:
    """Return an error if no leader was found and a node refuses this replica, because the group may be alive there."""
    for address, error in sorted(poll.errors.items()):
        if isinstance(error, CoordinationError) and not poll.led:
            return _unreachable(address, error)
    return None


def why_no_leader(me: Report, poll: PollResult) -> CoordinationError | None:
    """Return why the replica has no leader, unless it only has to wait for an election."""
    if poll.lookup_error and not poll.listed:
        return poll.lookup_error
    if refused := refusal(poll):
        return refused
    if me.wanted_id and not me.cluster_id:
        return Unavailable(
            f"no replica of the Raft group {me.wanted_id.hex()} was found, and with cluster_id no new group is formed",
            "check the setting; to start a new group on purpose, remove it",
        )
    if me.passive and me.has_data:
        return Unavailable(
            f"this replica cannot vote with its data, which is from {me.data_of or 'a backup'}",
            f"if the group has lost its majority, see '{program()} recover --help'",
        )
    return None
