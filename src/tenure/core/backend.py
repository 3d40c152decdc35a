"""The internal interface between the library and a backend (a Raft group or a store).

A backend only creates ``Call`` objects. Waiting for them, interrupts, cancellation and closing are implemented once, in
this module. Arguments are validated before they reach the backend. Lease names and node ids are passed as bytes, and
``timeout_s`` limits how long a call may take to determine its outcome.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from tenure.core import arguments
from tenure.core.arguments import AcquireSpec
from tenure.core.candidates import Candidacy, CandidateInfo, Candidates, Strategy
from tenure.core.facts import BackendFacts
from tenure.core.held_leases import HeldLeases
from tenure.core.index import Indexed, Position, QueueSize, Taken, Want
from tenure.core.lease_state import LeaseState
from tenure.core.limits import NODE_ID_MAX_BYTES
from tenure.core.promises import Promises
from tenure.core.shutdown import Shutdown
from tenure.core.values import (
    ClusterStatus,
    ExtendOutcome,
    LeaderGroupState,
    LeaseEvent,
    LeaseInfo,
    LeasePeriod,
    MemberInfo,
    Outcome,
    Record,
    WatchGap,
)
from tenure.runtime.call_loop import Call, CallLoop
from tenure.runtime.errors import LossReason, UsageError, closed_error
from tenure.runtime.io_thread import IoThread
from tenure.runtime.steps import without_loop
from tenure.runtime.waiters import TaskWaiter, ThreadWaiter, Waiter

TIMEOUT_S: Final = 5.0
CLOSE_LIMIT_S: Final = 5.0
# How long the runs of an unclosed job get to finish when its coordinator closes or its process exits.
CLOSE_JOBS_S: Final = 30.0
CLOSE_GRACE_S: Final = 1.0
NO_DRAIN: Final = (float("-inf"), float("-inf"))
LOSSES_KEPT: Final = 16
OUTBOX_LIST: Final = "outbox"
"""The waiting list of the workers that move runs out of the outbox."""
# ``release`` waits for the backend's confirmation if ``lease.reason`` is one of these, because the lease may still
# exist there. The empty string means that the lease is still held.
_RELEASABLE_REASONS: Final = frozenset(("", LossReason.REVOKED, LossReason.CLOSING))

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Steps = Generator[Call[Any], Any, T]
"""An operation that makes several backend calls, written as a generator that yields each call and gets its result."""

RecordItem = tuple[str, Record | None]
"""A key and its record, which is None if the record was deleted."""
EventPage = tuple[list[LeaseEvent | WatchGap], int]
Page = tuple[Iterable[T], Any]
"""One page of a listing, and the cursor of the next page. The cursor is None after the last page."""

Grants = Sequence[LeaseState] | None
"""The granted leases, which have already been added to ``Backend.held``, or None if the request was not granted."""


class Write(NamedTuple):
    """A request to write or delete a record.

    Attributes:
        value: the new value, or None to delete the record.
        expected_version: 0 if the record must not exist, or None to accept any version.
        message: a notification (ASCII without spaces) that is sent to all subscribers if the write succeeds. See
            ``Backend.subscribe``.
        purge: delete the record without leaving a tombstone, which keeps listings fast. Only for deletions without a
            lease. A crash may undo a purge, and a key that is created again may get lower versions than before. Without
            the tombstone, a client that lost the response to an earlier write cannot tell whether that write was
            applied. It then raises Indeterminate for an update or a conditional purge, and retries a creation.
        position: the record's place in the index after this write. With None, it has none.
    """

    key: bytes
    value: bytes | None
    lease: LeaseState | None
    expected_version: int | None
    message: str = ""
    purge: bool = False
    position: Position | None = None


class Loss(NamedTuple):
    """An event, such as a failover, in which the backend may have lost acknowledged writes.

    Times are Unix timestamps from the server's clock.

    Attributes:
        since: writes before this time are known to have survived. 0 if unknown.
        until: when the event happened.
        first_version: records with a lower version were last written before the event.
        copy: True if the data is a logical copy, so the original database may still be in use elsewhere.
    """

    since: float
    until: float
    first_version: int
    copy: bool = False


class OutboxRow(NamedTuple):
    """A submitted run in the outbox table.

    Attributes:
        written: the server's Unix timestamp of the insert.
        epoch: the store's epoch when the row was read. It changes with every crash, failover and restore.
    """

    id: int
    job: str
    written: float
    value: bytes
    epoch: str


class Outbox(Protocol):
    """The transactional outbox: a table into which the application's own transactions insert submitted runs.

    Methods that take a ``timeout`` are blocking, so call them through ``Backend.call_outbox``.

    Attributes:
        identity_query: SQL that returns the same value as ``identity()`` only on connections that see this table.
    """

    identity_query: str

    def insertion(self, job: str, values: Sequence[str]) -> tuple[str, ...]:
        """Return an SQL statement and its ``?`` parameters.

        The statement inserts one row for each value, in order. The values must not contain line breaks. The commit
        wakes the client that joined ``OUTBOX_LIST`` last, which stays on the list.
        """

    def identity(self, timeout: float) -> str: ...
    def rows(self, after: int, limit: int, timeout: float) -> list[OutboxRow]:
        """Return the rows with ids greater than ``after``, in ascending order."""

    def delete(self, ids: Sequence[int], epoch: str, timeout: float) -> None:
        """Delete rows that were read in ``epoch``, or do nothing if the epoch has changed since then.

        After a failover, the runs that were created from the rows may be lost, and the ids may belong to new rows.
        """

    def backlog(self, timeout: float) -> dict[str, tuple[int, float]]:
        """Return the number of rows and the timestamp of the oldest row for each job."""


def with_loss(losses: tuple[Loss, ...], new: Loss) -> tuple[Loss, ...]:
    """Append a data loss event. If the list is full, merge the two oldest entries into one that covers both."""
    if len(losses) < LOSSES_KEPT:
        return (*losses, new)
    since, until, first_version, copy = zip(*losses[:2], strict=True)
    return (Loss(min(since), max(until), max(first_version), any(copy)), *losses[2:], new)


class Wait(Protocol):
    """``Requests.wait``, with which an operation that consists of several calls waits for each of them."""

    def __call__(self, call: Call[T], /) -> Awaitable[T]: ...


class WatchFeed(Protocol[T_co]):
    """The source of a watch's items. It buffers one page and tracks the current position."""

    def next_call(self) -> Call[Any]:
        """Return a call that waits for the next page. Pass its result to ``store``, unless it is None (abandoned)."""

    def store(self, page: Any) -> None: ...
    def take(self) -> T_co | None:
        """Return the next buffered item, or None if the buffer is empty."""


