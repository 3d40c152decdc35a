"""Tells the user early that the command of ``tenure run`` has a process that tenure is not permitted to kill.

That happens under ``sudo -u``, and when a program drops its privileges while tenure lacks ``CAP_KILL``. Such a process
would keep working beside its successor after a lost lease, and nothing else reveals it until then.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.runtime import logs
from tenure.runtime.env import boot_clock

if TYPE_CHECKING:
    from tenure.core.api.lease import AsyncLease
    from tenure.electors.reports.reporter import RunObserver

logger = logs.Logger(__name__)

SCANS_PER_LEASE: Final = 4
_TOPIC: Final = "unkillable"
_REMEDY: Final = "run tenure as the same user as the command, or as root with CAP_KILL"


async def watch_for_unkillable(command: GuardedCommand, lease: AsyncLease, observer: RunObserver) -> None:
    """Report a process that cannot be killed once it has outlasted the lease time, so a short ``sudo`` stays quiet."""
    # The command may have been corrected since this replica last ran it.
    observer.notice("", topic=_TOPIC)
    lease_time = lease._state.granted_ms / 1000
    first_seen: dict[int, float] = {}
    while True:
        await asyncio.sleep(lease_time / SCANS_PER_LEASE)
        found = await asyncio.to_thread(command.unkillable_processes)
        now = boot_clock()
        first_seen = {process: first_seen.get(process, now) for process in found}
        if lasting := [process for process, since in first_seen.items() if now - since >= lease_time]:
            break
    process = max(lasting)
    risk = "tenure is not permitted to kill this process, so two copies could work at once"
    logger.warning("command.unkillable name=%s pid=%d hint=%s; %s", lease.name, process, risk, _REMEDY)
    observer.notice(f"Its command started process {process}, but {risk}. To fix that, {_REMEDY}.", topic=_TOPIC)
