"""The part that ``run`` and ``lock`` take in an election: acquire the lease, run the command, and release it."""

from __future__ import annotations

import argparse
import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.cli.guarded.signals import Signals
from tenure.cli.guarded.supervise import run_guarded
from tenure.cli.main import report_problem
from tenure.core.values import WORKER_VERSION, Outcome
from tenure.runtime.errors import CoordinationError

if TYPE_CHECKING:
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease
    from tenure.electors.leadership.campaign import Preference


class Candidacy:
    """This process's candidacy for the lease that ``args`` names.

    Attributes:
        observer: tells operators about this process, once ``publish`` has been called.
    """

    def __init__(self, coordinator: AsyncCoordinator, args: argparse.Namespace, preference: Preference) -> None:
        from tenure.electors.leadership.campaign import Campaign
        from tenure.electors.reports.reporter import UNPUBLISHED

        self._args = args
        self._requested_tokens: asyncio.Queue[int] = asyncio.Queue()
        self._campaign = Campaign(coordinator, args.name, "command", preference)
        self.observer = UNPUBLISHED

    def publish(self, *, fills_all_slots: bool) -> None:
        """Make the name an election, which ``elections`` lists, ``health`` watches and ``step-down`` hands over.

        Args:
            fills_all_slots: whether ``--max-leaders`` is the number of copies that should run, or only a limit.
        """
        from tenure.electors.options import ElectionOptions
        from tenure.electors.reports.progress import ALWAYS_RUNNING

        options = ElectionOptions(lease_time=self._args.lease_time, max_leaders=self._args.max_leaders)
        self.observer = self._campaign.publish(options, self._step_down, ALWAYS_RUNNING if fills_all_slots else None)

    async def acquire(self, wait_s: float, min_lease_time: float = 0.0) -> AsyncLease | None:
        args = self._args
        request = {
            "lease_time": args.lease_time,
            "wait_time": wait_s,
            "max_leaders": args.max_leaders,
            "min_lease_time": min_lease_time,
            "auto_extend": True,
            "metadata": None if args.worker_version is None else {WORKER_VERSION: args.worker_version},
            "node_id": None,
        }
        return await self._campaign.acquire(request)

    async def lead(self, lease: AsyncLease, command: GuardedCommand, signals: Signals) -> int:
        """Like ``run_guarded``, but also stop the command for a better candidate, or at an operator's request."""

        async def yield_when(due: Callable[[], Awaitable[bool]], reason: str) -> None:
            if await due() and not (command.stopping.is_set() or command.interrupted):
                command.yielded = True
                report_problem(f"{reason} the lease {lease.name!r}", "terminating the command")
                command.stop(signal.SIGTERM)

        self.observer.elected(lease)
        watchers = [
            asyncio.create_task(
                yield_when(lambda: self._campaign.preempted(lease), "a better candidate is waiting for")
            ),
            asyncio.create_task(
                yield_when(lambda: self._requested(lease), "an operator has asked this process to give up")
            ),
        ]
        try:
            return await run_guarded(command, lease, signals)
        finally:
            for watcher in watchers:
                watcher.cancel()
            self._campaign.withdraw()

    async def release(self, lease: AsyncLease, outcome: Outcome, failure: str) -> None:
        """End the term, after all of the command's processes have exited. ``failure`` is published if it has failed."""
        await self._campaign.end_term(lease, failed=outcome is Outcome.FAILED)
        self.observer.ended(lease, outcome, ChildProcessError(failure))
        try:
            await lease.release(outcome)
        except CoordinationError as error:
            report_problem(error.detail, f"the lease {lease.name!r} will be free when it expires")

    def _step_down(self, token: int, backoff_s: float) -> None:
        self._campaign.step_down(backoff_s)
        self._requested_tokens.put_nowait(token)

    async def _requested(self, lease: AsyncLease) -> bool:
        """Wait until an operator asks this process to give up ``lease``. Requests for earlier terms are ignored."""
        while await self._requested_tokens.get() != lease.token:
            pass
        return True
