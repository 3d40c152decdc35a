"""Finds the Raft leader, follows leader changes, and detects an unresponsive leader.

The client uses at most one connection. While no leader is known, it stays connected to an arbitrary node, which
announces the new leader as soon as one is elected. The connection to an unresponsive leader is kept for a while, unless
another node has become the leader, because the old one may just be busy.
"""

from __future__ import annotations

import asyncio
import zlib
from typing import Any, Final, Protocol

from tenure.cluster.client.link.connection import NodeConnection
from tenure.cluster.client.link.connector import ENDPOINTS_MAX, Connector
from tenure.cluster.client.link.leader_search import LeaderSearch
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import FailureInfo
from tenure.cluster.net.discovery import Discovery
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.protocol.codes import Op, Push, Status
from tenure.cluster.protocol.limits import MEMBERS_MAX, NO_LEADER_WARNING_S
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)

# The Raft leader skips a waiting client after WAITER_SILENCE_MAX_S without a message, so ping well within that time.
PING_EVERY_S: Final = 0.9
TICKS_PER_PING: Final = 3
# The client starts to look for another leader when a reply is overdue by this many seconds, round trips or election
# timeouts, whichever is longest. An earlier search cannot find one, and its handshakes slow a busy group down further.
REPLY_OVERDUE_S: Final = 0.25
REPLY_OVERDUE_ROUND_TRIPS: Final = 3
REPLY_OVERDUE_ELECTION_TIMEOUTS: Final = 0.75
RESPONSE_TIMEOUT_S: Final = 3.0
TIMER_LATE_S: Final = 0.5
RECONNECT_JITTER_S: Final = 0.05
ADOPT_AFTER_S: Final = 5.0
DISCOVER_AGAIN_S: Final = 0.5
# A no-op that checks whether a node is the leader. It cancels an acquisition that does not exist.
_PROBE: Final = (int(Op.CANCEL), bytes(16))


class LinkOwner(Protocol):
    def needs_link(self) -> bool:
        """Return whether a request is pending, a lease is held or a wake-up is expected."""

    def expects_answer(self) -> bool:
        """Return whether a request is in flight that should get a prompt reply."""

    def link_ready(self) -> None:
        """Called when there is a new connection, or when the connected node has become the leader."""

    def link_lost(self, requests: list[Request], reason: str) -> None:
        """Called with the requests that were in flight on a connection that has been lost."""

    def replied(self, connection: NodeConnection, request: Request, reply: list[Any], base: float) -> None: ...
    def pushed(self, push: list[Any]) -> None: ...
    def chunk_done(self) -> None: ...
    def time_jumped(self) -> None:
        """Called when this process resumes after it was paused."""

    def cluster_changed(self) -> None:
        """Called when the nodes belong to a different cluster than before, so all earlier state is gone."""

    def dial_failed(self) -> None: ...
    def beat(self) -> None:
        """Called a few times per second while the connection is needed."""


