"""The step protocol: record the intent, check the lease, call, record the result.

A call is repeated only where that is known to be harmless.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from datetime import datetime
from json import dumps
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from tenure.core.arguments import Seconds
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.core.runtime.steps import without_loop
from tenure.jobs import states
from tenure.jobs.claim import Claim, ClaimLost, EndAttempt
from tenure.jobs.codec import as_json, encode
from tenure.jobs.definition import REMOVED, YEARS_MS, NeverRan, seconds
from tenure.jobs.records import RESULT_MAX_BYTES, Duplicate, Intent, Resolution, RunRecord, Step
from tenure.jobs.storage import slot
from tenure.jobs.times import at, ms_of, run_id

log = logging.getLogger(__name__)
T = TypeVar("T")
L = TypeVar("L", Lease, AsyncLease)

STEPS_MAX: Final = 100
STEP_NAME_MAX: Final = 100
INTENTS_KEPT: Final = 3
# Besides a step's result, the record needs room for its intents, an error, a traceback and the failed attempts.
SPARE_BYTES: Final = 12_288
# How long a worker retries reporting a step's outcome, in lease times.
REPORT_LEASES: Final = 60
LOOKUP_AGAIN_MIN_S: Final = 1.0
# Never change this, because the keys of open runs depend on it.
_KEY_SPACE: Final = uuid.UUID("8f0b6c1e52a7493db1c4e07a9d35f268")


class NotDone(Exception):
    """Raise this in a step's ``do`` if the call certainly had no effect, as after a refused connection. The run is retried."""


def key_of(run: RunRecord, step: str, new_keys: int) -> str:
    """A step's idempotency key. It depends on no attempt, worker or version."""
    return str(uuid.uuid5(_KEY_SPACE, dumps([run.job, run.parent or run.id, run.current.item, step, new_keys])))


async def apply_resolutions(claim: Claim, default: Resolution | None = None) -> bool:
    """Apply the resolutions of the open step's calls in memory, and return whether there were any.

    ``default`` is recorded for the calls that have none.
    """
    run, storage = claim.run, claim.storage
    if (found := run.current.open_step()) is None:
        return False
    name, step = found
    unknown: list[Intent] = []
    for intent in reversed(step.intents):
        # A resolution is also recorded for each earlier call, so that its worker learns that it was overruled.
        if default is None:
            resolution = await storage.resolution(run, step.key, intent.token)
        else:
            resolution = await storage.resolve(run, step.key, intent.token, default)
        if resolution is None:
            unknown.insert(0, intent)
        elif resolution.done:
            step.finish(resolution)
            states.step_done(run)
            return True
        elif resolution.by != "worker":
            default = default or resolution
    settled, step.intents = unknown != step.intents, unknown
    if not unknown and default is not None and default.new_key:
        step.new_keys += 1
        step.key = key_of(run, name, step.new_keys)
    return settled


class _Terms(NamedTuple):
    """The checked arguments of one ``run.step``."""

    name: str
    do: Callable[[str], Any]
    key_ttl: float
    lookup: Callable[[str], Any] | None
    repeat_after: float | None


