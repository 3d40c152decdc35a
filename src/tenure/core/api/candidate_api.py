"""The coordinator's methods for strategic elections: registering, listing and electing candidates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from tenure.core import arguments
from tenure.core.api.base import ApiBase, AsyncApi, BlockingApi, async_method
from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.backend import Election
from tenure.core.candidates import (
    Candidacy,
    CandidateInfo,
    Candidates,
    ElectionResult,
    Strategy,
    checked,
    checked_strategy,
)
from tenure.core.limits import LEASE_MAX_MS

TTL_S: Final = 30.0
CLAIM_TIMEOUT_S: Final = 1.0


class CandidateApi(BlockingApi):
    """The methods of ``Coordinator`` that deal with candidates."""

    @property
    def node_id(self) -> str:
        """The default display name for this coordinator's leases and candidates."""
        return self._backends.node_id

    def register_candidate(
        self,
        name: str,
        info: CandidateInfo,
        ttl: arguments.Seconds = TTL_S,
        *,
        only_if_absent: bool = False,
        timeout: arguments.Seconds | None = None,
    ) -> bool:
        """Register a candidate for ``name`` for ``ttl`` seconds.

        Register it again before it expires to keep its position and its counters.

        Args:
            name: the lease name, as in ``acquire``.
            info: the candidate's node id, weight, rank and metadata. Fields that the backend maintains are ignored.
            ttl: seconds, 0.1 to 7 days. An existing registration is never shortened.
            only_if_absent: do nothing if a candidate with this node id is already registered for ``name``.
            timeout: seconds. Defaults to the coordinator's timeout.

        Returns:
            False if ``only_if_absent`` is set and the candidate already existed, otherwise True.

        Raises:
            UsageError: an argument is invalid.
            Unavailable: the backend is unreachable or has reached a limit. The candidate was not registered.
            Indeterminate: the request timed out, and the candidate may have been registered.
        """
        backend, timeout_s = self._open("register_candidate", timeout)
        candidate = (arguments.name(name), checked(info), arguments.lease_ms(ttl, "ttl"))
        return self._run(
            backend.register_candidate(*candidate, arguments.flag(only_if_absent, "only_if_absent"), timeout_s)
        )

    def unregister_candidate(
        self, name: str, node_id: str | None = None, *, timeout: arguments.Seconds | None = None
    ) -> None:
        """Unregister a candidate, or do nothing if it is not registered.

        ``node_id`` defaults to the coordinator's node id. Raises the same errors as ``register_candidate``.
        """
        backend, timeout_s = self._open("unregister_candidate", timeout)
        candidate_id = backend.node_id if node_id is None else arguments.node_id(node_id)
        return self._run(backend.unregister_candidate(arguments.name(name), candidate_id, timeout_s))

    def keep_candidate(
        self,
        name: str,
        info: CandidateInfo,
        ttl: arguments.Seconds = TTL_S,
        *,
        timeout: arguments.Seconds | None = None,
    ) -> Candidacy:
        """Keep a candidate registered until you close the returned ``Candidacy`` or this process exits.

        The registration is renewed every ``ttl / 3`` seconds. Candidacies with the same coordinator, name and node id
        share one registration, which ends when the last of them is closed. The arguments and errors are the same as for
        ``register_candidate``.
        """
        backend, timeout_s = self._open("keep_candidate", timeout)
        return self._run(
            backend.keep_candidate(arguments.name(name), checked(info), arguments.lease_ms(ttl, "ttl"), timeout_s)
        )

    def candidates(self, name: str, *, timeout: arguments.Seconds | None = None) -> Candidates:
        """Return the candidates for ``name``, reflecting every change that was acknowledged before this call.

        Raises:
            UsageError: an argument is invalid.
            Unavailable: the backend did not respond in time.
        """
        backend, timeout_s = self._open("candidates", timeout)
        return self._run(backend.candidates(arguments.name(name), timeout_s))

    def elect(self, name: str, strategy: Strategy, *, timeout: arguments.Seconds | None = None) -> ElectionResult:
        """Return the candidate that ``strategy`` would elect for ``name``, with the scores behind that choice.

        This is a dry run that does not acquire a lease. Raises the same errors as ``candidates``.
        """
        return strategy.elect(self.candidates(name, timeout=timeout))

    def acquire_elected(
        self,
        name: str,
        strategy: Strategy,
        *,
        claim_timeout: arguments.Seconds = CLAIM_TIMEOUT_S,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        free_early: bool = True,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> Lease | None:
        """Acquire a lease on ``name`` if the strategy elects this candidate.

        Returns None if this candidate does not get its turn within ``wait_time``.

        The lease is only granted if the candidates have not changed since the strategy ranked them; otherwise the
        election is repeated. The winner may acquire the lease immediately, the runner-up after ``claim_timeout``, the
        third candidate after twice that time, and so on. These delays start when the first candidate tries to acquire
        the lease. A winner that is dead or idle therefore delays the others, but never blocks them. It is then passed
        over until it renews its registration. With several free slots, that many of the best candidates that hold none
        may acquire one immediately.

        Args:
            strategy: ranks the candidates. Use the same strategy for all candidates of a name; otherwise the winner is
                arbitrary, although there is still only one. The strategy runs in the calling thread, and its exceptions
                propagate to you.
            claim_timeout: seconds, 0 to 7 days.
            node_id: the registered candidate to act as. Defaults to the coordinator's node id.

        The other arguments and the errors are the same as for ``acquire``. While the lease is held, the client waits
        for a notification. While it is free but other candidates rank higher, the client polls every 0.1 seconds.
        """
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, self._backend.node_id, free_early,
        )  # fmt: skip
        election = _election(self, spec, strategy, claim_timeout, timeout)
        try:
            leases = self._run_steps(election.steps())
            # Create the handle inside the ``try``, so that a Ctrl-C just before the return does not leak the lease.
            return None if leases is None else Lease(self._backend, leases[0])
        except BaseException:
            self._backend.loop.post(election.give_up)
            raise


