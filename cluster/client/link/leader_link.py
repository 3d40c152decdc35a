"""The connection to the raft leader: find it, follow it, and notice when it is silent.

The client uses at most one connection. While no leader is known, it stays connected to any one node, the *scout*, which reports the
new leader at once. A raft leader that falls silent keeps its connection until another node leads: it may only be busy.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final, Protocol

from tenure.cluster.client.link.connection import NodeConnection
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.leader_search import LeaderSearch
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Trouble
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.protocol.codes import Op, Push, Status
from tenure.cluster.protocol.limits import MEMBERS_MAX
from tenure.core.errors import CoordinationError
from tenure.core.runtime.env import Timer

logger = logging.getLogger(__name__)

# The raft leader passes over a waiting client that is silent for WAITER_UNHEARD_S. This leaves some time to spare.
PING_EVERY_S: Final = 0.9
BEATS_PER_PING: Final = 3
# If a reply is overdue by this much, or by some round trips to a distant node, the client asks other nodes whether they lead.
SILENT_S: Final = 0.25
SILENT_ROUND_TRIPS: Final = 3
UNHEARD_S: Final = 3.0
LATE_S: Final = 0.5
LOST_SPREAD_S: Final = 0.05
ADOPT_AFTER_S: Final = 5.0
# Longer than any election, so people should know.
LEADERLESS_S: Final = 12.0
# A request that changes nothing, on any node and at any time: it cancels an acquisition that does not exist.
_PROBE: Final = (int(Op.CANCEL), bytes(16))


class LinkOwner(Protocol):
    def needs_link(self) -> bool:
        """Whether a request waits for its reply, or a lease is held."""

    def expects_answer(self) -> bool:
        """Whether a request is in flight that nodes answer at once."""

    def link_ready(self) -> None:
        """There is a new connection, or its node now leads."""

    def link_lost(self, requests: list[Request], reason: str) -> None:
        """The connection on which these requests were sent brings no more replies."""

    def replied(self, connection: NodeConnection, request: Request, reply: list[Any], base: float) -> None: ...
    def pushed(self, push: list[Any]) -> None: ...
    def chunk_done(self) -> None: ...
    def time_jumped(self) -> None:
        """This process stood still for a while."""

    def cluster_changed(self) -> None:
        """The nodes now serve another cluster. Nothing of the old one is left."""

    def dial_failed(self) -> None: ...
    def beat(self) -> None:
        """Called a few times a second, while the link is needed."""


class LeaderLink:
    """One client's connection to the raft leader.

    Attributes:
        connection: the connection in use, if there is one.
        leading: the node at its other end leads.
        epoch: the newest epoch that the client knows.
        cluster_id: of the nodes; empty while it is unknown.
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
        self._pulse_timer: Timer | None = None
        # Infinite while there is no pulse.
        self._pulse_due = float("inf")
        self._beats = 0
        # When the connection last worked: a message came, or none was due.
        self._fine_at = 0.0
        self._silent = False
        # When there last was a raft leader while the client needed one, and whether the log already says that it is missing.
        self._led_at = 0.0
        self._leaderless = False
        self.cluster_id = b""
        self._cluster_seen_at = 0.0
        self._closed = False
        self._probe = Request()
        self._probed: NodeConnection | None = None
        self.connection: NodeConnection | None = None
        self.leading = False
        self.epoch = 0

    # Called by the owner.

    def want(self) -> None:
        """The link is needed: look for the raft leader, and watch the connection."""
        if self._closed:
            return
        if not self.leading and self._search_timer is None:
            self._look()
        if self._pulse_timer is None:
            self._fine_at = self._led_at = self._env.clock()
            self._arm_pulse()

    def hurry(self) -> None:
        """There is a new caller, and no leader is known."""
        if self._search.hurry(self._env.clock()):
            self._look_soon()

    def search_anew(self) -> None:
        """A process has just died. If no leader is known, try every address without a pause: the first one may be that of the dead."""
        if not self.leading:
            self._search.begin(self._env.clock())
            self._look_soon()

    def trouble(self) -> Trouble:
        """Why no reply comes, for error messages."""
        return self._search.trouble(self.connection.address if self.connection is not None else "", self.leading)

    def error(self) -> str:
        """What is wrong with the connection, or empty. Any thread may call this."""
        return "" if self.leading and not self._silent else self.trouble().text

    def stood_still_s(self) -> float:
        """For how many seconds this process has stood still, as far as its timers show. 0.0 if it runs. Any thread may call this."""
        late_s = self._env.clock() - self._pulse_due
        return late_s if late_s > LATE_S else 0.0

    def not_leader(self, connection: NodeConnection, leader: str) -> None:
        """The node of ``connection`` does not lead. ``leader``: the node id that it names, or empty."""
        if connection is not self.connection:
            return
        self._deposed(leader)
        self.want()

    def leave(self, connection: NodeConnection, reason: str) -> None:
        """Stop using this connection."""
        if connection is self.connection:
            self._leads_no_more()
            self._drop(reason)
            self.want()

    def close(self) -> list[Request]:
        """Close for good. Returns the requests that get no reply."""
        self._closed = True
        for task in list(self._dials.values()):
            task.cancel()
        self._dials.clear()
        self._stop_search()
        if self._pulse_timer is not None:
            self._pulse_timer.cancel()
            self._pulse_timer = None
        connection, self.connection = self.connection, None
        self.leading = False
        return self._requests(connection.close("the client closes")) if connection is not None else []

    @property
    def awake(self) -> bool:
        """Whether ``want`` would do nothing."""
        return self.leading and self._pulse_timer is not None

    # Called by the connection.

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
            return
        if push[0] != Push.LEADER:
            self._owner.pushed(push)
            return
        if len(push) < 3 or type(push[1]) is not int or not isinstance(push[2], str):
            self.connection_closed(connection, "protocol error: not a push of this protocol")
            return
        epoch, leader = push[1], push[2]
        if leader == connection.node_id and epoch > 0:
            self._lead(epoch)
            return
        self._deposed(leader)

    def _leads_no_more(self) -> None:
        """The outage begins now, so the search begins with short pauses."""
        if self.leading and self.connection is not None:
            self._search.begin(self._env.clock(), self.connection.address)
        self.leading = False

    def _deposed(self, leader: str) -> None:
        """The connected node does not lead. ``leader``: the node id that it names, or empty."""
        self._leads_no_more()
        own = self.connection is not None and leader == self.connection.node_id
        self._search.named("" if own else leader, self._env.clock())
        self._look_soon()

    def connection_closed(self, connection: NodeConnection, reason: str) -> None:
        if connection is not self.connection:
            connection.close(reason)
            return
        logger.info("link.lost address=%s leading=%s reason=%s", connection.address, self.leading, reason)
        now = self._env.clock()
        self._search.failed(connection.address, reason, None, now, scouting=False)
        self._search.begin(now, connection.address)
        self._drop(reason)
        if self._owner.needs_link() and not self._closed:
            # All clients lose the node at the same moment, so they come back at random times. An election takes longer than this pause.
            self._stop_search()
            self._search_timer = self._env.call_later(self._env.random.uniform(0.0, LOST_SPREAD_S), self._look_again)
            self.want()

    def _drop(self, reason: str) -> None:
        connection, self.connection = self.connection, None
        self.leading = False
        if connection is not None:
            self._owner.link_lost(self._requests(connection.close(reason)), reason)

    def _requests(self, requests: list[Request]) -> list[Request]:
        return [request for request in requests if request is not self._probe]

    # Looking for the raft leader.

    def _look_again(self) -> None:
        self._search_timer = None
        if self.connection is not None and not self.leading and self._probed is not self.connection:
            # Only here, after a pause. After every piece of news, a node that knows no leader would be asked without end.
            self._probed = self.connection
            self.connection.send(self._probe, _PROBE, self.epoch, self._env.clock())
            self.connection.flush()
        self._look()

    def _look(self) -> None:
        """Connect to the next address if its time has come, and look again when the next one is due. ``LeaderSearch`` decides."""
        if (self.leading and not self._silent) or not self._owner.needs_link() or self._closed:
            return
        now = self._env.clock()
        address = self._search.next(now, self.connection.address if self.connection is not None else "", self._dials)
        if address:
            self._dials[address] = self._env.spawn(self._dial(address), f"tenure-dial {address}")
        if self._search_timer is None:
            self._search_timer = self._env.call_later(self._search.wait_s(now), self._look_again)

    def _look_soon(self) -> None:
        """There is news, so do not wait for the timer."""
        self._stop_search()
        self._look()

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
            logger.exception("link.dial_broke address=%s", address)
            self._failed(address, error)
        else:
            self._dials.pop(address, None)
            self._opened(address, stream, welcome)

    def _failed(self, address: str, error: Exception) -> None:
        self._dials.pop(address, None)
        kind = type(error) if isinstance(error, CoordinationError) else None
        said = error.detail if isinstance(error, CoordinationError) else getattr(error, "strerror", None)
        text = said or str(error) or type(error).__name__
        logger.debug("link.dial_failed address=%s reason=%s", address, text)
        self._search.failed(
            address, text, kind, self._env.clock(), scouting=self.connection is not None and not self.leading
        )
        self._look_soon()
        self._owner.dial_failed()

    def _opened(self, address: str, stream: Connection, welcome: Welcome) -> None:
        now = self._env.clock()
        if self._closed or (self.leading and not self._silent):
            stream.close("not needed")
            return
        if not self._belongs(welcome, now):
            stream.close("another cluster")
            self._search.failed(
                address, "it belongs to another cluster", None, now, scouting=self.connection is not None
            )
            self._look_soon()
            return
        leading = welcome.epoch > 0
        if not leading:
            self._search.reached(address, welcome.node_id, welcome.leader, now)
            if self.leading:
                stream.close("it does not lead")
                self._look_soon()
                return
        self._drop("another node is used")
        self._fine_at = now
        self.connection = NodeConnection(self._env, stream, welcome, address, self)
        if leading:
            self._lead(welcome.epoch)
        else:
            logger.info("link.follower address=%s leader=%s", address, welcome.leader or "unknown")
            self._owner.link_ready()
            if not self.leading:
                self._look_soon()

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
                "link.leader_back address=%s after_s=%.0f", connection.address, self._env.clock() - self._led_at
            )
        self.epoch = epoch
        self._search.found(connection.address, connection.node_id)
        logger.info("link.leader address=%s epoch=%d", connection.address, epoch)
        self._owner.link_ready()

    def _belongs(self, welcome: Welcome, now: float) -> bool:
        """Whether the node serves the known cluster.

        If an ephemeral raft group loses all its nodes, a new one forms under the same addresses. The client accepts it once the old
        cluster has been gone for a while. Then every lease of the old one is lost.
        """
        if not welcome.cluster_id or welcome.cluster_id == self.cluster_id:
            self._cluster_seen_at = now if welcome.cluster_id else self._cluster_seen_at
            return True
        if self.cluster_id:
            if now - self._cluster_seen_at < ADOPT_AFTER_S:
                return False
            logger.warning("link.cluster_changed old=%s new=%s", self.cluster_id.hex(), welcome.cluster_id.hex())
            self._owner.cluster_changed()
        self.cluster_id = welcome.cluster_id
        self._cluster_seen_at = now
        return True

    # The pulse.

    def _arm_pulse(self) -> None:
        self._pulse_due = self._env.clock() + PING_EVERY_S / BEATS_PER_PING
        self._pulse_timer = self._env.call_later(PING_EVERY_S / BEATS_PER_PING, self._beat)

    def _beat(self) -> None:
        """Ping while the link is needed. If the raft leader is silent, look for another one; if it stays silent, leave it."""
        self._pulse_timer = None
        now = self._env.clock()
        connection = self.connection
        late = now - self._pulse_due > LATE_S
        if late:
            # This process stood still, not the node. Check the leases first, then read what has come meanwhile.
            self._owner.time_jumped()
        if (
            late
            or connection is None
            or connection.heard_at >= self._fine_at
            or not (connection.pinged or self._owner.expects_answer())
        ):
            self._fine_at = now
            self._silent = False
        self._beats += 1
        pings = self._beats % BEATS_PER_PING == 0
        self._owner.beat()
        if not self._owner.needs_link():
            self._pulse_due = float("inf")
            return
        self._arm_pulse()
        if self.leading:
            self._cluster_seen_at = self._led_at = now
        elif now - self._led_at > LEADERLESS_S and not self._leaderless:
            self._leaderless = True
            logger.warning(
                "link.no_leader for_s=%.0f reason=%s",
                now - self._led_at,
                self.trouble().text or "no node names a raft leader",
            )
        if connection is None:
            self.want()
            return
        silent_s = now - self._fine_at
        if silent_s > UNHEARD_S:
            self.connection_closed(connection, f"nothing was heard for {UNHEARD_S:g} s")
        elif not self._silent and silent_s > max(SILENT_S, SILENT_ROUND_TRIPS * connection.round_trip_s):
            self._silent = True
            self._search.begin(now, connection.address)
            self._look_soon()
        if pings:
            connection.ping(self.epoch)