class Steps:
    """The steps of one call of the job's function.

    Attributes:
        ended: why this call must end. It holds even if the function catches it.
        busy: a step is in progress.
        unawaited: the steps of an asyncio job whose coroutines were created, but have not begun.
    """

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.ended: EndAttempt | ClaimLost | None = None
        self.busy = False
        self.unawaited: list[str] = []
        self._reached: set[str] = set()

    async def step(
        self, name: str, do: Any, key_ttl: Any, lookup: Any, repeat_after: Any, unknown: dict[str, Any]
    ) -> Any:
        claim = self.claim
        if name in self.unawaited:
            self.unawaited.remove(name)
        if self.ended is None and self.busy:
            self.ended = claim.rejection(f"step {name!r} began during another step: run steps one after the other")
        if self.ended is not None:
            raise self.ended
        self.busy = True
        try:
            terms = self._checked(name, do, key_ttl, lookup, repeat_after, unknown)
            step = claim.run.current.steps.get(name)
            if step is None or not step.done:
                step = await self._finish(terms)
            if step.result_missing:
                raise claim.rejection(
                    f"step {name!r} is done, but its result is not JSON of at most {RESULT_MAX_BYTES} bytes. After a retry it returns None"
                )
            # A copy, because the function may change it.
            return as_json(step.result, "the result", RESULT_MAX_BYTES)
        except (EndAttempt, ClaimLost) as ended:
            self.ended = self.ended or ended
            raise
        except BaseException as error:
            self.ended = self.ended or claim.failure(error)
            if isinstance(error, Exception):
                raise self.ended from error
            raise
        finally:
            self.busy = False

    def _checked(
        self, name: Any, do: Any, key_ttl: Any, lookup: Any, repeat_after: Any, unknown: dict[str, Any]
    ) -> _Terms:
        job, rejection = self.claim.job, self.claim.rejection
        if not isinstance(name, str) or not 0 < len(name) <= STEP_NAME_MAX:
            raise rejection(f"the name of a step must be a string of 1 to {STEP_NAME_MAX} characters")
        for option in unknown:
            raise rejection(f"step {name!r} has no option {option}=: {REMOVED.get(option, 'see run.step')}")
        if name in self._reached:
            raise rejection(f"step {name!r} was reached twice: each step needs its own name")
        self._reached.add(name)
        if not callable(do) or not (lookup is None or callable(lookup)):
            raise rejection(f"step {name!r} needs functions that take the key, such as lambda key: charge(key)")
        if repeat_after is not None and lookup is None:
            raise rejection(f"step {name!r} has repeat_after without lookup: to repeat blindly, pass key_ttl=math.inf")
        try:
            ttl = YEARS_MS if key_ttl == math.inf else seconds(key_ttl, "key_ttl")
            patience = None if repeat_after is None else seconds(repeat_after, "repeat_after")
        except UsageError as error:
            raise rejection(f"step {name!r}: {error}") from None
        if not ttl and not job.accept_lost_writes:
            self._require_durability(name)
        return _Terms(name, do, ttl, lookup, patience)

    def _require_durability(self, name: str) -> None:
        claim, storage = self.claim, self.claim.storage
        if not storage.may_lose_writes():
            return
        store = storage.backend.promises.store
        hint = "set accept_lost_writes=True on the job, or pass key_ttl if the service supports idempotency keys"
        why = f"step {name!r} could happen twice, because {store} may lose writes"
        if not storage.shared.was_durable:
            raise claim.rejection(f"{why}: {hint}")
        # This may pass, as when a new standby has been attached but is not synchronous yet.
        why += " at the moment: see 'tenure doctor'. If that is permanent, set accept_lost_writes=True or pass key_ttl"
        raise EndAttempt(states.attempt_failed(claim.run, why, storage.now(), claim.job.retry, storage.random()))

    async def _finish(self, terms: _Terms) -> Step:
        step = self._admit(terms.name)
        self._suspect(step, terms.key_ttl)
        if step.intents:
            await self._settle(step, terms)
        if not step.done:
            await self._perform(step, terms)
        return step

    def _admit(self, name: str) -> Step:
        """Return the entry for a step that may have to call. Raises EndAttempt if it must not."""
        claim, run, work = self.claim, self.claim.run, self.claim.run.current
        if (found := work.open_step()) is not None and found[0] != name:
            raise unreached(run, found[0])
        if name in work.steps:
            return work.steps[name]
        for other, step in work.steps.items():
            if step.done and step.version != claim.job.version and other not in self._reached:
                raise claim.rejection(
                    f"step {name!r} is new, and another version has done {other!r}: keep the old name of a step"
                )
        if len(work.steps) >= STEPS_MAX or len(encode(run)) + RESULT_MAX_BYTES + SPARE_BYTES > RECORD_VALUE_MAX_BYTES:
            raise claim.rejection(
                f"the run's record has no room for step {name!r}: use each=, or return less from the steps"
            )
        return work.steps.setdefault(name, Step(key_of(run, name, 0), claim.job.version))

    def _suspect(self, step: Step, key_ttl: float) -> None:
        """After a possible loss of writes, assume that the step made a call whose intent was lost. The usual rules then apply."""
        run = self.claim.run
        if run.suspect_since is None or step.checked_until >= run.checked_until or self.claim.job.accept_lost_writes:
            return
        step.key_ttl = min(key_ttl, step.key_ttl) if step.intents else key_ttl
        sent = min([run.suspect_since, *(intent.sent for intent in step.intents)])
        step.intents.insert(0, Intent(ms_of(run.checked_until), "", sent))
        step.checked_until = run.checked_until

    async def _settle(self, step: Step, terms: _Terms) -> None:
        """Decide about calls with an unknown outcome. Returns if the step is done, or may call again."""
        claim, run, now, first = self.claim, self.claim.run, self.claim.storage.now(), step.intents[0]
        if states.key_is_valid(first.sent, min(terms.key_ttl, step.key_ttl), now):
            return
        why = f"step {terms.name!r} may or may not have happened"
        if not first.node_id:
            since = run_id(int(first.sent) * 1000)
            why += f", because the store may have lost writes since {since}: check with the service, then resolve it"
        if terms.lookup is None:
            raise EndAttempt(states.doubted(run, why))
        noticed = step.noticed = now if step.noticed is None else step.noticed
        if found := await claim.job.call(terms.lookup, step.key):
            step.finish(_done(found, now))
            states.step_done(run)
        elif terms.repeat_after is None or found is not None:
            # False or an empty list may mean "not found", or be the result.
            gave = "finds nothing" if found is None else f"returned {found!r}: return None for 'not found'"
            retry = claim.job.retry
            again = now + max(LOOKUP_AGAIN_MIN_S, retry.first, min(now - noticed, retry.longest))
            raise EndAttempt(states.doubted(run, f"{why}, and its lookup {gave}", again))
        elif now < noticed + terms.repeat_after:
            raise EndAttempt(states.postponed(run, f"{why}: waiting for repeat_after", noticed + terms.repeat_after))
        else:
            await apply_resolutions(claim, Resolution(False, "lookup", now))
        if step.done:
            await claim.save()

    async def _perform(self, step: Step, terms: _Terms) -> None:
        claim, storage = self.claim, self.claim.storage
        claim.check()
        await claim.is_paused()
        intent = Intent(claim.token, claim.worker_lease.node_id, storage.now())
        if len(step.intents) >= INTENTS_KEPT:
            # One entry stands for the oldest calls. No worker has its token, so no worker can settle it.
            step.intents[:2] = [replace(step.intents[1], sent=step.intents[0].sent, token=-abs(step.intents[1].token))]
        step.key_ttl = min(terms.key_ttl, step.key_ttl) if step.intents else terms.key_ttl
        step.noticed, step.version = None, claim.job.version
        step.intents.append(intent)
        states.call_begins(claim.run)
        call = _Call(claim, terms.name, step, intent)
        try:
            await claim.save()
            claim.job.probe("before", terms.name)
            claim.check()
        except ClaimLost:
            await call.report(Resolution(False, "worker", storage.now()))
            raise
        try:
            value = await claim.job.call(terms.do, step.key)
        except (NotDone, NeverRan):
            step.intents.pop()
            await call.record(Resolution(False, "worker", storage.now()))
            raise
        except (Exception, SystemExit):
            await call.record(None)
            raise
        claim.job.probe("after", terms.name)
        step.finish(resolution := _done(value, storage.now()))
        states.step_done(claim.run)
        await call.record(resolution)


