"""One try of a run: take its leases, call the function or go through the loop, and write down how that ended."""

from __future__ import annotations

import contextlib
import inspect
import logging
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, Final

from tenure.core.errors import CoordinationError, Unavailable, UsageError
from tenure.core.jobs.ledger import ID_MAX_CHARACTERS
from tenure.core.jobs.runs import Item, Marker, RunRecord, decode
from tenure.core.runtime.steps import settled
from tenure.electors import context
from tenure.electors.context import AnyLease
from tenure.jobs.claim import Claim, Definition, Gone, Halt
from tenure.jobs.options import pause_after, seconds
from tenure.jobs.steps import AsyncRun, Run, Steps, follow_verdicts, unreached

log = logging.getLogger(__name__)

# After this many items in a row were set aside, the service is probably down.
MISSES_MAX: Final = 10
RESTORED: Final = "the store was restored from a backup or has crashed, so this run may have gone further: check, then retry or cancel it"


def ready_at(job: Definition, run: RunRecord) -> float | None:
    """From when on this process may work on ``run``. None: not before somebody else acts."""
    if run.version > job.version or run.state == "failed":
        return None
    return 0.0 if run.state in ("ready", "running") else run.wake


@contextlib.asynccontextmanager
async def leases_of(job: Definition, id: str, wait_time: float = 0.0) -> AsyncIterator[list[AnyLease] | None]:
    """Hold the run's lease and the job's shared names, and put them into the context. Gives None if one of them is taken."""
    coordinator, names = job.ledger.coordinator, [job.ledger.lease_name(id), *job.shared]
    terms = {"lease_time": job.options.lease_time, "auto_extend": True, "wait_time": wait_time}
    held: list[Any] = []
    try:
        if job.shared and coordinator.promises.acquire_all:
            held += sorted(
                await settled(coordinator.acquire_all(names, **terms)) or (), key=lambda lease: names.index(lease.name)
            )
        else:
            # All jobs take their shared names in the same order, and nobody waits for long.
            while len(held) < len(names) and (lease := await settled(coordinator.acquire(names[len(held)], **terms))):
                held.append(lease)
        for lease in reversed(held):
            context.push(lease)
        yield held if len(held) == len(names) else None
        for lease in reversed(held):
            with contextlib.suppress(CoordinationError):
                await settled(lease.release())
    finally:
        for lease in held:
            context.remove(lease)
            with contextlib.suppress(UsageError):
                lease.release_soon()


async def create_under(job: Definition, run: RunRecord, authority: AnyLease) -> RunRecord | None:
    """Create a run for the holder of ``authority``, unless it has ended. Returns the open run with its id, which may be an older one.

    The write is fenced by the new run's own lease. So a process that freezes here cannot bring back a run that was done and forgotten.
    """
    ledger = job.ledger
    if (found := await ledger.run(run.id)) is not None:
        return found
    async with ledger.holding(run.id, seconds(job.options.lease_time)) as lease:
        if await ledger.ended(run):
            return None
        authority.check()
        if lease is None or not await ledger.create(ledger.key("open", run.id), run, lease):
            raise Unavailable(f"run {run.id!r} cannot be created yet", "another process holds its lease")
    await ledger.ring()
    return run


async def work(job: Definition, leases: list[AnyLease], id: str) -> None:
    """Take a run as far as it goes, if it is ready. Raises CoordinationError if it could not begin."""
    ledger, key = job.ledger, job.ledger.key("open", id)
    if (record := await ledger.get(key)) is None:
        return
    run = decode(RunRecord, key, record.value)
    claim = Claim(job, leases, run, record.version)
    began = ledger.coordinator.blocking.history_began
    try:
        if await ledger.ended(run):
            await settled(ledger.records.delete(key, lease=claim.lease))
        elif run.version > job.version or run.state == "failed" or await job.paused(run):
            return
        elif began(record.version) != began(claim.lease.token):
            run.state, run.error, run.wake = "failed", RESTORED, None
            await _rest(claim, None)
        else:
            await _try(claim)
    except Gone as gone:
        log.warning("job.interrupted name=%s id=%s token=%d reason=%s", ledger.name, id, claim.lease.token, gone)


