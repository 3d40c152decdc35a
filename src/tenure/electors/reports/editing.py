"""Forgets an election for an operator. A step-down shares its error, and its way to change a record."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.backend import Write
from tenure.core.requests import Requests
from tenure.core.values import Record
from tenure.electors.reports import records as reports
from tenure.electors.reports.reading import read_reports
from tenure.electors.reports.records import ElectionEntry
from tenure.electors.reports.unfinished_keys import record_prefix
from tenure.runtime.errors import CoordinationError, UsageError, VersionConflictError
from tenure.runtime.steps import without_loop


class ElectionRefused(CoordinationError):
    """Raised when an election is not in a state that allows an operator's command."""


async def forget_election(coordinator: AnyCoordinator, name: str) -> None:
    """Remove an election that nobody takes part in. It reappears when a process uses the name again.

    Raises:
        ElectionRefused: there is no such election, or it still has participants.
    """
    arguments.name(name)
    requests = coordinator._requests("elections")
    elections, now = await read_reports(requests)
    if name not in elections:
        raise ElectionRefused(f"there is no election named {name!r}", "check the name")
    entry, running = elections[name]
    if running:
        raise ElectionRefused(
            f"{name!r} still has participants, such as {running[0][0].node_id}",
            f"close them first; a crashed one counts for {reports.SILENT_S:g} s",
        )

    def changed(archive: Record | None) -> bytes:
        mark = ElectionEntry(name, entry.kind, at=entry.at, forgotten=entry.at)
        value = without_loop(reports.archived(archive, [mark], now))
        if value is None:
            raise UsageError("the list of elections was written by a later release of tenure", "upgrade this process")
        return value

    await update_record(requests, reports.ARCHIVE, changed)
    if entry.kind == "supervisor":
        for key, _ in await requests.records(record_prefix(name)):
            await requests.write_record(Write(key.encode(), None, None, None, purge=True))


async def update_record(requests: Requests, key: bytes, changed: Callable[[Record | None], bytes]) -> None:
    while True:
        record = await requests.read_record(key)
        with contextlib.suppress(VersionConflictError):
            await requests.write_record(reports.replacing(key, record, changed(record)))
            return
