"""Strategic electors, which register as candidates and let a strategy choose the leader among them."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Any, Final

from tenure.core import arguments, candidates
from tenure.core.api.candidate_api import CLAIM_TIMEOUT_S, TTL_S
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.candidates import Candidacy, CandidateInfo, ElectionResult, Strategy
from tenure.core.limits import LEASE_MAX_MS
from tenure.electors.leadership.campaign import Preference
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.presence import ElectorUses
from tenure.electors.runs.base import ElectorBase
from tenure.electors.runs.blocking import LeaderElector
from tenure.electors.runs.run import ElectorRun
from tenure.electors.runs.tasks import AsyncLeaderElector
from tenure.observe.listeners import ElectionListener
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess
from tenure.strategic.strategies import FifoStrategy

NAMES_KEPT: Final = 128
SLACK_S: Final = 5.0


class _Candidacies:
    """The candidate registrations that an elector shares with its ``for_tenant`` copies. Thread-safe.

    Only the ``NAMES_KEPT`` most recently used lease names stay registered, because an application may use an unlimited
    number of names, such as one per customer order. A registration is never withdrawn within ``wait_s`` of its last
    use, since a run may still be waiting to be elected.
    """

    def __init__(self, wait_s: float) -> None:
        self._lock = threading.Lock()
        self._by_name: dict[str, Candidacy] = {}
        # Last use of each name, oldest first. Infinity means that the name stays registered until the elector is
        # closed.
        self._used_at: dict[str, float] = {}
        self._wait_s = wait_s
        self.closed = False

    def use(self, full_name: str, *, keep: bool) -> bool:
        """Record a use of the name, and return whether it is already registered. ``keep`` exempts it from eviction.

        Raises:
            UsageError: the elector is closed.
        """
        if self.closed:
            raise UsageError(f"{full_name!r}: this elector is closed", "create a new elector")
        with self._lock:
            self._used_at[full_name] = max(self._used_at.pop(full_name, 0.0), inf if keep else boot_clock())
            return full_name in self._by_name

    def add(self, full_name: str, candidacy: Candidacy) -> None:
        with self._lock:
            kept = candidacy if self.closed else self._by_name.setdefault(full_name, candidacy)
            withdrawn = self._take_unused()
        # Drop the new registration if another thread registered the name first, or if the elector was closed.
        if kept is not candidacy or self.closed:
            withdrawn.append(candidacy)
        for each in withdrawn:
            each.close()

    def _take_unused(self) -> list[Candidacy]:
        excess = max(0, len(self._by_name) - NAMES_KEPT)
        cutoff = boot_clock() - self._wait_s - SLACK_S
        unused = [name for name, used_at in self._used_at.items() if used_at < cutoff][:excess] if excess else []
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
    """Shared code of the blocking and asyncio strategic electors."""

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
    ) -> None:
        super().__init__(coordinator, options, listeners=listeners)
        strategy = FifoStrategy() if strategy is None else strategy
        preference = Preference(strategy, rank, weight, metadata)
        node_id = super()._current_node_id()
        self._has_explicit_node_id = node_id is not None
        self._info = preference.candidate(
            self._coordinator.node_id if node_id is None else node_id, self.options.worker_version
        )
        candidates.checked(self._info)
        arguments.lease_ms(ttl, "ttl")
        self.claim_ms = arguments.duration_ms(claim_timeout, "claim_timeout", 0, LEASE_MAX_MS)
        self._strategy = strategy
        self._uses = ElectorUses(self.options.max_leaders, strategy)
        self._ttl = ttl
        self._claim_timeout = claim_timeout
        wait_s = arguments.duration_ms(self.options.wait_time, "wait_time", 0, arguments.WAIT_MAX_MS) / 1000
        # Shared with the copies that ``for_tenant`` creates.
        self._candidacies_per_process = PerProcess(functools.partial(_Candidacies, wait_s))

    @property
    def _candidacies(self) -> _Candidacies:
        return self._candidacies_per_process.get()

    @property
    def _candidate(self) -> CandidateInfo:
        return replace(self._info, node_id=self.node_id)

    @property
    def node_id(self) -> str:
        """This candidate's node id. By default, each forked worker has its own."""
        return self._info.node_id if self._has_explicit_node_id else self._coordinator.node_id

    def close(self) -> None:
        """Unregister all of this elector's candidacies in the background. Closing twice is harmless.

        Running actions continue, and runs that are waiting to be elected end within a second. Copies from
        ``for_tenant`` are closed too.
        """
        self._candidacies.close()

    def _request(self) -> dict[str, Any]:
        return {**super()._request(), "strategy": self._strategy, "claim_timeout": self._claim_timeout}

    def _current_node_id(self) -> str:
        return self.node_id

    def _new_run(self, name: str) -> ElectorRun[Any]:
        run = super()._new_run(name)
        run.is_strategic = True
        return run


