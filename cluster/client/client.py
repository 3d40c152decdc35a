"""One client: its parts put together, as the threads and event loops of an application use them."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from tenure.cluster.client import arguments
from tenure.cluster.client.acquire import AcquireRequest
from tenure.cluster.client.connector import Connector
from tenure.cluster.client.dispatcher import Call, Dispatcher
from tenure.cluster.client.election.registrations import Registrations
from tenure.cluster.client.held_leases import HeldLeases
from tenure.cluster.client.io_thread import IoThread
from tenure.cluster.client.lease_requests import ReleaseRequest
from tenure.cluster.client.lease_state import LeaseState
from tenure.cluster.client.operations import Operation
from tenure.cluster.client.renewal import Sessions
from tenure.cluster.client.results import TaskWaiter, ThreadWaiter, Waiter
from tenure.cluster.client.shutdown import FLUSH_S, Shutdown
from tenure.cluster.client.witness import Witness
from tenure.cluster.errors import LossReason, UsageError
from tenure.cluster.platform.env import boot_clock, default_node_id, process_id
from tenure.cluster.platform.forks import PerProcess
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.platform.processes import can_meet, own_mark
from tenure.cluster.protocol.codes import Outcome
from tenure.cluster.protocol.limits import NODE_ID_MAX_BYTES

TIMEOUT_S: Final = 5.0
CLOSE_LIMIT_S: Final = 5.0
CLOSE_GRACE_S: Final = 1.0
# Reasons for which a release is still worth waiting for: it frees the name early.
_WORTH_RELEASING: Final = frozenset(("", LossReason.REVOKED, LossReason.CLOSING))

P = ParamSpec("P")
T = TypeVar("T")


class Client:
    """The parts of one client, and how callers reach them. It belongs to the process that made it.

    Args:
        connector: the way to the nodes.
        timeout: seconds, 0.001 to 1 day: how long a verb may take to find out what happened, if the call gives no timeout.
        node_id: the name that people see for the holder. None: ``hostname:pid``.
        io: the thread that this client runs on and that ends with it. None: a new one.
        env: instead of ``io``, the env of a loop that runs elsewhere and outlives this client.
        at_close: called on the loop when nothing is sent any more.
        role: ``"client"``, or ``"admin"`` for operators' verbs.

    Raises:
        UsageError: a bad ``timeout`` or ``node_id``.

    Attributes:
        timeout_s: how long finding out what happened may take, where a verb has no timeout of its own.
        node_id: what people see of this process, where a verb names no other.
        alive: whether the client can still answer.
    """

    def __init__(
        self,
        connector: Connector,
        *,
        timeout: arguments.Seconds = TIMEOUT_S,
        node_id: str | None = None,
        io: IoThread | None = None,
        env: Env | None = None,
        at_close: Callable[[], object] | None = None,
        role: str = "client",
        shutdown: type[Shutdown] = Shutdown,
    ) -> None:
        timeout_s = arguments.timeout_s(timeout)
        if node_id is not None:
            arguments.node_id(node_id)
        if env is None:
            io = io if io is not None else IoThread()
            env = io.env
        shown = node_id if node_id is not None else default_node_id()
        self._process = process_id()
        self.timeout_s = timeout_s
        self.node_id = shown.encode("utf-8", "replace")[:NODE_ID_MAX_BYTES]
        self._id = env.entropy(16)
        self.dispatcher = Dispatcher(env, connector, Hello(role, shown[:NODE_ID_MAX_BYTES], self._id))
        self.held = HeldLeases(self.dispatcher)
        self.sessions = Sessions(self.dispatcher, self.held)
        self.registrations = Registrations(self.dispatcher)
        self.dispatcher.listeners = (self.sessions, self.held, self.registrations)
        self.witness = Witness(env, self.dispatcher)
        self.shutdown = shutdown(self.sessions, self.registrations, io, at_close)
        self.alive = self.shutdown.alive

    def let_others_watch(self, cluster_id: bytes = b"", boot_key: bytes = b"") -> None:
        """Let the processes of this machine notice at once when this one dies. Call this before the first request.

        ``cluster_id``: if it is known already. Otherwise this begins with the first connection. ``boot_key``: of a node in this process.
        """
        if boot_key:
            self.witness.register(boot_key)
        if can_meet():
            # Also if nobody else is there yet: what this process starts before others come must carry the mark.
            own_mark()
            self.witness.register(self._id)
            self.dispatcher.listeners = (*self.dispatcher.listeners, self.witness)
            if cluster_id:
                self.dispatcher.post(self.witness.linked, cluster_id)

    def end_when_forgotten(self) -> None:
        """End the client by itself once nobody has it any more, it holds nothing, and nothing is under way."""
        weakref.finalize(self, self.shutdown.end_when_idle).atexit = False

    # Checks.

    def check_process(self) -> None:
        """Raises UsageError in a forked child."""
        if self.dispatcher.forked:
            raise UsageError(
                f"this lease or watch belongs to process {self._process}, and this is a forked child",
                "get one of its own from the coordinator, after the fork",
            )

    def check_open(self, about: str) -> None:
        """Raises UsageError in a forked child, or if the client accepts no new calls."""
        self.check_process()
        if self.dispatcher.closing:
            raise _closed(about)

    def check_blocking(self) -> None:
        """Raises UsageError in a forked child, or where blocking would never end."""
        self.check_process()
        if self.dispatcher.on_thread:
            raise UsageError("a blocking call on the coordinator's own I/O thread would never end", "use coordinator.aio there")

    # Calls.

    def timeout(self, timeout: object) -> float:
        """The timeout that a verb was given, or the client's. Raises UsageError for a bad one."""
        return self.timeout_s if timeout is None else arguments.timeout_s(timeout)

    def acquisition(
        self,
        name: object,
        lease_time: object,
        wait_time: object,
        max_leaders: object,
        min_lease_time: object,
        auto_extend: object,
        metadata: object,
        node_id: object,
        free_early: object,
        timeout: object,
    ) -> AcquireRequest:
        """The request for one name, not yet begun. Raises UsageError for a bad argument, and as ``check_open``."""
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, self.node_id,
            free_early,
        )  # fmt: skip
        self.check_open("acquire")
        return AcquireRequest(self.sessions, spec, self.timeout(timeout))

    def release(self, lease: LeaseState, outcome: Outcome) -> bool:
        """See ``Lease.release``."""
        self.check_blocking()
        waiter = ThreadWaiter(self.dispatcher.wake_soon)
        reason = self.begin_release(lease, outcome, waiter)
        return reason is not None and bool(waiter.wait(self.alive)) and reason != LossReason.REVOKED

    def begin_release(self, lease: LeaseState, outcome: Outcome, waiter: Waiter | None) -> str | None:
        """Begin a release. Returns why the lease was over before (empty: it was not), or None if there is nothing to wait for."""
        dispatcher = self.dispatcher
        outcome, until = Outcome(outcome), lease.deadline()
        if not lease.free_early and outcome in (Outcome.CANCELLED, Outcome.LOST):
            # The work was cut off, and a part of it may go on elsewhere. Stop renewing, and let the lease run out.
            lease.give_back()
            self.held.remove(lease)
            return None
        try:
            reason = lease.give_back()
            if reason is None or dispatcher.stopped:
                return None
            worth_it = reason in _WORTH_RELEASING
            dispatcher.start(ReleaseRequest(dispatcher, self.held, lease, until, outcome, self.timeout_s), waiter if worth_it else None)
            return reason if worth_it else None
        except BaseException:
            # Ctrl-C may come after the lease was given back and before the request was sent. A second request does no harm.
            if lease.given_back:
                dispatcher.start(ReleaseRequest(dispatcher, self.held, lease, until, outcome, self.timeout_s), None)
            raise

    def run(self, call: Call) -> Any:
        """Begin a call and block until its result is there. An interrupted call leaves nothing behind."""
        self.check_blocking()
        waiter = ThreadWaiter(self.dispatcher.wake_soon)
        try:
            self.dispatcher.start(call, waiter)
            return waiter.wait(self.alive)
        except BaseException:
            self.dispatcher.post(call.give_up)
            raise

    async def run_async(self, call: Call) -> Any:
        """``run`` for a task."""
        self.check_process()
        waiter = TaskWaiter()
        try:
            self.dispatcher.start(call, waiter)
            return await waiter.future
        except BaseException:
            self.dispatcher.post(call.give_up)
            raise

    def ask(self, operation: Operation[T], timeout: object = None) -> T:
        """Run one verb and block until its value is there."""
        self.check_open(operation.about)
        value: T = self.run(operation.request(self.dispatcher, operation, self.timeout(timeout)))
        return value

    async def ask_async(self, operation: Operation[T], timeout: object = None) -> T:
        """``ask`` for a task."""
        self.check_open(operation.about)
        value: T = await self.run_async(operation.request(self.dispatcher, operation, self.timeout(timeout)))
        return value

    # The end: see ``Shutdown``.

    def close(self, limit_s: float) -> None:
        """Close, and wait for the end. If the caller is interrupted, the client closes without it."""
        waiter = ThreadWaiter()
        try:
            if self.shutdown.begin(limit_s, lambda: waiter.finish(None)):
                waiter.patience(limit_s + FLUSH_S + CLOSE_GRACE_S)
        except BaseException:
            self.shutdown.begin_and_end(limit_s)
            raise
        self.shutdown.end()

    async def close_async(self, limit_s: float) -> None:
        """``close`` for a task."""
        try:
            waiter = TaskWaiter()
            if self.shutdown.begin(limit_s, lambda: waiter.finish(None)):
                await waiter.future
        except BaseException:
            self.shutdown.begin_and_end(limit_s)
            raise
        self.shutdown.end()