async def _try(claim: Claim) -> None:
    job, run, ledger = claim.job, claim.run, claim.ledger
    if await follow_verdicts(claim):
        run.tries = 0 if run.state == "in_doubt" else min(run.tries, job.options.tries - 1)
        run.state = "ready"
    if (ready := ready_at(job, run)) is None or ready > ledger.now():
        return
    # A try counts before it begins, so a run that kills its process fails in the end.
    spent = (
        Halt("waiting", "its process died, or lost the lease, in its last try")
        if run.tries >= job.options.tries
        else None
    )
    if run.state == "running":
        run.note_failure(ledger.now(), "its process died, or lost the lease")
    # While a run only looks again, a person can still answer.
    run.state = "in_doubt" if run.state == "in_doubt" else "running"
    run.tries, run.version = run.tries + (spent is None), job.version
    run.began, run.node_id, run.token = run.began or ledger.now(), claim.lease.node_id, claim.lease.token
    await claim.save()
    try:
        if job.each is not None and run.parent is None:
            halt = await _loop(claim, spent)
        else:
            halt = spent or await _call(claim, *(_run_for(claim).args if run.item is None else [run.item]))
        if halt is None:
            await ledger.write(ledger.key("done", run.id), Marker.of(run, "done", ledger.now()), claim.lease)
    except CoordinationError as error:
        halt = Halt.after(error)
    if halt is None:
        await settled(ledger.records.delete(ledger.key("open", run.id), lease=claim.lease))
        log.info("job.done name=%s id=%s", ledger.name, run.id)
    else:
        _apply(job, run, halt)
        await _rest(claim, halt.__cause__)


def _run_for(claim: Claim, steps: Steps | None = None) -> Run | AsyncRun:
    if steps is None:
        steps = Steps(claim)
        steps.halt = Halt("failed", "each= must not take steps: take them in the job's function")
    return Run(steps) if claim.ledger.blocks else AsyncRun(steps)


async def _call(claim: Claim, *args: object) -> Halt | None:
    """Call the job's function once. Returns why it did not finish."""
    steps = Steps(claim)
    claim.check()
    try:
        value = await claim.job.call(claim.job.function, _run_for(claim, steps), *args)
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise Halt("failed", "the job's function returned a generator, whose body has not run")
        claim.job.probe("end", "")
    except (Halt, Gone) as halt:
        steps.halt = steps.halt or halt
    except (Exception, SystemExit) as error:
        steps.halt = steps.halt or Halt.after(error)
    except BaseException as error:
        # A task group wraps the end of a try.
        if steps.halt is None or not hasattr(error, "exceptions"):
            raise
    ended, steps.halt = steps.halt, Halt("failed", "this run is over: take steps only while the job's function runs")
    if steps.busy or steps.unawaited:
        ended = ended or Halt("failed", "the job's function returned before a step had ended: await each step")
    while steps.busy:
        await claim.ledger.sleep(0.01)
    if isinstance(ended, Gone):
        raise ended
    found = claim.run.open_step()
    return ended or (None if found is None else unreached(found[0]))


