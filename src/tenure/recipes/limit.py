"""Concurrency limits and rate limits across processes. A limit is a lock with several slots."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final, Literal

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.arguments import Seconds
from tenure.core.limits import LEASE_MAX_MS, RENEWED_LEASE_S
from tenure.observe.listeners import ElectionListener
from tenure.recipes.lock import WAIT_S, AsyncLock, Lock, LockBase
from tenure.recipes.lock_hold import LockHold
from tenure.runtime.errors import UsageError

# The maximum ``at_most`` of a rate limit on a store. A store keeps all slots of a name in one document, which grows
# large because a rate limit keeps its slots occupied.
STORE_RATE_MAX: Final = 256


class _LimitBase(LockBase):
    _public_name = "Limit"

    def __init__(
        self,
        coordinator: AnyCoordinator,
        name: str,
        at_most: int,
        *,
        per: Seconds | None = None,
        wait_time: Seconds | Literal["auto"] | None = "auto",
        lease_time: Seconds = RENEWED_LEASE_S,
        reentrant: bool = False,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        period_s = 0.0
        if per is not None:
            period_s = arguments.duration_ms(per, "per", 1, LEASE_MAX_MS) / 1000
            if reentrant:
                raise UsageError("a Limit with per= cannot be reentrant, because every call counts", "omit reentrant")
        if wait_time == "auto":
            wait_time = WAIT_S + period_s
        super().__init__(
            coordinator, name, wait_time=wait_time, lease_time=lease_time, reentrant=reentrant, listeners=listeners
        )
        self._options = replace(
            self._options,
            at_most=arguments.max_leaders(at_most, "at_most"),
            period_s=period_s,
            lease_s=max(self._options.lease_s, period_s),
            is_limit=True,
        )

    def _new_hold(self) -> LockHold:
        options = self._options
        # The constructor cannot check this, because the backend may not be open yet.
        if options.period_s and options.at_most > STORE_RATE_MAX and not options.coordinator.promises.raft_group:
            raise UsageError(
                f"on a store, a Limit with per= allows at most {STORE_RATE_MAX} calls per period, "
                f"got at_most={options.at_most}",
                "choose a shorter period, such as at_most=100, per=360 for 1,000 an hour",
            )
        return super()._new_hold()


class Limit(_LimitBase, Lock):
    """A concurrency limit or rate limit across all processes. Use it as ``with limit:`` or ``@limit``, from any thread.

    Without ``per``, at most ``at_most`` blocks run concurrently. With ``per``, at most ``at_most`` blocks start within
    any period of that length, regardless of how long they run. A rate-limited block does not hold a lease, so the one
    that ``with`` returns has already been released.

    ``with limit:`` releases the newest slot of the current thread or task. In a generator, such as a dependency in
    FastAPI, that may belong to another block, so write ``with limit.slot():`` there.

    The methods, the errors and the arguments that are not listed here are those of ``tenure.Lock``.

    Args:
        name: identifies the limit, such as ``api/stripe``. All processes should pass the same ``at_most`` and ``per``
            for a name.
        at_most: 1 to 1,024, or up to 256 when using ``per`` on a store.
        per: the period of a rate limit, in seconds or as a ``timedelta``, up to 7 days. Each call costs one write on
            a store and two on a Raft group, so this is suitable for tens of calls per second.
        wait_time: how long to wait for a free slot. The default is 30 seconds plus ``per``. In a job, one wait per step
            is exempt from the job's ``timeout``, and a run that gets no slot is retried without using an attempt.
            A call that times out or is cancelled loses its slot, even if its thread is still running.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     limit = tenure.Limit(coordinator, "api/stripe", 5)
    ...     with limit:
    ...         print("one of five")
    one of five
    """


class AsyncLimit(_LimitBase, AsyncLock):
    """The asyncio version of ``Limit``. Use it as ``async with limit:``, or as ``@limit`` on a coroutine function.

    If the slot's lease is lost, the block is cancelled. In a job, it is allowed to finish instead.
    """
