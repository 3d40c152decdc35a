"""The wall between the library and the place where its leases are kept.

Knows: which calls a backend offers, and how threads and tasks wait for them. Must not know: how a backend carries them out.

A backend only makes ``Call`` objects. Waiting, interrupts, cancellation and closing are written once, here. Arguments arrive checked.
Names and node ids are bytes, and ``timeout_s`` is how long a call may take to find out what happened.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from tenure.core import arguments
from tenure.core.arguments import AcquireSpec
from tenure.core.candidates import Candidacy, CandidateInfo, Candidates, Strategy
from tenure.core.errors import LossReason, UsageError, closed_error
from tenure.core.held_leases import HeldLeases
from tenure.core.lease_state import LeaseState
from tenure.core.limits import NODE_ID_MAX_BYTES
from tenure.core.promises import Promises
from tenure.core.runtime.call_loop import Call, CallLoop
from tenure.core.runtime.io_thread import IoThread
from tenure.core.runtime.shutdown import Shutdown
from tenure.core.runtime.waiters import TaskWaiter, ThreadWaiter, Waiter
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

TIMEOUT_S: Final = 5.0
CLOSE_LIMIT_S: Final = 5.0
CLOSE_GRACE_S: Final = 1.0
LOSSES_KEPT: Final = 16
# Reasons for which a release is still worth waiting for: it frees the name early.
_WORTH_RELEASING: Final = frozenset(("", LossReason.REVOKED, LossReason.CLOSING))

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Steps = Generator[Call[Any], Any, T]
"""A verb of several calls. It runs in its caller's thread or task, yields each call, and gets its value or error."""

Page = tuple[Iterable[T], Any]
"""A part of a listing, and the cursor for the next part. The first cursor is None, and so is the one after the end."""

Grants = Sequence[LeaseState] | None
"""Leases that are in ``Backend.held`` already. None: not granted."""


class Write(NamedTuple):
    """One write of a record.

    Attributes:
        value: None deletes the record.
        expected_version: 0 if the record must not exist, or None for any version.
        message: sent to all subscribers if the write succeeds. It is ASCII without spaces. See ``Backend.subscribe``.
        purge: for a deletion without a lease. It leaves nothing behind for listings to read, and need not survive a crash. If the
            key is created again, its versions are not guaranteed to exceed the earlier ones. A purge also erases the evidence
            of writes whose answer was lost: an update or a conditional purge then raises Indeterminate, and a creation is repeated.
    """

    key: bytes
    value: bytes | None
    lease: LeaseState | None
    expected_version: int | None
    message: str = ""
    purge: bool = False


class Loss(NamedTuple):
    """An event in which the backend may have lost confirmed writes. Times are seconds since 1970, by the server's clock.

    Attributes:
        since: writes from before this time have survived. 0 if that is unknown.
        until: when the event happened.
        first_version: records with a lower version were last written before the event.
        copy: the data is a logical copy, so the original may still be in use elsewhere.
    """

    since: float
    until: float
    first_version: int
    copy: bool = False


class OutboxRow(NamedTuple):
    """``written`` is when the row was inserted, in seconds since 1970 by the server's clock."""

    id: int
    job: str
    written: float
    value: bytes


class Outbox(Protocol):
    """A table beside the records, into which the user's own transactions insert submitted runs.

    The methods that take a ``timeout`` block, so call them through ``Backend.ask_outbox``.

    Attributes:
        identity_query: SQL that returns ``identity()`` on a connection that sees this very table, and anything else on others.
    """

    identity_query: str

    def insertion(self, job: str, value: str, message: str) -> tuple[str, ...]:
        """A statement, followed by the values for its question marks. It inserts a row, and sends the message at the commit."""

    def identity(self, timeout: float) -> str: ...
    def rows(self, after: int, limit: int, timeout: float) -> list[OutboxRow]:
        """The rows whose ids are above ``after``, in ascending order."""

    def delete(self, ids: Sequence[int], timeout: float) -> None: ...
    def backlog(self, timeout: float) -> dict[str, tuple[int, float]]:
        """By job, the number of rows and when the oldest was written."""


def with_loss(losses: tuple[Loss, ...], new: Loss) -> tuple[Loss, ...]:
    """Append a loss. If there are too many, the two oldest become one that covers both."""
    if len(losses) < LOSSES_KEPT:
        return (*losses, new)
    since, until, first_version, copy = zip(*losses[:2], strict=True)
    return (Loss(min(since), max(until), max(first_version), any(copy)), *losses[2:], new)


class Feed(Protocol[T_co]):
    """The position of a watch."""

    def next_call(self) -> Call[Any]:
        """Return a call that waits for more items. Its value goes to ``store``, unless it is None: the call was given up."""

    def store(self, page: Any) -> None: ...
    def take(self) -> T_co | None:
        """Return the next item that is here already."""