class _Call:
    """One call of a step, as the worker that made it knows it. An outcome of None is unknown, as after a timeout."""

    def __init__(self, claim: Claim, name: str, step: Step, intent: Intent) -> None:
        self._claim, self._storage, self._intent = claim, claim.storage, intent
        self._repeats = any(each.node_id for each in step.intents[:-1])
        self._key_ends = step.intents[0].sent + step.key_ttl if step.key_ttl else math.inf
        self._item = claim.run.current.item
        self._duplicate = Duplicate(claim.run.job, claim.run.id, name, step.key, intent)

    async def record(self, outcome: Resolution | None) -> None:
        """Write the outcome into the run's record, or else report it."""
        try:
            await self._claim.save()
        except ClaimLost:
            await self.report(outcome)
            raise
        if self._repeats and self._was_late(outcome):
            await self._retrying(outcome, self._list_duplicate)

    async def report(self, outcome: Resolution | None) -> None:
        """Report what only this worker knows. That needs no claim, so it waits for the end of an outage."""
        late = self._was_late(outcome)
        await self._retrying(outcome, lambda: self._report(outcome, late))

    def _was_late(self, outcome: Resolution | None) -> bool:
        """Whether the call may have taken effect after the service had forgotten its key."""
        return (outcome is None or outcome.done) and self._storage.now() > self._key_ends

    async def _retrying(self, outcome: Resolution | None, write: Callable[[], Awaitable[None]]) -> None:
        job, storage, call = self._claim.job, self._storage, self._duplicate
        until = storage.monotonic() + REPORT_LEASES * job.lease_time
        while True:
            try:
                return await write()
            except CoordinationError as error:
                if not (error.retryable or error.applied == "unknown") or storage.monotonic() > until:
                    log.error(
                        "job.unreported name=%s id=%s step=%s key=%s done=%s error=%s",
                        call.job, call.id, call.step, call.key, outcome and outcome.done, error,
                    )  # fmt: skip
                    return None
            await storage.sleep(min(job.lease_time / 10, 1.0))

    async def _report(self, outcome: Resolution | None, late: bool) -> None:
        storage, run, call = self._storage, self._claim.run, self._duplicate
        late = late and (self._repeats or not await self._is_only_call())
        if outcome is None:
            stands = await storage.resolution(run, call.key, self._intent.token)
        else:
            stands = await storage.resolve(run, call.key, self._intent.token, outcome)
        may_have_happened = outcome is None or outcome.done
        if late or (may_have_happened and stands is not None and not stands.done):
            await self._list_duplicate()
        elif stands is not None and stands.done and not may_have_happened:
            log.error("job.not_sent name=%s id=%s step=%s key=%s", call.job, call.id, call.step, call.key)
        for id in self._run_ids() if outcome is not None else ():
            await storage.wake_if_resolved(run.job, id)

    def _run_ids(self) -> list[str]:
        """The step belongs to this worker's run, unless a successor has split its item off."""
        run = self._claim.run
        return [run.id] if self._item is None or run.parent is not None else [run.id, f"{run.id}:{self._item}"]

    async def _is_only_call(self) -> bool:
        """Whether the step is still waiting for this call alone."""
        for id in self._run_ids():
            run = await self._storage.peek(self._duplicate.job, slot(id))
            step = run.current.steps.get(self._duplicate.step) if run is not None else None
            if step is not None and step.key == self._duplicate.key:
                return [each for each in step.intents if each.node_id] == [self._intent]
        return False

    async def _list_duplicate(self) -> None:
        call = self._duplicate
        await self._storage.add_duplicate(replace(call, listed=max(self._storage.clocks())))
        log.error("job.duplicate name=%s id=%s step=%s key=%s", call.job, call.id, call.step, call.key)


