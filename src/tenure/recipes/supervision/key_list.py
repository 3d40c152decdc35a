"""Reloads the keys of a supervisor from the user's function, or from a record."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Set
from typing import Any
from uuid import UUID

from tenure.core import arguments
from tenure.core.values import Record
from tenure.electors.reports.mishaps import error_message
from tenure.recipes.supervision.settings import SupervisorSettings
from tenure.recipes.supervision.unserved import Unserved
from tenure.runtime import logs
from tenure.runtime.errors import UsageError

logger = logs.Logger(__name__)

Key = str | int | UUID
KeySource = str | Callable[[], Awaitable[Set[Key]]]


def key_set(found: Any) -> Set[Key]:
    if isinstance(found, (str, bytes)):
        raise UsageError(f"the keys must be a list, got the string {found!r}", "return or store a list of keys")
    return frozenset(found)


def _by_text(values: Set[Key]) -> dict[str, Key]:
    keys: dict[str, Key] = {}
    for value in values:
        text = arguments.id_text(value, "a key")
        if text in keys:
            hint = "list each key once, and with one type"
            raise UsageError(f"the keys {keys[text]!r} and {value!r} would have the same lease", hint)
        keys[text] = value
    return keys


def log_retry(name: str, error: BaseException, in_s: float) -> None:
    level = logs.retry_level(error)
    logger.log(level, "supervisor.retry name=%s in_s=%g error=%s: %s", name, in_s, type(error).__name__, error)


class KeyList:
    """Lists the keys in a task of its own, so that a function that hangs delays neither a takeover nor closing.

    Attributes:
        keys: the keys from the last successful listing, or None before the first. It maps each key's text, which names
            its lease, to the value that the user listed. The mapping is only replaced when the keys change, so that
            callers can detect a change with ``is``.
    """

    def __init__(self, settings: SupervisorSettings, source: KeySource, unserved: Unserved) -> None:
        self.keys: Mapping[str, Key] | None = None
        self._values: Set[Key] | None = None
        self._settings = settings
        self._source = source
        self._unserved = unserved
        self._listing: asyncio.Task[None] | None = None
        self._due = float("-inf")

    async def refresh(self) -> None:
        """Reload the keys if that is due. Raises the errors of ``records.get``."""
        now = asyncio.get_running_loop().time()
        is_listing = self._listing is not None and not self._listing.done()
        if is_listing or now < self._due:
            return
        record = None
        if isinstance(self._source, str):
            record = await self._settings.coordinator.records.get(self._source)
        self._due = now + self._settings.refresh_s
        self._listing = asyncio.create_task(self._list(record))
        await asyncio.wait({self._listing}, timeout=self._settings.refresh_s)

    def close(self) -> None:
        if self._listing is not None:
            self._listing.cancel()
            self._listing = None

    async def _list(self, record: Record | None) -> None:
        self._unserved.note("slow listing", "The function that lists the keys does not return.")
        try:
            if isinstance(self._source, str):
                values = key_set(json.loads(record.value) if record else ())
            else:
                values = await self._source()
            if values != self._values:
                self.keys = _by_text(values)
                self._values = values
            self._unserved.clear("failed listing")
        except (Exception, asyncio.CancelledError) as error:
            if self._listing is not None:
                self._unserved.note("failed listing", error_message(error, "Listing the keys fails with "))
                log_retry(self._settings.name, error, self._settings.refresh_s)
        self._unserved.clear("slow listing")
