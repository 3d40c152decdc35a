"""The lifecycle of one replica: a data directory, and the node that runs on it.

``phases.py`` polls the other replicas, and ``Replica.follow`` acts on the leader's replies. Each change is saved first,
and then restarts the node if that needs other settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from math import inf
from typing import Any

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.config import NodeConfig
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.net.metrics_page import MetricsPage
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform import machine
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.status import MemberStatus, NodeStatus, Report
from tenure.cluster.replica import manager
from tenure.cluster.replica.contact import LeaderContact
from tenure.cluster.replica.directory import DataDirectory, ReplicaPhase
from tenure.cluster.replica.drain import Departure, NodeDrain
from tenure.cluster.replica.finder import ReplicaFinder
from tenure.cluster.replica.history import VoterHistory, report_absences
from tenure.cluster.replica.node import Node, NodeOwner
from tenure.cluster.replica.phases import Phases
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.readiness import POLL_S, Readiness
from tenure.cluster.replica.static_group import StaticGroup
from tenure.cluster.replica.survivor import Survivor
from tenure.cluster.server.context import Handlers
from tenure.cluster.storage import Meta, Storage
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError
from tenure.runtime.text import program

logger = logs.Logger(__name__)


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
        self.readiness = Readiness(self)
        self._phases = Phases(self, self._finder, self._contact, self._survivor, self._static)

        self._voters_seen: int | None = None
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
            self.note_host()
            await self._start_node()
            (await self.running()).continue_from(self.processes.state.observations)
            if self.config.metrics is not None:
                await self._metrics_page.listen(self.config.metrics)
        except BaseException:
            self.close()
            raise
        self.config.log_weaknesses()
        self.spawn(self._watch_node(), "tenure-node-watch")
        self.spawn(self._phases.run(), "tenure-replica")
        self.spawn(self._contact.run(), "tenure-contact")
        self.spawn(self.readiness.run(), "tenure-readiness")
        self.spawn(report_absences(self.env, self.running, self.config.replace_after_s), "tenure-absences")

    async def _watch_node(self) -> None:
        """Stop if the data directory is replaced, and keep what the node knows for the process that runs it next."""
        while True:
            node = await self.running()
            self.storage.check_in_place()
            observations = node.observations()._replace(
                group_down_since=self.readiness.group_down_since, warn_at=self.readiness.warn_at
            )
            if observations != self.processes.state.observations:
                self.processes.publish(observations=observations)
            await sleep(self.env, POLL_S)

    # What the phases and the readiness need from their replica.

    def note_host(self) -> None:
        """Have the certificate checked once this host and the names in discovery are known, since it must name one."""
        knows_names = self.config.discover is None or bool(self._finder.listed)
        if self.tls is not None and knows_names and self.directory.is_placed and not self.config.single:
            self.tls.own_host = self.directory.address.host

    def notice_resize(self) -> None:
        if self.node is not None:
            self.become_managed(self.node.raft.member_lists[0].voters)

    def become_managed(self, voters: int) -> None:
        """Save that this member's static group now keeps this many voters, unless that is 0."""
        if voters and self.meta.joined and not self.meta.voters:
            self.update(voters=voters, address=self.meta.address or self.address)

    def has_used_group(self) -> bool:
        return self.processes.state.ready or self._contact.last_view is not None

    def problem(self) -> CoordinationError | None:
        return self.readiness.problem()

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
        members = [address for address in self.known_members() if address != self.address]
        poll = await self._finder.ask(
            self.address, members, lambda status: status.has_quorum and status.report.cluster_id == self.meta.cluster_id
        )
        return (await self.running()).leader() or poll.leader_for(self.meta.cluster_id)

    def known_members(self) -> list[str]:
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
            starting=not self.has_used_group() and not self.is_closing,
        )

    def follow(self, node: Node, view: GroupView) -> None:
        group = view.status
        votes = self.address in view.members and not self.directory.is_passive
        node.server.redirect_to("" if votes else group.leader or "")
        node.server.members_changed(view.members)
        if self.directory.is_managed:
            self._history.note(view.members, self.env.wall())
        self.readiness.group_down_since = inf
        self.readiness.wait(None)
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
        self.notice_resize()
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
        if self.directory.phase is ReplicaPhase.VOTER and not self._phases.has_polled:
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
        replicas = (*self.known_members(), *self._finder.listed)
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
            sees=self._phases.sees,
            found_no_group=self._phases.found_no_group,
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
