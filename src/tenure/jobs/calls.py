"""Calls the job's function: once for a plain run, for each item of a loop, or with the time for a schedule.

Each function here returns why the attempt ended early, or None if the work is done, and may raise ClaimLost.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections import deque
from dataclasses import replace
from typing import Any, Final

from tenure.electors.callables import check_returned
from tenure.jobs import states
from tenure.jobs.claim import Claim, ClaimLost, EndAttempt
from tenure.jobs.records import Item
from tenure.jobs.steps import AsyncRun, Run, Steps, unreached
from tenure.jobs.storage import ID_MAX_CHARACTERS, slot
from tenure.jobs.times import at

# After so many items in a row were split off, the service is probably down, so the loop pauses. It tries ever more items between two
# pauses, because these items may just be bad ones, and good ones may follow.
PAUSE_AFTER_MISSES: Final = (10, 20, 40, 80, 160)
PAUSE_EVERY_MISSES: Final = 100
PAUSE_MAX_S: Final = 60.0
# A loop that holds the job's resources lets the items that it has split off take a turn this often.
YIELD_AFTER_S: Final = 15.0
# The record of a loop may be this many items behind its worker.
UNRECORDED_ITEMS: Final = 2


async def call_function(claim: Claim) -> EndAttempt | None:
    """Call a job's function for a plain run or for the current item."""
    steps, item = Steps(claim), claim.run.current.item
    handle = _handle(steps)
    claim.check()
    try:
        value = await claim.job.call(claim.job.function, handle, *(handle.args if item is None else [item]))
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise claim.rejection("the job's function returned a generator, whose body has not run")
        claim.job.probe("end", "")
    except (EndAttempt, ClaimLost) as early:
        steps.ended = steps.ended or early
    except (Exception, SystemExit) as error:
        steps.ended = steps.ended or claim.failure(error)
    except BaseException as error:
        # A task group wraps the end of an attempt.
        if steps.ended is None or not hasattr(error, "exceptions"):
            raise
    ended, steps.ended = (
        steps.ended,
        claim.rejection("this attempt is over: steps run only while the job's function does"),
    )
    if steps.busy or steps.unawaited:
        ended = ended or claim.rejection("the job's function returned before a step had ended: await each step")
    while steps.busy:
        await claim.storage.sleep(0.01)
    if isinstance(ended, ClaimLost):
        raise ended
    found = claim.run.current.open_step()
    return ended or (None if found is None else unreached(claim.run, found[0]))


def _handle(steps: Steps) -> Run | AsyncRun:
    return Run(steps) if steps.claim.storage.blocks else AsyncRun(steps)


async def call_schedule(claim: Claim) -> EndAttempt | None:
    """Call a schedule's function. A coroutine is cancelled when the claim is lost."""
    job = claim.job

    async def call() -> EndAttempt | None:
        try:
            value = await job.call(job.function, at(claim.run.due_ms or 0).astimezone(job.zone))
            if (refused := check_returned(job.function, value)) is not None:
                raise refused
            job.probe("end", "")
        except (Exception, SystemExit) as error:
            return claim.failure(error)
        return None

    claim.check()
    if job.storage.blocks:
        return await call()
    task, loop = asyncio.ensure_future(call()), asyncio.get_running_loop()

    def cancel() -> None:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(task.cancel)

    unsubscribe = claim.lease.lost.on_set(cancel)
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task})
        raise
    finally:
        unsubscribe()
    if not task.cancelled():
        return task.result()
    reason = claim.lease.lost.reason
    return claim.rejection(
        f"it was cancelled, because its lease was lost: {reason}" if reason else "its task was cancelled"
    )