class AsyncCandidateApi(AsyncApi):
    """The asyncio version of ``CandidateApi``, with the same arguments, results and errors."""

    register_candidate = async_method(CandidateApi.register_candidate)
    unregister_candidate = async_method(CandidateApi.unregister_candidate)
    keep_candidate = async_method(CandidateApi.keep_candidate)
    candidates = async_method(CandidateApi.candidates)

    async def elect(self, name: str, strategy: Strategy, *, timeout: arguments.Seconds | None = None) -> ElectionResult:
        """See ``Coordinator.elect``."""
        return strategy.elect(await self.candidates(name, timeout=timeout))

    async def acquire_elected(
        self,
        name: str,
        strategy: Strategy,
        *,
        claim_timeout: arguments.Seconds = CLAIM_TIMEOUT_S,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        max_leaders: int = 1,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        free_early: bool = True,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLease | None:
        """See ``Coordinator.acquire_elected``. The strategy runs in the calling task."""
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, max_leaders, min_lease_time, auto_extend,
            metadata, node_id, self._backend.node_id, free_early,
        )  # fmt: skip
        election = _election(self, spec, strategy, claim_timeout, timeout)
        try:
            leases = await self._run_steps(election.steps())
            # Create the handle inside the ``try``, so that a Ctrl-C just before the return does not leak the lease.
            return None if leases is None else AsyncLease(self._backend, leases[0])
        except BaseException:
            self._backend.loop.post(election.give_up)
            raise


def _election(
    api: ApiBase, spec: arguments.AcquireSpec, strategy: Strategy, claim_timeout: object, timeout: object
) -> Election:
    checked_strategy(strategy)
    backend, timeout_s = api._open("acquire", timeout)
    return backend.election(
        spec, strategy, arguments.duration_ms(claim_timeout, "claim_timeout", 0, LEASE_MAX_MS), timeout_s
    )
