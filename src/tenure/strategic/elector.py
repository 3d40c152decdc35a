"""Strategic electors, which register as candidates and let a strategy choose the leader among them."""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Any, Final

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.limits import LEASE_MAX_MS
from tenure.electors.candidates.candidate import CLAIM_TIMEOUT_S, TTL_S, StrategicCandidate
from tenure.electors.candidates.ranking import one_per_replica
from tenure.electors.candidates.roster import read_candidates
from tenure.electors.candidates.values import Candidates, ElectionResult, Strategy, check_candidate
from tenure.electors.leadership.campaign import Preference
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.reporter import ElectorUses
from tenure.electors.runs.base import ElectorBase
from tenure.electors.runs.blocking import LeaderElector
from tenure.electors.runs.run import ElectorRun
from tenure.electors.runs.tasks import AsyncLeaderElector
from tenure.observe.listeners import ElectionListener
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.forks import PerProcess
from tenure.runtime.steps import without_loop
from tenure.strategic.strategies import FifoStrategy

NAMES_KEPT: Final = 128
SLACK_S: Final = 5.0


class _CandidatesByName:
    """The candidate registrations that an elector shares with its ``for_tenant`` copies. Thread-safe.

    Only the ``NAMES_KEPT`` most recently used lease names stay registered, because an application may use an unlimited
    number of names, such as one per customer order. A registration is never withdrawn within ``wait_s`` of its last
    use, since a run may still be waiting to be elected.
    """

    def __init__(self, wait_s: float) -> None:
        self._lock = threading.RLock()
        self._by_name: dict[str, StrategicCandidate] = {}
        # Last use of each name, oldest first. Infinity means that the name stays registered until the elector is
        # closed.
        self._used_at: dict[str, float] = {}
        self._wait_s = wait_s
        self._closed = False
        weakref.finalize(self, _close_all, self._by_name).atexit = False

    def use(self, full_name: str, create: Callable[[], StrategicCandidate], *, keep: bool) -> StrategicCandidate:
        """Return the candidate for a name. ``keep`` exempts it from eviction. Raises UsageError after ``close``."""
        with self._lock:
            if self._closed:
                raise UsageError(f"{full_name!r}: this elector is closed", "create a new elector")
            if full_name not in self._by_name:
                self._evict()
                self._by_name[full_name] = create()
            self._used_at[full_name] = max(self._used_at.pop(full_name, 0.0), inf if keep else boot_clock())
            return self._by_name[full_name]

    def _evict(self) -> None:
        excess = max(0, len(self._by_name) + 1 - NAMES_KEPT)
        cutoff = boot_clock() - self._wait_s - SLACK_S
        for name in [name for name, used_at in self._used_at.items() if used_at < cutoff][:excess]:
            del self._used_at[name]
            self._by_name.pop(name).close()

    async def publish(self, run: ElectorRun[Any]) -> None:
        """Publish how a run ended. The next run makes up for it if this one was interrupted or met an outage."""
        candidate = self._by_name.get(run.name)
        interrupted = run.interruption is not None or not isinstance(run.error, Exception | None)
        if candidate is not None and run.lease is not None and not (interrupted or run.lease._backend.loop.error()):
            with contextlib.suppress(CoordinationError):
                await candidate.register()

    def close(self) -> None:
        with self._lock:
            self._closed = True
        _close_all(self._by_name)


