"""Strategic electors: all candidates for a name are compared, and the one that a strategy elects leads."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Any, Final

from tenure.core import arguments, candidates
from tenure.core.candidates import Candidacy, CandidateInfo, ElectionResult, Strategy
from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import LEASE_MAX_MS
from tenure.core.runtime.env import boot_clock
from tenure.core.runtime.forks import PerProcess
from tenure.core.values import WORKER_VERSION
from tenure.electors.base import AnyCoordinator, ElectorBase
from tenure.electors.blocking import LeaderElector
from tenure.electors.options import ElectionOptions, require_one_leader
from tenure.electors.run import ElectorRun
from tenure.electors.tasks import AsyncLeaderElector
from tenure.observe.listeners import ElectionListener
from tenure.strategic.strategies import FifoStrategy

TTL_S: Final = 30.0
CLAIM_TIMEOUT_S: Final = 1.0
NAMES_KEPT: Final = 128
SLACK_S: Final = 5.0


class _Candidacies:
    """The registrations of one elector and its tenants' twins, by stored name. Safe between threads.

    Only the ``NAMES_KEPT`` names used last stay registered: an elector may have a name for each order. ``wait_s`` is how long a run may
    wait for a name; none is withdrawn before that.
    """

    def __init__(self, wait_s: float) -> None:
        self._lock = threading.Lock()
        self._by_name: dict[str, Candidacy] = {}
        # In the order of their last use. Infinite: kept until the elector is closed.
        self._used_at: dict[str, float] = {}
        self._wait_s = wait_s
        self.closed = False

    def use(self, full_name: str, *, keep: bool) -> bool:
        """Note that the name is used; ``keep`` it registered from now on. Return whether the elector is a candidate for it.

        Raises:
            UsageError: the elector is closed.
        """
        if self.closed:
            raise UsageError(f"{full_name!r}: this elector is closed", "make another one")
        with self._lock:
            self._used_at[full_name] = max(self._used_at.pop(full_name, 0.0), inf if keep else boot_clock())
            return full_name in self._by_name

    def add(self, full_name: str, candidacy: Candidacy) -> None:
        with self._lock:
            kept = candidacy if self.closed else self._by_name.setdefault(full_name, candidacy)
            withdrawn = self._take_unused()
        # Another caller was first: one registration is enough for both.
        if kept is not candidacy or self.closed:
            withdrawn.append(candidacy)
        for each in withdrawn:
            each.close()

    def _take_unused(self) -> list[Candidacy]:
        excess = max(0, len(self._by_name) - NAMES_KEPT)
        over = boot_clock() - self._wait_s - SLACK_S
        unused = [name for name, used_at in self._used_at.items() if used_at < over][:excess] if excess else []
        for name in unused:
            del self._used_at[name]
        return [self._by_name.pop(name) for name in unused if name in self._by_name]

    def close(self) -> None:
        with self._lock:
            self.closed = True
            kept = list(self._by_name.values())
            self._by_name.clear()
            self._used_at.clear()
        for candidacy in kept:
            candidacy.close()


class CandidateMixin(ElectorBase):
    """The part that both strategic electors share."""

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        strategy: Strategy | None = None,
        weight: float = 1.0,
        rank: int = 0,
        metadata: Mapping[str, Any] | None = None,
        ttl: arguments.Seconds = TTL_S,
        claim_timeout: arguments.Seconds = CLAIM_TIMEOUT_S,
        listeners: Iterable[ElectionListener] = (),
        history: ElectionListener | None = None,
        metrics: ElectionListener | None = None,
    ) -> None:
        super().__init__(coordinator, options, listeners=listeners, history=history, metrics=metrics)
        require_one_leader(self.options, "a strategic election")
        strategy = FifoStrategy() if strategy is None else strategy
        candidates.checked_strategy(strategy)
        node_id = super()._current_node_id()
        shown: Any = {} if metadata is None else metadata
        if self.options.worker_version is not None and isinstance(shown, Mapping):
            shown = {**shown, WORKER_VERSION: self.options.worker_version}
        self._named = node_id is not None
        self._info = CandidateInfo(self._coordinator.node_id if node_id is None else node_id, weight, rank, shown)
        candidates.checked(self._info)
        arguments.lease_ms(ttl, "ttl")
        self.claim_ms = arguments.duration_ms(claim_timeout, "claim_timeout", 0, LEASE_MAX_MS)
        self._strategy = strategy
        self._ttl = ttl
        self._claim_timeout = claim_timeout
        wait_s = arguments.duration_ms(self.options.wait_time, "wait_time", 0, arguments.WAIT_MAX_MS) / 1000
        # Shared with the twins that ``for_tenant`` makes.
        self._each_candidacies = PerProcess(functools.partial(_Candidacies, wait_s))

    @property
    def _candidacies(self) -> _Candidacies:
        return self._each_candidacies.get()

    @property
    def _candidate(self) -> CandidateInfo:
        return replace(self._info, node_id=self.node_id)

    @property
    def node_id(self) -> str:
        """The node id of this candidate. By default each forked worker has its own."""
        return self._info.node_id if self._named else self._coordinator.node_id

    def close(self) -> None:
        """Withdraw all candidacies, in the background. Idempotent.

        Running actions go on. Runs that wait to be elected end within a second. Tenants' twins are closed, too.
        """
        self._candidacies.close()

    def _request(self) -> dict[str, Any]:
        request = super()._request()
        del request["max_leaders"]
        return {**request, "strategy": self._strategy, "claim_timeout": self._claim_timeout}

    def _current_node_id(self) -> str:
        return self.node_id

    def _new_run(self, name: str) -> ElectorRun[Any]:
        run = super()._new_run(name)
        run.elective = True
        return run


class StrategicLeaderElector(CandidateMixin, LeaderElector):
    """Run a plain function only where its name is granted, and let a strategy choose among the candidates.

    The elector becomes a candidate with its first run for a name, or with ``stand``. It remains one until you close it, or until it has
    used 128 other names since; names given to ``stand`` stay. A run is granted the name if the strategy elects this candidate. If the
    winner does not claim the name, the next candidate may.

    The arguments that are not listed here are those of ``LeaderElector``.

    Args:
        options: ``wait_time`` includes the wait for this candidate's turn. A ``node_id`` function is called
            once, here. Give each of several candidates in one process a node id of its own.
        strategy: chooses the leader; None: ``FifoStrategy()``. Give all candidates of a name the same strategy.
        weight, rank, metadata: describe this candidate: a finite weight of 0 or more, an int, a mapping that JSON can encode.
        ttl: seconds, 0.1 to 7 days: how long a candidate remains registered after its process died. Renewed every third of it.
        claim_timeout: seconds, 0 to 7 days. The k-th candidate behind the winner may claim the name k times this long after the
            first candidate asked for the free name.

    Raises:
        UsageError: a bad argument.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     with tenure.StrategicLeaderElector(coordinator, strategy=tenure.strategic.RankedStrategy(), rank=1) as elector:
    ...         elector.run_if_leader("nightly-report", lambda: "done")
    'done'
    """

    def stand(self, name: str) -> None:
        """Become a candidate for ``name`` without running anything, until the elector is closed.

        Raises:
            UsageError: a bad name, or the elector is closed.
            Unavailable: it did not happen.
            Indeterminate: it may have happened.
        """
        self._stand(self._full_name(name), keep=True)

    def elect(self, name: str) -> ElectionResult:
        """Show which candidate the strategy elects for ``name`` now, and why. Nothing changes. Raises UsageError, Unavailable."""
        return self._coordinator.elect(self._full_name(name), self._strategy)

    def _stand(self, full_name: str, *, keep: bool = False) -> None:
        if not self._candidacies.use(full_name, keep=keep):
            self._candidacies.add(full_name, self._coordinator.keep_candidate(full_name, self._candidate, self._ttl))

    def _attempt(self, full_name: str) -> Callable[[str], Lease | None]:
        self._stand(full_name)
        return functools.partial(self._coordinator.acquire_elected, **self._request())

    def __enter__(self) -> StrategicLeaderElector:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()


class AsyncStrategicLeaderElector(CandidateMixin, AsyncLeaderElector):
    """Run a coroutine function only where its name is granted, and let a strategy choose among the candidates.

    The arguments are those of ``StrategicLeaderElector``.

    >>> import asyncio, tenure
    >>> async def report() -> str:
    ...     return "done"
    >>> async def main() -> str | None:
    ...     async with tenure.aio.local() as coordinator:
    ...         async with tenure.aio.StrategicLeaderElector(coordinator, weight=2.0) as elector:
    ...             return await elector.run_if_leader("nightly-report", report)
    >>> asyncio.run(main())
    'done'
    """

    async def stand(self, name: str) -> None:
        """Become a candidate for ``name`` without running anything. See ``StrategicLeaderElector.stand``."""
        await self._stand(self._full_name(name), keep=True)

    async def elect(self, name: str) -> ElectionResult:
        """Show which candidate the strategy elects for ``name`` now, and why. See ``StrategicLeaderElector.elect``."""
        return await self._aio.elect(self._full_name(name), self._strategy)

    async def _stand(self, full_name: str, *, keep: bool = False) -> None:
        if not self._candidacies.use(full_name, keep=keep):
            self._candidacies.add(full_name, await self._aio.keep_candidate(full_name, self._candidate, self._ttl))

    async def _acquire(self, full_name: str) -> AsyncLease | None:
        await self._stand(full_name)
        return await self._aio.acquire_elected(full_name, **self._request())

    async def __aenter__(self) -> AsyncStrategicLeaderElector:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
