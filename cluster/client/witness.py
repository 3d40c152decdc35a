"""Reports dead processes on this machine to the Raft group, so that failover does not wait for a timeout.

When a client dies, another process on the same machine notifies the Raft leader, which frees the client's leases
immediately. When the Raft leader itself dies, the same kind of report triggers an election.

``docs/guarantees.md`` describes the guarantee, and ``src/tenure/runtime/processes.py`` implements the detection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.maps import from_map
from tenure.cluster.protocol.operations import BOOT_KEY_PREFIX
from tenure.cluster.protocol.status import NodeStatus
from tenure.runtime import logs
from tenure.runtime.processes import ProcessMonitor

logger = logs.Logger(__name__)

# How long to retry reporting a dead client if there is no Raft leader. After that, its leases expire normally.
REPORT_S: Final = 60.0
# The initial delay between requests for the cluster id, which a new group lacks just after its first election.
FORMATION_RETRY_S: Final = 0.01
REPLY_TIMEOUT_S: Final = 5.0


class ClientEndedRequest(Request):
    """Reports that a client's process has exited, along with all of its child processes."""

    background = True
    urgent = True

    def __init__(self, client_id: bytes) -> None:
        self._client_id = client_id

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.CLIENT_ENDED), self._client_id)

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] != Status.OK:
            logger.warning("witness.refused client=%s answer=%s", self._client_id.hex(), reply[0])


class NodeEndedRequest(Request):
    """Reports to any node that another node's process has exited."""

    anywhere = True
    background = True

    def __init__(self, boot_key: bytes) -> None:
        self._boot_key = boot_key

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.NODE_ENDED), self._boot_key)


class ClusterIdRequest(Request):
    """Fetches the cluster id, which the handshake does not provide while the group is still forming."""

    changes = False
    anywhere = True
    background = True

    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.STATUS),)

    def on_reply(self, reply: Reply, base: float) -> None:
        self._witness.linked(bytes.fromhex(from_map(NodeStatus, reply[1]).cluster_id))


class Witness(LinkListener):
    """Watches the other processes on this machine that use the same cluster, and reports those that die."""

    def __init__(self, env: Env, dispatcher: Dispatcher) -> None:
        self._env = env
        self._dispatcher = dispatcher
        self._own_ids: list[bytes] = []
        self._cluster_id = b""
        self._formation_retry_s = FORMATION_RETRY_S
        self._process_monitor: ProcessMonitor | None = None

    def register(self, own_id: bytes) -> None:
        """Register the id of a client or running node, which other processes will report if this process dies."""
        self._own_ids.append(own_id)
        if self._process_monitor is not None:
            self._process_monitor.register(own_id)

    def linked(self, cluster_id: bytes) -> None:
        if not cluster_id and not self._cluster_id and self._dispatcher.link.leading:
            self._dispatcher.call_later(self._formation_retry_s, self._ask)
            self._formation_retry_s = min(2 * self._formation_retry_s, REPLY_TIMEOUT_S)
        if not cluster_id or cluster_id == self._cluster_id or self._dispatcher.stopped:
            return
        self.stopped()
        self._cluster_id = cluster_id
        self._process_monitor = ProcessMonitor(self._env, f"tenure-{cluster_id.hex()}", self._report)
        for own_id in self._own_ids:
            self._process_monitor.register(own_id)

    def _ask(self) -> None:
        if not self._cluster_id:
            self._dispatcher.submit_background(ClusterIdRequest(self), self._dispatcher.clock() + REPLY_TIMEOUT_S)

    def stopped(self) -> None:
        if self._process_monitor is not None:
            self._process_monitor.close()
            self._process_monitor = None

    def _report(self, ids: list[bytes]) -> None:
        now = self._dispatcher.clock()
        for each in ids:
            if each.startswith(BOOT_KEY_PREFIX):
                self._dispatcher.submit_background(NodeEndedRequest(each), now + REPLY_TIMEOUT_S)
            else:
                self._dispatcher.submit_background(ClientEndedRequest(each), now + REPORT_S)
        self._dispatcher.link.restart_search()