class Election(Protocol):
    """One caller's way to a name as a candidate."""

    def steps(self) -> Steps[Grants]: ...
    def give_up(self) -> None:
        """As ``Call.give_up``."""


class Backend(ABC):
    """One process's way to the leases.

    Attributes:
        loop: carries the calls out.
        held: the leases that this process holds.
        timeout_s: for verbs that give no timeout of their own.
        node_id: what people see of this process, where a verb names no other.
        alive: whether the backend can still answer.
        skips_rate_limits: a ``JobDriver`` uses it, whose clock stands still while a job runs.
        carries_messages: ``subscribe`` and ``Write.message`` work, at least within this process.
        lists_in_order: ``records`` returns the keys in ascending order.
        limits_records: the records have little room, and ``records_used`` works.
        outbox: None unless the records are in a database whose transactions can submit runs.

    Args:
        io: the thread that belongs to this backend and ends with it, if there is one.
        at_close: called on the loop when nothing is sent any more.
    """

    promises: Promises
    skips_rate_limits = False
    carries_messages = False
    lists_in_order = False
    limits_records = False
    outbox: Outbox | None = None

    def __init__(
        self,
        loop: CallLoop,
        held: HeldLeases,
        *,
        timeout_s: float,
        node_id: str,
        io: IoThread[Any] | None,
        at_close: Callable[[], object] | None = None,
        shutdown: type[Shutdown] = Shutdown,
    ) -> None:
        self.loop = loop
        self.held = held
        self.timeout_s = timeout_s
        self.node_id = node_id.encode("utf-8", "replace")[:NODE_ID_MAX_BYTES]
        self.shutdown = shutdown(loop, held, io, at_close)
        self.alive = self.shutdown.alive

    # What every backend does. ``Coordinator``, ``Lease`` and ``Records`` describe the values and errors.

    @abstractmethod
    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        """Wait for one name, for up to 30 days: poll with a growing pause if you must. Renew the lease if ``spec`` says so."""

    @abstractmethod
    def extend(self, lease: LeaseState, lease_ms: int) -> Call[ExtendOutcome]: ...
    @abstractmethod
    def verify(self, lease: LeaseState) -> Call[None]: ...
    @abstractmethod
    def release(self, lease: LeaseState, until: float, outcome: Outcome) -> Call[bool]:
        """Remove the lease from ``held``, and free its name. It goes on without a caller. ``until``: the lease's last deadline."""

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
        """The value is the written ``Record``, or for a deletion whether the record existed."""

    @abstractmethod
    def records(self, prefix: bytes, cursor: Any, timeout_s: float) -> Call[Page[tuple[str, Record]]]: ...
    @abstractmethod
    def ready(self, timeout_s: float) -> Call[bool]: ...
    @abstractmethod
    def history_began_ms(self, number: int) -> int:
        """See ``Coordinator.history_began``; in milliseconds."""

    # What the job engine needs. The defaults suit a backend that lives in one process.

    def server_wall(self) -> float | None:
        """The server's wall clock in seconds since 1970, or None if it is not known. It makes no request, and any thread may call it."""
        return None

    def known_losses(self) -> tuple[Loss, ...] | None:
        """The possible losses up to the last answer from the server, oldest first, or None if ``losses`` must find out.

        It makes no request, and any thread may call it.
        """
        return ()

    def losses(self, timeout_s: float) -> Call[tuple[Loss, ...]]:
        """Find out the possible losses. The call raises Unavailable while the decision about the last event is still open."""
        raise self._lacks("losses")

    def subscribe(self, on_message: Callable[[str], object]) -> Callable[[], object]:
        """Call ``on_message`` with each ``Write.message``, or with an empty string if messages may have been missed.

        This method, ``on_message`` and the returned function, which ends the subscription, all run on the I/O thread.
        """
        raise self._lacks("subscribe")

    def hears_others(self) -> bool:
        """Whether subscribers currently receive the messages of other processes, too."""
        return False

    def ask_outbox(self, call: Callable[[float], T], timeout_s: float) -> Call[T]:
        """Make a call of ``outbox`` with the time that is left. It is repeated if it gets no answer."""
        raise self._lacks("outbox")

    def records_used(self, timeout_s: float) -> Call[float]:
        """The share of the room for records that is in use, from 0 to 1."""
        raise self._lacks("records_used")

    # Optional parts: see ``Promises``.

    def acquire_all(self, spec: AcquireSpec, timeout_s: float) -> Call[Grants]:
        raise self._lacks("acquire_all")

    def export(self, lease: LeaseState, lease_ms: int) -> Call[str]:
        raise self._lacks("export")

    def resume(self, text: object, timeout_s: float) -> Call[LeaseState]:
        raise self._lacks("resume")

    def newest_event(self, timeout_s: float) -> Call[int]:
        raise self._lacks("watch")

    def events(self, prefix: bytes, after: int, extended: bool) -> Call[tuple[list[LeaseEvent | WatchGap], int]]:
        """Wait for events. The value also has the number to go on after."""
        raise self._lacks("watch")

    def record_feed(self, prefix: bytes) -> Feed[tuple[str, Record | None]]:
        raise self._lacks("records.watch")

    def lease_history(self, name: bytes, timeout_s: float) -> Steps[list[LeasePeriod]]:
        raise self._lacks("lease_history")

    def register_candidate(
        self, name: bytes, info: CandidateInfo, ttl_ms: int, only_if_absent: bool, timeout_s: float
    ) -> Call[bool]:
        raise self._lacks("strategic election")

    def unregister_candidate(self, name: bytes, node_id: bytes, timeout_s: float) -> Call[None]:
        raise self._lacks("strategic election")

    def keep_candidate(self, name: bytes, info: CandidateInfo, ttl_ms: int, timeout_s: float) -> Call[Candidacy]:
        raise self._lacks("strategic election")

    def candidates(self, name: bytes, timeout_s: float) -> Call[Candidates]:
        raise self._lacks("strategic election")

    def election(self, spec: AcquireSpec, strategy: Strategy, claim_ms: int, timeout_s: float) -> Election:
        raise self._lacks("strategic election")

    def status(self, timeout_s: float) -> Call[ClusterStatus]:
        raise self._lacks("status")

    def members(self, timeout_s: float) -> Call[tuple[MemberInfo, ...]]:
        raise self._lacks("members")

    def change_members(self, node_id: object, add: bool, timeout_s: float) -> Call[None]:
        raise self._lacks("members")

    def transfer_leadership(self, to: object, timeout_s: float) -> Call[None]:
        raise self._lacks("transfer_leadership")

    def _lacks(self, part: str) -> UsageError:
        return UsageError(
            f"{part} does not work on {self.promises.store}", "coordinator.promises says what works there"
        )

    # Checks.

    def check_process(self) -> None:
        """Raises UsageError in a forked child."""
        if self.loop.forked:
            raise UsageError(
                "this lease or watch belongs to the parent of this forked process",
                "get another one from the coordinator, after the fork",
            )

    def check_open(self, about: str) -> None:
        """Raises UsageError in a forked child, or if the backend accepts no new calls."""
        self.check_process()
        if self.loop.closing:
            raise closed_error(about)

    def check_blocking(self) -> None:
        """Raises UsageError in a forked child, or where blocking would never end."""
        self.check_process()
        if self.loop.on_thread:
            raise UsageError(
                "a blocking call on the coordinator's own I/O thread would never end", "use coordinator.aio there"
            )

    def timeout(self, timeout: object) -> float:
        """The timeout that a verb was given, or the backend's. Raises UsageError for a bad one."""
        return self.timeout_s if timeout is None else arguments.timeout_s(timeout)

    # Waiting for calls.

    def run(self, call: Call[T]) -> T:
        """Begin a call and block until its result is there. An interrupted call leaves nothing behind."""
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
        """``run`` for a task."""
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
        """Begin a release. Returns why the lease was over before (empty: it was not), or None if there is nothing to wait for."""
        outcome, until = Outcome(outcome), lease.deadline()
        if not lease.free_early and (lease.cut_off or outcome in (Outcome.CANCELLED, Outcome.LOST)):
            # The work was cut off, and a part of it may go on elsewhere. Stop renewing, and let the lease run out.
            lease.give_back()
            self.held.remove(lease)
            return None
        try:
            reason = lease.give_back()
            if reason is None or self.loop.stopped:
                return None
            worth_it = reason in _WORTH_RELEASING
            self.loop.start(self.release(lease, until, outcome), waiter if worth_it else None)
            return reason if worth_it else None
        except BaseException:
            # Ctrl-C may come after the holder has let go and before the call began. A second call does no harm.
            if lease.given_back:
                self.loop.start(self.release(lease, until, outcome), None)
            raise

    # The end: see ``Shutdown``.

    def end_when_forgotten(self) -> None:
        """End the backend by itself once nobody has it any more, it holds nothing, and nothing is under way."""
        weakref.finalize(self, self.shutdown.end_when_idle).atexit = False

    def close(self, limit_s: float) -> None:
        """Close, and wait for the end. If the caller is interrupted, the backend closes without it."""
        waiter = ThreadWaiter()
        try:
            if self.shutdown.begin(limit_s, lambda: waiter.finish(None)):
                waiter.patience(self.shutdown.longest_s(limit_s) + CLOSE_GRACE_S)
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
