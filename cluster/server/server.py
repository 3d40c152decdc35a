"""A node's server: applies the log to the lease table, and serves clients while the node is the Raft leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tenure.cluster._table import TableLoader
from tenure.cluster._wire import FastBatches, ServerFields
from tenure.cluster.platform import wall_clock
from tenure.cluster.platform.compiled import uses_fast_path
from tenure.cluster.platform.ports import Connection, Content, Env, Hello, ReplicatedLog, Welcome
from tenure.cluster.protocol.batches import batch_of, header_of
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Event, Op, Push, Status
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.protocol.operations import ID_BYTES
from tenure.cluster.protocol.status import NodeStatus
from tenure.cluster.recovery import restores
from tenure.cluster.server import replies
from tenure.cluster.server.backups import Backups
from tenure.cluster.server.batcher import SLOW_BATCH_S, Batcher
from tenure.cluster.server.connections import ClientConnection, ClientConnections
from tenure.cluster.server.context import TICK, ServerContext
from tenure.cluster.server.format_level import LevelRaiser
from tenure.cluster.server.requests import RequestHandler
from tenure.cluster.server.waiting.wait_handler import WaitHandler
from tenure.cluster.server.watches import events as event_limits
from tenure.cluster.server.watches.watch_handler import WatchHandler
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)

# Approximate size in a snapshot of a lease with a short name and no metadata.
LEASE_SNAPSHOT_BYTES: Final = 80
SWEEP_INTERVAL_S = 1.0
# Delay before the next sweep if one sweep could not remove all expired leases.
SWEEP_AGAIN_S = 0.02
# Events that free a lock, so that a waiting client may be able to acquire it.
_FREEING_EVENTS = frozenset({Event.RELEASED, Event.EXPIRED, Event.FREED, Event.VACATED, Event.ABANDONED})
_EPOCH = pack([int(Op.EPOCH)])
# Statuses of operations that were interrupted by a leader change. If that happens to INIT, the operation that
# initializes a new group, the next Raft leader proposes it again.
_STOPPED_SERVING = (Status.WRONG_EPOCH, Status.NOT_LEADER, Status.CLOSING, Status.UNSURE)


class Server(ServerFields, ServerContext):
    """Implements ``ports.StateMachine``. ``bind`` must be called with the log before any entry is applied."""

    def __init__(self, env: Env, *, new_cluster_id: Callable[[], bytes], peers_wall_s: Callable[[], float]) -> None:
        super().__init__(env)
        self._new_cluster_id = new_cluster_id
        self._peers_wall_s = peers_wall_s
        self._opening = 0
        self._sweep_timer: Timer | None = None
        self._sweep_ms = 0
        self._closed = False
        self._members_push = b""
        self.predecessors: Sequence[bytes] = ()
        self.complete_status: Callable[[NodeStatus], NodeStatus] = lambda status: status
        self._knows_cluster = False
        self.on_cluster_id: Callable[[bytes], None] = lambda cluster_id: None
        self.apply: Callable[[int, int, bytes], None] = self._apply

    def bind(self, log: ReplicatedLog) -> None:
        self.log = log
        self.batcher = Batcher(self.env, log, self.cluster_clock.stamp, self.not_leader)
        self.connections = ClientConnections(self.env, self.batcher)
        self.batcher.deliver = self.connections.write
        self._level_raiser = LevelRaiser(self)
        self.waits = WaitHandler(self)
        self.watches = WatchHandler(self.env, self.events, self.reply)
        self.record_watches = WatchHandler(self.env, self.record_changes, self.reply)
        self.backups = Backups(self.env, self.freeze, log.status, lambda: restores.last_write_ms(self.table))
        self.requests = RequestHandler(self, self.waits, self.watches, self.record_watches, self.backups)
        self.connections.on_frame = self.requests.on_frame
        self.connections.on_gone = self._connection_gone
        self.connections.owns_session = self.owns_session
        if uses_fast_path():
            fast = FastBatches(self, SLOW_BATCH_S, event_limits)
            self.connections.receive = fast.received
            self.batcher.seal = fast.seal
            self.apply = fast.apply

    def _connection_gone(self, client: ClientConnection) -> None:
        self.waits.queues.drop_connection(client.number)
        self.watches.drop_connection(client.number)
        self.record_watches.drop_connection(client.number)

    # Callbacks from the Raft log (the ``ports.StateMachine`` interface).

    def _apply(self, index: int, term: int, command: bytes) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        level, epoch, stamp = header_of(command)
        if level > FORMAT_LEVEL or self.table.level > FORMAT_LEVEL:
            newer = max(level, self.table.level)
            raise CoordinationError(
                f"the Raft group uses batch format level {newer}, but this node only supports {FORMAT_LEVEL}; "
                "upgrade tenure on this node"
            )
        before = self.table.epoch
        started = self.env.clock()
        answers, events = self.table.apply(command)
        took_s = self.env.clock() - started
        if self.table.epoch != before:
            self.events.begin_epoch(self.table.time_ms, stamp)
            # An epoch entry (a new leader's first batch) must not advance cluster time or reset the cluster clock.
            # Otherwise repeated elections would prolong leases.
            if epoch == self._opening:
                self._open(epoch)
            return
        if epoch != before:
            self.batcher.applied(index, term, answers, took_s)
            return
        self.cluster_clock.applied(self.table.time_ms)
        if events:
            self._keep_events(index, events)
        self._learn_cluster_id()
        if self.batcher.serving:
            self._answer(index, term, answers, events, took_s)

    def _answer(self, index: int, term: int, answers: bytes, events: bytes, took_s: float) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        freed: dict[bytes, list[Any]] = {}
        pushes = b""
        if events and (self.waits.queues.count or self.requests.revocations):
            freed, pushes = self._read_events(events)
            self.waits.queues.ended(freed)
        self.batcher.applied(index, term, answers, took_s)
        if events:
            self.watches.events_added()
        if pushes:
            # Use one write per client, because a thousand leases may be revoked with a thousand clients connected.
            self.connections.broadcast(pushes)
        self.waits.queues.freed(freed)
        self._arm_sweep()

    def freeze(self) -> Callable[[], Content]:
        return self.table.freeze()

    def estimated_bytes(self) -> int:
        return self.table.lease_count * LEASE_SNAPSHOT_BYTES

    def loader(self, size: int) -> TableLoader:
        return self.table.loader(size)

    def restore(self, loader: TableLoader) -> None:
        self.table.install(loader)
        self.events.restart(self.table.next_event)
        self.events.begin_epoch(self.table.time_ms, 0)
        self.cluster_clock.applied(self.table.time_ms)
        self._learn_cluster_id()

    def role_changed(self, leading: bool, term: int, leader: str | None) -> None:
        self._stop_serving(leader)
        if leading:
            self._opening = term
            # Defer the proposal, because this method is a callback from the log.
            self.env.call_soon(self._propose_epoch, term)
        else:
            self.connections.broadcast(replies.push(int(Push.LEADER), 0, leader or ""))

    # Starting and stopping as the leader.

    def _propose_epoch(self, term: int) -> None:
        if self._opening == term and self.log.term == term:
            if not self.table.cluster_id and self.cluster_clock.idle_s() > restores.FORMATION_MAX_S:
                # Exclude a long wait for the other members from cluster time, so that ``restores.last_write_ms`` can
                # measure from the moment the group formed.
                self.cluster_clock.applied(self.table.time_ms)
            self.log.propose(batch_of(_EPOCH, term, self._base_wall_ms()))

    def _base_wall_ms(self) -> int:
        """Return the wall-clock time from which this node will measure cluster time.

        This is when the node applied the last batch, or the current time if there are still batches to apply.
        """
        status = self.log.status()
        # Allow for the leader's no-op entry, which is not a batch.
        applied = status.last_index <= status.applied_index + 1
        return int((self.env.wall() - (self.cluster_clock.idle_s() if applied else 0.0)) * 1000)

    def _open(self, epoch: int) -> None:
        """Start serving clients, after this node has applied its first batch as the leader."""
        self._opening = 0
        self.record_changes.restart()
        init = b"" if self.table.cluster_id else self._init()
        self.cluster_clock.begin()
        if init:
            self.batcher.submit(init, self._initialized)
        if (restored := restores.read(self.table)).open:
            closing = restores.closing(restored, self._peers_wall_s(), self.env.entropy(ID_BYTES))
            self.batcher.submit(closing, lambda reply: None)
        self._level_raiser.check()
        self.batcher.open(epoch)
        logger.debug(
            "epoch.open epoch=%d leases=%d cluster_time_ms=%d", epoch, self.table.lease_count, self.table.time_ms
        )
        self.connections.broadcast(replies.push(int(Push.LEADER), epoch, self.log.node_id))
        self._arm_sweep()

    def _init(self) -> bytes:
        """Build the INIT operation of a new group.

        Raises CoordinationError, which stops this node, if the wall clock is implausible.
        """
        wall_s = self._peers_wall_s()
        if why := wall_clock.rejection_reason(wall_s):
            raise CoordinationError(why)
        return pack([int(Op.INIT), self._new_cluster_id(), int(wall_s * 1000)])

    def _initialized(self, reply: bytes) -> None:
        status, *fields = unpack(reply)
        if status == Status.OK:
            cluster_id, next_token = fields
            if self.table.grants_from > self.table.time_ms:
                wait_ms = self.table.grants_from - self.table.time_ms
                logger.warning(
                    "cluster.restored wait_ms=%d no leases are granted during this time, "
                    "because holders from before the restore may still be running",
                    wait_ms,
                )
            logger.debug("cluster.formed cluster_id=%s next_token=%d", cluster_id.hex(), next_token)
        elif status not in _STOPPED_SERVING:
            # Without INIT, fencing tokens would start at 1 again.
            logger.error("cluster.not_formed status=%s this node will not serve requests", status)
            self._stop_serving(None)
            raise CoordinationError(f"the Raft group could not start: the INIT operation failed with status {status}")

    def _stop_serving(self, leader: str | None) -> None:
        self._opening = 0
        if not self.cluster_clock.leading:
            return
        logger.info("epoch.end epoch=%d leader=%s", self.batcher.queue.epoch, leader or "unknown")
        self._refuse_all(replies.not_leader(leader, 0))

    def _refuse_all(self, refusal: bytes) -> None:
        self.cluster_clock.end()
        self._level_raiser.stop()
        self.batcher.close(refusal, replies.UNSURE)
        self.requests.revocations = 0
        self.requests.index.stop_serving()
        self.waits.stop_serving(refusal)
        self.watches.stop_serving(refusal)
        self.record_watches.stop_serving(refusal)

    # Processing after a batch was applied.

    def _keep_events(self, index: int, events: bytes) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        time_ms = self.table.time_ms
        if not self.log.replays(index):
            self.events.clock.compare(time_ms, int(self.env.wall() * 1000), leading=self.batcher.serving)
        self.events.add(events, self.table.next_event, time_ms)

    def _learn_cluster_id(self) -> None:
        """Report the cluster id once it is known, so that the node can save it and reject peers from other groups.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        if not self._knows_cluster and self.table.cluster_id:
            self._knows_cluster = True
            # A new group's event numbers start above those of any earlier group.
            self.events.restart(self.table.next_event)
            self.on_cluster_id(self.table.cluster_id)

    def _read_events(self, events: bytes) -> tuple[dict[bytes, list[Any]], bytes]:
        """Return the locks that became free, each with how its last lease ended, and the revocation notifications."""
        freed: dict[bytes, list[Any]] = {}
        pushes: list[bytes] = []
        for kind, name, slot, token, node_id, detail in replies.events_of(events):
            if kind in _FREEING_EVENTS:
                freed[name] = [kind, node_id, detail]
            if kind == Event.REVOKED or kind == Event.FREED:
                pushes.append(replies.push(int(Push.REVOKED), name, slot, token))
        return freed, b"".join(pushes)

    def _arm_sweep(self) -> None:
        """Schedule a TICK (a no-op log entry) for the next lease expiry.

        Leases expire on time even without it. The TICK only frees their memory and emits the expiry events.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        deadline = self.table.next_deadline()
        if deadline < 0:
            return
        if self._sweep_timer is not None:
            if deadline >= self._sweep_ms:
                return
            self._sweep_timer.cancel()
        self._sweep_ms = deadline
        pause_s = (
            SWEEP_AGAIN_S
            if deadline <= self.table.time_ms
            else max(SWEEP_INTERVAL_S, self.cluster_clock.delay_s(deadline))
        )
        self._sweep_timer = self.env.call_later(pause_s, self._sweep)

    def _sweep(self) -> None:
        self._sweep_timer = None
        if not self.batcher.serving or self._closed:
            return
        deadline = self.table.next_deadline()
        if 0 <= deadline <= self.cluster_clock.stamp():
            self.batcher.submit(TICK, self._swept)
        else:
            self._arm_sweep()

    def _swept(self, reply: bytes) -> None:
        # The tick is rejected during a leadership transfer. If the transfer fails, this node remains the leader, and
        # there may be no other batch to restart the timer.
        if reply != replies.OK and self.batcher.serving:
            self._arm_sweep()

    # Client connections, status reporting and shutdown.

    def client_connected(self, connection: Connection) -> None:
        if self._closed:
            connection.close("the node is shutting down")
            return
        self.connections.add(connection)
        if self._members_push:
            connection.write(self._members_push)

    def members_changed(self, members: Sequence[str]) -> None:
        """Send clients the current members, so that they can find the next Raft leader, and the groups to avoid."""
        push = replies.push(int(Push.MEMBERS), list(members), list(self.predecessors))
        if push != self._members_push:
            self._members_push = push
            self.connections.broadcast(push)

    def redirect_to(self, leader: str) -> None:
        """Send clients to this leader, because this node does not vote and Raft does not tell it who leads."""
        if leader != self.redirect:
            self.redirect = leader
            if leader:
                self.connections.broadcast(replies.push(int(Push.LEADER), 0, leader))

    def welcome(self, hello: Hello) -> Welcome:
        return Welcome(
            node_id=self.log.node_id,
            cluster_id=self.table.cluster_id,
            epoch=self.batcher.queue.epoch,
            leader=self.redirect or self.log.leader or "",
        )

    def status(self) -> NodeStatus:
        """Return the status of the log and of this node's table. After a restart, the table may lag behind the log."""
        status = self.log.status()
        now_ms = self.cluster_clock.reached() if self.log.leader is not None else self.table.time_ms
        own = status._replace(
            cluster_id=self.table.cluster_id.hex() or status.cluster_id,
            cluster_time_ms=self.table.time_ms,
            epoch=self.table.epoch,
            format_level=self.table.level,
            serving=self.batcher.serving,
            grants_in_ms=max(0, self.table.grants_from - now_ms),
            leases=self.table.lease_count,
            sessions=self.table.session_count,
            records=self.table.record_count,
            record_bytes=self.table.record_bytes,
            restores=tuple(
                (int(loss.since * 1000), int(loss.until * 1000), loss.first_version)
                for loss in restores.read(self.table).losses
            ),
            waiters=self.waits.queues.count,
            watchers=len(self.watches) + len(self.record_watches),
            clients=len(self.connections) - self.connections.from_replicas,
            refused=self.refused,
            wall_ms=int(self.env.wall() * 1000),
        )
        return self.complete_status(own)

    def close(self) -> None:
        """Stop serving and notify all clients. No leases are released."""
        self._closed = True
        self.backups.close()
        self._refuse_all(replies.CLOSING)
        self.connections.close("the node is shutting down")