class LeaderLink:
    """One client's connection to the Raft leader.

    Attributes:
        connection: the current connection, or None.
        leading: whether the connected node is the Raft leader.
        epoch: the latest epoch that the client has seen.
        cluster_id: the id of the cluster, or empty while it is unknown.
    """

    def __init__(self, env: Env, connector: Connector, hello: Hello, owner: LinkOwner) -> None:
        self._env = env
        self._connector = connector
        self._hello = hello
        self._owner = owner
        self.chunk_done = owner.chunk_done
        self._search = LeaderSearch(list(connector.endpoints), env.random)
        self._dials: dict[str, asyncio.Task[None]] = {}
        self._search_timer: Timer | None = None
        self._tick_timer: Timer | None = None
        # Infinite while the periodic timer is stopped.
        self._tick_due = float("inf")
        self._beats = 0
        # The last time at which the connection was healthy: a message had arrived, or none was expected.
        self._healthy_at = 0.0
        self._silent = False
        self._election_timeout_s = 0.0
        # The last time at which a leader was known or not needed, and whether its absence has been logged.
        self._led_at = 0.0
        self._leaderless = False
        self.cluster_id = b""
        self._cluster_seen_at = 0.0
        # The clusters that a recovery has replaced.
        self._former_clusters: set[bytes] = set()
        self._discovering: asyncio.Task[None] | None = None
        self._discover_at = float("-inf")
        self._closed = False
        self._probe = Request()
        self._probed: NodeConnection | None = None
        self.connection: NodeConnection | None = None
        self.leading = False
        self.epoch = 0

    # Methods that the dispatcher calls.

    def want(self) -> None:
        """Start searching for the Raft leader and monitoring the connection, unless that is already happening."""
        if self._closed:
            return
        if not self.leading and self._search_timer is None:
            self._search_step()
        if self._tick_timer is None:
            self._healthy_at = self._led_at = self._env.clock()
            self._arm_tick_timer()

    def shorten_backoff(self) -> None:
        """Shorten the search's backoff, because a new call has started while no leader is known."""
        if self._search.shorten_backoff(self._env.clock()):
            self._search_now()

    @property
    def addresses(self) -> list[str]:
        """The addresses at which this client looks for the Raft leader."""
        return list(self._search.addresses)

    def failure_info(self) -> FailureInfo:
        """Return why requests get no reply, for use in error messages."""
        connected = self.connection.address if self.connection is not None else ""
        return self._search.failure_info(connected, self.leading, self._connector.problem())

    def error(self) -> str:
        """Describe the connection problem, or return an empty string. Safe to call from any thread."""
        return "" if self.leading and not self._silent else self.failure_info().text

    def paused_s(self) -> float:
        """Return how many seconds this process has been paused, judging by its overdue timer.

        Returns 0.0 if the process is running normally. Safe to call from any thread.
        """
        late_s = self._env.clock() - self._tick_due
        return late_s if late_s > TIMER_LATE_S else 0.0

    def not_leader(self, connection: NodeConnection, leader: str) -> None:
        """Handle a NOT_LEADER reply. ``leader`` is the node id that the reply redirects to, or empty."""
        if connection is not self.connection:
            return
        self._deposed(leader)
        self.want()

    def leave(self, connection: NodeConnection, reason: str) -> None:
        """Drop this connection and search for the leader again."""
        if connection is self.connection:
            self._leader_lost()
            self._drop(reason)
            self.want()

    def close(self) -> list[Request]:
        """Close permanently, and return the requests that will get no reply."""
        self._closed = True
        if self._discovering is not None:
            self._discovering.cancel()
        for task in list(self._dials.values()):
            task.cancel()
        self._dials.clear()
        self._stop_search()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
            self._tick_timer = None
        connection, self.connection = self.connection, None
        self.leading = False
        return self._requests(connection.close("the client is closing")) if connection is not None else []

    @property
    def awake(self) -> bool:
        """Whether the client is connected to the Raft leader and the periodic health check is running."""
        return self.leading and self._tick_timer is not None

    # Callbacks from ``NodeConnection``.

    def replied(self, connection: NodeConnection, request: Request, reply: list[Any], base: float) -> None:
        if request is not self._probe:
            self._owner.replied(connection, request, reply, base)
            return
        self._probed = None
        if reply[0] == Status.NOT_LEADER and len(reply) > 1:
            self.not_leader(connection, str(reply[1]))
        elif reply[0] == Status.STALE_EPOCH and len(reply) > 1 and type(reply[1]) is int:
            self._lead(reply[1])
        elif reply[0] == Status.OK and connection is self.connection:
            self._lead(self.epoch)

    def pushed(self, connection: NodeConnection, push: list[Any]) -> None:
        if connection is not self.connection:
            return
        if push[0] == Push.MEMBERS and len(push) >= 2 and type(push[1]) is list:
            self._search.learn([address for address in push[1][:MEMBERS_MAX] if type(address) is str])
            if len(push) >= 3 and type(push[2]) is list:
                self._former_clusters.update(each for each in push[2] if type(each) is bytes)
            self._env.prefetch(self._search.addresses)
            return
        if push[0] != Push.LEADER:
            self._owner.pushed(push)
            return
        if len(push) < 3 or type(push[1]) is not int or not isinstance(push[2], str):
            self.connection_closed(connection, "protocol error: malformed push message")
            return
        epoch = push[1]
        leader = push[2]
        if leader == connection.node_id and epoch > 0:
            self._lead(epoch)
            return
        self._deposed(leader)

    def _leader_lost(self) -> None:
        """Mark the leader as lost, and reset the search's backoff because the outage starts now."""
        if self.leading and self.connection is not None:
            self._search.begin(self._env.clock(), self.connection.address)
        self.leading = False

    def _deposed(self, leader: str) -> None:
        """Resume the search because this node is not the leader. ``leader`` is the node it redirects to, if any."""
        self._leader_lost()
        own = self.connection is not None and leader == self.connection.node_id
        self._search.named("" if own else leader, self._env.clock())
        self._search_now()

    def connection_closed(self, connection: NodeConnection, reason: str) -> None:
        if connection is not self.connection:
            connection.close(reason)
            return
        logger.info("link.lost address=%s leading=%s reason=%s", connection.address, self.leading, reason)
        now = self._env.clock()
        self._search.failed(connection.address, reason, None, now, at_follower=False)
        self._search.begin(now, connection.address)
        self._drop(reason)
        if self._owner.needs_link() and not self._closed:
            # Add jitter, because all clients lose the node at the same moment. This does not delay recovery, since an
            # election takes longer.
            self._stop_search()
            self._search_timer = self._env.call_later(
                self._env.random.uniform(0.0, RECONNECT_JITTER_S), self._on_search_timer
            )
            self.want()

    def _drop(self, reason: str) -> None:
        connection, self.connection = self.connection, None
        self.leading = False
        if connection is not None:
            self._owner.link_lost(self._requests(connection.close(reason)), reason)

    def _requests(self, requests: list[Request]) -> list[Request]:
        return [request for request in requests if request is not self._probe]

    # Searching for the Raft leader.

    @property
    def _is_at_follower(self) -> bool:
        return self.connection is not None and not self.leading

    def _on_search_timer(self) -> None:
        self._search_timer = None
        if self.connection is not None and not self.leading and self._probed is not self.connection:
            # Probe only when the timer fires. Probing after every reply would loop forever on a node that knows no
            # leader.
            self._probed = self.connection
            self.connection.send(self._probe, _PROBE, self.epoch, self._env.clock())
            self.connection.flush()
        self._search_step()

    def _search_step(self) -> None:
        """Connect to the next address if ``LeaderSearch`` says it is due, and schedule the following attempt."""
        if (self.leading and not self._silent) or not self._owner.needs_link() or self._closed:
            return
        now = self._env.clock()
        discovery = self._connector.discovery
        if discovery is not None and self._discovering is None and now >= self._discover_at:
            self._discovering = self._env.spawn(self._discover(discovery), "tenure-discover")
        connected = self.connection.address if self.connection is not None else ""
        address = self._search.next(now, connected, self._dials, leading=self.leading)
        if address:
            self._dials[address] = self._env.spawn(self._dial(address), f"tenure-dial {address}")
        if self._search_timer is None:
            self._search_timer = self._env.call_later(self._search.wait_s(now), self._on_search_timer)

    async def _discover(self, discovery: Discovery) -> None:
        await discovery.refresh(self._env)
        now = self._env.clock()
        found = discovery.addresses
        self._discovering = None
        self._discover_at = now + DISCOVER_AGAIN_S
        # Any replica redirects to the leader, so a sample is enough. The same answer gives the same sample.
        sample = sorted(found, key=lambda address: zlib.crc32(self._hello.incarnation + address.encode()))
        if self._search.discovered([*self._connector.endpoints, *sample[:ENDPOINTS_MAX]], now):
            self._search_now()

    def _search_now(self) -> None:
        """Continue the search immediately instead of waiting for the timer."""
        self._stop_search()
        self._search_step()

    def _stop_search(self) -> None:
        if self._search_timer is not None:
            self._search_timer.cancel()
            self._search_timer = None

    async def _dial(self, address: str) -> None:
        hello = self._hello
        try:
            stream, welcome = await self._connector.open(self._env, address, hello)
        except asyncio.CancelledError:
            raise
        except (OSError, asyncio.TimeoutError, CoordinationError) as error:
            self._failed(address, error)
        except Exception as error:
            logger.exception("link.internal_error address=%s", address)
            self._failed(address, error)
        else:
            self._dials.pop(address, None)
            self._opened(address, stream, welcome)

    def _failed(self, address: str, error: Exception) -> None:
        self._dials.pop(address, None)
        kind = type(error) if isinstance(error, CoordinationError) else None
        detail = error.detail if isinstance(error, CoordinationError) else getattr(error, "strerror", None)
        text = detail or str(error) or type(error).__name__
        logger.debug("link.dial_failed address=%s reason=%s", address, text)
        self._search.failed(address, text, kind, self._env.clock(), at_follower=self._is_at_follower)
        self._search_now()
        self._owner.dial_failed()

    def _opened(self, address: str, stream: Connection, welcome: Welcome) -> None:
        now = self._env.clock()
        if self._closed or (self.leading and not self._silent):
            stream.close("not needed")
            return
        if not self._belongs(welcome, now):
            stream.close("another cluster")
            self._search.failed(address, "it belongs to another cluster", None, now, at_follower=self._is_at_follower)
            self._search_now()
            return
        leading = welcome.epoch > 0
        if not leading:
            self._search.reached(address, welcome.node_id, welcome.leader, now)
            if self.leading:
                stream.close("the node is not the leader")
                self._search.hung_up(now)
                self._search_now()
                return
        self._drop("another node is used")
        self._healthy_at = now
        self._election_timeout_s = welcome.election_timeout_s
        self.connection = NodeConnection(self._env, stream, welcome, address, self)
        if leading:
            self._lead(welcome.epoch)
        else:
            logger.debug("link.follower address=%s leader=%s", address, welcome.leader or "unknown")
            self._owner.link_ready()
            if not self.leading:
                self._search_now()

    def _lead(self, epoch: int) -> None:
        connection = self.connection
        assert connection is not None
        for task in list(self._dials.values()):
            task.cancel()
        self._dials.clear()
        self._stop_search()
        self.leading = True
        self._silent = False
        if self._leaderless:
            self._leaderless = False
            logger.warning(
                "link.leader_available address=%s after_s=%.0f", connection.address, self._env.clock() - self._led_at
            )
        # Only a change of leader is news.
        log = logger.info if self.epoch else logger.debug
        self.epoch = epoch
        self._search.found(connection.address, connection.node_id)
        log("link.leader address=%s epoch=%d", connection.address, epoch)
        self._owner.link_ready()

    def _belongs(self, welcome: Welcome, now: float) -> bool:
        """Return whether the client may use this node, judging by its cluster id.

        When an ephemeral Raft group loses all its nodes, a new cluster forms at the same addresses. The client switches
        to it once the old cluster has been unreachable for ``ADOPT_AFTER_S``, and all leases from the old cluster are
        then lost. The same happens after a recovery, and the client never switches back.
        """
        if welcome.cluster_id in self._former_clusters:
            return False
        if not welcome.cluster_id or welcome.cluster_id == self.cluster_id:
            self._cluster_seen_at = now if welcome.cluster_id else self._cluster_seen_at
            return True
        # A client that has never had a leader has nothing to lose.
        if self.cluster_id and self.epoch:
            if now - self._cluster_seen_at < ADOPT_AFTER_S:
                return False
            logger.warning("link.cluster_changed old=%s new=%s", self.cluster_id.hex(), welcome.cluster_id.hex())
            self._owner.cluster_changed()
        self.cluster_id = welcome.cluster_id
        self._cluster_seen_at = now
        return True

    # The periodic health check.

    def _arm_tick_timer(self) -> None:
        self._tick_due = self._env.clock() + PING_EVERY_S / TICKS_PER_PING
        self._tick_timer = self._env.call_later(PING_EVERY_S / TICKS_PER_PING, self._beat)

    def _beat(self) -> None:
        """Ping the node and check that it responds.

        If the node is slow to respond, start searching for another leader. If it stays unresponsive, disconnect.
        """
        self._tick_timer = None
        now = self._env.clock()
        connection = self.connection
        late = now - self._tick_due > TIMER_LATE_S
        if late:
            # This process was paused, so the silence is not the node's fault. Check the leases' deadlines before
            # reading the replies that arrived in the meantime.
            self._owner.time_jumped()
        if (
            late
            or connection is None
            or connection.heard_at >= self._healthy_at
            or not (connection.pinged or self._owner.expects_answer())
        ):
            self._healthy_at = now
            self._silent = False
        self._beats += 1
        pings = self._beats % TICKS_PER_PING == 0
        self._owner.beat()
        if not self._owner.needs_link():
            self._tick_due = float("inf")
            return
        self._arm_tick_timer()
        warn_after_s = NO_LEADER_WARNING_S if self.epoch else max(NO_LEADER_WARNING_S, self._connector.forming_s())
        if self.leading:
            self._cluster_seen_at = self._led_at = now
        elif now - self._led_at > warn_after_s and not self._leaderless:
            self._leaderless = True
            logger.warning(
                "link.no_leader for_s=%.0f reason=%s",
                now - self._led_at,
                self.failure_info().text or "no node knows a Raft leader",
            )
        if connection is None:
            self.want()
            return
        silent_s = now - self._healthy_at
        overdue_s = max(
            REPLY_OVERDUE_S,
            REPLY_OVERDUE_ROUND_TRIPS * connection.round_trip_s,
            REPLY_OVERDUE_ELECTION_TIMEOUTS * self._election_timeout_s,
        )
        if silent_s > RESPONSE_TIMEOUT_S:
            self.connection_closed(connection, f"no response for {RESPONSE_TIMEOUT_S:g} s")
        elif not self._silent and silent_s > overdue_s:
            self._silent = True
            self._search.begin(now, connection.address)
            self._search_now()
        if pings:
            connection.ping(self.epoch)
            self._env.prefetch(self._search.addresses)
