"""Steps: write the intent, check the leases, call, write the result. A call is repeated only where that is known to be harmless."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from datetime import datetime
from hashlib import sha1
from json import dumps
from typing import Any, Final, Generic, TypeVar

from tenure.core.arguments import Seconds
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.jobs.runs import RESULT_MAX_BYTES, Intent, Step, Suspect, Verdict, as_json, encode
from tenure.core.jobs.schedules import at
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.core.runtime.steps import without_loop
from tenure.jobs.claim import Claim, Gone, Halt, NeverRan
from tenure.jobs.options import YEARS_MS, seconds

log = logging.getLogger(__name__)
T = TypeVar("T")
L = TypeVar("L", Lease, AsyncLease)

STEPS_MAX: Final = 100
STEP_NAME_MAX: Final = 100
INTENTS_KEPT: Final = 3
# Besides the result, the record needs room for the step's intents, for an error, and for the failed tries.
SPARE_BYTES: Final = 12_288
# A key is trusted for this part of its life. The rest is for clocks that differ, and for the call's way.
KEY_TRUSTED: Final = 0.9
# How long a sender tries to hand in what it knows, in lease times.
REPORT_LEASES: Final = 60
# Never change this: the keys of open runs depend on it.
_KEY_SPACE: Final = bytes.fromhex("8f0b6c1e52a7493db1c4e07a9d35f268")


class NotDone(Exception):
    """Raise this in a step's ``do`` if the effect certainly did not happen, such as after a refused connection. The run tries again."""


def key_of(claim: Claim, step: str, new_keys: int) -> str:
    """A UUID of version 5. It depends on no try, process or version."""
    run = claim.run
    text = dumps([claim.ledger.name, run.parent or run.id, run.item, step, new_keys])
    digits = sha1(_KEY_SPACE + text.encode(), usedforsecurity=False).hexdigest()
    return (
        f"{digits[:8]}-{digits[8:12]}-5{digits[13:16]}-{'89ab'[int(digits[16], 16) % 4]}{digits[17:20]}-{digits[20:32]}"
    )


async def follow_verdicts(claim: Claim, ruling: Verdict | None = None) -> bool:
    """Apply the verdicts on the open step's calls, in memory. ``ruling`` is given for those that have none. Returns whether any applied."""
    run, ledger = claim.run, claim.ledger
    if (found := run.open_step()) is None:
        return False
    name, step = found
    unknown: list[Intent] = []
    for intent in reversed(step.intents):
        # A ruling is written for each earlier call, too. So its sender learns that it was overruled.
        key = ledger.verdict_key(run, step.key, intent.token)
        verdict = await (ledger.read(Verdict, key) if ruling is None else ledger.decide(key, ruling))
        if verdict is None:
            unknown.insert(0, intent)
        elif verdict.done:
            step.finish(verdict)
            return True
        elif verdict.by != "sender":
            ruling = ruling or verdict
    settled, step.intents = unknown != step.intents, unknown
    if not unknown and ruling is not None and ruling.new_key:
        step.new_keys += 1
        step.key = key_of(claim, name, step.new_keys)
    return settled


