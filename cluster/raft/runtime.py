"""What the parts of one raft node share: its surroundings, and the one way to stop."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster._peer import RuntimeFields
from tenure.cluster.platform.ports import Env, PeerNetwork, StateMachine
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.storage import Storage
from tenure.core.runtime.env import Timer

logger = logging.getLogger(__name__)

DISK_FAILED: Final = "the disk of this node failed: {}"


class Runtime(RuntimeFields):
    """``stopped`` ends all activity. The node sets the three callbacks; the parts call them."""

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
        """To be called after anything that may have changed this node's role or whether it may stand for election."""
        self.arm_timer: Callable[[], None]
        """To be called when a deadline may have moved closer."""

    def election_timeout(self) -> float:
        """See ``EngineEvents``."""
        config = self.config
        return config.election_min_s + (config.election_max_s - config.election_min_s) * self.env.random.random()

    def send(self, peer: str, payload: bytes) -> bool:
        """See ``EngineEvents``."""
        return self.net.send(peer, payload)

    def soon(self, call: Callable[..., None], *args: Any) -> None:
        self.env.call_soon(self.guard, call, *args)

    def later(self, delay_s: float, call: Callable[..., None], *args: Any) -> Timer:
        return self.env.call_later(delay_s, self.guard, call, *args)

    def guard(self, call: Callable[..., None], *args: Any) -> None:
        """Run a call from outside, unless the node has stopped. An error stops the node and goes no further."""
        if self.stopped:
            return
        try:
            call(*args)
        except OSError as error:
            # Term, vote and members are written in the middle of a call, and nothing else in here does I/O.
            self.stop(DISK_FAILED.format(error))
        except Exception as error:
            logger.exception("raft.failed node=%s", self.node_id)
            self.stop(f"an unexpected error: {type(error).__name__}: {error}")

    def stop(self, why: str) -> None:
        """Take no further part: send nothing, promise nothing. The process is expected to end."""
        if not self.stopped:
            self.stopped = True
            self.on_stop(why)