def _closed(about: str) -> UsageError:
    return UsageError(f"{about}: this coordinator is closed", "open another one")


class Clients:
    """The clients behind one coordinator: each process that uses it has its own.

    Args:
        first: the client of this process. None: it opens one on first use, so that a server can fork before any thread runs.
        open_client: opens one for a process that has none. None: only this process can use the coordinator.
        node_id: what ``open_client`` gives its clients.
    """

    def __init__(self, first: Client | None, open_client: Callable[[], Client] | None, node_id: str | None) -> None:
        self._open_client = open_client
        self._node_id = node_id
        self._closed = False
        self.clock = boot_clock if first is None else first.dispatcher.clock
        # No bound method: a cycle would keep a forgotten coordinator open until the garbage collector runs.
        self._each = PerProcess(functools.partial(Clients._open, weakref.proxy(self)))
        if first is not None:
            self._each.set(first)
        self.get = self._each.get

    def _open(self) -> Client:
        self.check_open("the call")
        assert self._open_client is not None
        return self._open_client()

    @property
    def node_id(self) -> str:
        client = self._each.peek()
        return (self._node_id or default_node_id()) if client is None else client.node_id.decode("utf-8", "replace")

    @property
    def closed(self) -> bool:
        client = self._each.peek()
        return self._closed if client is None else client.dispatcher.closing

    def check_open(self, about: str) -> None:
        """Raises UsageError if the coordinator is closed, or cannot work in this process."""
        if self.closed:
            raise _closed(about)
        if self._open_client is None and self._each.peek() is None:
            raise UsageError(
                f"{about}: this coordinator keeps its leases in the memory of one process, and this is a forked child",
                "to share leases between processes, use tenure.connect or tenure.join_or_connect",
            )

    def close(self) -> Client | None:
        """Open no client any more. Returns the one of this process, which the caller must close."""
        with self._each.lock:
            self._closed = True
            return self._each.peek()


class _Verbs:
    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    @property
    def _client(self) -> Client:
        return self._clients.get()


class Verbs(_Verbs):
    """The base of what threads use. A verb of one request ends with ``return self._ask(…)``, which blocks."""

    def _ask(self, operation: Operation[T], timeout: object = None) -> T:
        return self._client.ask(operation, timeout)

    def _run(self, call: Call) -> Any:
        return self._client.run(call)


class AsyncVerbs(_Verbs):
    """The base of what tasks use. Its verbs of one request are those of a ``Verbs``, ``awaited``."""

    def _ask(self, operation: Operation[T], timeout: object = None) -> Coroutine[Any, Any, T]:
        return self._client.ask_async(operation, timeout)

    def _run(self, call: Call) -> Any:
        return self._client.run_async(call)


def awaited(verb: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return the form for tasks of a blocking verb of one request: with an ``AsyncVerbs``, what the verb returns can be awaited."""

    @functools.wraps(verb)
    async def for_tasks(self: AsyncVerbs, /, *args: P.args, **kwargs: P.kwargs) -> T:
        asked: Any = verb(self, *args, **kwargs)
        value: T = await asked
        return value

    return for_tasks