async def _loop(claim: Claim, spent: Halt | None) -> Halt | None:
    """Go through the items. ``spent``: the tries are used up, by the present item if there is one."""
    job, run = claim.job, claim.run
    page: deque[Any] = deque()
    if spent is not None and run.item is None:
        return spent
    while True:
        if run.item is not None:
            # An item that was begun is finished, even if it has left the list.
            halt, spent = spent or await _call(claim, run.item), None
            await _pass_item(claim, halt)
        if run.aside is not None:
            found = await create_under(job, replace(run.aside, args=run.args), claim.lease)
            if found is not None and found.birth != run.birth:
                return Halt(
                    "failed",
                    f"an item cannot be set aside, because another run is open as {found.id!r}: retry after that one",
                )
            run.aside = None
            if run.misses % MISSES_MAX == 0:
                wake = claim.ledger.now() + pause_after(job.options, run.misses // MISSES_MAX)
                return Halt("waiting", f"{run.misses} items in a row were set aside", wake)
        if job.stopping.is_set() or await claim.look():
            return Halt("ready")
        try:
            page = page or await _page(claim)
            if not page:
                return None
            run.item = _checked(page.popleft(), run.after)
        except Halt as halt:
            return halt
        except (Exception, SystemExit) as error:
            return Halt.after(error)
        # Written before its function begins, so that a death is blamed on this item.
        run.tries = 1
        await claim.save()


async def _page(claim: Claim) -> deque[Any]:
    assert claim.job.each is not None
    items = await claim.job.call(claim.job.each, _run_for(claim), claim.run.after)
    if isinstance(items, (str, bytes)):
        raise Halt("failed", "each= returned a text: return a list of items")
    return deque([item async for item in items] if hasattr(items, "__aiter__") and not claim.ledger.blocks else items)


def _checked(item: Any, after: Any) -> Item:
    if type(item) not in (int, str) or len(str(item)) > ID_MAX_CHARACTERS:
        raise Halt(
            "failed",
            f"each= returned a {type(item).__name__}: an item is an int, or a str of up to {ID_MAX_CHARACTERS} characters",
        )
    if after is not None and (type(item) is not type(after) or item <= after):
        raise Halt(
            "failed", f"each= returned {item!r} after {after!r}: return only items above `after`, in rising order"
        )
    checked: Item = item
    return checked


async def _pass_item(claim: Claim, halt: Halt | None) -> None:
    """Move the cursor. An item that did not finish becomes a run of its own, with the same keys."""
    run, ledger = claim.run, claim.ledger
    if halt is not None:
        base = 0 if ledger.coordinator.promises.global_order else claim.lease.token
        run.aside = replace(
            run, id=f"{run.id}:{run.item}", parent=run.id, token_base=base, args=[], after=None, misses=0
        )
        run.aside.failures = run.aside.items = None
        _apply(claim.job, run.aside, halt)
    run.after, run.item, run.steps, run.tries, run.error = run.item, None, {}, 1, None
    run.misses, run.items = 0 if halt is None else run.misses + 1, (run.items or 0) + 1
    if halt is not None and run.aside is not None:
        await claim.save()
        log_state(ledger.name, run.aside, halt.__cause__)


def _apply(job: Definition, run: RunRecord, halt: Halt) -> None:
    """Put a run into the state in which ``halt`` leaves it."""
    run.state, run.error, run.wake = halt.state, halt.why, halt.wake
    if halt.why and (halt.state == "failed" or halt.__cause__ is not None):
        run.note_failure(job.ledger.now(), halt.why)
    if halt.state == "waiting" and halt.wake is None:
        if run.tries < job.options.tries:
            run.wake = job.ledger.now() + pause_after(job.options, run.tries)
        else:
            run.state = "in_doubt" if run.open_step() else "failed"
    elif halt.state != "failed":
        # Nothing went wrong in this try.
        run.tries -= 1


async def _rest(claim: Claim, cause: BaseException | None) -> None:
    ledger = claim.ledger
    await claim.save()
    log_state(ledger.name, claim.run, cause)
    await ledger.ring()
    # If it was cancelled meanwhile, nobody may look at it again.
    if await ledger.ended(claim.run):
        await settled(ledger.records.delete(ledger.key("open", claim.run.id), lease=claim.lease))


def log_state(name: str, run: RunRecord, cause: BaseException | None = None) -> None:
    if run.state == "failed":
        log.error("job.failed name=%s id=%s tries=%d error=%s", name, run.id, run.tries, run.error, exc_info=cause)
    elif run.state == "in_doubt":
        log.error("job.in_doubt name=%s id=%s error=%s", name, run.id, run.error, exc_info=cause)
    elif run.state == "waiting":
        log.warning("job.waiting name=%s id=%s tries=%d error=%s", name, run.id, run.tries, run.error, exc_info=cause)