async def call_for_each(claim: Claim, exhausted: EndAttempt | None, took_over: bool) -> EndAttempt | None:
    """Go through the items of a loop. ``exhausted``: no attempts are left, for the current item if there is one.

    An item is recorded by the first write of its steps, so it needs no write of its own. If a worker dies before that, the record blames
    the previous item. So after a takeover the first items are recorded before they begin, and an item that kills its worker is found.
    """
    run, storage = claim.run, claim.storage
    page: deque[Any] = deque()
    careful, began, recorded = UNRECORDED_ITEMS if took_over else 0, storage.monotonic(), True
    if exhausted is not None and run.current.item is None:
        return exhausted
    while True:
        if run.current.item is not None:
            # An item that was begun is finished, even if it has left the list.
            writes = claim.writes
            ended, exhausted = exhausted or await call_function(claim), None
            if ended is not None and ended.transition.event == "cancelled":
                return ended
            if ended is not None:
                # The item is not to blame for an error that the end of the claim has caused.
                claim.check()
            recorded = claim.writes > writes
            states.item_ends(run, ended.transition if ended else None, storage.now())
            if ended is not None and run.split is not None:
                await claim.save()
                storage.report(run.split, ended.transition.event, ended.cause)
        try:
            if run.split is not None:
                await _create_split_run(claim)
                _pause_after_misses(claim)
            if claim.job.stopping.is_set() or await claim.is_paused():
                return EndAttempt(states.handed_back(run))
            if claim.job.resources and run.items_split and storage.monotonic() - began > YIELD_AFTER_S:
                return EndAttempt(states.handed_back(run, behind=storage.now()))
            if careful and not page:
                await claim.save()
            page = page or await _next_page(claim)
            if not page:
                return None
            states.item_begins(run, _checked(claim, page.popleft()))
        except EndAttempt as early:
            return early
        except (Exception, SystemExit) as error:
            return claim.failure(error)
        if careful or not recorded:
            careful = max(0, careful - 1)
            await claim.save()


async def _create_split_run(claim: Claim) -> None:
    run, storage = claim.run, claim.storage
    assert run.split is not None
    item = replace(run.split, args=run.args, job=run.job)
    item.suspect_since, item.checked_until = run.suspect_since, run.checked_until
    claim.check()
    while not await storage.create(item):
        found = await storage.peek(run.job, slot(item.id))
        if found is not None and found.instance == run.instance:
            break
        if found is not None and not found.finished:
            raise claim.rejection(
                f"an item cannot be split off, because another run is open as {found.id!r}: retry after that one"
            )
        # It belongs to an earlier loop with the same id.
        item.revision = found.revision if found else 0
    if item.current.open_step():
        # A resolution that arrived before the item had a run of its own could not wake it.
        await storage.wake_if_resolved(run.job, item.id)
    run.split = None


def _pause_after_misses(claim: Claim) -> None:
    misses, storage = claim.run.misses, claim.storage
    beyond = misses - PAUSE_AFTER_MISSES[-1]
    if misses in PAUSE_AFTER_MISSES or (beyond > 0 and beyond % PAUSE_EVERY_MISSES == 0):
        pauses = sum(misses >= each for each in PAUSE_AFTER_MISSES) + max(0, beyond) // PAUSE_EVERY_MISSES
        until = storage.now() + min(PAUSE_MAX_S, claim.job.retry.delay(pauses, storage.random()))
        raise EndAttempt(states.postponed(claim.run, f"{misses} items in a row were split off", until))


async def _next_page(claim: Claim) -> deque[Any]:
    assert claim.job.each is not None
    steps = Steps(claim)
    steps.ended = claim.rejection("each= must not run steps: run them in the job's function")
    items = await claim.job.call(claim.job.each, _handle(steps), claim.run.after)
    if isinstance(items, (str, bytes)):
        raise claim.rejection("each= returned a string: return a list of items")
    return deque([item async for item in items] if hasattr(items, "__aiter__") and not claim.storage.blocks else items)


def _checked(claim: Claim, item: Any) -> Item:
    after: Any = claim.run.after
    if type(item) not in (int, str) or len(str(item)) > ID_MAX_CHARACTERS:
        raise claim.rejection(
            f"each= returned a {type(item).__name__}: an item must be an int, or a str of up to {ID_MAX_CHARACTERS} characters"
        )
    if after is not None and (type(item) is not type(after) or item <= after):
        raise claim.rejection(
            f"each= returned {item!r} after {after!r}: return only items above `after`, in ascending order"
        )
    checked: Item = item
    return checked