class Steps:
    """The steps of one call of the job's function.

    Attributes:
        halt: why this call must end. It holds even if the function catches it.
        busy: a step is under way.
        unawaited: the steps of an asyncio job that were written, and have not begun.
    """

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.halt: Halt | Gone | None = None
        self.busy = False
        self.unawaited: list[str] = []
        self._asked: set[str] = set()

    async def step(
        self, name: str, do: Callable[[str], Any], key_lasts: object, lookup: Any, repeat_after: object
    ) -> Any:
        if name in self.unawaited:
            self.unawaited.remove(name)
        if self.halt is None and self.busy:
            self.halt = Halt("failed", f"step {name!r} began during another step: take one step after the other")
        if self.halt is not None:
            raise self.halt
        self.busy = True
        try:
            lasts, patience = self._checked(name, do, key_lasts, lookup, repeat_after)
            step = self.claim.run.steps.get(name)
            if step is not None and step.intents:
                await self._settle(name, step, lasts, lookup, patience)
            if step is None or not step.done:
                step = await self._perform(name, do, lasts)
            if step.unfit:
                why = f"step {name!r} is done, but its result is not JSON of at most {RESULT_MAX_BYTES} bytes. A retry gives None"
                raise Halt("failed", why)
            # A copy: the function may change it.
            return as_json(step.result, "the result", RESULT_MAX_BYTES)
        except (Halt, Gone) as halt:
            self.halt = self.halt or halt
            raise
        except BaseException as error:
            self.halt = self.halt or Halt.after(error)
            if isinstance(error, Exception):
                raise self.halt from error
            raise
        finally:
            self.busy = False

    def _checked(
        self, name: object, do: object, key_lasts: object, lookup: object, repeat_after: object
    ) -> tuple[float, float | None]:
        job = self.claim.job
        if not isinstance(name, str) or not 0 < len(name) <= STEP_NAME_MAX:
            raise Halt("failed", f"the name of a step must be a text of 1 to {STEP_NAME_MAX} characters")
        if name in self._asked:
            raise Halt("failed", f"step {name!r} was asked for twice: give each step a name of its own")
        self._asked.add(name)
        if not callable(do) or not (lookup is None or callable(lookup)):
            raise Halt("failed", f"step {name!r} needs functions that take the key, such as lambda key: charge(key)")
        if repeat_after is not None and lookup is None:
            raise Halt(
                "failed", f"step {name!r} has repeat_after without lookup: to repeat blindly, give key_lasts=math.inf"
            )
        try:
            lasts = YEARS_MS if key_lasts == math.inf else seconds(key_lasts, "key_lasts")
            patience = None if repeat_after is None else seconds(repeat_after, "repeat_after")
        except UsageError as error:
            raise Halt("failed", f"step {name!r}: {error}") from None
        promises = job.ledger.coordinator.promises
        if not lasts and promises.records == "may_lose_writes" and not job.options.accept_lost_writes:
            hint = "give the job options=tenure.JobOptions(accept_lost_writes=True), or give key_lasts if the service knows keys"
            raise Halt(
                "failed", f"step {name!r} could happen twice, because {promises.store} may forget a write: {hint}"
            )
        return lasts, patience

    async def _settle(self, name: str, step: Step, lasts: float, lookup: Any, patience: float | None) -> None:
        """Decide about calls with an unknown outcome. Returns if the step is done, or may call again."""
        claim, now = self.claim, self.claim.ledger.now()
        if abs(now - step.intents[0].sent) < min(lasts, step.key_lasts) * KEY_TRUSTED:
            return
        why = f"step {name!r} may or may not have happened"
        if lookup is None:
            raise Halt("in_doubt", why)
        noticed = step.noticed = now if step.noticed is None else step.noticed
        if found := await claim.job.call(lookup, step.key):
            step.finish(_done(found, now))
        elif patience is None or found is not None:
            # False or an empty list may mean "not found", or be the result.
            why += (
                ", and its lookup finds nothing"
                if found is None
                else f", and its lookup gave {found!r}: return None for 'not found'"
            )
            first, longest = map(seconds, claim.job.options.backoff)
            raise Halt("in_doubt", why, now + max(claim.job.poll, first, min(now - noticed, longest)))
        elif now < noticed + patience:
            raise Halt("waiting", f"{why}: waiting for repeat_after", noticed + patience)
        else:
            await follow_verdicts(claim, Verdict(False, "lookup", now))
        if step.done:
            claim.run.tries = 1
            await claim.save()

    def _admit(self, name: str) -> Step:
        """Return the entry for a step that is about to call. Raises Halt if it must not."""
        claim, run = self.claim, self.claim.run
        if (found := run.open_step()) is not None and found[0] != name:
            raise unreached(found[0])
        if name not in run.steps:
            skipped = [other for other, step in run.steps.items() if step.done and step.version != claim.job.version]
            if skipped := [other for other in skipped if other not in self._asked]:
                raise Halt(
                    "failed",
                    f"step {name!r} is new, and another version has done {skipped[0]!r}: keep the old name of a step",
                )
        step = run.steps.get(name) or Step(key_of(claim, name, 0), claim.job.version)
        if (
            len({*run.steps, name}) > STEPS_MAX
            or len(encode(run)) + RESULT_MAX_BYTES + SPARE_BYTES > RECORD_VALUE_MAX_BYTES
        ):
            raise Halt(
                "failed", f"the run's record has no room for step {name!r}: use each=, or return less from the steps"
            )
        run.steps[name] = step
        return step

    async def _perform(self, name: str, do: Callable[[str], Any], lasts: float) -> Step:
        claim, ledger = self.claim, self.claim.ledger
        await claim.look()
        step = self._admit(name)
        intent = Intent(claim.run.token_base + claim.lease.token, claim.lease.node_id, ledger.now())
        if len(step.intents) >= INTENTS_KEPT:
            # One entry stands for the oldest calls. No sender has its token, so no sender can settle it.
            step.intents[:2] = [replace(step.intents[0], token=-abs(step.intents[1].token))]
        step.key_lasts, step.noticed, step.version = (
            min(lasts, step.key_lasts) if step.intents else lasts,
            None,
            claim.job.version,
        )
        step.intents.append(intent)
        claim.run.state = "running"
        call = _Call(claim, name, step, intent)
        try:
            await claim.save()
            claim.job.probe("before", name)
            claim.check()
        except Gone:
            await call.report(Verdict(False, "sender", ledger.now()))
            raise
        try:
            value = await claim.job.call(do, step.key)
        except (NotDone, NeverRan):
            step.intents.pop()
            await call.record(Verdict(False, "sender", ledger.now()))
            raise
        claim.job.probe("after", name)
        step.finish(verdict := _done(value, ledger.now()))
        claim.run.tries = 1
        await call.record(verdict)
        return step


