"""Finds the replicas of a group from any of their addresses, and picks the one that knows the group best.

A node's own status can mislead. A spare has no log, and a node without data lists the members from its settings.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.direct import NodeAnswers, ask_nodes
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.status import NodeStatus
from tenure.runtime.errors import AuthenticationError, CoordinationError, Unavailable


def leads(status: NodeStatus) -> bool:
    return status.has_quorum and status.leader == status.node_id


async def explore(
    env: Env,
    connector: Connector,
    role: str,
    addresses: Sequence[str],
    timeout_s: float,
    enough: Callable[[NodeStatus], bool] = lambda status: False,
    most: int | None = None,
) -> DiscoveredGroup:
    """Ask these addresses and all that their answers name, until an answer is ``enough``.

    With ``most``, only that many of the given addresses are asked, and that many of the named ones, voters first.

    Raises:
        Unavailable, AuthenticationError, ProtocolError: no node could be asked.
    """
    given = addresses
    answers: NodeAnswers = {}
    statuses: dict[str, NodeStatus] = {}
    while unasked := [address for address in addresses[:most] if address not in answers]:
        answers.update(await ask_nodes(env, connector, role, "operator", unasked, timeout_s, enough))
        statuses = {address: answer for address, answer in answers.items() if isinstance(answer, NodeStatus)}
        if any(map(enough, statuses.values())):
            break
        voters = [each for status in statuses.values() for each in status.voting_members]
        addresses = list(dict.fromkeys([*voters, *(each for status in statuses.values() for each in status.replicas)]))
    if statuses:
        refusals = {address: each for address, each in answers.items() if isinstance(each, AuthenticationError)}
        return DiscoveredGroup(given, statuses, refusals)
    for error in answers.values():
        if isinstance(error, CoordinationError):
            raise error
    reasons = "; ".join(f"{address}: {error}" for address, error in answers.items())
    raise Unavailable(f"no node responded ({reasons})", "pass the address of a node that is running")


@dataclass(frozen=True)
class DiscoveredGroup:
    """The result of ``explore``, as a description of one group.

    Attributes:
        given: the addresses that the operator gave.
        answers: the status of each node that responded, by the address that was asked.
        refusals: the error for each address at which a node runs with another secret or certificate.
    """

    given: Sequence[str]
    answers: Mapping[str, NodeStatus]
    refusals: Mapping[str, AuthenticationError] = field(default_factory=dict)

    @cached_property
    def source(self) -> str:
        """The address of the node that knows the group best. Stale settings may also have led to unrelated groups."""
        reports = {address: status.report for address, status in self.answers.items()}
        wanted = {reports[address].cluster_id for address in self.given if address in reports} - {b""}

        def rank(address: str) -> tuple[object, ...]:
            report = reports[address]
            status = self.answers[address]
            related = not wanted.isdisjoint((report.cluster_id, *report.predecessors))
            votes = report.has_data and not report.passive
            return related, leads(status), len(report.predecessors), votes, report.position, bool(report.cluster_id)

        return max(reports, key=rank)

    @property
    def group(self) -> NodeStatus:
        return self.answers[self.source]

    @property
    def voters(self) -> int:
        """The number of voters that the group keeps, or will keep once it has formed. It is 0 for a static group."""
        report = self.group.report
        if report.has_data and not report.passive:
            return self.group.voters
        return self.group.voters or report.voters or report.wanted_voters

    @cached_property
    def nodes(self) -> dict[str, NodeStatus]:
        """The answers, except for those from other groups."""
        report = self.group.report
        known = (b"", report.cluster_id, *report.predecessors)
        return {address: status for address, status in self.answers.items() if status.report.cluster_id in known}

    @property
    def second_group(self) -> str:
        """An address at which the operator or a replica has found another group, or an empty string."""
        given = [address for address in self.given if address in self.answers and address not in self.nodes]
        return next(filter(None, (*given, *(status.second_group for status in self.nodes.values()))), "")
