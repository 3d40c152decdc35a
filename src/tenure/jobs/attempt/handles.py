"""``Run`` and ``AsyncRun``: what a job's function receives as its first argument."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from typing import Any, Generic, NoReturn, TypeVar

from tenure.core.arguments import Seconds
from tenure.core.lease import AsyncLease, Lease
from tenure.core.runtime.steps import without_loop
from tenure.jobs.attempt.steps import RetryOn, StepRequest, Steps
from tenure.jobs.times import at
from tenure.jobs.values import unpack

T = TypeVar("T")
L = TypeVar("L", Lease, AsyncLease)


class _RunBase(Generic[L]):
    def __init__(self, steps: Steps) -> None:
        self._steps, self._invocation = steps, steps.invocation
        self._args, self._attempt = steps.invocation.run.args, steps.invocation.run.current.attempt

    @property
    def id(self) -> str:
        """The id that was submitted as a string, or the time of a scheduled run in UTC. A split-off item sees its loop's id."""
        return self._invocation.run.parent or self._invocation.run.id

    @property
    def args(self) -> tuple[Any, ...]:
        """The arguments that were submitted."""
        return tuple(unpack(self._args))

    @property
    def item(self) -> Any:
        """The item of a loop that this call is for, and otherwise None."""
        return self._invocation.run.current.item

    @property
    def due(self) -> datetime | None:
        """The time that a scheduled run is for, in the job's time zone. None for a submitted run."""
        due_ms = self._invocation.run.due_ms
        return None if due_ms is None else at(due_ms).astimezone(self._invocation.job.zone)

    @property
    def attempt(self) -> int:
        """The number of this attempt, counting from 1. In a loop, each item counts its own attempts."""
        return max(1, self._attempt)

    @property
    def token(self) -> int:
        """A fencing token for this run's data. It rises with every attempt, across workers and restores."""
        return self._invocation.token

    @property
    def lease(self) -> L:
        """A view of this attempt's claim, which fails once the attempt has ended or another worker has taken over.

        To fence data that other runs write too, use ``tenure.assert_leader(resource).token``.
        """
        lease: Any = self._invocation.lease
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
        retry_on: RetryOn = (),
        connection: object = None,
        **removed: NoReturn,
    ) -> T:
        """Call ``do(key)`` unless this step is already done, and return its result as it was stored.

        If ``do`` raises, the attempt ends, and your ``except Exception`` does not see that. So return a permanent failure, such as a
        declined card, as a result. Raise ``NotDone`` if the call certainly had no effect. After any other error, or a kill, the outcome is
        unknown, and the arguments below decide what happens. If none of them does, the run is in doubt until an operator resolves it.

        Args:
            name: identifies the step within its run or item. Keep it the same from release to release.
            do: receives the idempotency key, a UUID that is the same in every attempt. Its result is stored if it consists of JSON
                values, ``UUID``, ``Decimal``, ``date`` and ``datetime``, and has at most 4 KiB. Any other result is returned as it is.
                A later attempt then calls again to get it while ``key_ttl`` lasts, or else gets a placeholder that fails when used.
            key_ttl: how long the service remembers a key, in seconds or as a ``timedelta``. The call is repeated within 90 % of that
                time. With ``math.inf`` it is always repeated.
            lookup: asks the service about the key, and returns the step's result, or None if it finds nothing. After any other false
                value, such as False or ``[]``, the run is in doubt.
            repeat_after: call again if ``lookup`` still finds nothing after this long. A worker that is frozen for longer causes a
                duplicate.
            retry_on: the exceptions of ``do`` that prove that nothing happened, such as ``(ConnectionRefusedError,)``. They count as
                ``NotDone``. Check that your client does not retry by itself, because an earlier request may then have arrived.
            connection: for a ``do`` that only writes to this database. tenure runs it in a transaction that also records the step, so it
                happens once and is never in doubt. The connection must not be in a transaction, and ``do`` must not commit or roll back.
                Without this argument, ``do`` must commit its own writes, and no transaction may surround the step.
        """
        result: T = without_loop(
            self._steps.step(StepRequest(name, do, key_ttl, lookup, repeat_after, retry_on, connection, removed))
        )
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
        retry_on: RetryOn = (),
        connection: object = None,
        **removed: NoReturn,
    ) -> Coroutine[Any, Any, T]:
        """See ``Run.step``. Await it, or the run fails. Only a timeout or ``cancel`` cancels ``do``, and a lost lease does not."""
        self._steps.unawaited.append(name)
        return self._steps.step(StepRequest(name, do, key_ttl, lookup, repeat_after, retry_on, connection, removed))


def handle_of(steps: Steps) -> Run | AsyncRun:
    return Run(steps) if steps.invocation.storage.blocks else AsyncRun(steps)