class _Call:
    """One call of a step, as its sender knows it."""

    def __init__(self, claim: Claim, name: str, step: Step, intent: Intent) -> None:
        self._claim, self._ledger, self._intent = claim, claim.ledger, intent
        self._repeats = len(step.intents) > 1
        self._key_ends = step.intents[0].sent + step.key_lasts if step.key_lasts else math.inf
        self._suspect = Suspect(
            claim.ledger.name, claim.run.id, name, step.key, intent.token, intent.node_id, intent.sent
        )

    async def record(self, verdict: Verdict) -> None:
        """Write the outcome into the run's record, or else hand it in as a verdict."""
        try:
            await self._claim.save()
        except Gone:
            await self.report(verdict)
            raise
        if verdict.done and self._repeats and verdict.at > self._key_ends:
            await self._list_twice()

    async def report(self, verdict: Verdict) -> None:
        """Hand in what only this process knows. That needs no lease, so it waits for the end of an outage."""
        job, ledger, suspect = self._claim.job, self._ledger, self._suspect
        clock = ledger.coordinator.blocking.monotonic
        until = clock() + REPORT_LEASES * seconds(job.options.lease_time)
        while True:
            try:
                return await self._hand_in(verdict)
            except CoordinationError as error:
                if not error.retryable or job.stopping.is_set() or clock() > until:
                    log.error(
                        "job.unreported name=%s id=%s step=%s key=%s done=%s error=%s",
                        suspect.job, suspect.id, suspect.step, suspect.key, verdict.done, error,
                    )  # fmt: skip
                    return None
            await ledger.sleep(min(job.poll, 1.0))

    async def _hand_in(self, verdict: Verdict) -> None:
        ledger, suspect = self._ledger, self._suspect
        late = verdict.done and verdict.at > self._key_ends and (self._repeats or not await self._is_only_call())
        stands = await ledger.decide(ledger.verdict_key(self._claim.run, suspect.key, suspect.token), verdict)
        if late or (verdict.done and not stands.done):
            await self._list_twice()
        elif stands.done and not verdict.done:
            log.error("job.not_sent name=%s id=%s step=%s key=%s", suspect.job, suspect.id, suspect.step, suspect.key)
        await ledger.ring()

    async def _is_only_call(self) -> bool:
        """Whether the step still waits for this call alone, in its run or as an item that was set aside."""
        own = self._claim.run
        for id in (own.id, f"{own.id}:{own.item}"):
            run = await self._ledger.run(id)
            step = run.steps.get(self._suspect.step) if run is not None else None
            if step is not None and step.key == self._suspect.key:
                return step.intents == [self._intent]
        return False

    async def _list_twice(self) -> None:
        suspect = self._suspect
        log.error("job.twice name=%s id=%s step=%s key=%s", suspect.job, suspect.id, suspect.step, suspect.key)
        await self._ledger.write(self._ledger.key("twice", suspect.key), replace(suspect, listed=self._ledger.now()))


