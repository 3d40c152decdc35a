"""Reads and writes the records of one job, through a blocking coordinator or an asyncio one.

=================================  ==========================================================================
``job/open/NAME/ID``               a ``RunRecord``; written under the lease ``job/NAME/ID``
``job/done/NAME/ID``               a ``Marker``; written before the open record is deleted
``job/verdict/NAME/BIRTH/KEY/N``   a ``Verdict`` on the call with token N; written once, by anybody
``job/twice/NAME/KEY``             a ``Suspect``; written by a sender that finds itself overruled
``job/about/NAME``                 an ``About``: the entry in the list of all jobs
``job/swept/NAME``                 a ``Swept``; written by whoever sweeps
``job/bell/NAME``                  random bytes that change when there is new work, so nobody lists to find out
=================================  ==========================================================================
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import threading
from collections.abc import AsyncIterator, Container
from hashlib import sha256
from typing import Any, Final, TypeVar

from tenure.core import arguments
from tenure.core.errors import CoordinationError, UsageError, VersionConflictError
from tenure.core.jobs.runs import Intent, Marker, RunRecord, RunState, Step, Verdict, decode, encode
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.runtime.env import entropy
from tenure.core.runtime.steps import settled
from tenure.core.values import Record

log = logging.getLogger(__name__)
T = TypeVar("T")

ID_MAX_CHARACTERS: Final = 255
_is_job_name: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_\-:.]{0,99}").fullmatch
# Shorter than a hash, so that no id looks like the hash of another.
_is_plain_id: Final = re.compile(r"[A-Za-z0-9_\-:./]{1,63}").fullmatch


def job_name(value: object) -> str:
    if not isinstance(value, str) or not _is_job_name(value):
        hint = "use 1 to 100 characters of A-Z a-z 0-9 _ - : . and begin with a letter or digit"
        raise UsageError(f"{arguments.shown(value)} is not a valid name for a job", hint)
    return value


def slot(text: object) -> str:
    """The part of a key that stands for an id, which may be any text."""
    if not isinstance(text, str) or not text:
        raise UsageError(f"{arguments.shown(text)} is no id of a run", 'give a text, such as "order-17" or str(17)')
    return text if _is_plain_id(text) else sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


class Store:
    """A coordinator of either kind, for code that both kinds share. ``timeout``: seconds for each request."""

    def __init__(self, coordinator: Any, timeout: float | None = None) -> None:
        self._timeout = timeout
        self.coordinator = coordinator
        self.records = coordinator.records
        self.blocks = coordinator is coordinator.blocking

    def now(self) -> float:
        """Seconds since 1970. A test's clock moves them."""
        wall: float = self.coordinator._backend.loop.wall()
        return wall

    async def sleep(self, seconds: float) -> None:
        if self.blocks:
            threading.Event().wait(seconds)
        else:
            await asyncio.sleep(seconds)

    async def get(self, key: str) -> Record | None:
        found: Record | None = await settled(self.records.get(key, timeout=self._timeout))
        return found

    async def read(self, kind: type[T], key: str) -> T | None:
        found = await self.get(key)
        return None if found is None else decode(kind, key, found.value)

    async def write(self, key: str, value: object, lease: Any = None, expected_version: int | None = None) -> Record:
        put = self.records.put(
            key, encode(value), lease=lease, expected_version=expected_version, timeout=self._timeout
        )
        written: Record = await settled(put)
        return written

    async def create(self, key: str, value: object, lease: Any = None) -> bool:
        """Write a record that does not exist. False: it exists."""
        try:
            await self.write(key, value, lease, 0)
        except VersionConflictError:
            return False
        return True

    async def rows(self, listing: Any) -> AsyncIterator[Any]:
        if self.blocks:
            for row in listing:
                yield row
        else:
            async for row in listing:
                yield row

    async def all(self, kind: type[T], prefix: str) -> list[tuple[str, T]]:
        """The records below ``prefix``, without those that this release cannot read."""
        found = []
        async for key, record in self.rows(self.records.list(prefix)):
            try:
                found.append((key, decode(kind, key, record.value)))
            except UsageError as error:
                log.warning("job.unreadable key=%s error=%s", key, error)
        return found