class Election(Protocol):
    """One candidate's attempt to acquire a lease through a strategic election."""

    def steps(self) -> Steps[Grants]: ...
    def give_up(self) -> None:
        """Abandon the election. See ``Call.give_up``."""


class Backend(ABC):
    """One process's connection to the Raft group or store that keeps the leases and records.

    Attributes:
        loop: executes the calls.
        held: the leases that this process holds.
        timeout_s: the default timeout of calls.
        node_id: the default display name of this process.
        alive: returns whether the backend can still complete calls.
        skips_rate_limits: whether to ignore rate limits. The test helper ``JobDriver`` sets this, because its clock
            does not advance while a job runs.
        carries_messages: whether ``subscribe`` and ``Write.message`` work, at least within this process.
        limits_records: whether the capacity for records is limited, in which case ``records_used`` is supported.
        outbox: the transactional outbox, or None if the backend does not have one.
        close_jobs: set by the job engine. ``close_jobs(backend, limit_s, blocking)`` closes the backend's jobs, waits
            for their runs, and returns the seconds that this took. If ``blocking`` is true, it never suspends.
        rollout_ready: implements ``Coordinator.rollout_ready`` for an embedded node, and is None without one. It works
            on any thread, and also after closing or a fork.

    Args:
        io: the backend's own I/O thread, if it has one. The thread stops when the backend does.
        at_close: called on the loop after the last request has been sent.
    """

    promises: Promises
    skips_rate_limits = False
    carries_messages = False
    limits_records = False
    outbox: Outbox | None = None
    close_jobs: Callable[[Backend, float, bool], Awaitable[float]] | None = None
    rollout_ready: Callable[[], bool] | None = None

    def __init__(
        self,
        loop: CallLoop,
        held: HeldLeases,
        *,
        timeout_s: float,
        node_id: str,
        io: IoThread[Any] | None,
        at_close: Callable[[], object] | None = None,
        shutdown: Callable[..., Shutdown] = Shutdown,
    ) -> None:
        self.loop = loop
        self.held = held
        self.timeout_s = timeout_s
        self.node_id = node_id.encode("utf-8", "replace")[:NODE_ID_MAX_BYTES]
        self.shutdown = shutdown(loop, held, io, at_close)
        self.alive = self.shutdown.alive

    # Required operations. See ``Coordinator``, ``Lease`` and ``Records`` for their results and errors.

    @abstractmethod
    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        """Acquire one lease, and keep renewing it if ``spec.auto_extend`` is set.

        The wait may last up to 30 days, so a backend that has to poll must back off.
        """

    @abstractmethod
    def extend(self, lease: LeaseState, lease_ms: int) -> Call[ExtendOutcome]: ...
    @abstractmethod
    def verify(self, lease: LeaseState) -> Call[None]: ...
    @abstractmethod
    def release(self, lease: LeaseState, until: float, outcome: Outcome) -> Call[bool]:
        """Remove the lease from ``held`` and release it.

        The release is retried until the lease's deadline, ``until``, even if the caller has stopped waiting.
        """

    @abstractmethod
    def state(self, name: bytes, consistent: bool, timeout_s: float) -> Call[LeaderGroupState]: ...
    @abstractmethod
    def leases(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[LeaseInfo]]: ...
    @abstractmethod
    def revoke(self, name: bytes, slot: int | None, token: int | None, force: bool, timeout_s: float) -> Call[int]: ...
    @abstractmethod
    def read_record(self, key: bytes, timeout_s: float) -> Call[Record | None]: ...
    @abstractmethod
    def write_record(self, write: Write, timeout_s: float) -> Call[Any]:
        """Write or delete a record. The result is the new ``Record``, or for a deletion whether the record existed."""

    @abstractmethod
    def records(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[tuple[str, Record]]]: ...
    @abstractmethod
    def ready(self, timeout_s: float) -> Call[bool]: ...
    @abstractmethod
    async def facts(self, timeout_s: float, wait: Wait) -> BackendFacts:
        """Gather the facts for the health check. Raises CoordinationError if the backend is unreachable."""

    # Operations that the job engine uses. The defaults are suitable for an in-process backend.

    def take(self, wants: Sequence[Want], timeout_s: float) -> Call[list[Taken]]:
        """Reserve due records, and return an answer for each ``Want``. See ``tenure.core.index``.

        A write that was confirmed before this call began is either seen by it, or has wakened a client.
        """
        raise self._unsupported("take")

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout_s: float) -> Call[list[Indexed]]:
        """List the records of all queues whose names start with ``prefix``, in order, including reserved ones.

        The listing starts after the given queue, time and key. It has fewer than ``limit`` records only at the end.
        """
        raise self._unsupported("indexed")

    def queue_sizes(self, prefix: str, timeout_s: float) -> Call[dict[str, QueueSize]]:
        """Return the size of each queue whose name starts with ``prefix``, without transferring its records."""
        raise self._unsupported("queue_sizes")

    def on_wake(self, woken: Callable[[str], object]) -> Callable[[], object]:
        """Call ``woken`` with the name of a waiting list when this client is woken. See ``Position.wakes``.

        The name is empty if this client may have been dropped from its lists, for example after reconnecting. Returns a
        function that unsubscribes. All three run on the I/O thread.
        """
        raise self._unsupported("on_wake")

    def is_woken_remotely(self) -> bool:
        """Return whether ``on_wake`` currently also reports the writes of other processes."""
        return False

    def server_wall(self) -> float | None:
        """Return the server's current Unix time, or None if it is unknown. Thread-safe, and does no I/O."""
        return None

    def drain_period(self) -> tuple[float, float]:
        """Return when the latest drain began and when its last notification expires, on ``loop.clock``.

        During a drain, the backend is about to stop, so new work may be unable to save its results. This method is
        thread-safe and does no I/O.
        """
        return NO_DRAIN

    def is_draining(self, for_s: float = 0.0) -> bool:
        """Return whether a drain is in progress and has lasted at least ``for_s`` seconds."""
        began, until = self.drain_period()
        return began + for_s <= self.loop.clock() < until

    def epoch_changes(self) -> int:
        """Return a counter that increases when a response reveals a crash, failover or restore of a store.

        This method is thread-safe and does no I/O.
        """
        return 0

    def known_losses(self) -> tuple[Loss, ...] | None:
        """Return the data loss events known as of the server's last response, oldest first.

        Returns None if ``losses`` has to query the server for them. This method is thread-safe and does no I/O.
        """
        return ()

    def losses(self, timeout_s: float) -> Call[tuple[Loss, ...]]:
        """Fetch the data loss events. Raises Unavailable while the extent of the latest loss is being determined."""
        raise self._unsupported("losses")

    def subscribe(self, on_message: Callable[[str], object]) -> Callable[[], object]:
        """Call ``on_message`` with each ``Write.message``, or with an empty string if messages may have been missed.

        Returns a function that unsubscribes. Call both this method and the returned function on the I/O thread, which
        is also where ``on_message`` runs.
        """
        raise self._unsupported("subscribe")

    def receives_remote_messages(self) -> bool:
        """Return whether subscribers currently also receive messages from other processes."""
        return False

    def call_outbox(self, call: Callable[[float], T], timeout_s: float) -> Call[T]:
        """Run a blocking ``outbox`` method, passing it the remaining timeout. It is retried if there is no response."""
        raise self._unsupported("outbox")

    def records_used(self, timeout_s: float) -> Call[float]:
        """Return the fraction of the record capacity that is in use, from 0 to 1."""
        raise self._unsupported("records_used")

    # Optional features. ``Promises`` says which of them a backend supports.

    def acquire_all(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        raise self._unsupported("acquire_all")

    def newest_event(self, timeout_s: float) -> Call[int]:
        raise self._unsupported("watch")

    def events(self, prefix: bytes, after: int, extended: bool) -> Call[EventPage]:
        """Wait for lease events. The result also includes the sequence number to resume from."""
        raise self._unsupported("watch")

    def record_feed(self, prefix: bytes) -> WatchFeed[tuple[str, Record | None]]:
        raise self._unsupported("records.watch")

    async def lease_history(self, name: bytes, timeout_s: float, wait: Wait) -> list[LeasePeriod]:
        raise self._unsupported("lease_history")

    def register_candidate(
        self, name: bytes, info: CandidateInfo, ttl_ms: int, only_if_absent: bool, timeout_s: float
    ) -> Call[bool]:
        raise self._unsupported("strategic election")

    def unregister_candidate(self, name: bytes, node_id: bytes, timeout_s: float) -> Call[None]:
        raise self._unsupported("strategic election")

    def keep_candidate(self, name: bytes, info: CandidateInfo, ttl_ms: int, timeout_s: float) -> Call[Candidacy]:
        raise self._unsupported("strategic election")

    def candidates(self, name: bytes, timeout_s: float) -> Call[Candidates]:
        raise self._unsupported("strategic election")

    def election(self, spec: AcquireSpec, strategy: Strategy, claim_ms: int, timeout_s: float) -> Election:
        raise self._unsupported("strategic election")

    def status(self, timeout_s: float) -> Call[ClusterStatus]:
        raise self._unsupported("status")

    def members(self, timeout_s: float) -> Call[tuple[MemberInfo, ...]]:
        raise self._unsupported("members")

    def resize(self, voters: object, timeout_s: float) -> Call[None]:
        raise self._unsupported("members")

    def change_members(self, node_id: object, add: bool, timeout_s: float) -> Call[None]:
        raise self._unsupported("members")

    def transfer_leadership(self, to: object, timeout_s: float) -> Call[None]:
        raise self._unsupported("transfer_leadership")

    def _unsupported(self, part: str) -> UsageError:
        return UsageError(
            f"{part} is not supported on {self.promises.store}", "see coordinator.promises for the supported features"
        )

    # Precondition checks.

    def check_process(self) -> None:
        """Raise UsageError if this process is a forked child of the one that opened the backend."""
        if self.loop.forked:
            raise UsageError(
                "this lease or watch belongs to the parent of this forked process",
                "create a new one from the coordinator after the fork",
            )

    def check_open(self, about: str) -> None:
        """Raise UsageError in a forked child, or if the backend is closing."""
        self.check_process()
        if self.loop.closing:
            raise closed_error(about)

    def check_blocking(self) -> None:
        """Raise UsageError in a forked child, or on the I/O thread, where a blocking call would deadlock."""
        self.check_process()
        if self.loop.on_thread:
            raise UsageError(
                "a blocking call on the coordinator's own I/O thread would deadlock", "use coordinator.aio instead"
            )

    def timeout(self, timeout: object) -> float:
        """Validate a ``timeout`` argument and return it in seconds. None selects the backend's default."""
        return self.timeout_s if timeout is None else arguments.timeout_s(timeout)

    # These methods start calls and wait for their results.

    def run(self, call: Call[T]) -> T:
        """Start a call and block until it completes. If the wait is interrupted, the call is abandoned."""
        self.check_blocking()
        waiter = ThreadWaiter(self.loop.wake_soon)
        try:
            self.loop.start(call, waiter)
            value: T = waiter.wait(self.alive)
            return value
        except BaseException:
            self.loop.post(call.give_up)
            raise

    async def run_async(self, call: Call[T]) -> T:
        """The asyncio version of ``run``."""
        self.check_process()
        waiter = TaskWaiter()
        try:
            self.loop.start(call, waiter)
            value: T = await waiter.future
            return value
        except BaseException:
            self.loop.post(call.give_up)
            raise

    def begin_release(self, lease: LeaseState, outcome: Outcome, waiter: Waiter | None) -> str | None:
        """Start releasing a lease.

        Returns None if there is nothing to wait for. Otherwise returns the reason why the lease had already ended, or
        an empty string if it was still held.
        """
        outcome = Outcome(outcome)
        until = lease.deadline()
        if not lease.free_early and (lease.interrupted or outcome in (Outcome.CANCELLED, Outcome.LOST)):
            # The work was interrupted, and part of it may still be running elsewhere. Stop renewing the lease and let
            # it expire.
            lease.mark_released()
            self.held.remove(lease)
            return None
        try:
            reason = lease.mark_released()
            if reason is None or self.loop.stopped:
                return None
            should_wait = reason in _RELEASABLE_REASONS
            self.loop.start(self.release(lease, until, outcome), waiter if should_wait else None)
            return reason if should_wait else None
        except BaseException:
            # Ctrl-C may arrive after the lease was marked as released but before the call started. Releasing twice is
            # harmless.
            if lease.released_by_holder:
                self.loop.start(self.release(lease, until, outcome), None)
            raise

    # Closing the backend. The sequence is implemented in ``Shutdown``.

    def close_when_unreferenced(self) -> None:
        """Shut down automatically once the backend is garbage-collected and has no leases or pending calls."""
        weakref.finalize(self, self.shutdown.end_when_idle).atexit = False

    def close(self, limit_s: float | None) -> None:
        """Close the backend and wait for it to stop. If interrupted, closing continues in the background.

        A limit of None allows ``CLOSE_JOBS_S`` for jobs and then ``CLOSE_LIMIT_S`` for other lease holders.
        """
        waiter = ThreadWaiter()
        try:
            self._announce_close(limit_s)
            limit_s = without_loop(self._finish_jobs(limit_s, blocking=True))
            if self.shutdown.begin(limit_s, lambda: waiter.finish(None)):
                waiter.wait_for(self.shutdown.longest_s(limit_s) + CLOSE_GRACE_S)
        except BaseException:
            self.close_soon(limit_s)
            raise
        self.shutdown.end()

    async def close_async(self, limit_s: float | None) -> None:
        """The asyncio version of ``close``."""
        try:
            self._announce_close(limit_s)
            limit_s = await self._finish_jobs(limit_s, blocking=False)
            waiter = TaskWaiter()
            if self.shutdown.begin(limit_s, lambda: waiter.finish(None)):
                await waiter.future
        except BaseException:
            self.close_soon(limit_s)
            raise
        self.shutdown.end()

    def _announce_close(self, limit_s: float | None) -> None:
        if limit_s != 0:
            self.shutdown.announce()

    def close_soon(self, limit_s: float | None) -> None:
        """Close the backend in the background, without letting its jobs finish first."""
        self.shutdown.begin_and_end(CLOSE_LIMIT_S if limit_s is None else limit_s)

    async def _finish_jobs(self, limit_s: float | None, *, blocking: bool) -> float:
        """Close the backend's jobs, and return the limit that remains for other lease holders."""
        jobs_s = CLOSE_JOBS_S if limit_s is None else limit_s - min(limit_s / 4, CLOSE_LIMIT_S)
        took_s = 0.0
        if self.close_jobs is not None and jobs_s and self.alive():
            took_s = await self.close_jobs(self, jobs_s, blocking)
        return CLOSE_LIMIT_S if limit_s is None else limit_s - min(took_s, jobs_s)
