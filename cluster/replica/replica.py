"""One replica: a data directory, and the node that runs on it.

A replica always runs a node, so that it answers at its address, but the node's part changes. A spare's node is empty
until a leader dials it. A founder's node has the other founders as its peers. A passive replica keeps data that must
not vote, so its node runs on an empty storage in memory and accepts no peers. Each change of part is saved first, and
then restarts the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, Final

from tenure.cluster.config import ANY_HOSTS, NodeConfig
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.net.metrics_page import MetricsPage
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform import machine
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.status import MemberStatus, NodeStatus, Report
from tenure.cluster.replica.history import VoterHistory
from tenure.cluster.replica.manager import manage
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.survivor import Survivor
from tenure.cluster.storage import INDEX, TERM, Meta, Storage
from tenure.cluster.storage.storage import memory_storage
from tenure.core.errors import CoordinationError, Unavailable, UsageError
from tenure.core.runtime import logs
from tenure.core.runtime.address import Address

logger = logs.Logger(__name__)

READY_POLL_S: Final = 0.02
VIEW_EXPIRY_S: Final = 2.5
"""How long the leader's last reply counts as current."""


def _out_of_date(row: MemberStatus) -> MemberStatus:
    """Return a member's row from the leader's last reply, without what may have changed since."""
    role = "follower" if row.role == "leader" else row.role
    return row._replace(role=role, connected=False, match_index=None, lag=None)