class Ledger(Store):
    """The records of the job ``name``."""

    def __init__(self, coordinator: Any, name: str) -> None:
        super().__init__(coordinator)
        self.name = job_name(name)
        self.bell = f"job/bell/{name}"

    def prefix(self, kind: str) -> str:
        return f"job/{kind}/{self.name}/"

    def key(self, kind: str, id: str) -> str:
        return self.prefix(kind) + slot(id)

    def lease_name(self, id: str) -> str:
        return f"job/{self.name}/{slot(id)}"

    def verdict_key(self, run: RunRecord, key: str, token: int) -> str:
        return f"{self.prefix('verdict')}{run.birth}/{key}/{token}"

    async def run(self, id: str) -> RunRecord | None:
        return await self.read(RunRecord, self.key("open", id))

    async def marker(self, id: str) -> Marker | None:
        return await self.read(Marker, self.key("done", id))

    async def ended(self, run: RunRecord) -> bool:
        marker = await self.marker(run.id)
        return marker is not None and marker.ends(run)

    async def state(self, id: str) -> RunState | None:
        """A run that is open, or that has ended and is still remembered."""
        run, marker = await self.run(id), await self.marker(id)
        found = marker if marker is not None and (run is None or marker.ends(run)) else run
        return None if found is None else found.shown(self.name)

    async def verdict(self, run: RunRecord, step: Step, intent: Intent) -> Verdict | None:
        return await self.read(Verdict, self.verdict_key(run, step.key, intent.token))

    async def decide(self, key: str, verdict: Verdict) -> Verdict:
        """Give a verdict, and return the one that stands."""
        while not await self.create(key, verdict):
            if (first := await self.read(Verdict, key)) is not None:
                return first
        return verdict

    async def answered(self, run: RunRecord) -> bool:
        """Whether a verdict waits for this run."""
        return any([await self.verdict(run, step, intent) for step in run.steps.values() for intent in step.intents])

    async def open_runs(self) -> list[RunRecord]:
        """All open runs, oldest first. One that has got the verdict it waited for is ready."""
        runs = sorted(
            (run for _, run in await self.all(RunRecord, self.prefix("open"))), key=lambda run: (run.created, run.id)
        )
        if any(run.state in ("waiting", "in_doubt") and run.open_step() for run in runs):
            self.mark_answered(runs, {key async for key, _ in self.rows(self.records.list(self.prefix("verdict")))})
        return runs

    def mark_answered(self, runs: list[RunRecord], verdicts: Container[str]) -> None:
        """Mark as ready the runs that wait for one of these verdicts, given by their keys."""
        for run in runs:
            keys = (
                self.verdict_key(run, step.key, intent.token) for step in run.steps.values() for intent in step.intents
            )
            if run.state in ("waiting", "in_doubt") and any(key in verdicts for key in keys):
                run.state = "ready"

    def mark_orphans(self, runs: list[RunRecord], held: Container[str]) -> None:
        """Mark as ready the running runs whose leases are not among these names."""
        for run in runs:
            if run.state == "running" and self.lease_name(run.id) not in held:
                run.state = "ready"

    async def ring(self) -> None:
        """Tell all processes to list the runs again. If this fails, they do it a little later by themselves."""
        with contextlib.suppress(CoordinationError):
            await settled(self.records.put(self.bell, entropy(8)))

    @contextlib.asynccontextmanager
    async def holding(self, id: str, lease_time: float = RENEWED_LEASE_S, wait_time: float = 0.0) -> AsyncIterator[Any]:
        """Hold a run's lease for a moment. Gives None if somebody else has it."""
        lease = await settled(self.coordinator.acquire(self.lease_name(id), lease_time=lease_time, wait_time=wait_time))
        try:
            yield lease
        except GeneratorExit:
            # A coroutine that is being closed must not await. The lease runs out.
            lease = None
            raise
        finally:
            if lease is not None:
                with contextlib.suppress(CoordinationError):
                    await settled(lease.release())
