"""The dependencies shared by the components of a Raft node, and the mechanism for stopping the node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tenure.cluster._peer import RuntimeFields
from tenure.cluster.platform.ports import Env, PeerNetwork, StateMachine
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.storage import Storage
from tenure.runtime import logs
from tenure.runtime.env import Timer

logger = logs.Logger(__name__)

DISK_FAILED: Final = "disk I/O failed on this node: {}"


class Runtime(RuntimeFields):
    """Shared context of a node's components.

    All activity ends once ``stopped`` is set. ``RaftNode`` assigns the three callbacks, and the components call them.
    """

    def __init__(self, env: Env, config: RaftConfig, storage: Storage, machine: StateMachine, net: PeerNetwork) -> None:
        self.env = env
        self.clock = env.clock
        self.config = config
        self.node_id = config.node_id
        self.storage = storage
        self.journal = storage.journal
        self.meta = storage.meta
        self.machine = machine
        self.net = net
        self.stopped = False
        self.on_stop: Callable[[str], None]
        self.update_role: Callable[[], None]
        """Must be called after anything that may change this node's role or its eligibility for election."""
        self.arm_timer: Callable[[], None]
        """Must be called when a deadline may have moved earlier."""

    def election_timeout(self) -> float:
        """Return a new random election timeout, in seconds."""
        config = self.config
        return config.election_min_s + (config.election_max_s - config.election_min_s) * self.env.random.random()

    def send(self, peer: str, payload: bytes) -> bool:
        """Send a message to a peer. Returns False if it could not be sent."""
        return self.net.send(peer, payload)

    def soon(self, call: Callable[..., None], *args: Any) -> None:
        self.env.call_soon(self.guard, call, *args)

    def later(self, delay_s: float, call: Callable[..., None], *args: Any) -> Timer:
        return self.env.call_later(delay_s, self.guard, call, *args)

    def guard(self, call: Callable[..., None], *args: Any) -> None:
        """Run a callback unless the node has stopped. An exception stops the node and is not propagated.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        if self.stopped:
            return
        try:
            call(*args)
        except OSError as error:
            # The only synchronous I/O in these callbacks is saving the term, the vote and the membership.
            self.stop(DISK_FAILED.format(error))
        except Exception as error:
            logger.exception("raft.failed node=%s", self.node_id)
            self.stop(f"unexpected error: {type(error).__name__}: {error}")

    def stop(self, why: str) -> None:
        """Stop sending messages, voting and acknowledging entries. The process is expected to exit afterward."""
        if not self.stopped:
            self.stopped = True
            self.on_stop(why)
