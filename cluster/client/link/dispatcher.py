"""Sends requests, and retries them until they get a final reply or time out.

A calling thread may send its own request directly with ``send_directly``. Everything else runs on the I/O thread.

Each request has at most one frame in flight. When a frame gets no reply, the client cannot tell whether it was applied,
so the dispatcher sends the request again. That is safe because the ids in a request make it idempotent, and because the
cluster never applies a frame from a lost connection after one from a newer connection.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence, Sized
from typing import Any, Final

from tenure.cluster.client.link.connection import NodeConnection, checked_reply
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.leader_link import LeaderLink, LinkOwner
from tenure.cluster.client.link.request import Request, RequestState
from tenure.cluster.client.link.timeouts import Deadlines
from tenure.cluster.client.replies import RETRYABLE, FailureInfo, MalformedReplyError, Reply
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.operations import ID_BYTES
from tenure.core.limits import CLOCK_DRIFT
from tenure.runtime.backoff import doubled
from tenure.runtime.call_loop import Call, CallLoop, LoopListener
from tenure.runtime.waiters import Waiter, reap_closed_loops

# A higher limit would not increase throughput, because the replies would only queue up on the node.
IN_FLIGHT_MAX: Final = 16_384
PAUSE_FIRST_S: Final = 0.01
PAUSE_MAX_S: Final = 0.2
# Extra time after which a lease has certainly expired. It covers a short failover and frames in transit.
EXPIRY_SLACK_S: Final = 5.0
# Requests with a shorter timeout always go through the I/O thread, because a direct send does not enforce timeouts.
DIRECT_TIMEOUT_MIN_S: Final = 1.0


def _reply_of(payload: bytes) -> Reply:
    return checked_reply(unpack(payload)[1])


def _is_reply(payload: bytes) -> bool:
    try:
        _reply_of(payload)
    except ValueError:
        return False
    return True


class LinkListener(LoopListener):
    """A client component that receives connection events. Its methods are called on the I/O thread."""

    def pushed(self, push: list[Any]) -> None:
        """Called when the node sends a push message, which is not a reply to any request."""

    def linked(self) -> None:
        """Called when the client has connected to a node."""

    def cluster_changed(self) -> None:
        """Called when the nodes belong to a different cluster than before, so all earlier state is gone."""


class Dispatcher(CallLoop, LinkOwner):
    """Queues, sends and retries the requests of one client.

    Attributes:
        link: the connection to the Raft leader.
        held: the leases that this client holds. While there are any, the client stays connected to the Raft leader.
        subscribers: the callbacks that wait for wake-ups, which keep the client connected in the same way.
        newest_number: the highest token or record version that this client has seen.
        on_dial_failed: called after each failed connection attempt.
        pings_when_idle: whether to keep pinging a healthy connection while leases are held but no request is pending.
    """

    listeners: Sequence[LinkListener]
    pings_when_idle = True

    def __init__(self, env: Env, connector: Connector, hello: Hello) -> None:
        super().__init__(env)
        # Requests that calling threads sent directly, and that the I/O thread does not track yet.
        self._sent_directly: dict[Request, None] = {}
        # Requests whose calling thread is currently inside ``send_directly``.
        self._sending_directly: dict[Request, None] = {}
        self._ready: deque[Request] = deque()
        self._ready_anywhere: deque[Request] = deque()
        self._deadlines = Deadlines(env, self._overdue)
        self._live = 0
        # The number of sent requests that await a reply, not counting long polls.
        self._in_flight = 0
        self._pump_scheduled = False
        self.held: Sized = {}
        self.subscribers: Sized = {}
        self.newest_number = 0
        self.on_dial_failed: Callable[[], object] | None = None
        self._connector = connector
        self.link = LeaderLink(env, connector, hello, self)

    # The following methods may be called from any thread.

    def start(self, call: Call[Any], waiter: Waiter | None) -> None:
        call.waiter = waiter
        if waiter is None or not isinstance(call, Request) or not call.send_directly():
            super().start(call, waiter)

    def schedule_catch_up(self) -> None:
        """Wake the I/O thread, unless its periodic timer is already running."""
        if not self.link.awake:
            super().schedule_catch_up()

    def paused_s(self) -> float:
        return self.link.paused_s()

    def error(self) -> str:
        return self.link.error()

    def overload(self) -> str:
        return self._connector.overload()

    def send_directly(self, request: Request, deadline: float) -> bool:
        """Send a request directly from the calling thread. Returns False if the I/O thread must send it instead.

        If no other request is waiting for a reply, a blocking caller also reads the reply itself. The I/O thread takes
        over when the reply is slow or unexpected.
        """
        try:
            # Register before checking ``closing``, so that a shutdown either sees this request or prevents it.
            self._sending_directly[request] = None
            sent = self._write_if_idle(request, deadline)
        finally:
            del self._sending_directly[request]
        return sent

    def _write_if_idle(self, request: Request, deadline: float) -> bool:
        link = self.link
        connection = link.connection
        if connection is None or self.closing or not link.awake or self._busy:
            return False
        if self._inbox or self._pump_scheduled or self._ready:
            # Do not overtake work that is already queued for the I/O thread, because it may release the same lock that
            # this request acquires.
            return False
        now = self.clock()
        request.deadline = deadline
        request.state = RequestState.SENT_DIRECTLY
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
            self._sent_directly[request] = None
            self._ensure_watched(request)
        return True

    def _ensure_watched(self, request: Request) -> None:
        """Leave a directly sent request to the I/O thread, or fail it if that thread has stopped in the meantime."""
        if not self.stopped:
            self.schedule_catch_up()
        elif request.state is RequestState.SENT_DIRECTLY:
            request.unknown = True
            request.on_stopped()

    def _answered(self, connection: NodeConnection, request: Request, payload: bytes) -> None:
        """Handle a reply that the calling thread has read itself.

        Any exception that a signal handler raises here must reach the caller, even a ValueError.
        """
        try:
            reply = _reply_of(payload)
        except ValueError:
            if _is_reply(payload):
                raise
            self.post(request.on_malformed)
            return
        try:
            if request.settles(reply):
                request.state = RequestState.DONE
                request.on_reply(reply, request.sent_at)
            else:
                self.post(self.replied, connection, request, reply, request.sent_at)
        except MalformedReplyError:
            self.post(request.on_malformed)

    def catch_up(self) -> None:
        """Take over the pending requests that calling threads sent directly."""
        for request in list(self._sent_directly):
            self._sent_directly.pop(request, None)
            self.take_over(request)
        super().catch_up()
        self.pump()

    def take_over(self, request: Request) -> None:
        """Start tracking a pending request that its calling thread sent directly. Other requests are ignored."""
        if request.state is not RequestState.SENT_DIRECTLY:
            return
        connection = self.link.connection
        if request.connection_pending.get(request.rid) is not request:
            # The reply arrived, but the caller was interrupted before it could process it.
            request.state = RequestState.DONE
            request.unknown = request.changes
        elif self.stopped:
            request.on_stopped()
        elif connection is not None and connection.waiting is request.connection_pending:
            self._count(request)
        else:
            # The connection was being closed while the request was sent.
            self.link_lost([request], "")

    def _count(self, request: Request) -> None:
        request.state = RequestState.SENT
        self._live += 1
        self._in_flight += 1
        self._deadlines.set(request, request.deadline)
        request.taken_over()

    def _drain(self) -> None:
        # Process all queued calls first and then send their requests together, instead of scheduling a send for each.
        self._pump_scheduled = True
        super()._drain()
        self.pump()

    def _on_internal_error(self, owner: object) -> None:
        if isinstance(owner, Request):
            self.withdraw(owner)
            owner.on_malformed()

    def new_id(self) -> bytes:
        """Return a unique, unpredictable 16-byte id. Safe to call from any thread."""
        return self._env.entropy(ID_BYTES)

    # The following methods must be called on the I/O thread.

    def expiry(self, lease_ms: int) -> float:
        """Return the time by which a lease granted or extended now will have expired, allowing for a short failover."""
        return self.clock() + lease_ms / 1000 * (1 + CLOCK_DRIFT) + EXPIRY_SLACK_S

    @property
    def _busy(self) -> bool:
        return self._in_flight + len(self._sent_directly) >= IN_FLIGHT_MAX

    @property
    def callers_busy(self) -> bool:
        # Check in this order, because a calling thread adds its remaining work to ``_inbox`` before it removes its
        # request from ``_sending_directly``.
        return bool(self._sending_directly or self._inbox)

    @property
    def live(self) -> int:
        """The number of pending requests."""
        connection = self.link.connection
        waiting = [] if connection is None else list(connection.waiting.values())
        return self._live + sum(
            request is not None and request.state is RequestState.SENT_DIRECTLY for request in waiting
        )

    def submit(self, request: Request, deadline: float) -> None:
        """Send a request, and retry until ``deadline`` on the client's clock. A finished request may be resubmitted."""
        if self.stopped:
            request.on_stopped()
            return
        request.deadline = deadline
        request.retry_count = 0
        self._live += 1
        self._deadlines.set(request, deadline)
        self._queue(request)
        if not (self.link.leading or request.background):
            self.link.shorten_backoff()

    def withdraw(self, request: Request) -> None:
        """Stop retrying a request. If it is in flight, its reply will be ignored."""
        if request.state in (RequestState.NEW, RequestState.DONE):
            return
        if request.state is RequestState.SENT:
            if not request.waits:
                self._in_flight -= 1
            if self.link.connection is not None:
                self.link.connection.forget(request)
        self._settle(request)
        if len(self._ready) + len(self._ready_anywhere) > 2 * self._live:
            # Most queued requests are already finished. Purge them here, because the queues are not drained while there
            # is no connection.
            for queue in (self._ready, self._ready_anywhere):
                ready = [request for request in queue if request.state is RequestState.READY]
                queue.clear()
                queue.extend(ready)

    def extend(self, request: Request, deadline: float) -> None:
        """Change the deadline of a pending request."""
        request.deadline = deadline
        self._deadlines.set(request, deadline)

    def submit_background(self, request: Request, deadline: float) -> None:
        """Submit a request that no caller waits for. It is silently dropped if the client has stopped."""
        if not self.stopped:
            self.submit(request, deadline)

    def stop(self) -> None:
        """Stop permanently, and end all pending requests."""
        self.stopped = self.closing = True
        for request in self.link.close():
            if request.state is RequestState.SENT_DIRECTLY:
                self._count(request)
            request.unknown = True
        for request in self._deadlines.clear():
            self._settle(request)
            request.on_stopped()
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
        """Send the queued requests in order, as far as the connection and flow control allow."""
        # Keep the flag set while sending, so that a direct send cannot overtake a request that has just left its queue.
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
                # All pending requests may be long polls, in which case no reply would free up the connection soon.
                connection.ping_for_progress(link.epoch)
            connection.flush()
        self._pump_scheduled = False
        if not link.awake and self.needs_link():
            link.want()

    def _send(self, connection: NodeConnection, request: Request, now: float) -> None:
        if request.state is not RequestState.READY:
            return
        operation = request.operation(now)
        request.state = RequestState.SENT
        if not request.waits:
            self._in_flight += 1
        connection.send(request, operation, self.link.epoch, now)

    # Callbacks from the connection to the Raft leader (the ``LinkOwner`` interface).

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
        reap_closed_loops()
        self._env.call_soon(self.catch_up)

    def needs_link(self) -> bool:
        return bool(self._live or ((self.held or self.subscribers) and (self.pings_when_idle or not self.link.leading)))

    def expects_answer(self) -> bool:
        return self._in_flight > 0

    def link_ready(self) -> None:
        for listener in self.listeners:
            listener.linked()
        self.pump()

    def link_lost(self, requests: list[Request], reason: str) -> None:
        for request in reversed(requests):
            if request.state is RequestState.SENT_DIRECTLY:
                self._count(request)
            if not request.waits:
                self._in_flight -= 1
            request.unknown = request.unknown or request.changes
            self._retry(request, first=True)

    def chunk_done(self) -> None:
        if self._ready or self._ready_anywhere:
            self.pump()
        elif self.link.connection is not None:
            self.link.connection.flush()

    def replied(self, connection: NodeConnection, request: Request, reply: Reply, base: float) -> None:
        if request.state is RequestState.SENT_DIRECTLY:
            if request.settles(reply):
                request.state = RequestState.DONE
                self._sent_directly.pop(request, None)
                self._read(request, reply, base)
                return
            self._count(request)
        if not request.waits:
            self._in_flight -= 1
        status = reply[0]
        if status in RETRYABLE:
            try:
                self._unsettled(connection, request, reply)
            except (ValueError, IndexError, TypeError):
                self._retry(request, pause=True)
                self.link.leave(connection, "protocol error: malformed reply")
            return
        self._settle(request)
        self._read(request, reply, base)

    def _read(self, request: Request, reply: Reply, base: float) -> None:
        try:
            request.on_reply(reply, base)
        except (ValueError, IndexError, TypeError):
            request.on_malformed()

    def _unsettled(self, connection: NodeConnection, request: Request, reply: Reply) -> None:
        """Retry a request after a reply that is not final, such as a redirect, an overload or an unknown outcome."""
        status = reply[0]
        if status == Status.STALE_EPOCH:
            request.reached = ""
            moved = self.link.epoch != reply[1]
            self.link.epoch = int(reply[1])
            # If the node reported a new epoch (the leader's Raft term), retry with it immediately. Otherwise back off.
            self._retry(request, first=moved, pause=not moved)
        elif status == Status.NOT_LEADER:
            self.link.not_leader(connection, str(reply[1]))
            self._retry(request, pause=self.link.leading)
        elif status == Status.CLOSING:
            self._retry(request)
            self.link.leave(connection, "the node is stopping")
        elif status == Status.OVERLOADED:
            request.reached = str(reply[1])
            self._retry(request, pause=True)
        else:
            request.unknown = request.unknown or (status == Status.UNSURE and request.changes)
            self._retry(request, pause=request.retry_count > 0)

    def _retry(self, request: Request, *, first: bool = False, pause: bool = False) -> None:
        request.state = RequestState.NEW
        request.retry_count += 1
        if not request.wants_retry():
            self._settle(request)
        elif pause:
            request.state = RequestState.BACKING_OFF
            longest = doubled(PAUSE_FIRST_S, times=request.retry_count, max_s=PAUSE_MAX_S)
            request.timer = self._env.call_later(self._env.random.uniform(0.0, longest), self._backoff_over, request)
        else:
            self._queue(request, first=first)

    def _backoff_over(self, request: Request) -> None:
        request.timer = None
        self._queue(request)

    def _overdue(self, request: Request) -> None:
        unknown = request.unknown or (request.state is RequestState.SENT and request.changes)
        deadline = request.on_deadline(unknown)
        if deadline is not None:
            self.extend(request, deadline)
        elif request.state is not RequestState.DONE:
            self.withdraw(request)

    def failure_of(self, request: Request) -> FailureInfo:
        """Return why a request got no final reply.

        A rejection because of a limit is reported only while the client is still connected to a Raft leader.
        """
        if request.reached and self.link.leading:
            return FailureInfo(f"the node rejected the request: {request.reached} is reached", reached=request.reached)
        return self.link.failure_info()
