"""What a replica does to find, form, watch and recover its group.

``Phases.run`` calls one method for each ``ReplicaPhase``. That method polls the other replicas, and carries out what
the package ``group`` decides.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final, Protocol

from tenure.cluster.group import forming
from tenure.cluster.group.forming import FormingDecision, PollResult
from tenure.cluster.platform.wakeup import Unchanged, sleep
from tenure.cluster.protocol.status import Report
from tenure.cluster.replica.contact import LeaderContact
from tenure.cluster.replica.directory import ReplicaPhase
from tenure.cluster.replica.finder import ReplicaFinder
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.readiness import POLL_S, Readiness, WaitingReplica
from tenure.cluster.replica.static_group import StaticGroup
from tenure.cluster.replica.survivor import Survivor
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)


FORM_AFTER_S: Final = 2.0
"""How long there must be no sign of a group before the replica acts on that."""
ABANDON_AFTER_S: Final = 5.0
"""How long a bootstrap node keeps to its attempt after the conditions for it have ended."""
POLL_AGAIN_S: Final = 5.0
"""The interval between two polls of other replicas while the leader responds."""
LEADER_POLL_S: Final = 1.0
"""The same for the leader. It is shorter than ``FORM_AFTER_S``, so that new replicas hear from it before they form."""
ANSWERS_PER_POLL: Final = 16
RECOVERY_PAUSE_MAX_S: Final = 2.0
"""A replica that asks all the others skips one poll for each ``ANSWERS_PER_POLL`` of them, but no longer than this."""


class PollingReplica(WaitingReplica, Protocol):
    """What the phases need from their replica."""

    readiness: Readiness

    def report(self) -> Report: ...
    def has_used_group(self) -> bool: ...
    def note_host(self) -> None: ...
    def notice_resize(self) -> None: ...
    def become_managed(self, voters: int) -> None: ...
    def become_spare(self, **changes: Any) -> None: ...
    def update(self, *, restart: bool = False, **changes: Any) -> None: ...


class Phases:
    """Polls the other replicas for as long as one replica runs.

    Attributes:
        has_polled: its node may start an election.
        sees, found_no_group: what the replica reports of its latest search.
    """

    def __init__(
        self,
        replica: PollingReplica,
        finder: ReplicaFinder,
        contact: LeaderContact,
        survivor: Survivor,
        static: StaticGroup,
    ) -> None:
        # A process that takes over a running replica need not look for a recovery before its first election.
        self.has_polled = replica.processes.state.ready
        self.sees = b""
        self.found_no_group = False
        self._replica = replica
        self._env = replica.env
        self._config = replica.config
        self._directory = replica.directory
        self._readiness = replica.readiness
        self._finder = finder
        self._contact = contact
        self._survivor = survivor
        self._static = static
        self._same_decision = Unchanged(replica.env)
        self._no_group = Unchanged(replica.env)

    async def run(self) -> None:
        polled_at = -inf
        while True:
            await self._wait_for_next_poll(polled_at)
            polled_at = self._env.clock()
            await self._discover()
            match self._directory.phase:
                case ReplicaPhase.SEARCHING:
                    await self._search()
                case ReplicaPhase.BOOTSTRAPPING:
                    await self._bootstrap()
                case ReplicaPhase.SPARE:
                    await self._watch_as_spare()
                case ReplicaPhase.VOTER:
                    await self._watch_as_voter()
                case ReplicaPhase.PASSIVE:
                    await self._watch_passively()
                case ReplicaPhase.STATIC:
                    await self._watch()
            self._allow_elections()
            await sleep(self._env, POLL_S)

    # The phases. Each of these methods polls the other replicas once.

    async def _search(self) -> None:
        """Join a group, or begin to form one once that has been the decision for a while."""
        decision = await self._join_or_decide()
        if decision is None:
            return
        self.sees = decision.sees
        is_bootstrap_node = self._replica.address in decision.bootstrap_nodes
        if self._same_decision.lasts(decision if is_bootstrap_node else None, FORM_AFTER_S):
            logger.info(
                "replica.forming node=%s bootstrap_nodes=%s", self._replica.address, ",".join(decision.bootstrap_nodes)
            )
            self._directory.bootstrap_nodes = decision.bootstrap_nodes
            self._replica.update(restart=True, data_state="active", voters=self._config.voters)
        elif self._finder.back_off_s:
            await sleep(self._env, self._finder.back_off_s)

    async def _bootstrap(self) -> None:
        """Watch the node form the group with the other bootstrap nodes, and give up if the conditions have ended."""
        decision = await self._join_or_decide()
        if decision is None:
            return
        has_changed = (decision.bootstrap_nodes, decision.sees) != (self._directory.bootstrap_nodes, self.sees)
        if self._same_decision.lasts(has_changed, ABANDON_AFTER_S):
            logger.info("replica.forming_abandoned node=%s", self._replica.address)
            self._directory.bootstrap_nodes = ()
            self._replica.update(restart=True, voters=0)

    async def _watch_as_spare(self) -> None:
        """Look for this spare's group.

        A spare that starts beside another group, and finds no sign of its own, starts over as a new replica.
        """
        poll = await self._poll()
        if self._replica.has_used_group() or not forming.may_be_left_over(self._replica.report(), poll):
            self._act_on(poll)
        elif poll.led:
            logger.info(
                "replica.forgot_group node=%s cluster_id=%s",
                self._replica.address,
                self._directory.meta.cluster_id.hex(),
            )
            self._replica.become_spare(cluster_id=b"", predecessors=(), inherited=(), voters=0)
        else:
            self._readiness.wait(self._why_no_leader(poll))

    async def _watch_as_voter(self) -> None:
        """Watch the group, and take part in a recovery if it has lost its leader."""
        if self._has_lost_managed_leader():
            await self._watch_for_recovery()
        else:
            await self._watch()

    async def _watch_passively(self) -> None:
        """Keep any data until the leader says that it is not needed, or until a recovery uses it."""
        if self._directory.has_data and self._has_lost_managed_leader():
            await self._watch_for_recovery()
        else:
            await self._watch()

    # Between two polls.

    async def _wait_for_next_poll(self, polled_at: float) -> None:
        while True:
            await self._replica.running()
            self._replica.notice_resize()
            if self._is_time_to_poll(await self._replica.running(), self._env.clock() - polled_at):
                return
            await sleep(self._env, POLL_S)

    def _is_time_to_poll(self, node: Node, since_last_s: float) -> bool:
        # Polls would only slow an ordinary election down.
        if self._contact.is_recent and since_last_s < (LEADER_POLL_S if node.raft.is_leader else POLL_AGAIN_S):
            return False
        if self._directory.phase is ReplicaPhase.STATIC:
            return self._static.needs_poll(node, since_last_s)
        return True

    async def _discover(self) -> None:
        await self._finder.discover()
        await self._replica.running()
        self._directory.choose_address(self._finder.listed)
        self._replica.note_host()
        self._replica.update()
        await self._replica.running()

    def _allow_elections(self) -> None:
        self.has_polled = True
        if self._replica.node is not None:
            self._replica.node.raft.allow_elections()

    # Finding or forming a group.

    async def _join_or_decide(self) -> FormingDecision | None:
        """Join a group if one has formed, and return None. Otherwise return the decision about forming one."""
        poll = await self._finder.search(self._replica.report())
        if not await self._is_still_searching():
            return None
        me = self._replica.report()
        decision = forming.decide(me, poll)
        has_nothing_to_protect = forming.has_nothing_to_protect(me, poll)
        self.found_no_group = has_nothing_to_protect and poll.is_complete
        if self._no_group.lasts(has_nothing_to_protect, FORM_AFTER_S):
            self._readiness.let_rollout_continue()
        if decision.adopt is not None:
            # Bootstrap nodes that cannot see this group must not rely on this replica's earlier agreement.
            self.sees = b""
            await self._apply(decision.adopt, poll.led[decision.adopt.cluster_id])
            return None
        self._readiness.wait(decision.waiting)
        if decision.formed:
            # Another bootstrap node has formed the group with this replica. The remaining ones may be gone.
            formed = dict(decision.formed)
            logger.info("raft.formed node=%s members=%s", self._replica.address, ",".join(sorted(formed)))
            self._replica.update(restart=True, formed=formed, joined=True, voters=len(formed))
            return None
        return decision

    async def _apply(self, group: Report, leader: str) -> None:
        refusal = await self._contact.apply(leader, group.cluster_id)
        self._readiness.wait(refusal)
        if refusal is None and await self._is_still_searching():
            self._adopt(group, leader)

    async def _is_still_searching(self) -> bool:
        await self._replica.running()
        return self._directory.phase in (ReplicaPhase.SEARCHING, ReplicaPhase.BOOTSTRAPPING)

    def _adopt(self, group: Report, leader: str) -> None:
        """Become a spare of the group of another replica, and set aside any data from before."""
        logger.info(
            "replica.found_group node=%s cluster_id=%s at=%s",
            self._replica.address,
            group.cluster_id.hex(),
            group.address,
        )
        self._contact.switch_group(leader)
        self._finder.forget_second_group()
        self._replica.become_spare(
            cluster_id=group.cluster_id, predecessors=group.predecessors, inherited=group.inherited, voters=group.voters
        )

    # Watching for the leader, for a recovery and for a second group.

    def _has_lost_managed_leader(self) -> bool:
        knows_leader = self._replica.node is not None and bool(self._replica.node.leader())
        return self._directory.meta.voters > 0 and not self._contact.is_recent and not knows_leader

    async def _watch(self) -> None:
        """Ask a few replicas."""
        self._act_on(await self._poll())

    def _act_on(self, poll: PollResult) -> None:
        if self._change_group(poll):
            return
        self._learn_from(poll)
        if self._replica.view is None:
            self._readiness.wait(self._why_no_leader(poll))

    async def _watch_for_recovery(self) -> None:
        """Ask all replicas, and take part in a recovery if the voters have returned at other addresses."""
        poll = await self._poll([*self._finder.listed, *self._survivor.addresses()])
        if self._change_group(poll):
            return
        self._learn_from(poll)
        if self._replica.view is None:
            otherwise = self._why_no_leader(poll)
            recovering = await self._survivor.advance(poll)
            self._readiness.wait(forming.refusal(poll) or recovering or otherwise)
            # Asking many replicas all the time would take the CPU time that an election needs.
            await sleep(self._env, min(POLL_S * (len(poll.reports) // ANSWERS_PER_POLL), RECOVERY_PAUSE_MAX_S))

    async def _poll(self, more: Sequence[str] = ()) -> PollResult:
        poll = await self._finder.poll(self._replica.report(), more, has_leader=self._replica.view is not None)
        await self._replica.running()
        is_down = (
            self._replica.view is None
            and not poll.leader_for(self._directory.meta.cluster_id)
            and forming.refusal(poll) is None
        )
        self._readiness.group_down_since = min(self._readiness.group_down_since, self._env.clock()) if is_down else inf
        return poll

    def _change_group(self, poll: PollResult) -> bool:
        """Join a group that has replaced this replica's own, and return whether there is one."""
        group = forming.group_to_join(self._replica.report(), poll, has_leader=self._replica.view is not None)
        if group is not None:
            self._adopt(group, poll.led.get(group.cluster_id, ""))
        return group is not None

    def _learn_from(self, poll: PollResult) -> None:
        me = self._replica.report()
        if other := forming.second_group(me, poll):
            self._finder.note_second_group(me, other)
        for other in poll.reports.values():
            if me.cluster_id and other.cluster_id == me.cluster_id:
                self._replica.become_managed(other.voters)
        self._contact.suggest(poll.leader_for(me.cluster_id))

    def _why_no_leader(self, poll: PollResult) -> CoordinationError | None:
        refusal = self._contact.refusal if poll.leader_for(self._directory.meta.cluster_id) else None
        return self._directory.mismatch() or refusal or forming.why_no_leader(self._replica.report(), poll)
