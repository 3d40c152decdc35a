"""The rules that decide whether a backend needs an operator's attention. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple, get_args

from tenure.core.facts import BackendFacts, GroupFacts
from tenure.core.limits import FULL_THRESHOLD
from tenure.core.problems import Problem, problem
from tenure.core.promises import Promises
from tenure.core.values import moment
from tenure.runtime.errors import CoordinationError
from tenure.runtime.masking import error_text
from tenure.runtime.text import program

BackendKind = Literal[
    "second_group", "unreachable", "no_quorum", "storage_nearly_full", "voter_missing", "too_few_voters", "incident",
    "recovering", "certificate_unusable", "static_group", "zone_has_majority", "node_stalling", "certificate_expiring",
]  # fmt: skip
BACKEND_KINDS: Final[tuple[BackendKind, ...]] = get_args(BackendKind)
"""All kinds of backend problem, most urgent first."""

# A voter is missing once it has been absent this much longer than ``replace_after``, in which a spare would replace it.
MISSING_MARGIN_S: Final = 15.0
# Until then, it gets a notice once it has been absent for this long.
SILENT_S: Final = 5.0
# A group that has enough spares gets this long to add each voter that it lacks.
GROWING_S: Final = 30.0
# A rollout, or the maintenance of a machine, may leave most of the votes in one zone for this long.
SPREADING_S: Final = 180.0
# A shorter burst of work in the application needs nobody's attention.
STALLING_S: Final = 30.0
# Records are reported before they are so full that new runs are rejected.
RECORDS_USED_MAX: Final = FULL_THRESHOLD - 0.1
STORE_USED_MAX: Final = 0.9
# A small volume only needs to be half empty.
DISK_FREE_MIN_BYTES: Final = 10**9


class _Found(NamedTuple):
    """A problem of the node at ``address``, or of the whole backend if that is empty."""

    kind: BackendKind
    message: str
    for_s: float = 0.0
    address: str = ""


class _Absence(NamedTuple):
    """How long a voter has been of no use. It is ``stalled`` if it has responded during that time."""

    address: str
    for_s: float
    stalled: bool

    @property
    def text(self) -> str:
        return f"Voter {self.address} has not {'kept up' if self.stalled else 'responded'} for {self.for_s:.0f} s"


def unreachable(promises: Promises, error: CoordinationError, now: float) -> Problem:
    hint = error.hint or "check the backend"
    message = f"The backend cannot be used: {error_text(error.detail, None).rstrip('.')}. {hint[0].upper()}{hint[1:]}."
    return problem("backend", promises.store, "unreachable", moment(now), message)


def unwritable(promises: Promises, error: CoordinationError, now: float) -> Problem:
    cause = error_text(error.detail, None).rstrip(".")
    message = (
        f"The store responds but cannot be written by this check: {cause}. "
        "Check whether it is full, read-only or waiting for a standby, and that this account may write."
    )
    return problem("backend", promises.store, "unreachable", moment(now), message)


def backend_problems(promises: Promises, facts: BackendFacts) -> list[Problem]:
    """Return the problems of a backend that has responded, most urgent first."""
    found = [*_storage(promises, facts), *_recovering(facts)]
    if (group := facts.group) is not None:
        for rule in (_second_group, _no_quorum, _missing_voters, _too_few_voters, _static_group, _zones, _nodes):
            found += rule(group)
        found += _certificates(group)
    found.sort(key=lambda each: (BACKEND_KINDS.index(each.kind), each.address))
    return [
        problem("backend", each.address or promises.store, each.kind, moment(facts.now - each.for_s), each.message)
        for each in found
    ]


def backend_notices(facts: BackendFacts) -> list[str]:
    """Return the weaknesses that are not problems, because they are intended or may end by themselves."""
    group = facts.group
    if group is None:
        return []
    notices = [
        f"{absence.text}. Stop no other replica until it is back or replaced."
        for absence in _absences(group)
        if SILENT_S < absence.for_s <= group.replace_after_s + MISSING_MARGIN_S
    ]
    zone = _dominant_zone(group)
    if zone and not any(_zones(group)):
        notices.append(_zone_message(zone))
    return notices


def utc(seconds: float) -> str:
    """Format a Unix time for a message."""
    return f"{moment(seconds):%Y-%m-%d %H:%M:%S} UTC"


def _storage(promises: Promises, facts: BackendFacts) -> Iterator[_Found]:
    if promises.raft_group and facts.used > RECORDS_USED_MAX:
        yield _Found(
            "storage_nearly_full",
            f"Records use {facts.used:.0%} of the available space, and new runs are rejected above "
            f"{FULL_THRESHOLD:.0%}. Let the backlog finish, shorten retention=, or delete records.",
        )
    elif facts.used > STORE_USED_MAX:
        yield _Found(
            "storage_nearly_full",
            f"The store uses {facts.used:.0%} of its capacity, and rejects writes when it is full. "
            "Raise its limit, or delete data.",
        )


def _recovering(facts: BackendFacts) -> Iterator[_Found]:
    if facts.recovering:
        yield _Found(
            "recovering",
            "The store has crashed, failed over or been restored, so no work starts until its grace period ends. "
            f"Run '{program()} incident', which waits for that and then shows whether any work is held.",
        )


def _second_group(group: GroupFacts) -> Iterator[_Found]:
    if group.second_group:
        yield _Found(
            "second_group",
            f"There is a second Raft group at {group.second_group}, and both may grant the same leases. "
            "Stop the replicas of one group, delete their data, and set cluster_id on all.",
        )


def _no_quorum(group: GroupFacts) -> Iterator[_Found]:
    if group.leaderless_s is None:
        return
    if group.locked_out:
        addresses = sorted(group.locked_out)
        message = (
            f"The secret or certificate differs from that of {', '.join(addresses)}, where the Raft group may still "
            f"be running. Undo any recent change of it, or renew it if it has expired. "
            f"The error was: {group.locked_out[addresses[0]]}."
        )
        yield _Found("no_quorum", message, group.leaderless_s)
        return
    if group.wanted_voters and not (group.formed or group.wanted_id):
        node = group.nodes[0]
        message = f"No Raft group was found, and {node.address} is waiting: {node.waiting}."
        yield _Found("no_quorum", f"{message} It joins or forms one by itself once that is resolved.")
        return
    advice = _managed_advice(group) if group.wanted_voters else _static_advice(group)
    message = " ".join(["The Raft group has no quorum, so it cannot grant leases.", *advice])
    yield _Found("no_quorum", message, group.leaderless_s)


def _managed_advice(group: GroupFacts) -> Iterator[str]:
    if group.voters and not group.awaited:
        yield "The data of all its voters is there, so it should return by itself. Check the network between the nodes."
        yield f"If it still does not return, {_recovery(group)}."
        return
    if not group.formed:
        yield f"No replica of the group {group.wanted_id} was found, so check cluster_id."
    yield f"It is waiting for the data of {', '.join(group.awaited) or 'its last voters'}."
    yield "Start replicas with those data directories, or check the network."
    yield f"If that data is permanently lost, {_recovery(group)}."


def _static_advice(group: GroupFacts) -> Iterator[str]:
    has_data = {node.address: node.has_data for node in group.nodes}
    down = [voter for voter in group.voters if voter not in has_data]
    yield f"Start {', '.join(down)}, or check the network." if down else "Check the network between the nodes."
    for node in group.nodes:
        if node.has_data and node.address not in group.voters:
            yield f"{node.address} is waiting: {node.waiting}."
        elif not node.has_data and node.address in group.voters and any(has_data.values()):
            yield f"{node.address} has no data, so it cannot vote."
    if group.formed or group.wanted_id:
        yield f"If a majority is permanently lost, {_recovery(group)}."


def _recovery(group: GroupFacts) -> str:
    survivors = [node.address for node in group.nodes if node.has_data or node.has_old_data]
    if survivors:
        command = f"{program()} recover --connect {survivors[0]}"
        return f"keep the data directory of {', '.join(survivors)} and run '{command}'"
    return (
        f"run '{program()} recover --connect {group.nodes[0].address} --empty --longest-lease SECONDS', "
        "which starts again without any records"
    )


def _absences(group: GroupFacts) -> Iterator[_Absence]:
    for address, silent_s in group.silent_s.items():
        stalled_s = group.stalled_s.get(address, 0.0)
        still_responds = silent_s <= group.replace_after_s + MISSING_MARGIN_S
        yield _Absence(address, max(silent_s, stalled_s), stalled=still_responds and stalled_s > silent_s + SILENT_S)


def _missing_voters(group: GroupFacts) -> Iterator[_Found]:
    for absence in _absences(group):
        if absence.for_s > group.replace_after_s + MISSING_MARGIN_S:
            yield _Found("voter_missing", _missing_message(group, absence), absence.for_s, absence.address)


def _missing_message(group: GroupFacts, absence: _Absence) -> str:
    address = absence.address
    if refusal := group.refusals.get(address):
        return f"Voter {address} is running but cannot connect, so the group tolerates fewer failures: {refusal}."
    message = f"{absence.text}, so the group tolerates fewer failures."
    if absence.stalled:
        return f"{message} It responds, so read its log. Its disk may be full, or it may be receiving a snapshot."
    if not group.wanted_voters:
        remedy = (
            f"if it is permanently lost, run '{program()} members remove {address}', and then start a new "
            f"node and run '{program()} members add HOST:PORT'"
        )
    elif group.spares:
        remedy = "search the Raft leader's log for group.step_failed to see why no spare has replaced it"
    else:
        remedy = "start another replica, which replaces it"
    return f"{message} Start it, or {remedy}."


def _too_few_voters(group: GroupFacts) -> Iterator[_Found]:
    count = len(group.voters)
    wanted = group.wanted_voters
    if group.leaderless_s is not None or count >= wanted:
        return
    if count + group.spares < wanted:
        remedy = f"Run at least {wanted} replicas, and the group grows by itself."
    elif group.unchanged_s > GROWING_S:
        remedy = "Search the Raft leader's log for group.step_failed to see why no spare has become a voter."
    else:
        return
    yield _Found(
        "too_few_voters",
        f"The Raft group has only {count} of its {wanted} voters, so it tolerates fewer failures, and its data "
        f"depends on {', '.join(group.voters)}. {remedy}",
        group.unchanged_s,
    )


def _static_group(group: GroupFacts) -> Iterator[_Found]:
    node = next((node for node in group.nodes if node.wanted_voters), None)
    if node is not None and not group.wanted_voters and group.leaderless_s is None:
        yield _Found(
            "static_group",
            f"The replica at {node.address} has discover=, but the Raft group is static, so no replica can replace a "
            f"member. Run '{program()} members resize {node.wanted_voters}' before you stop {', '.join(group.voters)}.",
        )


def _zones(group: GroupFacts) -> Iterator[_Found]:
    zone = _dominant_zone(group)
    elsewhere_s = [node.running_s for node in group.nodes if node.zone != zone]
    if not zone or not elsewhere_s:
        return
    lasted_s = min(group.unchanged_s, max(elsewhere_s))
    if lasted_s > SPREADING_S:
        message = f"{_zone_message(zone)} To accept the risk instead, give all replicas the same zone=."
        yield _Found("zone_has_majority", message, lasted_s)


def _dominant_zone(group: GroupFacts) -> str:
    """Return the zone without which a complete managed group would have no quorum, or an empty string."""
    if group.leaderless_s is not None or len(group.voters) != group.wanted_voters:
        return ""
    votes = Counter(node.zone for node in group.nodes if node.address in group.voters)
    return next((zone for zone, count in votes.items() if count > len(group.voters) // 2), "")


def _zone_message(zone: str) -> str:
    return (
        f"A majority of the voters is in the zone {zone}, so all work stops if that zone fails. "
        "Run replicas in three or more zones (by default, a zone is a machine), and the votes move by themselves."
    )


def _nodes(group: GroupFacts) -> Iterator[_Found]:
    for node in group.nodes:
        address = node.address
        votes = node.address in group.voters
        needed_bytes = min(DISK_FREE_MIN_BYTES, node.disk_total_bytes // 2)
        if votes and node.disk_free_bytes is not None and node.disk_free_bytes < needed_bytes:
            message = f"The disk of node {address} has {node.disk_free_bytes >> 20} MiB left, and the node stops when"
            yield _Found("storage_nearly_full", f"{message} it is full. Free up space.", address=address)
        if votes and node.delayed_s > STALLING_S:
            message = f"Busy threads of its application delay node {address} by {node.delay_ms} ms at each step."
            yield _Found("node_stalling", f"{message} Pass node_process=True to tenure.join.", node.delayed_s, address)


def _certificates(group: GroupFacts) -> Iterator[_Found]:
    # Open connections outlast a certificate, so the leader may still hear from a node that nobody can connect to.
    for address, reason in group.tls_failures.items():
        message = f"New connections to node {address} fail: {reason}. Renew or correct that certificate."
        yield _Found("certificate_unusable", message, address=address)
    for node in group.nodes:
        if node.certificate_problem:
            message = f"On node {node.address}, {node.certificate_problem}. Replace the files."
            yield _Found("certificate_unusable", message, address=node.address)
        elif node.expiring_certificate is not None:
            file, expires_at = node.expiring_certificate
            message = (
                f"Node {node.address} uses a certificate in {file} that is valid only until {utc(expires_at)}, and new "
                "connections fail after that. Replace the files."
            )
            yield _Found("certificate_expiring", message, address=node.address)
