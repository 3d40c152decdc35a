"""The lifecycle of one replica: a data directory, and the node that runs on it.

``Replica._run`` calls one method for each ``ReplicaPhase``. That method polls the other replicas, and carries out
what the package ``group`` decides. ``Replica.follow`` acts on the leader's replies. Each change is saved first, and
then restarts the node if that needs other settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from math import inf
from typing import Any, Final

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.config import NodeConfig
from tenure.cluster.group import forming
from tenure.cluster.group.forming import FormingDecision, PollResult
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.net.metrics_page import MetricsPage
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform import machine
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.platform.wakeup import Unchanged, Wakeup, sleep
from tenure.cluster.protocol.status import MemberStatus, NodeStatus, Report
from tenure.cluster.replica import manager
from tenure.cluster.replica.contact import LeaderContact
from tenure.cluster.replica.directory import DataDirectory, ReplicaPhase
from tenure.cluster.replica.drain import Departure, NodeDrain
from tenure.cluster.replica.finder import ReplicaFinder
from tenure.cluster.replica.history import VoterHistory, report_absences
from tenure.cluster.replica.node import Node, NodeOwner
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.static_group import StaticGroup
from tenure.cluster.replica.survivor import Survivor
from tenure.cluster.server.context import Handlers
from tenure.cluster.storage import Meta, Storage
from tenure.runtime import logs
from tenure.runtime.errors import AuthenticationError, CoordinationError, Unavailable
from tenure.runtime.text import program

logger = logs.Logger(__name__)

FORM_AFTER_S: Final = 2.0
"""How long there must be no sign of a group before the replica acts on that."""
ABANDON_AFTER_S: Final = 5.0
"""How long a bootstrap node keeps to its attempt after the conditions for it have ended."""
POLL_S: Final = 0.5
POLL_AGAIN_S: Final = 5.0
"""The interval between two polls of other replicas while the leader responds."""
LEADER_POLL_S: Final = 1.0
"""The same for the leader. It is shorter than ``FORM_AFTER_S``, so that new replicas hear from it before they form."""
ANSWERS_PER_POLL: Final = 16
RECOVERY_PAUSE_MAX_S: Final = 2.0
"""A replica that asks all the others skips one poll for each ``ANSWERS_PER_POLL`` of them, but no longer than this."""
READY_POLL_S: Final = 0.02
REPORT_MISTAKE_S: Final = 5.0
"""A wrong secret or setting is logged as a warning once it has lasted this long."""
REPORT_WAITING_S: Final = 30.0
"""The same for any other reason to wait, because replicas that start together may be this far apart."""


class Replica(NodeOwner):
    """Runs a replica's node on the event loop of ``env``, from ``start`` to ``close``.

    Args:
        drain_s: the longest time for which ``is_drained`` stays false.
        on_failure: called once, if the replica stops itself.

    Attributes:
        node: the running node, or None for a moment while it restarts.
        failure: the error that stopped the replica, or None.
    """

    def __init__(
        self,
        env: Env,
        config: NodeConfig,
        processes: Processes,
        drain_s: float,
        on_failure: Callable[[], object],
    ) -> None:
        self.env = env
        self.config = config
        self.processes = processes
        self.tls = None if config.tls is None else Credentials(config.tls, is_node=True)
        self.node: Node | None = None
        self.failure: CoordinationError | None = None
        self.directory = DataDirectory(env, config)
        self._on_failure = on_failure
        self._zone = config.zone or machine.default_zone()

        self._connector = ReplicaConnector(self)
        self._finder = ReplicaFinder(env, config, self._connector, self.tls)
        self._contact = LeaderContact(env, self._connector, self, config.election_timeout_s)
        self._survivor = Survivor(env, config, self.directory, self)
        self._drain = NodeDrain(env, drain_s, config.election_timeout_s)
        self._static = StaticGroup(env, self.directory, self._connector)
        self._history = VoterHistory()
        self._metrics_page = MetricsPage(env, self._metrics, lambda: processes.state.rollout_ready)

        # A process that takes over a running replica need not look for a recovery before its first election.
        self._has_polled = processes.state.ready
        self._sees = b""
        self._found_no_group = False
        self._group_down_since = processes.state.observations.group_down_since
        self._same_decision = Unchanged(env)
        self._no_group = Unchanged(env)
        self._waiting: CoordinationError | None = None
        self._warn_at = processes.state.observations.warn_at
        self._voters_seen: int | None = None
        self._news = Wakeup(env)
        self._started = asyncio.Event()
        self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_node: Node | None = None

    @property
    def storage(self) -> Storage:
        return self.directory.storage

    @property
    def meta(self) -> Meta:
        return self.directory.meta

    @property
    def address(self) -> str:
        return str(self.directory.address)

    @property
    def view(self) -> GroupView | None:
        return self._contact.view

    @property
    def is_closing(self) -> bool:
        return self._drain.departure is not Departure.STAYING

    @property
    def second_group(self) -> str:
        """An address at which this replica or its leader has recently seen another group, or an empty string."""
        view = self.view
        is_leader = view is not None and view.status.leader == self.address
        return self._finder.second_group or ("" if view is None or is_leader else view.second_group)

    # Starting.

    async def start(self) -> None:
        """Open the data directory and start the node. On failure, nothing is left open.

        Raises:
            UsageError: an address or the directory cannot be used, or the directory belongs to another group.
            CoordinationError: the data is damaged. The message names the file.
        """
        await self.directory.open()
        try:
            self.storage.check_in_place()
            self.directory.prepare(self.processes.state)
            self.directory.listen = await self._finder.where_to_listen(self.config.listen)
            self._note_host()
            await self._start_node()
            (await self.running()).continue_from(self.processes.state.observations)
            if self.config.metrics is not None:
                await self._metrics_page.listen(self.config.metrics)
        except BaseException:
            self.close()
            raise
        self.config.log_weaknesses()
        self.spawn(self._watch_node(), "tenure-node-watch")
        self.spawn(self._run(), "tenure-replica")
        self.spawn(self._contact.run(), "tenure-contact")
        self.spawn(self._become_ready(), "tenure-readiness")
        self.spawn(report_absences(self.env, self.running, self.config.replace_after_s), "tenure-absences")

    async def _watch_node(self) -> None:
        """Stop if the data directory is replaced, and keep what the node knows for the process that runs it next."""
        while True:
            node = await self.running()
            self.storage.check_in_place()
            observations = node.observations()._replace(group_down_since=self._group_down_since, warn_at=self._warn_at)
            if observations != self.processes.state.observations:
                self.processes.publish(observations=observations)
            await sleep(self.env, POLL_S)

    # The phases. Each of these methods polls the other replicas once.

    async def _run(self) -> None:
        polled_at = -inf
        while True:
            await self._wait_for_next_poll(polled_at)
            polled_at = self.env.clock()
            await self._discover()
            match self.directory.phase:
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
            await sleep(self.env, POLL_S)

    async def _search(self) -> None:
        """Join a group, or begin to form one once that has been the decision for a while."""
        decision = await self._join_or_decide()
        if decision is None:
            return
        self._sees = decision.sees
        is_bootstrap_node = self.address in decision.bootstrap_nodes
        if self._same_decision.lasts(decision if is_bootstrap_node else None, FORM_AFTER_S):
            logger.info("replica.forming node=%s bootstrap_nodes=%s", self.address, ",".join(decision.bootstrap_nodes))
            self.directory.bootstrap_nodes = decision.bootstrap_nodes
            self.update(restart=True, data_state="active", voters=self.config.voters)
        elif self._finder.back_off_s:
            await sleep(self.env, self._finder.back_off_s)

    async def _bootstrap(self) -> None:
        """Watch the node form the group with the other bootstrap nodes, and give up if the conditions have ended."""
        decision = await self._join_or_decide()
        if decision is None:
            return
        has_changed = (decision.bootstrap_nodes, decision.sees) != (self.directory.bootstrap_nodes, self._sees)
        if self._same_decision.lasts(has_changed, ABANDON_AFTER_S):
            logger.info("replica.forming_abandoned node=%s", self.address)
            self.directory.bootstrap_nodes = ()
            self.update(restart=True, voters=0)

    async def _watch_as_spare(self) -> None:
        """Look for this spare's group.

        A spare that starts beside another group, and finds no sign of its own, starts over as a new replica.
        """
        poll = await self._poll()
        if self._has_used_group() or not forming.may_be_left_over(self.report(), poll):
            self._act_on(poll)
        elif poll.led:
            logger.info("replica.forgot_group node=%s cluster_id=%s", self.address, self.meta.cluster_id.hex())
            self.become_spare(cluster_id=b"", predecessors=(), inherited=(), voters=0)
        else:
            self._wait(self._why_no_leader(poll))

    async def _watch_as_voter(self) -> None:
        """Watch the group, and take part in a recovery if it has lost its leader."""
        if self._has_lost_managed_leader():
            await self._watch_for_recovery()
        else:
            await self._watch()

    async def _watch_passively(self) -> None:
        """Keep any data until the leader says that it is not needed, or until a recovery uses it."""
        if self.directory.has_data and self._has_lost_managed_leader():
            await self._watch_for_recovery()
        else:
            await self._watch()

    # Between two polls.

    async def _wait_for_next_poll(self, polled_at: float) -> None:
        while True:
            await self.running()
            self._notice_resize()
            if self._is_time_to_poll(await self.running(), self.env.clock() - polled_at):
                return
            await sleep(self.env, POLL_S)

    def _is_time_to_poll(self, node: Node, since_last_s: float) -> bool:
        # Polls would only slow an ordinary election down.
        if self._contact.is_recent and since_last_s < (LEADER_POLL_S if node.raft.is_leader else POLL_AGAIN_S):
            return False
        if self.directory.phase is ReplicaPhase.STATIC:
            return self._static.needs_poll(node, since_last_s)
        return True

    async def _discover(self) -> None:
        await self._finder.discover()
        await self.running()
        self.directory.choose_address(self._finder.listed)
        self._note_host()
        self.update()
        await self.running()

    def _note_host(self) -> None:
        """Have the certificate checked once this host and the names in discovery are known, since it must name one."""
        knows_names = self.config.discover is None or bool(self._finder.listed)
        if self.tls is not None and knows_names and self.directory.is_placed and not self.config.single:
            self.tls.own_host = self.directory.address.host

    def _allow_elections(self) -> None:
        self._has_polled = True
        if self.node is not None:
            self.node.raft.allow_elections()

    def _notice_resize(self) -> None:
        if self.node is not None:
            self._become_managed(self.node.raft.member_lists[0].voters)

    def _become_managed(self, voters: int) -> None:
        """Save that this member's static group now keeps this many voters, unless that is 0."""
        if voters and self.meta.joined and not self.meta.voters:
            self.update(voters=voters, address=self.meta.address or self.address)

    # Finding or forming a group.

    async def _join_or_decide(self) -> FormingDecision | None:
        """Join a group if one has formed, and return None. Otherwise return the decision about forming one."""
        poll = await self._finder.search(self.report())
        if not await self._is_still_searching():
            return None
        me = self.report()
        decision = forming.decide(me, poll)
        has_nothing_to_protect = forming.has_nothing_to_protect(me, poll)
        self._found_no_group = has_nothing_to_protect and poll.is_complete
        if self._no_group.lasts(has_nothing_to_protect, FORM_AFTER_S):
            self._let_rollout_continue()
        if decision.adopt is not None:
            # Bootstrap nodes that cannot see this group must not rely on this replica's earlier agreement.
            self._sees = b""
            await self._apply(decision.adopt, poll.led[decision.adopt.cluster_id])
            return None
        self._wait(decision.waiting)
        if decision.formed:
            # Another bootstrap node has formed the group with this replica. The remaining ones may be gone.
            formed = dict(decision.formed)
            logger.info("raft.formed node=%s members=%s", self.address, ",".join(sorted(formed)))
            self.update(restart=True, formed=formed, joined=True, voters=len(formed))
            return None
        return decision

    async def _apply(self, group: Report, leader: str) -> None:
        refusal = await self._contact.apply(leader, group.cluster_id)
        self._wait(refusal)
        if refusal is None and await self._is_still_searching():
            self._adopt(group, leader)

    async def _is_still_searching(self) -> bool:
        await self.running()
        return self.directory.phase in (ReplicaPhase.SEARCHING, ReplicaPhase.BOOTSTRAPPING)

    def _adopt(self, group: Report, leader: str) -> None:
        """Become a spare of the group of another replica, and set aside any data from before."""
        logger.info(
            "replica.found_group node=%s cluster_id=%s at=%s", self.address, group.cluster_id.hex(), group.address
        )
        self._contact.switch_group(leader)
        self._finder.forget_second_group()
        self.become_spare(
            cluster_id=group.cluster_id, predecessors=group.predecessors, inherited=group.inherited, voters=group.voters
        )

    # Watching for the leader, for a recovery and for a second group.

    def _has_used_group(self) -> bool:
        return self.processes.state.ready or self._contact.last_view is not None

    def _has_lost_managed_leader(self) -> bool:
        knows_leader = self.node is not None and bool(self.node.leader())
        return self.meta.voters > 0 and not self._contact.is_recent and not knows_leader

    async def _watch(self) -> None:
        """Ask a few replicas."""
        self._act_on(await self._poll())

    def _act_on(self, poll: PollResult) -> None:
        if self._change_group(poll):
            return
        self._learn_from(poll)
        if self.view is None:
            self._wait(self._why_no_leader(poll))

    async def _watch_for_recovery(self) -> None:
        """Ask all replicas, and take part in a recovery if the voters have returned at other addresses."""
        poll = await self._poll([*self._finder.listed, *self._survivor.addresses()])
        if self._change_group(poll):
            return
        self._learn_from(poll)
        if self.view is None:
            otherwise = self._why_no_leader(poll)
            recovering = await self._survivor.advance(poll)
            self._wait(forming.refusal(poll) or recovering or otherwise)
            # Asking many replicas all the time would take the CPU time that an election needs.
            await sleep(self.env, min(POLL_S * (len(poll.reports) // ANSWERS_PER_POLL), RECOVERY_PAUSE_MAX_S))

    async def _poll(self, more: Sequence[str] = ()) -> PollResult:
        poll = await self._finder.poll(self.report(), more, has_leader=self.view is not None)
        await self.running()
        is_down = self.view is None and not poll.leader_for(self.meta.cluster_id) and forming.refusal(poll) is None
        self._group_down_since = min(self._group_down_since, self.env.clock()) if is_down else inf
        return poll

    def _change_group(self, poll: PollResult) -> bool:
        """Join a group that has replaced this replica's own, and return whether there is one."""
        group = forming.group_to_join(self.report(), poll, has_leader=self.view is not None)
        if group is not None:
            self._adopt(group, poll.led.get(group.cluster_id, ""))
        return group is not None

    def _learn_from(self, poll: PollResult) -> None:
        me = self.report()
        if other := forming.second_group(me, poll):
            self._finder.note_second_group(me, other)
        for other in poll.reports.values():
            if me.cluster_id and other.cluster_id == me.cluster_id:
                self._become_managed(other.voters)
        self._contact.suggest(poll.leader_for(me.cluster_id))

    def _why_no_leader(self, poll: PollResult) -> CoordinationError | None:
        refusal = self._contact.refusal if poll.leader_for(self.meta.cluster_id) else None
        return self.directory.mismatch() or refusal or forming.why_no_leader(self.report(), poll)

    def _wait(self, why: CoordinationError | None) -> None:
        """Record why the replica is waiting, and warn if the wait lasts, even if its details keep changing."""
        self._news.wake()
        # The errors of the other replicas cannot say what is wrong with this one's certificate.
        why = self._certificate_problem() or why
        if why is None:
            self._waiting = None
            self._warn_at = inf
        elif str(why) != str(self._waiting):
            warn_at = self.env.clock() + (REPORT_WAITING_S if isinstance(why, Unavailable) else REPORT_MISTAKE_S)
            is_same_wait = self._waiting is None or type(why) is type(self._waiting)
            self._warn_at = min(self._warn_at, warn_at) if is_same_wait else warn_at
            self._waiting = why
            logger.info("replica.waiting node=%s reason=%s", self.address, why)
        if self.env.clock() >= self._warn_at:
            self._warn_at = inf
            logger.warning("replica.waiting node=%s reason=%s", self.address, why)

    # Talking to the leader: ``contact.Offerer``.

    def needs_leader(self) -> bool:
        if not self.directory.is_managed:
            return self._static.needs_leader()
        return (
            self.directory.is_placed
            and bool(self.meta.cluster_id or self.meta.joined)
            and self.directory.mismatch() is None
        )

    async def find_leader(self) -> str:
        if self.directory.phase is ReplicaPhase.VOTER and self._contact.is_recent:
            # Its own node takes part in the election.
            return ""
        members = [address for address in self._known_members() if address != self.address]
        poll = await self._finder.ask(
            self.address, members, lambda status: status.has_quorum and status.report.cluster_id == self.meta.cluster_id
        )
        return (await self.running()).leader() or poll.leader_for(self.meta.cluster_id)

    def _known_members(self) -> list[str]:
        """Return the members according to the leader's last reply, however old, and this node's own log."""
        view = self._contact.last_view
        own = self.node.voters() if self.node is not None and self.meta.joined else ()
        return list(dict.fromkeys([*(() if view is None else view.members), *own]))

    def offer(self) -> Offer:
        view = self._contact.last_view
        connected = () if self.node is None else (self.address, *self.node.net.connected())
        holds_data = self.directory.has_data or not self.storage.empty
        started_at = self.processes.state.started_at
        return Offer(
            cluster_id=self.meta.cluster_id,
            zone=self._zone,
            host=self.config.host,
            started_at=started_at,
            running_s=self.env.wall() - started_at,
            closing_s=self._drain.closing_s,
            done=self._drain.departure is Departure.DONE,
            restarts=self.is_closing and self.processes.has_successor(),
            data_of=(self.meta.address or self.address) if holds_data else "",
            passive=self.directory.is_passive,
            unreached=() if view is None else tuple(member for member in view.members if member not in connected),
            starting=not self._has_used_group() and not self.is_closing,
        )

    def follow(self, node: Node, view: GroupView) -> None:
        group = view.status
        votes = self.address in view.members and not self.directory.is_passive
        node.server.redirect_to("" if votes else group.leader or "")
        node.server.members_changed(view.members)
        if self.directory.is_managed:
            self._history.note(view.members, self.env.wall())
        self._group_down_since = inf
        self._wait(None)
        if group.voters != self._voters_seen:
            self._voters_seen = group.voters
            self._log_difference(view)
        # A deposed leader may not know that this replica is being added.
        is_removed = view.removed and group.term >= self.meta.term
        was_client = group.voters and not self.meta.voters and not self.directory.has_data
        if is_removed or was_client:
            self.become_spare(cluster_id=bytes.fromhex(group.cluster_id), voters=group.voters)
        elif group.voters and self.meta.voters not in (0, group.voters):
            self.update(voters=group.voters)

    def _log_difference(self, view: GroupView) -> None:
        counts = (view.status.voters, self.report().wanted_voters)
        if counts[0] != counts[1]:
            logger.warning(
                "replica.settings_differ node=%s group=%r configured=%r the replica follows the group, which "
                "'%s members resize N' changes",
                self.address, *(f"managed with {count} voters" if count else "static" for count in counts), program(),
            )  # fmt: skip
        if not view.status.voters and self.address not in view.members:
            logger.info("replica.client node=%s this address is not a member, so it works as a client", self.address)

    # Readiness.

    async def _become_ready(self) -> None:
        stored_id = self.meta.cluster_id if self.meta.voters and not self.config.ephemeral else None
        while True:
            await self.running()
            # The last voter may only start later in this rollout. Going on loses no data, because the disks last.
            awaits_stored_group = self.meta.cluster_id == stored_id and self.directory.mismatch() is None
            # Beside a group that may be working, going on would stop its next voter.
            if awaits_stored_group and self.env.clock() - self._group_down_since >= self.config.replace_after_s:
                self._let_rollout_continue()
            if unusable := self._certificate_problem():
                self._wait(unusable)
                self.processes.publish(problem=unusable)
                await sleep(self.env, POLL_S)
                continue
            problem = self.problem()
            if problem is None:
                # A static group gives this replica no vote, so it would not survive the rest of the rollout.
                if self.meta.voters > 0 or self.config.discover is None:
                    self.processes.publish(ready=True, rollout_ready=True, problem=None)
                    return
                self.processes.publish(ready=True, problem=None)
            elif str(problem) != str(self.processes.state.problem):
                self.processes.publish(problem=problem)
            await self._news.sleep(POLL_S if self.directory.is_managed else READY_POLL_S)

    def _let_rollout_continue(self) -> None:
        if self._certificate_problem() is None:
            self.processes.publish(rollout_ready=True)

    def _certificate_problem(self) -> CoordinationError | None:
        """Return the error for a certificate that this replica cannot use, if any.

        Such a replica may get connections in one direction, but two of them cannot connect at all.
        """
        if self.tls is None or not (problem := self.tls.problem()):
            return None
        return AuthenticationError(problem, "replace the files; the node reads them again without a restart")

    def problem(self) -> CoordinationError | None:
        """Return why a replica that has just started would not have taken its place now."""
        node = self.node
        phase = self.directory.phase
        if node is None:
            return Unavailable("the node is restarting", "try again")
        if (view := self.view) is not None:
            if view.changing:
                return Unavailable("a voter is being replaced", "wait for that before you stop another replica")
            return node.problem() if self.address in view.members and phase is not ReplicaPhase.PASSIVE else None
        if phase is ReplicaPhase.STATIC:
            return node.problem()
        if known := self.directory.mismatch() or self._waiting:
            return known
        if phase in (ReplicaPhase.BOOTSTRAPPING, ReplicaPhase.VOTER):
            return node.problem() or Unavailable("the Raft leader has not responded yet", "try again")
        if phase is ReplicaPhase.SEARCHING:
            return Unavailable("no Raft leader was found yet", "this replica is still asking the others")
        return forming.why_spare_waits(self.address, self._known_members())

    # Closing.

    def begin_drain(self, departure: Departure = Departure.CLOSING) -> None:
        """Tell the leader if this process is the replica's last, so that the vote moves while the work finishes."""
        # The successor of an ephemeral node starts without its data.
        is_last = self.config.ephemeral or not self.processes.has_successor()
        if self._drain.advance(departure if is_last else Departure.STAYING):
            self._contact.offer_soon()

    def is_drained(self) -> bool:
        """Return whether the node may stop. Poll this once the process has finished its own work."""
        if self.failure is not None or self._closed:
            return True
        self._notice_resize()
        self.begin_drain(Departure.DONE)
        if self.node is None or not self._drain.is_over(self.node, self._reason_to_stop(self.node)):
            return False
        # If this process has relied on a successor, that one must drain, even if it has begun to close since.
        self.processes.publish(drained=self.is_closing)
        return True

    def standalone_may_stop(self) -> bool:
        """Like ``is_drained``, for a node without work of its own. In a static group, that waits for nobody's work."""
        if self.directory.is_managed or self.failure is not None or self.node is None:
            return self.is_drained()
        return self._drain.is_over(self.node, "standalone")

    def _reason_to_stop(self, node: Node) -> str:
        """Return why the node may stop now, or an empty string."""
        if not self.meta.voters:
            return self._static.reason_to_stop(node, closing=self.is_closing)
        if not self.is_closing:
            return "has_successor"
        # The permission remains valid without the leader that gave it, but a later leader may count on this voter.
        last = self._contact.last_view
        if last is not None and last.may_stop and (last.status.term >= node.raft.term or not node.leader()):
            return "permitted"
        # Data that cannot vote is still needed while the group moves to new addresses.
        is_needed = self.meta.joined or self.directory.phase is ReplicaPhase.BOOTSTRAPPING
        return "" if is_needed or self.view is not None else "not_voting"

    def close(self) -> None:
        """Stop the node and notify its clients. Existing leases remain valid."""
        self._closed = True
        for task in list(self._tasks):
            task.cancel()
        self._finder.close()
        self._metrics_page.close()
        try:
            self._stop_node()
        finally:
            self._static.close()

    async def wait_closed(self) -> None:
        if self._last_node is not None:
            await self._last_node.net.wait_closed()

    # Changing the saved state, and restarting the node. Call these only while the node is running.

    def update(self, *, restart: bool = False, **changes: Any) -> None:
        """Save changes of the meta file. The node also restarts if its address or its right to vote has changed."""
        assert self.node is not None
        self.directory.save(**changes)
        self.group_changed()
        if restart or (self.node.address, self.node.is_passive) != (self.address, self.directory.is_passive):
            self._stop_node()
            self.directory.reopen()
            self.spawn(self._start_node(), "tenure-restart")

    def become_spare(self, **changes: Any) -> None:
        if self.storage.empty and not self.directory.has_data:
            self.update(restart=True, data_state="active", **changes)
        else:
            logger.info("replica.data_set_aside node=%s", self.address)
            self.update(restart=True, **self.storage.discarding(), **changes)

    async def _start_node(self) -> None:
        config = self.directory.node_config()
        if self.directory.is_managed and not config.passive:
            self.directory.save_address()
        storage = self.directory.empty_storage() if config.passive else self.storage
        node = self.node = self._last_node = await Node.start(
            self.env, config, storage, self._node_failed, self.tls, self
        )
        if self.directory.phase is ReplicaPhase.VOTER and not self._has_polled:
            # The group may have been recovered without this voter, which must not revive the old one.
            node.raft.hold_elections()
        node.watch_disk()
        self.processes.publish(address=config.address if self.directory.is_placed else "")
        self.group_changed()
        self._started.set()

    def _stop_node(self) -> None:
        node = self.node
        self.node = None
        self._started.clear()
        if node is not None:
            node.close()
        self.storage.close()

    async def running(self) -> Node:
        """Wait until the node is not restarting, and return it."""
        while self.node is None:
            await self._started.wait()
        return self.node

    # Failures.

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a task until the replica closes. An error in it stops the replica."""
        task = self.env.spawn(work, name)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, CoordinationError):
            logger.critical("node.fatal reason=%s", error)
            self._fail(error)
        elif error is not None:
            logger.critical("node.fatal reason=%r", error, exc_info=error)
            self._fail(CoordinationError(f"unexpected error: {error!r}", "see the log of this node"))

    def _node_failed(self, why: str) -> None:
        self._fail(CoordinationError(why, "see the log of this node"))

    def _fail(self, error: CoordinationError) -> None:
        if self.failure is None and not self._closed:
            self.failure = error
            self.processes.publish(problem=error)
            self._on_failure()

    # What the replica adds to its node: ``NodeOwner``.

    def handlers(self, node: Node) -> Handlers:
        managing = manager.handlers(self.env, node, self.config, self._contact, self._finder, self._call_back)
        return {**managing, **self._survivor.handlers(node)}

    def _call_back(self, address: str, done: Callable[[str], None]) -> None:
        async def call() -> None:
            done(await self._finder.why_unreachable(self.address, address))

        self.spawn(call(), "tenure-call-back")

    def group_changed(self) -> None:
        self.processes.publish(
            cluster_id=self.meta.cluster_id, predecessors=self.meta.predecessors, managed=self.directory.is_managed
        )
        self._contact.offer_soon()

    def members_changed(self, members: Sequence[str]) -> None:
        # In a managed group, the leader's replies are used instead, because they also reach a spare.
        if not self.directory.is_managed:
            self._history.note(members, self.env.wall())

    def replica_called(self, address: str) -> None:
        self._finder.note_caller(address)

    def complete_status(self, status: NodeStatus) -> NodeStatus:
        """Add this replica's report to its node's status. A node that is no member describes the group, not itself."""
        view = self._contact.last_view
        phase = self.directory.phase
        role = "spare" if self.directory.is_managed else "client"
        if phase is ReplicaPhase.PASSIVE or not (status.member or (view is not None and self.address in view.members)):
            if view is not None:
                status = status._replace(**view.status._asdict())._replace(role=role, has_quorum=self.view is not None)
                if not status.has_quorum:
                    status = status._replace(leader=None, members=tuple(map(_out_of_date, status.members)))
            elif phase not in (ReplicaPhase.STATIC, ReplicaPhase.BOOTSTRAPPING):
                status = status._replace(role=role, members=(), cluster_id=self.meta.cluster_id.hex())
        problem = None if status.has_quorum else self.problem()
        return status._replace(report=self.report(), problem=str(problem or ""), second_group=self.second_group)

    def add_details(self, status: NodeStatus) -> NodeStatus:
        # The list of replicas lets a recovery find all survivors from any of them.
        replicas = (*self._known_members(), *self._finder.listed)
        return status._replace(replicas=replicas, changes=tuple(self._history.changes))

    def report(self) -> Report:
        meta = self.meta
        report = Report(
            address=self.address,
            incarnation=meta.incarnation,
            cluster_id=meta.cluster_id,
            predecessors=meta.predecessors,
            voters=meta.voters,
            wanted_voters=0 if self.config.discover is None else self.config.voters,
            zone=self._zone,
            started_at=self.processes.state.started_at,
            has_data=self.directory.has_data,
            passive=self.directory.is_passive,
            position=self.storage.log_end.position,
            founders=tuple(meta.formed.items()) if meta.joined else (),
            sees=self._sees,
            found_no_group=self._found_no_group,
            closing=self.is_closing,
            wanted_id=self.config.cluster_id,
        )
        return self._survivor.describe(report)

    def _metrics(self) -> str:
        assert self._last_node is not None
        return self._last_node.metrics()


def _out_of_date(row: MemberStatus) -> MemberStatus:
    """Return a member's row from the leader's last reply, without what may have changed since."""
    role = "follower" if row.role == "leader" else row.role
    return row._replace(role=role, connected=False, match_index=None, lag=None)


class ReplicaConnector(TcpConnector):
    """Connects to a replica's own node in memory, and to the other nodes over sockets."""

    def __init__(self, replica: Replica) -> None:
        super().__init__([], replica.config.secrets, tls=replica.tls)
        self.endpoints = list(dict.fromkeys([replica.config.address, *replica.config.peers]))
        self._replica = replica

    async def open(
        self, env: Env, address: str, hello: Hello, server_name: str | None = None
    ) -> tuple[Connection, Welcome]:
        node = self._replica.node
        if node is not None and address == node.address:
            return await node.open_client(hello)
        return await super().open(env, address, hello, server_name)
