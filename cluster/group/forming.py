"""Decides what a replica that has never seen a group does next. This module does no I/O and has no state.

Forming is the only moment at which two groups can arise, because six replicas could form two groups of three. Each
replica therefore publishes a digest of the replicas that it has found, and a group forms only if all of them publish
the same one. A replica also keeps asking those that it found earlier. Whoever agreed to one set of replicas thus learns
about the group that may have come of it, even if discovery has since changed its answer.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from tenure.cluster.group.policy import Spare, best_spare
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.status import Report
from tenure.core.errors import CoordinationError, Unavailable


class Survey(NamedTuple):
    """The result of asking other replicas.

    Attributes:
        listed: the addresses that discovery lists.
        reports: the answers, by the address that was asked. It may include replicas that are no longer listed.
        errors: why the other addresses gave no answer.
        led: the cluster ids of the groups that have a quorum.
    """

    listed: Collection[str]
    reports: Mapping[str, Report]
    errors: Mapping[str, Exception]
    led: Collection[bytes] = ()


class FormingDecision(NamedTuple):
    """What to do next. Exactly one of the first four attributes is set.

    Attributes:
        adopt: a replica of an existing group, which this replica is to use.
        formed: the founders and their incarnations, if one of them has already formed the group with this replica.
        founders: the first voters of a new group, once this has been the decision for a while.
        waiting: why none of these is possible yet.
        sees: the digest to publish.
    """

    adopt: Report | None = None
    formed: tuple[tuple[str, bytes], ...] = ()
    founders: tuple[str, ...] = ()
    waiting: CoordinationError | None = None
    sees: bytes = b""


def decide(me: Report, survey: Survey) -> FormingDecision:
    """Return the next step for the replica ``me``."""
    reports = list(survey.reports.values())
    if groups := current_groups(reports):
        return _choose_group(groups, survey.led)
    for report in reports:
        if (me.address, me.incarnation) in report.founders:
            return FormingDecision(formed=report.founders)
    found = {report.incarnation: report for address, report in survey.reports.items() if address in survey.listed}
    sees = _digest(found.values())
    if waiting := _incomplete(me, survey, found) or _disagreement(me, reports, sees):
        return FormingDecision(waiting=waiting, sees=sees)
    return FormingDecision(founders=_founders(found.values(), me.wanted_voters), sees=sees)


def current_groups(reports: Collection[Report]) -> dict[bytes, Report]:
    """Return one report for each cluster id, except for the groups that a recovery has replaced."""
    replaced = {cluster_id for report in reports for cluster_id in report.predecessors}
    return {each.cluster_id: each for each in reports if each.cluster_id and each.cluster_id not in replaced}


def _choose_group(groups: Mapping[bytes, Report], led: Collection[bytes]) -> FormingDecision:
    candidates = [report for cluster_id, report in groups.items() if cluster_id in led] or list(groups.values())
    if len(candidates) == 1:
        return FormingDecision(adopt=candidates[0])
    where = " and ".join(f"{report.cluster_id.hex()} at {report.address}" for report in candidates[:2])
    hint = "stop the replicas of the wrong group and delete their data, or choose a group with cluster_id="
    return FormingDecision(waiting=Unavailable(f"discovery leads to more than one Raft group: {where}", hint))


def _digest(reports: Iterable[Report]) -> bytes:
    return hashlib.sha256(pack(sorted((each.address, each.incarnation, each.started_at) for each in reports))).digest()


def _incomplete(me: Report, survey: Survey, found: Mapping[bytes, Report]) -> CoordinationError | None:
    """Return an error unless discovery lists enough replicas, including this one, and all of them respond."""
    for address in survey.listed:
        if address not in survey.reports:
            return unreachable(address, survey.errors.get(address))
    if me.incarnation not in found:
        return Unavailable(
            f"discovery does not list this replica, {me.address}, among its {len(survey.listed)} addresses",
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


def unreachable(address: str, error: Exception | None) -> CoordinationError:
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
                "if its other voters are permanently lost, see 'tenure recover --help'",
            )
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


def _founders(reports: Iterable[Report], count: int) -> tuple[str, ...]:
    spares = [Spare(report.address, report.zone, report.started_at) for report in reports]
    chosen: list[Spare] = []
    while len(chosen) < count and (spare := best_spare(spares, {each.zone for each in chosen})):
        chosen.append(spare)
        spares.remove(spare)
    return tuple(sorted(spare.address for spare in chosen))
