"""Sends requests and repeats them until they are answered or their time is over.

A caller's thread may ``ask`` by itself. Everything else runs on the I/O thread.

A request has at most one frame in flight. If a frame gets no reply, nobody knows whether it was applied, so the dispatcher sends the same
request again: its ids make it idempotent. The cluster never applies a frame from a lost connection after one from a newer connection.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence, Sized
from typing import Any, Final

from tenure.cluster._codec import decode
from tenure.cluster.client.link.connection import NodeConnection, checked_reply
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.leader_link import LeaderLink, LinkOwner
from tenure.cluster.client.link.request import Request, RequestState
from tenure.cluster.client.link.timeouts import Deadlines
from tenure.cluster.client.replies import ASK_AGAIN, MalformedReplyError, Reply, Trouble
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import CLIENT_KEY_BYTES
from tenure.cluster.protocol.operations import ID_BYTES
from tenure.core.limits import CLOCK_DRIFT
from tenure.core.runtime.call_loop import Call, CallLoop, LoopListener
from tenure.core.runtime.waiters import Waiter, look_for_closed_loops

logger = logging.getLogger(__name__)

# More requests in flight gain nothing: their replies would queue up at the node.
IN_FLIGHT_MAX: Final = 16_384
PAUSE_FIRST_S: Final = 0.01
PAUSE_MAX_S: Final = 0.2
# By how much a failover may lengthen a lease, plus the time that the last frames travel.
EXPIRY_SLACK_S: Final = 5.0
# A caller's own thread carries out no request with a shorter timeout, since nothing there watches the time.
ASK_TIMEOUT_MIN_S: Final = 1.0


class LinkListener(LoopListener):
    """A part of the client that reacts to its connection. Called on the I/O thread."""

    def pushed(self, push: list[Any]) -> None:
        """The node sent a message that answers no request."""

    def linked(self, cluster_id: bytes) -> None:
        """There is a connection to a node. The id is empty if the cluster has none yet."""

    def cluster_changed(self) -> None:
        """The nodes now serve another cluster. Nothing of the old one is left."""

    def stopped(self) -> None:
        """Nothing is sent any more."""


class Dispatcher(CallLoop, LinkOwner):
    """The requests of one client.

    Attributes:
        link: the way to the raft leader.
        held: the leases that this client holds. While it holds one, it looks for the raft leader.
        newest_number: the largest token or version that this client has seen.
        on_dial_failed: called after each failed attempt to connect.
        pings_when_idle: whether it watches a working connection while it only holds leases.
    """

    listeners: Sequence[LinkListener]
    pings_when_idle = True

    def __init__(self, env: Env, connector: Connector, hello: Hello) -> None:
        super().__init__(env)
        # What callers' threads have sent, and the I/O thread does not watch yet.
        self._asked: dict[Request, None] = {}
        # The requests that callers' threads are working on at this moment.
        self._asking: dict[Request, None] = {}
        # If this process dies, its leases are found by it.
        self._own_half = hello.incarnation[:CLIENT_KEY_BYTES]
        self._ready: deque[Request] = deque()
        self._ready_anywhere: deque[Request] = deque()
        self._deadlines = Deadlines(env, self._overdue)
        self._live = 0
        self._in_flight = 0
        self._pump_scheduled = False
        self.held: Sized = {}
        self.newest_number = 0
        self.on_dial_failed: Callable[[], object] | None = None
        self.link = LeaderLink(env, connector, hello, self)

    # From any thread.

    def start(self, call: Call[Any], waiter: Waiter | None) -> None:
        call.waiter = waiter
        if waiter is None or not isinstance(call, Request) or not call.ask():
            super().start(call, waiter)

    def ensure_beat(self) -> None:
        """Wakes the I/O thread only if no beat is due."""
        if not self.link.awake:
            super().ensure_beat()

    def stood_still_s(self) -> float:
        return self.link.stood_still_s()

    def error(self) -> str:
        return self.link.error()

    def ask(self, request: Request, deadline: float) -> bool:
        """Send a request on its caller's thread. Returns False if the I/O thread has to begin it.

        If nobody else waits for a reply, a blocked caller reads it itself. The I/O thread takes the request over if anything but a quick
        and expected reply comes.
        """
        try:
            # Before the check of ``closing``, so a shutdown either sees this request or prevents it.
            self._asking[request] = None
            asked = self._ask(request, deadline)
        finally:
            del self._asking[request]
        return asked

    def _ask(self, request: Request, deadline: float) -> bool:
        link = self.link
        connection = link.connection
        if connection is None or self.closing or not link.awake or self._busy:
            return False
        if self._inbox or self._pump_scheduled or self._ready:
            # What callers left to the I/O thread before goes first: it may free the very name that this request wants.
            return False
        now = self.clock()
        request.deadline = deadline
        request.state = RequestState.ASKED
        waiter = request.waiter
        payload = connection.ask(
            request, request.operation(now), link.epoch, now, wait=waiter is not None and waiter.reads
        )
        if payload is None:
            request.state = RequestState.NEW
            return False
        if payload:
            self._answered(connection, request, payload)
        else:
            self._asked[request] = None
            self._ensure_watched(request)
        return True

    def _ensure_watched(self, request: Request) -> None:
        """A caller's thread leaves its request to the I/O thread, which may have ended meanwhile."""
        if not self.stopped:
            self.ensure_beat()
        elif request.state is RequestState.ASKED:
            request.unknown = True
            request.on_stopped()

    def _answered(self, connection: NodeConnection, request: Request, payload: bytes) -> None:
        """A caller's own thread has read its reply. What a signal handler raises here must reach the caller, whatever its type."""
        try:
            message = decode(payload)
            if message is None or not request.settles(reply := checked_reply(message[1])):
                self.post(self._take_reply, connection, request, payload)
                return
            request.state = RequestState.DONE
            request.on_reply(reply, request.sent_at)
        except MalformedReplyError:
            self.post(request.on_malformed)

    def _take_reply(self, connection: NodeConnection, request: Request, payload: bytes) -> None:
        try:
            reply = checked_reply(unpack(payload)[1])
        except ValueError:
            request.on_malformed()
        else:
            self.replied(connection, request, reply, request.sent_at)

    def catch_up(self) -> None:
        """Take care of what callers' threads have begun, and what is not over yet."""
        for request in list(self._asked):
            self._asked.pop(request, None)
            self.take_over(request)
        super().catch_up()
        self.pump()

    def take_over(self, request: Request) -> None:
        """Go on with a request that its caller's thread has sent and not settled. Does nothing with any other."""
        if request.state is not RequestState.ASKED:
            return
        connection = self.link.connection
        if request.asked_among.get(request.rid) is not request:
            # The reply came, and its caller was interrupted before it could read it.
            request.state = RequestState.DONE
            request.unknown = request.changes
        elif self.stopped:
            request.on_stopped()
        elif connection is not None and connection.waiting is request.asked_among:
            self._count(request)
        else:
            # The connection was being closed as the request went out.
            self.link_lost([request], "")

    def _count(self, request: Request) -> None:
        request.state = RequestState.SENT
        self._live += 1
        self._in_flight += 1
        self._deadlines.set(request, request.deadline)
        request.taken_over()

    def _drain(self) -> None:
        # One ``pump`` after all of them is enough.
        self._pump_scheduled = True
        super()._drain()
        self.pump()

    def _broke(self, owner: object) -> None:
        if isinstance(owner, Request):
            self.withdraw(owner)
            owner.on_malformed()

    def new_id(self, *, anonymous: bool = False) -> bytes:
        """Return 16 bytes that nobody else has or can predict. Half of them name this client, unless ``anonymous``. From any thread."""
        own = b"" if anonymous else self._own_half
        return own + self._env.entropy(ID_BYTES - len(own))

    # On the I/O thread.

    def expiry(self, lease_ms: int) -> float:
        """When a lease that is granted or extended now has certainly ended in the cluster, even after a short failover."""
        return self.clock() + lease_ms / 1000 * (1 + CLOCK_DRIFT) + EXPIRY_SLACK_S

    @property
    def _busy(self) -> bool:
        return self._in_flight + len(self._asked) >= IN_FLIGHT_MAX

    @property
    def callers_busy(self) -> bool:
        # In this order, because a caller's thread posts the rest of its work before it leaves ``ask``.
        return bool(self._asking or self._inbox)

    @property
    def live(self) -> int:
        """The number of requests that are not settled."""
        connection = self.link.connection
        waiting = [] if connection is None else list(connection.waiting.values())
        return self._live + sum(request is not None and request.state is RequestState.ASKED for request in waiting)

    def submit(self, request: Request, deadline: float) -> None:
        """Send a request, and repeat it until ``deadline`` on the client's clock. A settled request may be submitted again."""
        if self.stopped:
            request.on_stopped()
            return
        request.deadline = deadline
        request.tries = 0
        self._live += 1
        self._deadlines.set(request, deadline)
        self._queue(request)
        if not (self.link.leading or request.background):
            self.link.hurry()

    def withdraw(self, request: Request) -> None:
        """Give a request up. If a frame of it is in flight, its reply is ignored."""
        if request.state in (RequestState.NEW, RequestState.DONE):
            return
        if request.state is RequestState.SENT:
            self._in_flight -= not request.waits
            if self.link.connection is not None:
                self.link.connection.forget(request)
        self._settle(request)
        if len(self._ready) + len(self._ready_anywhere) > 2 * self._live:
            # Most of these requests are settled, and without a connection nobody else removes them.
            for queue in (self._ready, self._ready_anywhere):
                ready = [request for request in queue if request.state is RequestState.READY]
                queue.clear()
                queue.extend(ready)

    def extend(self, request: Request, deadline: float) -> None:
        """Move the deadline of a request that is under way."""
        request.deadline = deadline
        self._deadlines.set(request, deadline)

    def submit_background(self, request: Request, deadline: float) -> None:
        """Submit a request that nobody waits for. After the end it is dropped."""
        if not self.stopped:
            self.submit(request, deadline)

    def stop(self) -> None:
        """Stop for good. Every request that is not settled ends."""
        self.stopped = self.closing = True
        for request in self.link.close():
            if request.state is RequestState.ASKED:
                self._count(request)
            request.unknown = True
        for request in self._deadlines.clear():
            self._settle(request)
            request.on_stopped()
        for listener in self.listeners:
            listener.stopped()
        super().stop()

    def _queue(self, request: Request, *, first: bool = False) -> None:
        request.state = RequestState.READY
        queue = self._ready_anywhere if request.anywhere else self._ready
        if first or request.urgent:
            queue.appendleft(request)
        else:
            queue.append(request)
        if not self._pump_scheduled:
            self._pump_scheduled = True
            self._env.call_soon(self.pump)

    def _settle(self, request: Request) -> None:
        request.state = RequestState.DONE
        self._deadlines.drop(request)
        self._live -= 1
        if request.timer is not None:
            request.timer.cancel()
            request.timer = None

    def pump(self) -> None:
        """Send all requests that are ready and have a connection, in order."""
        # Set until all are sent: one that has just left its queue must not be overtaken in ``ask``.
        self._pump_scheduled = True
        link = self.link
        connection = link.connection
        now = self._env.clock()
        if connection is not None:
            queue = self._ready_anywhere
            while queue and not connection.full:
                self._send(connection, queue.popleft(), now)
            queue = self._ready
            if link.leading:
                while queue and (queue[0].urgent or not (self._busy or connection.full)):
                    self._send(connection, queue.popleft(), now)
            if queue and connection.full:
                # The node may hold only waits, whose replies take long.
                connection.ask_how_far(link.epoch)
            connection.flush()
        self._pump_scheduled = False
        if not link.awake and self.needs_link():
            link.want()

    def _send(self, connection: NodeConnection, request: Request, now: float) -> None:
        if request.state is not RequestState.READY:
            return
        operation = request.operation(now)
        request.state = RequestState.SENT
        self._in_flight += not request.waits
        connection.send(request, operation, self.link.epoch, now)

    # Called by the link: see LinkOwner.

    def pushed(self, push: list[Any]) -> None:
        for listener in self.listeners:
            listener.pushed(push)

    def time_jumped(self) -> None:
        for listener in self.listeners:
            listener.time_jumped()

    def cluster_changed(self) -> None:
        for listener in self.listeners:
            listener.cluster_changed()

    def dial_failed(self) -> None:
        if self.on_dial_failed is not None:
            self.on_dial_failed()

    def beat(self) -> None:
        look_for_closed_loops()
        self._env.call_soon(self.catch_up)

    def needs_link(self) -> bool:
        return bool(self._live or (self.held and (self.pings_when_idle or not self.link.leading)))

    def expects_answer(self) -> bool:
        return self._in_flight > 0

    def link_ready(self) -> None:
        for listener in self.listeners:
            listener.linked(self.link.cluster_id)
        self.pump()

    def link_lost(self, requests: list[Request], reason: str) -> None:
        for request in reversed(requests):
            if request.state is RequestState.ASKED:
                self._count(request)
            self._in_flight -= not request.waits
            request.unknown = request.unknown or request.changes
            self._retry(request, first=True)

    def chunk_done(self) -> None:
        if self._ready or self._ready_anywhere:
            self.pump()
        elif self.link.connection is not None:
            self.link.connection.flush()

    def replied(self, connection: NodeConnection, request: Request, reply: Reply, base: float) -> None:
        if request.state is RequestState.ASKED:
            if request.settles(reply):
                request.state = RequestState.DONE
                self._asked.pop(request, None)
                self._read(request, reply, base)
                return
            self._count(request)
        self._in_flight -= not request.waits
        status = reply[0]
        if status in ASK_AGAIN:
            try:
                self._unsettled(connection, request, reply)
            except (ValueError, IndexError, TypeError):
                self._retry(request, pause=True)
                self.link.leave(connection, "protocol error: not an answer of this protocol")
            return
        self._settle(request)
        self._read(request, reply, base)

    def _read(self, request: Request, reply: Reply, base: float) -> None:
        try:
            request.on_reply(reply, base)
        except (ValueError, IndexError, TypeError):
            request.on_malformed()

    def _unsettled(self, connection: NodeConnection, request: Request, reply: Reply) -> None:
        """Handle a reply that means: not here, not now, or not sure."""
        status = reply[0]
        if status == Status.STALE_EPOCH:
            request.reached = ""
            moved = self.link.epoch != reply[1]
            self.link.epoch = int(reply[1])
            # The first retry is immediate. A node that refuses the very epoch it names gets the next ones more slowly.
            self._retry(request, first=moved, pause=not moved)
        elif status == Status.NOT_LEADER:
            self.link.not_leader(connection, str(reply[1]))
            self._retry(request, pause=self.link.leading)
        elif status == Status.CLOSING:
            self._retry(request)
            self.link.leave(connection, "the node stops")
        elif status == Status.OVERLOADED:
            request.reached = str(reply[1])
            self._retry(request, pause=True)
        else:
            request.unknown = request.unknown or (status == Status.UNSURE and request.changes)
            self._retry(request, pause=request.tries > 0)

    def _retry(self, request: Request, *, first: bool = False, pause: bool = False) -> None:
        request.state = RequestState.NEW
        request.tries += 1
        if not request.wants_retry():
            self._settle(request)
        elif pause:
            request.state = RequestState.RESTING
            longest = min(PAUSE_MAX_S, PAUSE_FIRST_S * 2 ** min(request.tries, 10))
            request.timer = self._env.call_later(self._env.random.uniform(0.0, longest), self._rested, request)
        else:
            self._queue(request, first=first)

    def _rested(self, request: Request) -> None:
        request.timer = None
        self._queue(request)

    def _overdue(self, request: Request) -> None:
        unknown = request.unknown or (request.state is RequestState.SENT and request.changes)
        deadline = request.on_deadline(unknown)
        if deadline is not None:
            self.extend(request, deadline)
        elif request.state is not RequestState.DONE:
            self.withdraw(request)

    def trouble_of(self, request: Request) -> Trouble:
        """Why a request got no answer. A limit counts only while the raft leader that refused it still leads."""
        if request.reached and self.link.leading:
            return Trouble(f"the node refused it: {request.reached} is reached", reached=request.reached)
        return self.link.trouble()