class StrategicLeaderElector(CandidateMixin, LeaderElector):
    """Runs a function only if a strategy elects this process from among the registered candidates.

    The elector registers as a candidate on its first run for a name, or when you call ``stand``. It stays registered
    until it is closed or has used 128 other names; names passed to ``stand`` are never dropped. If the elected
    candidate does not acquire the lease in time, the next candidate may.

    Arguments that are not listed here are those of ``LeaderElector``.

    Args:
        options: ``wait_time`` includes the wait for this candidate's turn. A ``node_id`` function is only called once,
            by the constructor. Candidates in the same process need different node ids. With ``max_leaders``, the free
            slots go to the best candidates that hold none.
        strategy: chooses the leader, and defaults to ``FifoStrategy()``. Use the same strategy for all candidates of a
            name.
        weight, rank, metadata: describe this candidate to the strategy. They are a finite number of at least 0, an
            integer, and a JSON-serializable mapping.
        ttl: how long a candidate stays registered after its process dies, in seconds (0.1 to 7 days). The registration
            is renewed every ``ttl / 3`` seconds.
        claim_timeout: how long each candidate has to acquire the lease before the next one in the ranking may, in
            seconds (0 to 7 days). The time starts when the first candidate tries to acquire the lease.

    Raises:
        UsageError: an argument is invalid.

    >>> import tenure
    >>> from tenure.strategic import RankedStrategy
    >>> with tenure.local() as coordinator:
    ...     with tenure.StrategicLeaderElector(coordinator, strategy=RankedStrategy(), rank=1) as elector:
    ...         elector.run_if_leader("nightly-report", lambda: "done")
    'done'
    """

    def stand(self, name: str) -> None:
        """Register as a candidate for ``name`` until the elector is closed, without running anything.

        Raises:
            UsageError: the name is invalid, or the elector is closed.
            Unavailable: the candidate was not registered.
            Indeterminate: the request timed out, and the candidate may have been registered.
        """
        self._ensure_candidate(self._full_name(name), keep=True)

    def elect(self, name: str) -> ElectionResult:
        """Return which candidate the strategy would currently elect for ``name``. See ``Coordinator.elect``."""
        return self._coordinator.elect(self._full_name(name), self._strategy)

    def _ensure_candidate(self, full_name: str, *, keep: bool = False) -> None:
        if not self._candidacies.use(full_name, keep=keep):
            self._candidacies.add(full_name, self._coordinator.keep_candidate(full_name, self._candidate, self._ttl))

    def _attempt(self, full_name: str) -> Callable[[str], Lease | None]:
        self._ensure_candidate(full_name)
        return functools.partial(self._coordinator.acquire_elected, **self._request())

    def __enter__(self) -> StrategicLeaderElector:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()


class AsyncStrategicLeaderElector(CandidateMixin, AsyncLeaderElector):
    """The asyncio version of ``StrategicLeaderElector``, with the same arguments.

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
        """Register as a candidate for ``name`` without running anything. See ``StrategicLeaderElector.stand``."""
        await self._ensure_candidate(self._full_name(name), keep=True)

    async def elect(self, name: str) -> ElectionResult:
        """Return which candidate the strategy would currently elect for ``name``. See ``Coordinator.elect``."""
        return await self._aio.elect(self._full_name(name), self._strategy)

    async def _ensure_candidate(self, full_name: str, *, keep: bool = False) -> None:
        if not self._candidacies.use(full_name, keep=keep):
            self._candidacies.add(full_name, await self._aio.keep_candidate(full_name, self._candidate, self._ttl))

    async def _acquire(self, full_name: str) -> AsyncLease | None:
        await self._ensure_candidate(full_name)
        return await self._aio.acquire_elected(full_name, **self._request())

    async def __aenter__(self) -> AsyncStrategicLeaderElector:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