def _close_all(candidates: Mapping[str, StrategicCandidate]) -> None:
    for candidate in candidates.values():
        candidate.close()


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
        check_candidate(self._info)
        self._ttl_s = arguments.lease_ms(ttl, "ttl") / 1000
        self._claim_s = arguments.duration_ms(claim_timeout, "claim_timeout", 0, LEASE_MAX_MS) / 1000
        self._strategy = strategy
        self._uses = ElectorUses(self.options.max_leaders, strategy, is_renewed=self._arguments["auto_extend"])
        wait_s = arguments.wait_s(self.options.wait_time)
        # Shared with the copies that ``for_tenant`` creates.
        self._own_candidates_per_process = PerProcess(functools.partial(_CandidatesByName, wait_s))

    @property
    def _own_candidates(self) -> _CandidatesByName:
        return self._own_candidates_per_process.get()

    @property
    def node_id(self) -> str:
        """This candidate's node id. By default, each forked worker has its own."""
        return self._info.node_id if self._has_explicit_node_id else self._coordinator.node_id

    def close(self) -> None:
        """Unregister all of this elector's candidates in the background. Closing twice is harmless.

        Running actions continue, and runs that are waiting to be elected end within a second. Copies from
        ``for_tenant`` are closed too.
        """
        self._own_candidates.close()

    def _candidate(self, coordinator: AnyCoordinator, full_name: str, *, keep: bool = False) -> StrategicCandidate:
        def create() -> StrategicCandidate:
            info = replace(self._info, node_id=self.node_id)
            return StrategicCandidate(coordinator, full_name, info, self._strategy, self._ttl_s, self._claim_s)

        return self._own_candidates.use(full_name, create, keep=keep)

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
        weight, rank, metadata: describe this candidate to the strategy. They are a number from 0 to 1e17, an
            integer, and a JSON-serializable mapping of at most 3,584 bytes.
        ttl: how long a candidate stays registered after its process dies, in seconds (0.1 to 7 days). The registration
            is renewed every ``ttl / 3`` seconds.
        claim_timeout: how long each candidate has to acquire the lease before the next one in the ranking may, in
            seconds (0 to 7 days). The time starts when this elector first finds the lease free. Before a run that
            registered the elector gives up, it counts from when the better candidates last registered or led.

    Raises:
        UsageError: an argument is invalid.

    >>> import tenure
    >>> from tenure.strategic import RankedStrategy
    >>> with tenure.local() as coordinator:
    ...     with tenure.StrategicLeaderElector(coordinator, strategy=RankedStrategy(), rank=1) as elector:
    ...         elector.run_if_leader("reindex", lambda: "done")
    'done'
    """

    def stand(self, name: str) -> None:
        """Register as a candidate for ``name`` until the elector is closed, without running anything.

        Raises:
            UsageError: the name is invalid, or the elector is closed.
            Unavailable: the candidate was not registered.
            Indeterminate: the request timed out, and the candidate may have been registered.
        """
        without_loop(self._candidate(self._coordinator, self._full_name(name), keep=True).register())

    def candidates(self, name: str) -> Candidates:
        """Return a snapshot of the candidates for ``name``, without becoming one.

        Raises:
            UsageError: the name is invalid.
            Unavailable: the backend did not respond in time.
        """
        return without_loop(read_candidates(self._coordinator, self._full_name(name)))

    def elect(self, name: str) -> ElectionResult:
        """Return whom the strategy would elect and why, without acquiring a lease. Errors are as in ``candidates``."""
        return self._strategy.elect(one_per_replica(self.candidates(name)))

    def _acquire(self, run: ElectorRun[Any]) -> Lease | None:
        lease: Lease | None = without_loop(self._candidate(self._coordinator, run.name).acquire(self._request(run)))
        return lease

    def _after_run(self, run: ElectorRun[Any]) -> None:
        without_loop(self._own_candidates.publish(run))

    def __enter__(self) -> StrategicLeaderElector:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()


class AsyncStrategicLeaderElector(CandidateMixin, AsyncLeaderElector):
    """The asyncio version of ``StrategicLeaderElector``, with the same arguments.

    >>> import asyncio, tenure
    >>> async def reindex() -> str:
    ...     return "done"
    >>> async def main() -> str | None:
    ...     async with tenure.aio.local() as coordinator:
    ...         async with tenure.aio.StrategicLeaderElector(coordinator, weight=2.0) as elector:
    ...             return await elector.run_if_leader("reindex", reindex)
    >>> asyncio.run(main())
    'done'
    """

    async def stand(self, name: str) -> None:
        """Register as a candidate for ``name`` without running anything. See ``StrategicLeaderElector.stand``."""
        await self._candidate(self._aio, self._full_name(name), keep=True).register()

    async def candidates(self, name: str) -> Candidates:
        """See ``StrategicLeaderElector.candidates``."""
        return await read_candidates(self._aio, self._full_name(name))

    async def elect(self, name: str) -> ElectionResult:
        """See ``StrategicLeaderElector.elect``."""
        return self._strategy.elect(one_per_replica(await self.candidates(name)))

    async def _acquire(self, run: ElectorRun[Any]) -> AsyncLease | None:
        lease: AsyncLease | None = await self._candidate(self._aio, run.name).acquire(self._request(run))
        return lease

    async def _after_run(self, run: ElectorRun[Any]) -> None:
        await self._own_candidates.publish(run)

    async def __aenter__(self) -> AsyncStrategicLeaderElector:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
