"""Gathers the facts about a Raft group for the health check.

The leader knows how long each voter has been silent. What only a node itself knows, such as the state of its disk, is
asked of that node directly. Without a leader, the nodes' own answers are all there is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tenure.cluster.client.group_discovery import DiscoveredGroup, explore
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.direct import ask_nodes
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.rows import is_responsive, records_share
from tenure.cluster.group.succession import last_voters
from tenure.cluster.net.handshake import TLS_HINT
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.status import NodeStatus
from tenure.core.facts import BackendFacts, GroupFacts, NodeFacts
from tenure.runtime.errors import AuthenticationError, CoordinationError, closing_error

# The check asks at most this many nodes, voters first, so that its cost does not grow with the number of spares.
NODES_ASKED_MAX: Final = 16
ANSWER_TIMEOUT_S: Final = 2.0


class DiscoveryCall(Request):
    """Asks the nodes for their status. The result is a ``DiscoveredGroup``, or None if no node has responded.

    Args:
        leader: the leader's reply to REPLICAS, or None if there was none.
    """

    def __init__(
        self, env: Env, dispatcher: Dispatcher, connector: Connector, role: str, leader: NodeStatus | None
    ) -> None:
        self._env = env
        self._dispatcher = dispatcher
        self._connector = connector
        self._role = role
        self._leader = leader
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        if self._dispatcher.closing:
            self.on_stopped()
        else:
            self._dispatcher.open_calls[self] = None
            self._task = self._env.spawn(self._run(), "tenure-discovery")

    async def _run(self) -> None:
        try:
            self.finish(await (self._without_leader() if self._leader is None else self._with_leader(self._leader)))
        except Exception as error:
            self.finish(None, error)
        finally:
            self._dispatcher.open_calls.pop(self, None)

    async def _with_leader(self, leader: NodeStatus) -> DiscoveredGroup:
        rows = sorted(leader.members, key=lambda row: row.role == "spare")
        silent = {row.node_id for row in rows if not is_responsive(leader, row)}
        # The client's own addresses may lead to a second group.
        given = list(self._connector.endpoints)
        wanted = dict.fromkeys([*leader.voting_members, *given, *(row.node_id for row in rows), *leader.non_members])
        addresses = [address for address in wanted if address not in (leader.node_id, *silent)][:NODES_ASKED_MAX]
        answers = await ask_nodes(self._env, self._connector, self._role, "operator", addresses, ANSWER_TIMEOUT_S)
        statuses = {address: answer for address, answer in answers.items() if isinstance(answer, NodeStatus)}
        refusals = {
            row.node_id: answer for row in rows if isinstance(answer := answers.get(row.node_id), AuthenticationError)
        }
        return DiscoveredGroup([leader.node_id, *given], {leader.node_id: leader, **statuses}, refusals)

    async def _without_leader(self) -> DiscoveredGroup | None:
        discovered = await self._explore(self._connector, self._dispatcher.link.addresses)
        unrestricted = self._connector.unrestricted()
        if discovered is None or discovered.group.report.cluster_id or unrestricted is self._connector:
            return discovered
        # A new replica uses no other node, although it may be waiting for a group that has lost its leader.
        wider = await self._explore(unrestricted, discovered.group.replicas)
        if wider is None or wider.group.has_quorum:
            return discovered
        return DiscoveredGroup(
            discovered.given, {**discovered.answers, **wider.answers}, {**discovered.refusals, **wider.refusals}
        )

    async def _explore(self, connector: Connector, addresses: Sequence[str]) -> DiscoveredGroup | None:
        try:
            discovered = await explore(
                self._env, connector, self._role, addresses, ANSWER_TIMEOUT_S, most=NODES_ASKED_MAX
            )
        except CoordinationError:
            return None
        return replace(discovered, given=self._connector.endpoints)

    def give_up(self) -> None:
        self._dispatcher.open_calls.pop(self, None)
        if self._task is not None:
            self._task.cancel()

    def close(self) -> None:
        self.give_up()
        self.on_stopped()

    def on_stopped(self) -> None:
        self.finish(None, closing_error("problems"))


def facts_of(status: NodeStatus, group: GroupFacts | None = None) -> BackendFacts:
    """Return the facts in the status of the node that knows the backend best."""
    return BackendFacts(
        status.wall_ms / 1000, status.grants_in_ms / 1000, records_share(status.records, status.record_bytes), group
    )


def group_facts(discovered: DiscoveredGroup, leader: NodeStatus | None) -> GroupFacts:
    status = leader or discovered.group
    # A node may have answered at several addresses.
    nodes = list({node.node_id: node for node in discovered.nodes.values()}.values())
    logged = {} if leader else last_voters(status.report, [node.report for node in nodes])
    voters = list(logged) if logged or (status.report.members and not leader) else status.voting_members
    return GroupFacts(
        voters=tuple(voters),
        nodes=tuple(map(_node_facts, nodes)),
        wanted_voters=discovered.voters,
        unchanged_s=status.members_age_ms / 1000,
        spares=sum(row.role in ("spare", "joining") for row in status.members),
        formed=any(node.report.cluster_id or node.report.has_data for node in nodes),
        wanted_id=status.report.wanted_id.hex(),
        awaited=() if leader else tuple(voter for voter in voters if not logged.get(voter)),
        leaderless_s=None if leader else _leaderless_s(nodes),
        silent_s={} if leader is None else {address: ms / 1000 for address, ms in leader.silent_ms.items()},
        stalled_s={} if leader is None else {address: ms / 1000 for address, ms in leader.stalled_ms.items()},
        refusals=status.peer_refusals,
        locked_out={address: str(error) for address, error in discovered.refusals.items()},
        tls_failures={
            address: error.detail for address, error in discovered.refusals.items() if error.hint == TLS_HINT
        },
        replace_after_s=status.replace_after_ms / 1000,
        second_group=discovered.second_group,
    )


def _leaderless_s(nodes: Sequence[NodeStatus]) -> float:
    """Return the longest time that a voter has been without a leader, because one that has restarted knows less."""
    return max((node.leaderless_ms for node in nodes if node.member), default=0) / 1000


def _node_facts(status: NodeStatus) -> NodeFacts:
    expires_at = status.certificate_expires_at if status.certificate_expiring else None
    return NodeFacts(
        address=status.node_id,
        has_data=status.report.has_data,
        has_old_data=not status.report.has_data and status.report.best_log is not None,
        wanted_voters=status.report.wanted_voters,
        delay_ms=status.delay_ms,
        delayed_s=status.delayed_ms / 1000,
        disk_free_bytes=status.disk_free_bytes,
        disk_total_bytes=status.disk_total_bytes,
        expiring_certificate=None if expires_at is None else (status.certificate_file, expires_at),
        certificate_problem=status.certificate_problem,
        waiting=status.problem,
        zone=status.report.zone,
        running_s=status.wall_ms / 1000 - status.report.started_at,
    )