def unreached(run: RunRecord, name: str) -> EndAttempt:
    why = f"step {name!r} may or may not have happened, and the function no longer reaches it"
    return EndAttempt(states.doubted(run, why))


def _done(value: object, now: float) -> Resolution:
    try:
        return Resolution(True, "worker", now, as_json(value, "the result", RESULT_MAX_BYTES))
    except UsageError:
        return Resolution(True, "worker", now, result_missing=True)


class _RunBase(Generic[L]):
    def __init__(self, steps: Steps) -> None:
        self._steps, self._claim = steps, steps.claim
        self._args, self._attempt = steps.claim.run.args, steps.claim.run.current.attempt

    @property
    def id(self) -> str:
        """The id that was submitted, or the time of a scheduled run in UTC. An item that was split off still sees its loop's id."""
        return self._claim.run.parent or self._claim.run.id

    @property
    def args(self) -> tuple[Any, ...]:
        """The arguments that were submitted."""
        return tuple(as_json(self._args, "the arguments", RECORD_VALUE_MAX_BYTES))

    @property
    def due(self) -> datetime | None:
        """The time that a scheduled run is for, in the job's time zone. None for a submitted run."""
        due_ms = self._claim.run.due_ms
        return None if due_ms is None else at(due_ms).astimezone(self._claim.job.zone)

    @property
    def attempt(self) -> int:
        """The number of this attempt, counting from 1. In a loop, each item counts its own attempts."""
        return max(1, self._attempt)

    @property
    def token(self) -> int:
        """A fencing token for this run's data. It rises with every attempt, across workers and restores."""
        return self._claim.token

    @property
    def lease(self) -> L:
        """A view of this attempt's claim, which fails once the attempt has ended or another worker has taken over.

        To fence data that other runs write too, use ``tenure.assert_leader(resource).token``.
        """
        lease: Any = self._claim.lease
        own: L = lease
        return own


