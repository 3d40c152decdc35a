"""A replica's part in a static group, whose members come from the settings and change only by command."""

from __future__ import annotations

from tenure.cluster.client.link.connector import Connector
from tenure.cluster.platform.ports import Env
from tenure.cluster.replica.contact import VIEW_EXPIRY_S
from tenure.cluster.replica.directory import DataDirectory
from tenure.cluster.replica.drain import StaticDrain
from tenure.cluster.replica.node import Node


class StaticGroup:
    """Raft runs such a group by itself. A member sends no offers, and polls the others only if something is wrong."""

    def __init__(self, env: Env, directory: DataDirectory, connector: Connector) -> None:
        self._env = env
        self._directory = directory
        self._connector = connector
        self._drain: StaticDrain | None = None

    def needs_leader(self) -> bool:
        """Return whether this replica has to look for the Raft leader.

        A replica that is no member works as a client, and learns about the group from the replies to its offers.
        """
        return not self._directory.meta.joined

    def needs_poll(self, node: Node, since_last_s: float) -> bool:
        refused = bool(node.net.refusals())
        leaderless = node.raft.leader is None
        if self._directory.meta.joined:
            # The group may have been recovered or resized without this member.
            return leaderless and (refused or min(since_last_s, node.raft.leaderless_s()) >= VIEW_EXPIRY_S)
        # A node that has not joined never starts an election, so it may still name a leader that is long gone.
        return refused or leaderless

    def reason_to_stop(self, node: Node, *, closing: bool) -> str:
        """Return why the node may stop now, or an empty string. The first call announces the stop to the peers."""
        if self._directory.is_passive or not self._directory.meta.joined:
            return "not_voting"
        if self._drain is None:
            self._drain = StaticDrain(self._env, self._connector)
        return self._drain.reason_to_stop(node, closing=closing)

    def close(self) -> None:
        """Call this after the node has stopped."""
        if self._drain is not None:
            self._drain.close()