class Replica:
    """Runs a replica's node on the event loop of ``env``. ``tracker.start_replica`` creates one.

    Attributes:
        node: the running node, or None for a moment while it restarts.
        failure: the error that stopped the replica, or None.
        founders: the replicas with which this one is trying to form a group.
        sees: see ``Report``.
        waiting: why the replica has not found its group or its leader, according to the tracker.
        second_group: an address at which another group was last seen, or an empty string.
        closing_since: when the replica's last process began to close, or None.
        on_node: functions to call with each node that starts.
        on_change: called when the replica has something new to tell the leader.
        on_failure: called once, when the replica stops itself.
    """

    storage: Storage
    _part: NodeConfig

    def __init__(self, env: Env, config: NodeConfig, processes: Processes) -> None:
        self.env = env
        self.config = config
        self.processes = processes
        self.tls = None if config.tls is None else Credentials(config.tls)
        self.node: Node | None = None
        self.failure: CoordinationError | None = None
        self.founders: tuple[str, ...] = ()
        self.sees = b""
        self.waiting: CoordinationError | None = None
        self.second_group = ""
        self.closing_since: float | None = None
        self.discovered: list[str] = []
        self.on_node: list[Callable[[Node], object]] = []
        self.on_change: Callable[[], object] = lambda: None
        self.on_failure: Callable[[], object] = lambda: None
        self._zone = config.zone or machine.describe()["machine"] or machine.host_name()
        self._view: GroupView | None = None
        self._view_at = float("-inf")
        self.survivor = Survivor(self)
        self._history = VoterHistory()
        self._started = asyncio.Event()
        self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_node: Node | None = None
        self._metrics_page = MetricsPage(env, self._metrics, lambda: self.processes.state.rollout_ready)

    # Starting and stopping.

    async def start(self, storage: Storage) -> None:
        """Start the node on the opened data directory. On failure, nothing is left open.

        Raises:
            UsageError: an address cannot be used, or the directory belongs to another group.
            CoordinationError: the data is damaged. The message names the file.
        """
        self.storage = storage
        try:
            self._check_directory()
            self._part = self._choose_part()
            await self._start_node()
            if self.config.metrics is not None:
                await self._metrics_page.listen(self.config.metrics)
        except BaseException:
            self.close()
            raise
        self.spawn(self._await_readiness(), "tenure-readiness")

    def _check_directory(self) -> None:
        meta, state = self.meta, self.processes.state
        if not self.is_managed and (mismatch := self.mismatch()):
            raise mismatch
        if self.config.ephemeral:
            # A process that takes over from another must not form a new group while the old one's leases are held.
            meta.save(cluster_id=state.cluster_id, predecessors=state.predecessors)
        elif not meta.cluster_id and not meta.joined:
            # An earlier attempt to form a group came to nothing, and the settings may have changed since.
            self._save(voters=0)

    def mismatch(self) -> UsageError | None:
        """Return an error if ``cluster_id`` names another group than the stored one.

        A managed replica then waits, because that group may turn out to have been recovered from the stored one.
        """
        meta, wanted = self.meta, self.config.cluster_id
        if self.config.accepts(meta.cluster_id, meta.predecessors):
            return None
        return UsageError(
            f"cluster_id is {wanted.hex()}, but the data directory belongs to the group {meta.cluster_id.hex()}",
            "correct the setting, or use another data directory",
        )

    def _publish_group(self) -> None:
        self.processes.publish(cluster_id=self.meta.cluster_id, predecessors=self.meta.predecessors)

    async def _start_node(self) -> None:
        part, meta = self._part, self.meta
        if self.is_managed and not part.passive:
            self._save(address=part.address)
        storage = memory_storage(self.env, meta.state.without_data()) if part.passive else self.storage
        node = await Node.start(self.env, part, storage, self._node_failed, self.tls)
        self.node = self._last_node = node
        learn = node.server.on_cluster_id
        node.server.on_cluster_id = lambda cluster_id: self._learned(learn, cluster_id)
        node.server.complete_status, node.server.predecessors = self._complete_status, meta.predecessors
        node.server.add_details = lambda status: self._add_details(node, status)
        node.raft.on_members(lambda members: self._members_changed(node, members))
        manage(self.env, node, self.config.replace_after_s, 2 * self.config.election_max_s)
        self.processes.publish(address=part.address if self.is_placed else "")
        self._publish_group()
        self.survivor.serve(node)
        for call in self.on_node:
            call(node)
        self._started.set()
        self.on_change()

    def _learned(self, save: Callable[[bytes], None], cluster_id: bytes) -> None:
        save(cluster_id)
        self._publish_group()
        self.on_change()

    def _members_changed(self, node: Node, members: Sequence[str]) -> None:
        node.server.members_changed(members)
        # In a managed group, the leader's replies are used instead, because they also reach a spare.
        if not self.is_managed:
            self._history.note(members, self.env.wall())

    async def running(self) -> Node:
        """Wait until the node is not restarting, and return it."""
        while self.node is None:
            await self._started.wait()
        return self.node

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
            self.on_failure()

    def close(self) -> None:
        """Stop the node and notify its clients. Existing leases remain valid."""
        self._closed = True
        for task in list(self._tasks):
            task.cancel()
        self._metrics_page.close()
        self._stop_node()

    async def wait_closed(self) -> None:
        if self._last_node is not None:
            await self._last_node.net.wait_closed()

    def _stop_node(self) -> None:
        node, self.node = self.node, None
        self._started.clear()
        if node is not None:
            node.close()
        self.storage.close()

    # The node's part, which follows from the settings and the saved state.

    @property
    def meta(self) -> Meta:
        return self.storage.meta

    @property
    def address(self) -> str:
        return self._part.address

    @property
    def is_managed(self) -> bool:
        return self.config.discover is not None or self.meta.voters > 0

    @property
    def is_passive(self) -> bool:
        return self._part.passive

    @property
    def is_placed(self) -> bool:
        """Whether the replica knows the address at which the others can reach it."""
        return Address.parse(self.address).host not in ANY_HOSTS

    @property
    def has_data(self) -> bool:
        return self.meta.joined or self.meta.is_restored

    def _choose_part(self) -> NodeConfig:
        config, meta = self.config, self.meta
        if not self.is_managed:
            forms = meta.is_restored or not (meta.cluster_id or config.cluster_id)
            return replace(config, forms=forms, passive=meta.standing == "left")
        address = self._choose_address()
        moved = meta.joined and meta.address not in ("", str(address))
        unusable = meta.standing == "left" or meta.is_restored or moved or self.mismatch() is not None
        passive = unusable or address.host in ANY_HOSTS
        return replace(
            config, advertise=address, peers=self.founders, single=False, forms=bool(self.founders), passive=passive
        )

    def _choose_address(self) -> Address:
        """Return the address to advertise. It is the wildcard address until discovery has given an answer."""
        configured = self.config.advertise or self.config.listen
        if configured.host not in ANY_HOSTS:
            return configured
        listed = [Address.parse(address) for address in self.discovered]
        saved = [Address.parse(self.meta.address)] if self.meta.address and not self.storage.empty else []
        for address in (*saved, *listed):
            if address.port == configured.port and self.env.is_local(address.host):
                return address
        # Discovery may list this replica late or never, which only keeps it from founding a group.
        host = next(filter(None, (self.env.source_address(address.host) for address in listed)), configured.host)
        return Address(host, configured.port)

    # Changes of part. Call these only while the node is running.

    def _save(self, **changes: Any) -> None:
        try:
            self.meta.save(**changes)
        except OSError as error:
            raise CoordinationError(f"disk I/O failed on this node: {error}", "free some disk space") from error

    def update(self, *, reopen: bool = False, **changes: Any) -> None:
        """Save changes of the meta file, and restart the node if its part has changed or ``reopen`` is true."""
        self._save(**changes)
        self._publish_group()
        discarded = self.meta.standing == "discarded"
        if not (reopen or discarded or self._choose_part() != self._part):
            self.on_change()
            return
        self._stop_node()
        if not self.config.ephemeral:
            self.storage = self.config.open_storage(self.env)
        elif discarded:
            self.storage = memory_storage(self.env, self.meta.state.without_data())
        self._part = self._choose_part()
        self.spawn(self._start_node(), "tenure-restart")

    def try_to_form(self, founders: tuple[str, ...]) -> None:
        """Commit to forming a group with these replicas, or give up the attempt if there are none."""
        self.founders = founders
        self.update(voters=self.config.voters if founders else 0)

    def finish_forming(self, formed: dict[str, bytes]) -> None:
        """Save the group that another founder has formed with this replica. The remaining founders may be gone."""
        self.founders = tuple(formed)
        logger.info("raft.formed node=%s members=%s", self.address, ",".join(sorted(formed)))
        self.update(reopen=True, formed=formed, joined=True, voters=len(formed))

    def adopt(self, report: Report) -> None:
        """Become a spare of the group of another replica, and set aside any data from before."""
        logger.info(
            "replica.found_group node=%s cluster_id=%s at=%s", self.address, report.cluster_id.hex(), report.address
        )
        self._view = None
        self.become_spare(
            cluster_id=report.cluster_id,
            predecessors=report.predecessors,
            inherited=report.inherited,
            voters=report.voters,
        )

    def become_spare(self, **changes: Any) -> None:
        self.founders = ()
        if self.storage.empty and not self.has_data:
            self.update(reopen=True, standing="active", **changes)
        else:
            logger.info("replica.data_set_aside node=%s", self.address)
            self.update(**self.storage.discarding(), **changes)

    # What the replica knows about its group, and what it tells others.

    @property
    def view(self) -> GroupView | None:
        """The leader's latest reply, unless it is out of date."""
        return self._view if self.env.clock() - self._view_at < VIEW_EXPIRY_S else None

    def set_view(self, view: GroupView | None) -> None:
        """Record the leader's reply, or with None that contact with the leader was lost."""
        self._view, self._view_at = view or self._view, float("-inf") if view is None else self.env.clock()
        if view is not None and self.is_managed:
            self._history.note(view.members, self.env.wall())
        if self.node is not None:
            follows_raft = view is None or (self.address in view.members and not self.is_passive)
            self.node.server.redirect_to("" if view is None or follows_raft else view.status.leader or "")
            if view is not None:
                self.node.server.members_changed(view.members)

    def known_members(self) -> list[str]:
        """Return the members according to the leader's last reply, however old, and this node's own log."""
        own = self.node.raft.status().voting_members if self.node is not None and self.meta.joined else []
        return list(dict.fromkeys([*(self._view.members if self._view is not None else ()), *own]))

    def offer(self) -> Offer:
        connected = () if self.node is None else (self.address, *self.node.net.connected())
        members = [] if self._view is None else self._view.members
        holds_data = self.has_data or not self.storage.empty
        return Offer(
            self.meta.cluster_id, self._zone, self.processes.state.started_at,
            -1.0 if self.closing_since is None else self.env.clock() - self.closing_since,
            (self.meta.address or self.address) if holds_data else "", self.is_passive,
            tuple(member for member in members if member not in connected),
        )  # fmt: skip

    def report(self) -> Report:
        meta, journal = self.meta, self.storage.journal
        last = (journal[-1][TERM], journal[-1][INDEX]) if len(journal) else (0, 0)
        report = Report(
            self.address, meta.incarnation, meta.cluster_id, meta.predecessors, meta.voters,
            0 if self.config.discover is None else self.config.voters, self._zone, self.processes.state.started_at,
            self.has_data, self.is_passive, last, tuple(meta.formed.items()) if meta.joined else (), self.sees,
            self.closing_since is not None, self.config.cluster_id,
        )  # fmt: skip
        return self.survivor.describe(report)

    def _complete_status(self, status: NodeStatus) -> NodeStatus:
        """Add this replica's report to its node's status. A node that is no member describes the group, not itself."""
        view, role = self._view, "spare" if self.is_managed else "client"
        if self.is_passive or not (status.member or (view is not None and self.address in view.members)):
            if view is not None:
                status = status._replace(**view.status._asdict())._replace(role=role, has_quorum=self.view is not None)
                if not status.has_quorum:
                    status = status._replace(leader=None, members=tuple(map(_out_of_date, status.members)))
            elif self.is_passive or (self.is_managed and not self.founders):
                status = status._replace(role=role, members=(), cluster_id=self.meta.cluster_id.hex())
        problem = None if status.has_quorum else self._problem()
        return status._replace(
            report=self.report(),
            problem="" if problem is None else str(problem),
            second_group=self.second_group,
        )

    def _add_details(self, node: Node, status: NodeStatus) -> NodeStatus:
        # The list of replicas lets a recovery find all survivors from any of them.
        replicas = [*self.known_members(), *self.discovered, *self.config.peers]
        return node.add_details(status)._replace(replicas=tuple(replicas), changes=tuple(self._history.changes))

    def _metrics(self) -> str:
        assert self._last_node is not None
        return self._last_node.metrics()

    # Readiness.

    async def _await_readiness(self) -> None:
        while True:
            await self.running()
            problem = self._problem()
            if problem is None:
                self.processes.publish(ready=True, rollout_ready=True, problem=None)
                return
            if str(problem) != str(self.processes.state.problem):
                self.processes.publish(problem=problem)
            await sleep(self.env, READY_POLL_S)

    def _problem(self) -> CoordinationError | None:
        """Return why a replica that has just started would not be ready now."""
        node, view = self.node, self.view
        if node is None:
            return Unavailable("the node is restarting", "try again")
        if view is None and (self.is_managed or self.is_passive):
            if known := self.mismatch() or self.waiting:
                return known
            if self.is_passive or not (self.founders or self.meta.joined):
                return Unavailable("no Raft leader was found yet", "start a majority of the voters")
            return node.problem() or Unavailable("the Raft leader has not responded yet", "try again")
        if view is not None and view.changing:
            return Unavailable("a voter is being replaced", "wait for that before you stop another replica")
        if view is not None and (self.is_passive or self.address not in view.members):
            return None
        return node.problem()
