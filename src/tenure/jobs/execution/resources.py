"""Attempts of a job whose ``resources`` is a function, so that each run holds names of its own.

A run whose name is taken is not claimed. Its caller ``postpone``s it instead. All of this runs on the I/O thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Container
from typing import Final

from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import LEASE_WAIT_S, Worker
from tenure.jobs.attempt.monitor import WAIT_MAX_S, wait_for
from tenure.jobs.attempt.runners import Runner, UserCall
from tenure.jobs.definition import Definition, check_run_arguments, resource_names
from tenure.jobs.execution.executor import Disposition, check_claimable, claim_run, execute, holding
from tenure.jobs.model import states
from tenure.jobs.model.class_names import home_of
from tenure.jobs.model.errors import NonRetryableError
from tenure.jobs.model.records import StoredRun
from tenure.jobs.model.values import unpack
from tenure.runtime.errors import VersionConflictError
from tenure.runtime.masking import describe

FUNCTION_TIMEOUT_S: Final = 60.0
# The first run that waits for a name is due again after this time, even if nobody has seen the name become free.
RECHECK_S: Final = 60.0


async def attempt_with_own_resources(
    job: Definition,
    worker: Worker,
    runner: Runner,
    run: StoredRun,
    granted: AnyLease | None = None,
    known_busy: Container[str] = (),
) -> Disposition:
    """Like ``attempt``, while holding the run's resources. If one of them is taken, the result names it as ``busy``.

    Waiting for one name keeps the others from those who could use them, so this only waits briefly, and only for a name
    that sorts after ``granted``. Of two runs that were each granted a name that the other needs, one thus gives way.

    Args:
        granted: a lease that the caller holds, and releases afterward.
        known_busy: the names for which earlier runs are waiting.
    """
    if run.revision and (refusal := await check_claimable(job, worker, run)) is not None:
        return refusal
    names = await _ask_for_names(job, runner, run)
    if names is None or not worker.accepts_work(job):
        return Disposition("not_now")
    async with contextlib.AsyncExitStack() as stack:
        leases: list[AnyLease] = []
        for name in () if isinstance(names, BaseException) else names:
            wait_s = LEASE_WAIT_S if granted is not None and name > granted.name else 0.0
            if granted is not None and name == granted.name:
                leases.append(granted)
            elif name not in known_busy and (held := await stack.enter_async_context(holding(job, [name], wait_s))):
                leases += held
            else:
                return Disposition("blocked", busy=name)
        if isinstance(claim := await claim_run(job, worker, run, leases, ahead=False), Disposition):
            return claim
        claim.resources_error = names if isinstance(names, BaseException) else None
        try:
            await execute(claim, runner, None, ahead=False)
        finally:
            claim.close()
    return Disposition("attempted")


async def postpone(job: Definition, run: StoredRun, name: str, delay_s: float) -> None:
    """Record that the run waits for ``name``, and keep it out of the way of the other runs for ``delay_s``."""
    with contextlib.suppress(VersionConflictError):
        await job.io.apply(run, states.resource_busy(run, name, job.io.now() + delay_s))


async def _ask_for_names(job: Definition, runner: Runner, run: StoredRun) -> list[str] | BaseException | None:
    """Return the run's names, or the error that must end its attempt, or None if the job is being closed.

    The function is called by the runner, where it cannot delay the renewal of leases.
    """
    loop = job.io.backend.loop
    answers: list[list[str] | BaseException] = []
    returned = asyncio.Event()

    async def ask() -> None:
        try:
            answers.append(_names_of(job, run))
        except Exception as error:
            answers.append(error)

    try:
        runner.start_tracked(UserCall(ask, lambda: loop.post(returned.set)), job.io.backend.call_tracker)
    except RuntimeError as error:
        return error
    give_up_at = loop.clock() + FUNCTION_TIMEOUT_S
    while not answers:
        if job.local.stopping.is_set() or not runner.alive:
            return None
        if loop.clock() >= give_up_at:
            return TimeoutError(f"the function in resources= has not returned within {FUNCTION_TIMEOUT_S:g} s")
        await wait_for(returned, WAIT_MAX_S)
    return answers.pop()


def _names_of(job: Definition, run: StoredRun) -> list[str]:
    """Call the function. Arguments that this worker's code cannot take cause a retry, as they do for any job."""
    assert job.options.resources_of is not None
    args = unpack(run.args, home_of(job.function))
    try:
        return sorted(resource_names(job.options.resources_of(*args)))
    except (Exception, SystemExit) as error:
        if isinstance(error, TypeError):
            check_run_arguments(job, args)
        message = f"the function in resources=, which gets the run's arguments, has failed: {describe(error)}"
        raise NonRetryableError(message).with_traceback(error.__traceback__) from error
