"""The verbs about candidates: register, list, elect, and acquire a lease if elected. For threads and for tasks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from tenure.core import arguments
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
from tenure.core.lease import AsyncLease, Lease
from tenure.core.limits import LEASE_MAX_MS
from tenure.core.verbs import AsyncVerbs, Verbs, VerbsBase, awaited

TTL_S: Final = 30.0
CLAIM_TIMEOUT_S: Final = 1.0


class CandidateVerbs(Verbs):
    """For threads: a part of ``Coordinator``."""

    @property
    def node_id(self) -> str:
        """The node id that people see for leases and candidates of this coordinator, unless a call gives another."""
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
        """Register a candidate for ``name``, for ``ttl`` seconds. Register again in time to keep its place and its counters.

        Args:
            name: as in ``acquire``.
            info: the candidate, with weight (0 or more), rank and metadata. What the cluster counts itself is ignored.
            ttl: seconds of cluster time, 0.1 to 7 days. It never shortens an earlier registration.
            only_if_absent: change nothing if ``name`` has a candidate with this node id.
            timeout: seconds. None: the coordinator's.

        Returns:
            False if ``only_if_absent`` is set and there was such a candidate.

        Raises:
            UsageError: a bad argument.
            Unavailable: the candidate was not registered, or a limit is reached.
            Indeterminate: no answer in time; the candidate may have been registered.
        """
        backend, timeout_s = self._open("register_candidate", timeout)
        candidate = (arguments.name(name), checked(info), arguments.lease_ms(ttl, "ttl"))
        return self._run(
            backend.register_candidate(*candidate, arguments.flag(only_if_absent, "only_if_absent"), timeout_s)
        )

    def unregister_candidate(
        self, name: str, node_id: str | None = None, *, timeout: arguments.Seconds | None = None
    ) -> None:
        """End a candidate's registration. ``node_id`` None: the coordinator's. An unknown candidate is no error. Errors as in
        ``register_candidate``.
        """
        backend, timeout_s = self._open("unregister_candidate", timeout)
        who = backend.node_id if node_id is None else arguments.node_id(node_id)
        return self._run(backend.unregister_candidate(arguments.name(name), who, timeout_s))

    def keep_candidate(
        self,
        name: str,
        info: CandidateInfo,
        ttl: arguments.Seconds = TTL_S,
        *,
        timeout: arguments.Seconds | None = None,
    ) -> Candidacy:
        """Keep a candidate registered until you close the returned candidacy or this process ends. It is renewed after each third of
        ``ttl``.

        Candidacies of one coordinator with the same name and node id share one registration, which ends with the last of them.
        Arguments and errors as in ``register_candidate``.
        """
        backend, timeout_s = self._open("keep_candidate", timeout)
        return self._run(
            backend.keep_candidate(arguments.name(name), checked(info), arguments.lease_ms(ttl, "ttl"), timeout_s)
        )

    def candidates(self, name: str, *, timeout: arguments.Seconds | None = None) -> Candidates:
        """The candidates for ``name``, with every change that was acknowledged before this call. Raises UsageError, Unavailable."""
        backend, timeout_s = self._open("candidates", timeout)
        return self._run(backend.candidates(arguments.name(name), timeout_s))

    def elect(self, name: str, strategy: Strategy, *, timeout: arguments.Seconds | None = None) -> ElectionResult:
        """Ask a strategy who should lead ``name``, and why. This changes nothing and grants nothing. Errors as in ``candidates``."""
        return strategy.elect(self.candidates(name, timeout=timeout))

    def acquire_elected(
        self,
        name: str,
        strategy: Strategy,
        *,
        claim_timeout: arguments.Seconds = CLAIM_TIMEOUT_S,
        lease_time: arguments.Seconds = 60.0,
        wait_time: arguments.Seconds = 0.0,
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        free_early: bool = True,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> Lease | None:
        """Get a lease on ``name`` as the candidate that the strategy elects. None if another candidate leads until ``wait_time`` is over.

        The lease is granted only if the candidates are still those that the strategy saw; otherwise the client looks again. The
        candidate in place k behind the winner may claim the name k times ``claim_timeout`` after the name's first claim, by cluster
        time. So a winner that is dead or does not claim delays the others but never blocks them.

        Args:
            strategy: use the same one for all candidates of a name. Otherwise the winner is a matter of luck, though there are never
                two. It runs in the calling thread, and its errors reach you.
            claim_timeout: seconds, 0 to 7 days.
            node_id: the candidate, which must be registered. None: the coordinator's.

        All other arguments and errors as in ``acquire``. The client learns when a holder ends. While the name is free and others come
        first, it looks again every tenth of a second.
        """
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, 1, min_lease_time, auto_extend, metadata, node_id, self._backend.node_id,
            free_early,
        )  # fmt: skip
        election = _election(self, spec, strategy, claim_timeout, timeout)
        try:
            leases = self._follow(election.steps())
            # Made inside the ``try``: Ctrl-C may come until the very return.
            return None if leases is None else Lease(self._backend, leases[0])
        except BaseException:
            self._backend.loop.post(election.give_up)
            raise


class AsyncCandidateVerbs(AsyncVerbs):
    """For tasks: a part of ``AsyncCoordinator``. Arguments, values and errors are those of ``CandidateVerbs``."""

    register_candidate = awaited(CandidateVerbs.register_candidate)
    unregister_candidate = awaited(CandidateVerbs.unregister_candidate)
    keep_candidate = awaited(CandidateVerbs.keep_candidate)
    candidates = awaited(CandidateVerbs.candidates)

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
        min_lease_time: arguments.Seconds = 0.0,
        auto_extend: bool = False,
        free_early: bool = True,
        metadata: Mapping[str, Any] | None = None,
        node_id: str | None = None,
        timeout: arguments.Seconds | None = None,
    ) -> AsyncLease | None:
        """See ``Coordinator.acquire_elected``. The strategy runs in the calling task."""
        spec = arguments.acquire_spec(
            (arguments.name(name),), lease_time, wait_time, 1, min_lease_time, auto_extend, metadata, node_id, self._backend.node_id,
            free_early,
        )  # fmt: skip
        election = _election(self, spec, strategy, claim_timeout, timeout)
        try:
            leases = await self._follow(election.steps())
            # Made inside the ``try``: Ctrl-C may come until the very return.
            return None if leases is None else AsyncLease(self._backend, leases[0])
        except BaseException:
            self._backend.loop.post(election.give_up)
            raise


def _election(
    verbs: VerbsBase, spec: arguments.AcquireSpec, strategy: Strategy, claim_timeout: object, timeout: object
) -> Election:
    checked_strategy(strategy)
    backend, timeout_s = verbs._open("acquire", timeout)
    return backend.election(
        spec, strategy, arguments.duration_ms(claim_timeout, "claim_timeout", 0, LEASE_MAX_MS), timeout_s
    )