def unreached(name: str) -> Halt:
    return Halt("in_doubt", f"step {name!r} may or may not have happened, and the function does not reach it any more")


def _done(value: object, now: float) -> Verdict:
    try:
        return Verdict(True, "sender", now, as_json(value, "the result", RESULT_MAX_BYTES))
    except UsageError:
        return Verdict(True, "sender", now, unfit=True)


class _RunBase(Generic[L]):
    def __init__(self, steps: Steps) -> None:
        self._steps, self._claim = steps, steps.claim

    @property
    def id(self) -> str:
        """The id that was submitted, or the time of a scheduled run in UTC. An item that was set aside still sees its loop's id."""
        return self._claim.run.parent or self._claim.run.id

    @property
    def args(self) -> tuple[Any, ...]:
        """The arguments that were submitted."""
        return tuple(as_json(self._claim.run.args, "the arguments", RECORD_VALUE_MAX_BYTES))

    @property
    def due(self) -> datetime | None:
        """The time that a scheduled run is for, in the job's time zone. None for a submitted run."""
        due_ms = self._claim.run.due_ms
        return None if due_ms is None else at(due_ms).astimezone(self._claim.job.zone)

    @property
    def lease(self) -> L:
        """The run's own lease. To fence data that other runs write too, use ``tenure.assert_leader(resource).token``."""
        lease: Any = self._claim.lease
        own: L = lease
        return own


class Run(_RunBase[Lease]):
    """What a job's function gets first. Code outside a step may run again."""

    def step(
        self,
        name: str,
        do: Callable[[str], T],
        *,
        key_lasts: Seconds = 0,
        lookup: Callable[[str], T | None] | None = None,
        repeat_after: Seconds | None = None,
    ) -> T:
        """Call ``do(key)`` unless this step is done already, and return its result as JSON gives it back.

        If ``do`` raises, this try ends, past your ``except Exception``. So return a final no, such as a declined card. ``NotDone`` says
        that nothing happened. After any other error, or a kill, the outcome is unknown. Then the arguments below decide. If none of them
        does, the run is in doubt until a person answers.

        Args:
            name: tells the step from the others of this run or item. Keep it from release to release.
            do: gets the idempotency key, a UUID that is the same in every try. Returns JSON of at most 4 KiB.
            key_lasts: how long the service remembers a key. Within 90 % of that, the call is repeated. ``math.inf``: always repeat.
            lookup: asks the service about the key. Returns the step's result, or None if it finds nothing. After another false value,
                such as False or ``[]``, the run is in doubt.
            repeat_after: if ``lookup`` still finds nothing after this long, call again. A sender frozen for longer makes a duplicate.
        """
        result: T = without_loop(self._steps.step(name, do, key_lasts, lookup, repeat_after))
        return result


class AsyncRun(_RunBase[AsyncLease]):
    """``Run`` for a job of ``tenure.aio.job``."""

    def step(
        self,
        name: str,
        do: Callable[[str], Awaitable[T]],
        *,
        key_lasts: Seconds = 0,
        lookup: Callable[[str], Awaitable[T | None]] | None = None,
        repeat_after: Seconds | None = None,
    ) -> Coroutine[Any, Any, T]:
        """See ``Run.step``. Await it, or the run fails. tenure never cancels ``do``, not even after the loss of the lease."""
        self._steps.unawaited.append(name)
        return self._steps.step(name, do, key_lasts, lookup, repeat_after)