class Run(_RunBase[Lease]):
    """The first argument of a job's function. Code outside a step may run again."""

    def step(
        self,
        name: str,
        do: Callable[[str], T],
        *,
        key_ttl: Seconds = 0,
        lookup: Callable[[str], T | None] | None = None,
        repeat_after: Seconds | None = None,
        **removed: NoReturn,
    ) -> T:
        """Call ``do(key)`` unless this step is already done, and return its result after a round trip through JSON.

        If ``do`` raises, the attempt ends, and your ``except Exception`` does not see that. So return a permanent failure, such as a
        declined card, as a result. Raise ``NotDone`` if the call certainly had no effect. After any other error, or a kill, the outcome is
        unknown, and the arguments below decide what happens. If none of them does, the run is in doubt until an operator resolves it.

        Args:
            name: identifies the step within its run or item. Keep it the same from release to release.
            do: receives the idempotency key, a UUID that is the same in every attempt. It returns JSON of at most 4 KiB.
            key_ttl: how long the service remembers a key, in seconds or as a ``timedelta``. The call is repeated within 90 % of that
                time. With ``math.inf`` it is always repeated.
            lookup: asks the service about the key, and returns the step's result, or None if it finds nothing. After any other false
                value, such as False or ``[]``, the run is in doubt.
            repeat_after: call again if ``lookup`` still finds nothing after this long. A worker that is frozen for longer causes a
                duplicate.
        """
        result: T = without_loop(self._steps.step(name, do, key_ttl, lookup, repeat_after, removed))
        return result


class AsyncRun(_RunBase[AsyncLease]):
    """``Run`` for a job of ``tenure.aio.job``."""

    def step(
        self,
        name: str,
        do: Callable[[str], Awaitable[T]],
        *,
        key_ttl: Seconds = 0,
        lookup: Callable[[str], Awaitable[T | None]] | None = None,
        repeat_after: Seconds | None = None,
        **removed: NoReturn,
    ) -> Coroutine[Any, Any, T]:
        """See ``Run.step``. Await it, or the run fails. tenure never cancels ``do``, not even after the lease is lost."""
        self._steps.unawaited.append(name)
        return self._steps.step(name, do, key_ttl, lookup, repeat_after, removed)
