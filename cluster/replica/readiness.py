"""Decides when a replica that has started has taken its place, and says why it has not."""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

from tenure.cluster.config import NodeConfig
from tenure.cluster.group import forming
from tenure.cluster.group.messages import GroupView
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import Wakeup, sleep
from tenure.cluster.replica.directory import DataDirectory, ReplicaPhase
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.processes import Processes
from tenure.runtime import logs
from tenure.runtime.errors import AuthenticationError, CoordinationError, Unavailable

logger = logs.Logger(__name__)

POLL_S: Final = 0.5
READY_POLL_S: Final = 0.02
REPORT_MISTAKE_S: Final = 5.0
"""A wrong secret or setting is logged as a warning once it has lasted this long."""
REPORT_WAITING_S: Final = 30.0
"""The same for any other reason to wait, because replicas that start together may be this far apart."""


class WaitingReplica(Protocol):
    """What the readiness needs from its replica."""

    env: Env
    config: NodeConfig
    processes: Processes
    directory: DataDirectory
    tls: Credentials | None
    node: Node | None

    @property
    def address(self) -> str: ...
    @property
    def view(self) -> GroupView | None: ...
    async def running(self) -> Node: ...
    def known_members(self) -> list[str]: ...


class Readiness:
    """Why one replica waits, and whether a rollout may go on.

    Attributes:
        group_down_since: since when the polls have found no leader of the replica's group.
        warn_at: when the current wait becomes a warning. The replica's next process inherits both.
    """

    def __init__(self, replica: WaitingReplica) -> None:
        self.group_down_since = replica.processes.state.observations.group_down_since
        self.warn_at = replica.processes.state.observations.warn_at
        self._replica = replica
        self._env = replica.env
        self._config = replica.config
        self._processes = replica.processes
        self._directory = replica.directory
        self._waiting: CoordinationError | None = None
        self._news = Wakeup(replica.env)

    def wait(self, why: CoordinationError | None) -> None:
        """Record why the replica is waiting, and warn if the wait lasts, even if its details keep changing."""
        self._news.wake()
        # The errors of the other replicas cannot say what is wrong with this one's certificate.
        why = self._certificate_problem() or why
        if why is None:
            self._waiting = None
            self.warn_at = inf
        elif str(why) != str(self._waiting):
            warn_at = self._env.clock() + (REPORT_WAITING_S if isinstance(why, Unavailable) else REPORT_MISTAKE_S)
            is_same_wait = self._waiting is None or type(why) is type(self._waiting)
            self.warn_at = min(self.warn_at, warn_at) if is_same_wait else warn_at
            self._waiting = why
            logger.info("replica.waiting node=%s reason=%s", self._replica.address, why)
        if self._env.clock() >= self.warn_at:
            self.warn_at = inf
            logger.warning("replica.waiting node=%s reason=%s", self._replica.address, why)

    async def run(self) -> None:
        """Publish the replica's problem until it has none, and then that it is ready."""
        stored_id = (
            self._directory.meta.cluster_id if self._directory.meta.voters and not self._config.ephemeral else None
        )
        while True:
            await self._replica.running()
            # The last voter may only start later in this rollout. Going on loses no data, because the disks last.
            awaits_stored_group = self._directory.meta.cluster_id == stored_id and self._directory.mismatch() is None
            # Beside a group that may be working, going on would stop its next voter.
            if awaits_stored_group and self._env.clock() - self.group_down_since >= self._config.replace_after_s:
                self.let_rollout_continue()
            if unusable := self._certificate_problem():
                self.wait(unusable)
                self._processes.publish(problem=unusable)
                await sleep(self._env, POLL_S)
                continue
            problem = self.problem()
            if problem is None:
                # A static group gives this replica no vote, so it would not survive the rest of the rollout.
                if self._directory.meta.voters > 0 or self._config.discover is None:
                    self._processes.publish(ready=True, rollout_ready=True, problem=None)
                    return
                self._processes.publish(ready=True, problem=None)
            elif str(problem) != str(self._processes.state.problem):
                self._processes.publish(problem=problem)
            await self._news.sleep(POLL_S if self._directory.is_managed else READY_POLL_S)

    def let_rollout_continue(self) -> None:
        if self._certificate_problem() is None:
            self._processes.publish(rollout_ready=True)

    def _certificate_problem(self) -> CoordinationError | None:
        """Return the error for a certificate that this replica cannot use, if any.

        Such a replica may get connections in one direction, but two of them cannot connect at all.
        """
        if self._replica.tls is None or not (problem := self._replica.tls.problem()):
            return None
        return AuthenticationError(problem, "replace the files; the node reads them again without a restart")

    def problem(self) -> CoordinationError | None:
        """Return why a replica that has just started would not have taken its place now."""
        node = self._replica.node
        phase = self._directory.phase
        if node is None:
            return Unavailable("the node is restarting", "try again")
        if (view := self._replica.view) is not None:
            if view.changing:
                return Unavailable("a voter is being replaced", "wait for that before you stop another replica")
            return (
                node.problem() if self._replica.address in view.members and phase is not ReplicaPhase.PASSIVE else None
            )
        if phase is ReplicaPhase.STATIC:
            return node.problem()
        if known := self._directory.mismatch() or self._waiting:
            return known
        if phase in (ReplicaPhase.BOOTSTRAPPING, ReplicaPhase.VOTER):
            return node.problem() or Unavailable("the Raft leader has not responded yet", "try again")
        if phase is ReplicaPhase.SEARCHING:
            return Unavailable("no Raft leader was found yet", "this replica is still asking the others")
        return forming.why_spare_waits(self._replica.address, self._replica.known_members())
