"""``doctor``: find what will go wrong, before it does."""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, Final, Literal

from tenure.cli.options import CLIENT, JSON, Parser, open_coordinator, read_tls
from tenure.cli.output import emit, emit_json, plain, printable
from tenure.cluster.client.rows import records_share
from tenure.cluster.protocol.limits import (
    CLIENTS_INPUT_MAX_BYTES,
    CLIENTS_OUTPUT_MAX_BYTES,
    CONNECTIONS_MAX,
)
from tenure.core.errors import UsageError
from tenure.core.runtime.address import Address

if TYPE_CHECKING:
    from tenure.core.values import LeaseInfo

DESCRIPTION = """
Look for what will go wrong, before it does: in the raft group, on its machines, and in the leases that are held now. Each finding comes
with its remedy. Give any node: the others are asked, too. With the URL of a store, it checks the store's settings and its clock.

exit status: 0 nothing to do; 1 there is a warning or an error; 69 no node can be reached.
"""
EXAMPLE = """
examples:
  {prog} doctor --connect 127.0.0.1:7101
  {prog} doctor --connect 127.0.0.1:7101 --json
"""

CLOCKS_APART_MAX_S: Final = 1.0
# Beside what clients send and read, a node has its log, its leases and Python in memory.
MEMORY_MIN_BYTES: Final = CLIENTS_INPUT_MAX_BYTES + CLIENTS_OUTPUT_MAX_BYTES + (256 << 20)
# A failover takes an election or two.
LEASE_TIMEOUTS_MIN: Final = 5
# Of a lease that is not extended, and of the room for records.
USED_MAX: Final = 0.8

Severity = Literal["error", "warning", "notice"]


@dataclass(frozen=True, slots=True)
class Finding:
    """``remedy``: a command where there is one, otherwise what to change."""

    severity: Severity
    text: str
    remedy: str


@dataclass(frozen=True, slots=True)
class Facts:
    """What the checks look at.

    Attributes:
        members: the addresses of all nodes of the group.
        nodes: by address, what each node that answered says of itself.
        leases: those that are held now.
    """

    members: Sequence[str]
    nodes: Mapping[str, Mapping[str, Any]]
    leases: Sequence[LeaseInfo]


def declare(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    if isinstance(args.connect, str):
        findings = list(_of_store(args.connect, args.timeout))
    else:
        facts = _gather(args)
        findings = [finding for check in CHECKS for finding in check(facts)]
    findings.sort(key=lambda finding: ("error", "warning", "notice").index(finding.severity))
    if args.json:
        emit_json({"findings": plain(findings)})
    else:
        for finding in findings:
            emit(f"{finding.severity}: {printable(finding.text)}\n    {printable(finding.remedy)}\n")
        emit(f"{len(findings)} finding{'' if len(findings) == 1 else 's'}\n")
    return int(any(finding.severity != "notice" for finding in findings))


_CAUSES: Final = {
    "restart": "crash",
    "failover": "failover or point-in-time recovery",
    "copy": "restore from a dump, copy or truncation",
    "unknown": "possible loss of data",
}


def _utc(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, timezone.utc):%Y-%m-%d %H:%M:%S} UTC"


def _of_store(url: str, timeout_s: float) -> Iterator[Finding]:
    from tenure.stores import connect, lookup

    if not lookup.is_url(url):
        raise UsageError(f"there is nothing to examine in {url}", "give the addresses of nodes, or the URL of a store")
    target = lookup.find(url)
    promises, grants_in_s, ahead_s, root = connect.examine(target, timeout_s)
    for warning in promises.warnings:
        text, _, remedy = warning.partition(". ")
        yield Finding("warning", text, remedy)
    if grants_in_s:
        remedy = "wait" if root.cause else "wait, or run tenure init if the store is new"
        yield Finding("warning", f"nothing is granted for another {grants_in_s:.0f} s", remedy)
    if abs(ahead_s) > CLOCKS_APART_MAX_S + target.provider.clock_step:
        yield Finding(
            "warning", f"the store's clock and this machine's are {abs(ahead_s):.1f} s apart", "run NTP on both"
        )
    if root.cause is not None:
        since = f"since {_utc(root.suspect_since)}" if root.suspect_since else "before that"
        trusted = not root.incidents and all(loss.until < root.began for loss in root.losses)
        yield Finding(
            "notice",
            f"the store's last {_CAUSES[root.cause]} was at {_utc(root.began)}",
            "it lost no confirmed writes" if trusted else f"writes {since} may have been lost",
        )
    yield Finding("notice", f"what holds on {target.shown}", " ".join(promises.sentences()))


def _gather(args: argparse.Namespace) -> Facts:
    from tenure.cluster.client.admin.node_status import ask_nodes

    with open_coordinator(args) as coordinator:
        status = coordinator.status()
        leases = list(coordinator.leases()) if status.has_quorum else []
    addresses = [str(member["node_id"]) for member in status.members]
    nodes = ask_nodes(addresses, secret=args.secret_file, tls=read_tls(args), timeout_s=args.timeout)
    return Facts(addresses, nodes, leases)


def _missing(facts: Facts) -> Iterator[Finding]:
    for address in facts.members:
        if address not in facts.nodes:
            yield Finding(
                "error", f"node {address} does not answer", "start it; if it is lost: tenure members remove " + address
            )
    if not any(node["has_quorum"] for node in facts.nodes.values()):
        yield Finding("error", "there is no majority: nothing is granted", "start the nodes that do not answer")


