"""The lifecycle of a lease on a store: acquiring, renewing and releasing it."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, Final

from tenure.core.arguments import AcquireSpec
from tenure.core.backend import Grants, Write
from tenure.core.held_leases import HeldLeases, log_revocation
from tenure.core.index import Position
from tenure.core.lease_state import RENEW_AT, LeaseState, counted_from
from tenure.core.limits import CLOCK_DRIFT
from tenure.core.values import Extended, ExtendOutcome, NotHeld, Outcome, Unknown
from tenure.runtime import logs
from tenure.runtime.errors import LossReason, UsageError, lost_error
from tenure.runtime.text import program
from tenure.runtime.waiters import reap_closed_loops
from tenure.stores.renewals import RenewalQueue
from tenure.stores.rules.bodies import NameBody, decode
from tenure.stores.rules.documents import ROOT, Draft, refused
from tenure.stores.rules.grants import Acquisition, GrantRules
from tenure.stores.rules.leases import Hold, LeaseRules
from tenure.stores.rules.names import NAMES
from tenure.stores.rules.records import RecordWrite
from tenure.stores.rules.requests import Rule, Sleep
from tenure.stores.runner import StoreLoop
from tenure.stores.store import BATCH_MAX_REQUESTS
from tenure.stores.tasks import Task

logger = logs.Logger(__name__)

POLL_MIN_S: Final = 0.02
# The longest interval between polls. It is half of ``waiters.TURN_S``, so that the first waiter notices a free slot
# before its reservation expires.
POLL_MAX_S: Final = 1.0
# Waiters poll at this interval even if the store sends notifications, because a notification can be lost and the waiter
# ahead in the queue may have died.
NOTIFIED_POLL_S: Final = 2.0
# The store sends no notification when a fenced transaction ends, so a waiter that is blocked by one polls at this
# interval.
FENCED_POLL_S: Final = 0.2
# A process starts listening for revocations once it has held a lease for this long.
LISTEN_AFTER_S: Final = 0.25
RENEWAL_TIMEOUT_MIN_S: Final = 0.5
# The maximum time that a renewal waits behind another call, as a fraction of the lease time.
RENEWAL_WAIT_FRACTION: Final = 0.1
# A process with more leases than this gathers their renewals for ``GATHER_S``, and runs them as one task. A task for
# each would take twice the CPU time.
MANY_LEASES: Final = 256
GATHER_S: Final = 0.02
# If acquiring a lease took longer than this fraction of the renewal interval, the lease is renewed immediately.
LATE_GRANT_FRACTION: Final = 0.25
# The maximum lease time for the leases that ``acquire_all`` already holds while it waits for the next one. It is short
# so that a process killed during the wait does not block those leases for long.
PROVISIONAL_MS: Final = 10_000
# ``acquire_all`` spends a round trip on reading its remaining names only if there are at least this many.
READ_AHEAD_MIN: Final = 3
# The ``store.high_contention`` warning is logged if renewals keep a lease's document busy for more than this fraction
# of the time.
CROWDED_FRACTION: Final = 0.3
_REFUSAL_REASONS: Final = {
    "queue": "the first waiter in the queue has not claimed it yet",
    "fenced": "the previous holder still has a fenced transaction open",
}


class DefaultTimeout(float):
    """A timeout that is the default value, rather than one that the application passed explicitly.

    A default timeout is extended while the store is in its grace period, whereas an explicit one is not.
    """


class StoreLease(LeaseState):
    """The state of a lease that was granted by a store."""

    hold: Hold
    min_s: float
    renewing = False


def hold_of(lease: LeaseState, held: HeldLeases) -> Hold:
    if not isinstance(lease, StoreLease) or lease.owner is not held:
        raise UsageError("this lease belongs to a different coordinator", "use the coordinator that granted it")
    return lease.hold


def _make_urgent(task: Task[Any], lease: StoreLease) -> None:
    task.urgent = True
    task.stuck_after_s = min(task.stuck_after_s, lease.granted_ms / 1000 * RENEWAL_WAIT_FRACTION)


def _has_ended(lease: StoreLease) -> bool:
    return lease.released_by_holder or lease.can_forget()


def _renewal_s(lease: StoreLease) -> float:
    return lease.lease_ms / 1000 if lease.auto_extend else 0.0


def _provisional(spec: AcquireSpec) -> AcquireSpec:
    """Return the options for the short leases that ``acquire_all`` holds while it waits for the remaining ones."""
    return spec._replace(lease_ms=min(spec.lease_ms, PROVISIONAL_MS), min_ms=0, auto_extend=True)


class Holding:
    """Acquires, renews and releases the leases of one process."""

    def __init__(self, loop: StoreLoop, held: HeldLeases, rules: LeaseRules, timeout_s: float) -> None:
        self.loop = loop
        self.held = held
        self.rules = rules
        self.grants = GrantRules(rules)
        self.timeout_s = timeout_s
        self._warned_epoch: str | None = None
        self._listen_scheduled = False
        self._crowded: set[str] = set()
        # One full batch for each connection keeps them all busy, and one more is ready to be sent.
        self._renewals = RenewalQueue(
            self._begin_renewals, lambda: BATCH_MAX_REQUESTS * (loop.sender.limit + 1), self._gather
        )
        loop.changed = self._changed
        rules.documents.leases_held = held.leases.__len__

    def spawn(self, about: str, rule: Callable[[Task[Any]], Rule[Any]], until: float = 0.0) -> Task[Any]:
        """Run an operation in a new task, without waiting for its result.

        The task starts on the next loop iteration, and is retried until the time ``until`` or the default timeout,
        whichever is later.
        """
        task = Task(self.loop, about, rule, self.timeout_s)
        task.until = max(task.until, until)
        self.loop.tasks[task] = None
        self.loop.start(task, None)
        return task

    # Methods that acquire leases and wait for them.

    def acquire(self, spec: AcquireSpec, timeout_s: float) -> Task[Grants]:
        """Acquire either all of the names in ``spec`` or none of them."""
        wait_until = self.loop.clock() + spec.wait_ms / 1000
        # These lists are created outside the generator, because it is restarted when a response is lost.
        requests: list[Acquisition] = []
        holds: list[Hold] = []

        def rule(task: Task[Grants]) -> Rule[Grants]:
            if not requests:
                requests.extend(Acquisition(name.decode(), self.loop.new_id(), spec) for name in spec.names)
            return self._acquire(requests, holds, wait_until, task)

        about = "acquire " + ", ".join(repr(name.decode()) for name in spec.names)
        task = Task(self.loop, about, rule, timeout_s, waits=True)
        task.until += spec.wait_ms / 1000
        task.ended = functools.partial(self._acquired, requests)
        task.undo = self._release_undelivered
        return task

    def _acquire(
        self, requests: list[Acquisition], holds: list[Hold], wait_until: float, task: Task[Grants]
    ) -> Rule[Grants]:
        """Acquire the names in sorted order, keeping them in ``holds`` while waiting for the next one.

        Deadlock is impossible because a client never holds a name that sorts after the one it is waiting for. To keep
        that true, a client that loses a name releases the later ones before it starts over.

        Each name is first acquired with the requested options, so a free name costs a single write. If the client has
        to wait, the names in ``holds`` are switched to short provisional leases. The requested options are restored at
        the end, which also verifies that no lease was revoked in the meantime.

        The writes are not sent together, because two clients that do not wait could then each get some of the names,
        and both fail. But if another process has used one name, it has probably used the later ones too, so they are
        read together. That saves a rejected write for each.
        """
        ordered = sorted(requests, key=lambda request: request.name)
        spec = requests[0].spec
        may_read_ahead = self.loop.sender.batches
        # If ``holds`` is not empty at this point, the operation was restarted after an error.
        yield from self._renew_provisional(holds, spec)
        while True:
            yield from self._withdraw_all(ordered[len(holds) + 1 :])
            if len(holds) == len(ordered):
                yield from self._finalize(holds, spec)
                if not self._any_lost(holds):
                    by_name = {hold.name: hold for hold in holds}
                    return [self._lease(spec, by_name[request.name]) for request in requests]
                holds.clear()
            elif hold := (yield from self._wait(task, ordered[len(holds)], holds, wait_until)):
                holds.append(hold)
                later = ordered[len(holds) :]
                if may_read_ahead and len(later) >= READ_AHEAD_MIN and ordered[len(holds) - 1].was_repeated:
                    may_read_ahead = False
                    yield from self.rules.documents.read_ahead([NAMES + request.name for request in later])
            else:
                lost = self._any_lost(holds)
                holds.clear()
                yield from self._withdraw_all(ordered)
                if not lost:
                    return None

    def _any_lost(self, holds: list[Hold]) -> bool:
        return any(hold.deadline <= self.loop.clock() for hold in holds)

    def _granted_ms(self, spec: AcquireSpec, hold: Hold) -> int:
        return round(min(spec.lease_ms, self.rules.grace.trust_s(hold.epoch) * 1000))

    def _withdraw_all(self, requests: list[Acquisition]) -> Rule[None]:
        for request in requests:
            if request.tokens or request.queued:
                yield from self.grants.withdraw(request)

    def _renew_provisional(self, holds: list[Hold], spec: AcquireSpec) -> Rule[float]:
        """Shorten the leases that ``acquire_all`` already holds, and renew those that are due for renewal.

        Return the time of the next renewal. If a lease has been lost, its deadline is set to 0.
        """
        due = float("inf")
        spec = _provisional(spec)
        for hold in holds:
            if not hold.provisional or self.loop.clock() >= self._renewal_due(hold, spec):
                if (yield from self.rules.change_options(hold, spec)):
                    hold.deadline = 0.0
                hold.provisional = True
            due = min(due, self._renewal_due(hold, spec))
        return due

    def _renewal_due(self, hold: Hold, spec: AcquireSpec) -> float:
        return counted_from(hold.deadline, self._granted_ms(spec, hold)) + self.rules.renew_every_s(spec, hold.epoch)

    def _finalize(self, holds: list[Hold], spec: AcquireSpec) -> Rule[None]:
        """Restore the requested options on the leases that ``acquire_all`` shortened while it was waiting.

        The deadline of a lost lease is set to 0.
        """
        for hold in holds:
            if hold.provisional and not self._any_lost(holds):
                # Clear the flag before writing, so that ``_renew_provisional`` reverts the write if its response is
                # lost.
                hold.provisional = False
                if (yield from self.rules.change_options(hold, spec)):
                    hold.deadline = 0.0

    def _wait(
        self, task: Task[Grants], request: Acquisition, holds: list[Hold], wait_until: float
    ) -> Rule[Hold | None]:
        """Wait for one lease while renewing those in ``holds``.

        Return None if the wait times out, or if a lease in ``holds`` is lost.
        """
        loop = self.loop
        poll_s = POLL_MIN_S
        turn = ""
        about = f"acquire {request.name!r}"
        task.listen(NAMES + request.name, request.id)
        while True:
            waits = loop.clock() < wait_until
            result = yield from self.grants.attempt(request, waits)
            if isinstance(result, Hold):
                return result
            if not waits and result.why == "held":
                return None
            renew_at = yield from self._renew_provisional(holds, request.spec)
            if self._any_lost(holds):
                return None
            if result.why == "again":
                continue
            if result.why == "grace":
                give_up_at = math.inf if request.spec.outwaits_grace else wait_until
                yield from self._wait_for_grace(task, about, result.seconds, give_up_at)
                continue
            if result.why == "fenced":
                poll_s = min(poll_s, FENCED_POLL_S)
            if waits:
                loop.listen()
                notified = loop.listening and result.why != "fenced"
                pause_s = min(NOTIFIED_POLL_S if notified else poll_s, wait_until - loop.clock())
            elif (result.why == "queue" and turn in ("", result.turn)) or (
                result.why == "fenced" and not request.spec.wait_ms
            ):
                # The lease is free, so keep trying. Otherwise the client would skip its work merely because of a dead
                # waiter, or a transaction that is about to finish.
                turn = result.turn
                pause_s = min(poll_s, (task.until - loop.clock()) / 2)
                if pause_s < POLL_MIN_S:
                    raise refused(f"{about}: the lease is free, but {_REFUSAL_REASONS[result.why]}", "try again")
            else:
                return None
            poll_s = min(POLL_MAX_S, poll_s * loop.random.uniform(1.2, 1.8))
            yield Sleep(max(0.001, min(pause_s, result.seconds, renew_at - loop.clock())))

    def changed(self, name: str, after: int | None, until: float) -> Task[int | None]:
        """Implement ``Backend.lease_changed``. The result is the number of the name's newest event before the sleep."""
        loop = self.loop

        def edit(draft: Draft[NameBody]) -> None:
            self.rules.names.prune(draft.body)
            draft.body.watched |= loop.listening and draft.body.newest_event == after

        def rule(task: Task[int | None]) -> Rule[int | None]:
            task.listen(NAMES + name, loop.new_id())
            loop.listen()
            body = (yield from self.rules.names.change(name, edit)).body
            if body.newest_event == after:
                poll_s = self.grants.next_poll_s(body) if body.holders else POLL_MAX_S
                yield Sleep(max(0.001, min(poll_s, until - loop.clock())))
            return body.newest_event

        task = Task(loop, f"acquire {name!r}", rule, self.timeout_s, waits=True)
        task.until += max(0.0, until - loop.clock())
        return task

    def _wait_for_grace(self, task: Task[Any], about: str, grace_s: float, give_up_at: float) -> Rule[None]:
        """Sleep through part of the grace period. Raise Unavailable at ``give_up_at``, or an explicit timeout."""
        loop = self.loop
        epoch = self.rules.grace.root.epoch
        hint = "the store may have lost leases that are still in use, so tenure waits before granting new ones"
        if self.rules.grace.root.cause is None:
            hint = (
                "the store is new or may have lost data. "
                f"If it is new and no process holds a lease, run {program()} init to skip the wait"
            )
        if self._warned_epoch != epoch:
            self._warned_epoch = epoch
            logger.warning("store.grace store=%s grants_in_s=%.1f hint=%s", loop.target.shown, grace_s, hint)
        now = loop.clock()
        pause_s = min(grace_s, POLL_MAX_S, give_up_at - now)
        if isinstance(task.timeout_s, DefaultTimeout):
            task.until = max(task.until, min(now + grace_s, give_up_at) + task.timeout_s)
        if now >= give_up_at or now + pause_s >= task.until:
            raise refused(f"{about}: {loop.target.shown} is in its grace period for another {grace_s:.1f} s", hint)
        yield Sleep(pause_s)

    def _lease(self, spec: AcquireSpec, hold: Hold) -> StoreLease:
        hold.granted_at = self.loop.clock()
        lease = StoreLease(
            self.held,
            hold.name.encode(),
            b"",
            hold.entry.token,
            hold.entry.slot,
            spec.node_id,
            spec.lease_ms,
            spec.auto_extend,
        )
        lease.hold = hold
        lease.min_s = spec.min_ms / 1000
        lease.free_early = spec.free_early
        lease.granted_ms = self._granted_ms(spec, hold)
        lease.renew = functools.partial(self._renew_soon, lease)
        lease.renew_every_s = self.rules.renew_every_s(spec, hold.epoch)
        self._prolong(lease)
        before = hold.previous
        self.held.add(lease, None, f" after={before.reason or before.kind} previous={before.node}" if before else "")
        if (
            spec.auto_extend
            and self.loop.clock() - (hold.end - spec.lease_ms / 1000) > lease.renew_every_s * LATE_GRANT_FRACTION
        ):
            # The renewal timer only starts now, but the lease has been running since before the request was sent.
            self._renew_soon(lease)
        if hold.renewals_per_s * self.loop.sender.round_trip_s > CROWDED_FRACTION and hold.name not in self._crowded:
            self._crowded.add(hold.name)
            logger.warning(
                "store.high_contention name=%s hint=this lease has too many holders to renew reliably. "
                "Use a longer lease_time, or split the group over several names",
                hold.name,
            )
        if not self._listen_scheduled:
            self._listen_scheduled = True
            self.loop.call_later(LISTEN_AFTER_S, self._start_listening)
        return lease

    def _start_listening(self) -> None:
        self._listen_scheduled = False
        reap_closed_loops()
        if self.held.leases:
            self.loop.listen()

    def _acquired(self, requests: list[Acquisition], error: BaseException | None) -> None:
        for request in requests if error is not None else ():
            if request.tokens or request.queued:
                until = self.loop.clock() + request.spec.lease_ms / 1000
                self.spawn(f"withdraw from {request.name!r}", functools.partial(self._withdraw, request), until)

    def _withdraw(self, request: Acquisition, task: Task[None]) -> Rule[None]:
        yield from self.grants.withdraw(request)

    def _release_undelivered(self, leases: Grants) -> None:
        for lease in leases or ():
            if lease.mark_released() is not None:
                self.loop.start(self.release(lease, Outcome.NOT_STARTED), None)

    # Methods that renew, release and revoke leases.

    def _prolong(self, lease: StoreLease) -> None:
        hold = lease.hold
        lease.runs_until = (
            hold.end if hold.end - self.loop.clock() > self.rules.grace.trust_s(hold.epoch) * (1 - CLOCK_DRIFT) else 0.0
        )
        lease.prolong(hold.deadline)

    def _confirm(self, lease: StoreLease, rule: Rule[LossReason | None]) -> Rule[bool]:
        """Check a lease with ``rule``, update the local state, and return whether the lease is still held."""
        if _has_ended(lease):
            return False
        reason = yield from rule
        if _has_ended(lease):
            return False
        if reason is not None:
            self.held.lose(lease, reason)
            return False
        self._prolong(lease)
        return True

    def _renew(self, lease: StoreLease, seconds: float, manual: bool) -> Rule[bool]:
        renewed = yield from self._confirm(lease, self.rules.renew(lease.hold, seconds, manual=manual))
        if renewed:
            lease.renewed_at = self.loop.clock()
        return renewed

    def _renew_soon(self, lease: StoreLease) -> None:
        if not lease.renewing and (lease.auto_extend or lease.runs_until or lease.remaining() > lease.renew_every_s):
            lease.renewing = True
            self._renewals.add(lease, lease.deadline())

    def _renews_together(self) -> bool:
        return len(self.held.leases) > MANY_LEASES and self.loop.sender.batches and not self.loop.stopped

    def _gather(self, begin: Callable[[], None], is_backlog: bool) -> None:
        if self._renews_together():
            self.loop.call_later(0.0 if is_backlog else GATHER_S, begin)
        else:
            begin()

    def _begin_renewals(self, leases: list[StoreLease]) -> None:
        together = []
        for lease in leases:
            # The leases of one name share a document, and ``Documents.change`` combines their writes.
            if self._renews_together() and lease.hold.entry.max_leaders == 1:
                together.append(lease)
            else:
                self._renew_alone(lease)
        for start in range(0, len(together), BATCH_MAX_REQUESTS):
            self._renew_together(together[start : start + BATCH_MAX_REQUESTS])

    def _renew_together(self, leases: list[StoreLease]) -> None:
        """Make one attempt. Each lease that it does not renew, for whatever reason, then gets a task of its own."""
        left = dict.fromkeys(leases)

        def rule(task: Task[None]) -> Rule[None]:
            held = {each.name: each for each in leases if not _has_ended(each)}.values()
            results = yield from self.rules.renew_together([(each.hold, _renewal_s(each)) for each in held])
            for lease, is_renewed in zip(held, results, strict=True):
                if is_renewed and not _has_ended(lease):
                    self._prolong(lease)
                    lease.renewed_at = self.loop.clock()
                    self._end_renewal(lease)
                    del left[lease]

        def ended(error: BaseException | None) -> None:
            for lease in left:
                self._renew_alone(lease)
                if error is not None:
                    self._renewals.make_room(lease)

        task = self.spawn(f"renew {len(leases)} leases", rule)
        self._prepare_renewal(task, min(leases, key=lambda each: each.granted_ms))
        task.wanted = lambda: False
        task.ended = ended

    def _renew_alone(self, lease: StoreLease) -> None:
        def should_retry() -> bool:
            # Retries do not count, so leases on a failed shard of the store cannot hold up the others.
            self._renewals.make_room(lease)
            return lease.key in self.held.leases

        if self.loop.stopped:
            return
        seconds = _renewal_s(lease)
        task = self.spawn(f"renew {lease.shown!r}", lambda _: self._renew(lease, seconds, False), lease.deadline())
        self._prepare_renewal(task, lease)
        task.wanted = should_retry
        task.ended = lambda error: self._end_renewal(lease)

    def _prepare_renewal(self, task: Task[Any], lease: StoreLease) -> None:
        # Use a short timeout, so that there is time to retry on a new connection if this one is dead.
        task.timeout_s = min(self.timeout_s, max(RENEWAL_TIMEOUT_MIN_S, lease.granted_ms / 1000 * RENEW_AT))
        task.retry_max_s = min(task.retry_max_s, lease.granted_ms / 1000 / 20)
        task.background = True
        _make_urgent(task, lease)

    def _end_renewal(self, lease: StoreLease) -> None:
        lease.renewing = False
        self._renewals.make_room(lease)

    def extend(self, lease: LeaseState, lease_ms: int) -> Task[ExtendOutcome]:
        assert isinstance(lease, StoreLease)

        def rule(task: Task[ExtendOutcome]) -> Rule[ExtendOutcome]:
            if lease.over() or not (yield from self._renew(lease, lease_ms / 1000, True)):
                return NotHeld()
            lease.warned = False
            return Extended(lease.remaining())

        task = Task(self.loop, f"extend {lease.shown!r}", rule, self.timeout_s)
        task.timeout_result = Unknown()
        _make_urgent(task, lease)
        return task

    def _check_lease(self, lease: StoreLease) -> Rule[LossReason | None]:
        key = NAMES + lease.shown
        seen = yield from self.rules.documents.read(key)
        return (yield from self.rules.verify(lease.hold, decode(NameBody, key, seen.value), seen.epoch))

    def _verify(self, lease: StoreLease, task: Task[None]) -> Rule[None]:
        if not lease.over():
            yield from self._confirm(lease, self._check_lease(lease))
        if lease.over() and lease.reason:
            raise lost_error(lease.shown, lease.token, lease.reason, lease.detail)

    def verify(self, lease: LeaseState) -> Task[None]:
        assert isinstance(lease, StoreLease)
        return Task(self.loop, f"verify {lease.shown!r}", functools.partial(self._verify, lease), self.timeout_s)

    def _changed(self, key: str) -> None:
        if not key and not self.held.leases:
            # The listener has lost or regained its connection, so the store may have restarted.
            self.spawn("check the epoch", lambda _: self.rules.documents.read(ROOT)).background = True
        for lease in list(self.held.leases.values()):
            if key in ("", NAMES + lease.shown):
                task = self.verify(lease)
                task.background = True
                self.loop.start(task, None)

    def release(self, lease: LeaseState, outcome: Outcome) -> Task[bool]:
        assert isinstance(lease, StoreLease)
        about = f"release {lease.shown!r}"

        def rule(task: Task[bool]) -> Rule[bool]:
            self.held.remove(lease)
            return (yield from self.rules.release(lease.hold, outcome, lease.min_s))

        def ended(error: BaseException | None) -> None:
            if getattr(error, "retryable", False) and self.loop.clock() < lease.hold.end:
                self.spawn(about, rule, lease.hold.end)

        task = Task(self.loop, about, rule, self.timeout_s)
        task.ended = ended
        return task

    def revoke(self, name: str, slot: int | None, token: int | None, force: bool, timeout_s: float) -> Task[int]:
        log_revocation(name, slot, token, force, "self")
        revocation = self.loop.new_id()

        def rule(task: Task[int]) -> Rule[int]:
            done = yield from self.rules.revoke(name, slot, token, force, revocation)
            if force:
                # A holder that repeatedly writes the same record does not check its lease each time, so invalidate its
                # pending writes now. If that times out, the revocation still takes effect, and the next acquisition
                # finishes the cleanup.
                task.timeout_result = done.value
                yield from self.rules.names.settle(name, done.body)
            return done.value

        return Task(self.loop, f"revoke {name!r}", rule, timeout_s)

    # Record writes, which may be protected by a lease.

    def write(self, write: Write, timeout_s: float, woke: Callable[[Position], object]) -> Task[Any]:
        """``woke`` is called after a successful write whose position names a waiting list."""
        hold = None if write.lease is None else hold_of(write.lease, self.held)
        position = None if write.value is None else write.position
        waiting_list = position.wakes if position else ""
        record_write = RecordWrite(
            write.key.decode(),
            write.value,
            hold,
            write.expected_version,
            self.loop.payload(write.message, waiting_list),
            write.purge,
            self.loop.new_id(),
            position,
        )

        def ended(error: BaseException | None) -> None:
            if error is None and not self.loop.receives_remote_messages():
                self.loop.announce(write.message, waiting_list)
            if error is None and position and waiting_list:
                woke(position)
            if not record_write.end() and hold is not None and not self.loop.stopped:
                cleanup = self.spawn(
                    f"settle {record_write.about}", lambda _: record_write.invalidate(self.rules), float("inf")
                )
                cleanup.background = True
                cleanup.wanted = lambda: self.rules.may_write(hold)

        task: Task[Any] = Task(self.loop, record_write.about, lambda _: record_write.run(self.rules), timeout_s)
        task.ended = ended
        return task
