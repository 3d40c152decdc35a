"""The members of the raft group, for operators: list, add, remove."""

from __future__ import annotations

from typing import Final

from tenure.core import arguments
from tenure.core.values import MemberInfo
from tenure.core.verbs import AsyncVerbs, Verbs, awaited

CHANGE_TIMEOUT_S: Final = 60.0


class GroupMembers(Verbs):
    """``coordinator.members``. Changes need the admin role. They go through the raft log, one member at a time."""

    def list(self, *, timeout: arguments.Seconds | None = None) -> tuple[MemberInfo, ...]:
        """The members as the raft leader sees them, by node id, including nodes that are joining or leaving. Errors as in
        ``Coordinator.state``.
        """
        backend, timeout_s = self._open("members", timeout)
        return self._run(backend.members(timeout_s))

    def add(self, node_id: str, *, timeout: arguments.Seconds = CHANGE_TIMEOUT_S) -> None:
        """Add one node. Returns once it counts as a member.

        First start the node with an empty data directory and with ``peers`` that name some of the members. It waits until you add it,
        copies the log, and becomes a member when a majority, itself included, has committed the change.

        Args:
            node_id: the node's advertised address.
            timeout: seconds, 0.001 to 1 day. A node that has much to copy needs time.

        Raises:
            UsageError: not an address, a member already, or not the admin role. Nothing was changed.
            Unavailable: the node cannot be reached or has not caught up, another change is under way, or too few members answer. Nothing
                was changed.
            Indeterminate: no answer within ``timeout``. The node may still be added.
        """
        backend, timeout_s = self._open("members", timeout)
        return self._run(backend.change_members(node_id, True, timeout_s))

    def remove(self, node_id: str, *, timeout: arguments.Seconds = CHANGE_TIMEOUT_S) -> None:
        """Remove one node, dead or alive. Returns once it no longer counts. If you remove the raft leader, another member leads first.

        A running node learns of its removal and stops. To come back it needs an empty data directory.

        Raises:
            UsageError: not a member, the last member, or not the admin role. Nothing was changed.
            Unavailable: the other members would have no majority, or another change is under way. Nothing was changed.
            Indeterminate: no answer within ``timeout``. The node may still be removed.
        """
        backend, timeout_s = self._open("members", timeout)
        return self._run(backend.change_members(node_id, False, timeout_s))


class AsyncGroupMembers(AsyncVerbs):
    """The methods of ``GroupMembers`` as coroutines."""

    list = awaited(GroupMembers.list)
    add = awaited(GroupMembers.add)
    remove = awaited(GroupMembers.remove)