def _number_of_members(facts: Facts) -> Iterator[Finding]:
    count = len(facts.members)
    if count == 1:
        yield Finding("notice", "the raft group has one member: nothing takes over when it dies", "run three nodes")
    elif count % 2 == 0:
        text = f"the raft group has {count} members, and survives no more failures than {count - 1} would"
        yield Finding("warning", text, "tenure members add HOST:PORT, or tenure members remove HOST:PORT")


def _machines(facts: Facts) -> Iterator[Finding]:
    by_machine = defaultdict(list)
    for address, node in facts.nodes.items():
        by_machine[node["machine"] or address].append(address)
    for addresses in by_machine.values():
        if len(addresses) > 1:
            text = f"{' and '.join(addresses)} run on one machine, and fail together"
            yield Finding("warning", text, "run each node on a machine of its own")


def _disks(facts: Facts) -> Iterator[Finding]:
    for address, node in facts.nodes.items():
        sync_ms = 1000 * node["sync_s"] / max(1, node["syncs"])
        if sync_ms > node["election_min_ms"] / 3:
            text = f"a write to the disk of {address} takes {sync_ms:.0f} ms, with an election timeout of {node['election_min_ms']} ms"
            yield Finding(
                "warning", text, "use a faster disk (--data-dir), or a longer --election-timeout on every node"
            )


def _clocks(facts: Facts) -> Iterator[Finding]:
    clocks = sorted((node["clock_ahead_s"], address) for address, node in facts.nodes.items())
    if clocks and clocks[-1][0] - clocks[0][0] > CLOCKS_APART_MAX_S:
        apart = f"the clock of {clocks[-1][1]} is {clocks[-1][0] - clocks[0][0]:.1f} s ahead of that of {clocks[0][1]}"
        yield Finding("warning", f"{apart}: times in logs and in the history do not match", "timedatectl set-ntp true")


def _limits(facts: Facts) -> Iterator[Finding]:
    for address, node in facts.nodes.items():
        if 0 < node["descriptors_max"] < CONNECTIONS_MAX:
            text = f"node {address} can open {node['descriptors_max']} files and sockets, and may have {CONNECTIONS_MAX} clients"
            yield Finding(
                "notice",
                text,
                f"ulimit -n {2 * CONNECTIONS_MAX}, or LimitNOFILE={2 * CONNECTIONS_MAX} in its systemd unit",
            )
        if node["memory_bytes"] < MEMORY_MIN_BYTES:
            text = f"node {address} has {node['memory_bytes'] >> 20} MiB of memory, and may need {MEMORY_MIN_BYTES >> 20} MiB under load"
            yield Finding("warning", text, "give its machine or container more memory")


def _records(facts: Facts) -> Iterator[Finding]:
    used = max(map(records_share, facts.nodes.values()), default=0)
    if used > USED_MAX:
        text = f"the records take {used:.0%} of their room. When it is full, no job can be submitted and no step begins"
        yield Finding("warning", text, "give your jobs a shorter JobOptions(keep=…), or delete records of your own")


def _exposed(facts: Facts) -> Iterator[Finding]:
    for address, node in facts.nodes.items():
        if not node["tls"] and not Address.parse(address).is_loopback:
            text = f"node {address} is reached over a network without TLS: who listens there can read names and records, and change them"
            yield Finding("warning", text, "start every node with --tls-cert, --tls-key and --tls-ca")


def _short_leases(facts: Facts) -> Iterator[Finding]:
    timeout_s = max((node["election_min_ms"] for node in facts.nodes.values()), default=0) * 2 / 1000
    short = [lease for lease in facts.leases if lease.lease_time < LEASE_TIMEOUTS_MIN * timeout_s]
    if short:
        text = f"{_names(short)}: shorter than {LEASE_TIMEOUTS_MIN * timeout_s:g} s, so an election of a raft leader can end the lease"
        yield Finding("warning", text, f"use a lease_time of {LEASE_TIMEOUTS_MIN * timeout_s:g} s or more")


def _nearly_over(facts: Facts) -> Iterator[Finding]:
    late = [
        lease for lease in facts.leases if not lease.session and lease.expires_in < (1 - USED_MAX) * lease.lease_time
    ]
    if late:
        text = f"{_names(late)}: more than 80 % of the lease is used, and it is not extended. Another process may start meanwhile"
        yield Finding("warning", text, "use auto_extend=True, or a longer lease_time")


def _releases(facts: Facts) -> Iterator[Finding]:
    versions = defaultdict(set)
    for lease in facts.leases:
        if lease.worker_version is not None:
            versions[lease.name].add(lease.worker_version)
    for name, found in versions.items():
        if len(found) > 1:
            yield Finding(
                "notice", f"{name} is held by different releases: {', '.join(sorted(found))}", "finish the deployment"
            )


def _names(leases: Sequence[LeaseInfo]) -> str:
    names = list(Counter(lease.name for lease in leases))
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


CHECKS: Final[tuple[Callable[[Facts], Iterator[Finding]], ...]] = (
    _missing,
    _number_of_members,
    _machines,
    _disks,
    _clocks,
    _limits,
    _records,
    _exposed,
    _short_leases,
    _nearly_over,
    _releases,
)
