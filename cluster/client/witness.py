"""A dead process frees its names at once: another process of its machine tells the raft leader. A dead raft leader is replaced as soon.

``docs/guarantees.md`` has the rule. The kernel's part is in ``src/tenure/core/runtime/processes.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.operations import BOOT_KEY_PREFIX
from tenure.core.runtime.processes import Neighbours

logger = logging.getLogger(__name__)

# If no raft leader is found for so long, the leases run out by themselves.
REPORT_S: Final = 60.0
# From its first raft leader on, a group has no id for a moment.
FORMING_S: Final = 0.01
ANSWER_S: Final = 5.0


class ClientEndedRequest(Request):
    """Reports that the process of a client has ended, and all that it had started."""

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
    """Reports to any node that the process of another node has ended."""

    anywhere = True
    background = True

    def __init__(self, boot_key: bytes) -> None:
        self._boot_key = boot_key

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.NODE_ENDED), self._boot_key)


class ClusterIdRequest(Request):
    """Asks for the cluster's id. A group that has just been formed has none yet."""

    changes = False
    anywhere = True
    background = True

    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.STATUS),)

    def on_reply(self, reply: Reply, base: float) -> None:
        self._witness.linked(bytes.fromhex(reply[1]["cluster_id"]))


class Witness(LinkListener):
    """Meets the other processes of this machine that use the same cluster, and reports those that die."""

    def __init__(self, env: Env, dispatcher: Dispatcher) -> None:
        self._env = env
        self._dispatcher = dispatcher
        self._own_ids: list[bytes] = []
        self._cluster_id = b""
        self._forming_s = FORMING_S
        self._neighbours: Neighbours | None = None

    def register(self, own_id: bytes) -> None:
        """Let the others report this when this process has died: the id of a client, or the boot key of a node."""
        self._own_ids.append(own_id)
        if self._neighbours is not None:
            self._neighbours.register(own_id)

    def linked(self, cluster_id: bytes) -> None:
        if not cluster_id and not self._cluster_id and self._dispatcher.link.leading:
            self._dispatcher.call_later(self._forming_s, self._ask)
            self._forming_s = min(2 * self._forming_s, ANSWER_S)
        if not cluster_id or cluster_id == self._cluster_id or self._dispatcher.stopped:
            return
        self.stopped()
        self._cluster_id = cluster_id
        self._neighbours = Neighbours(self._env, f"tenure-{cluster_id.hex()}", self._report)
        for own_id in self._own_ids:
            self._neighbours.register(own_id)

    def _ask(self) -> None:
        if not self._cluster_id:
            self._dispatcher.submit_background(ClusterIdRequest(self), self._dispatcher.clock() + ANSWER_S)

    def stopped(self) -> None:
        if self._neighbours is not None:
            self._neighbours.close()
            self._neighbours = None

    def _report(self, ids: list[bytes]) -> None:
        now = self._dispatcher.clock()
        for each in ids:
            if each.startswith(BOOT_KEY_PREFIX):
                self._dispatcher.submit_background(NodeEndedRequest(each), now + ANSWER_S)
            else:
                self._dispatcher.submit_background(ClientEndedRequest(each), now + REPORT_S)
        self._dispatcher.link.search_anew()
