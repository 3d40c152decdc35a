"""Run something once. ``MigrationGate``, its asyncio form and the command ``tenure once`` share the steps in ``_Gate``."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, TypeAlias

from tenure.core import arguments
from tenure.core.errors import CoordinationError, LeaseLostError, UsageError
from tenure.core.limits import NAME_MAX_BYTES
from tenure.core.runtime.steps import without_loop
from tenure.core.values import Record
from tenure.electors import results
from tenure.electors.base import AnyCoordinator
from tenure.electors.blocking import LeaderElector
from tenure.electors.callables import check_async, check_returned, check_sync
from tenure.electors.context import assert_leader
from tenure.electors.options import ElectionOptions, require_one_leader
from tenure.electors.results import Skipped
from tenure.electors.tasks import AsyncLeaderElector

_PREFIX: Final = "once/"
RECORD_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Migrated:
    """This call ran the migration, and it is recorded as done.

    Attributes:
        id: of the migration.
        token: the fencing token that it ran under.
        seconds: how long it ran.
    """

    id: str
    token: int
    seconds: float
    applied: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class AlreadyApplied:
    """The migration was done before, or by another process while this one waited."""

    id: str
    applied: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class Failed:
    """The migration failed, or nobody knows whether it is done. The next call tries again.

    Attributes:
        id: of the migration.
        cause: what was raised: by the migration, by ``is_applied``, or by the raft group.
    """

    id: str
    cause: Exception
    applied: ClassVar[bool] = False


MigrationOutcome: TypeAlias = Migrated | AlreadyApplied | Skipped | Failed

"""How a migration ended, made for ``match``. ``outcome.applied``: whether the program may go on."""

_OPTIONS = ElectionOptions(wait_time=600.0, auto_extend=True)


class _Gate(ABC):
    """The steps of a migration. A subclass says how to call: by blocking, or by awaiting."""

    _coordinator: AnyCoordinator
    _elector: Any

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions = _OPTIONS,
        *,
        name: str | None = None,
        allow_ephemeral: bool = False,
    ) -> None:
        self._open(coordinator, options)
        require_one_leader(self._elector.options, "a migration")
        self._elector.options = replace(self._elector.options, free_early=False)
        self._name = name
        self._allow_ephemeral = arguments.flag(allow_ephemeral, "allow_ephemeral")

    @abstractmethod
    def _open(self, coordinator: AnyCoordinator, options: ElectionOptions) -> None: ...

    @abstractmethod
    async def _call(self, function: Callable[..., Any], *args: object, **kwargs: object) -> Any: ...

    @abstractmethod
    async def _lead(self, name: str, action: Callable[[], Any]) -> results.RunResult[MigrationOutcome]: ...

    async def _record(self, key: str, lease: Any) -> None:
        """Record that the work is done. Giving up would let the next process repeat it, so this waits for an outage to end."""
        clock, value = self._coordinator.blocking.monotonic, record_value(lease.node_id)
        until = clock() + lease.lease_time
        while True:
            sent = clock()
            try:
                await self._call(self._coordinator.records.put, key, value, lease=lease, timeout=RECORD_TIMEOUT_S)
                return
            except CoordinationError as error:
                timed_out = error.retryable and clock() - sent > RECORD_TIMEOUT_S / 2
                if not timed_out or not lease.remaining() or clock() > until:
                    raise

    async def _run(
        self, id: str, migrate: Callable[[], object], is_applied: Callable[[], object] | None, *, again: bool = False
    ) -> MigrationOutcome:
        """``again``: only a record that is written from now on counts."""
        key, records = record_key(id), self._coordinator.records
        old_version = 0

        async def version() -> int:
            return _version(id, await self._call(records.get, key))

        async def applied() -> bool:
            return await version() > old_version if is_applied is None else bool(await self._call(is_applied))

        async def action() -> MigrationOutcome:
            if await applied():
                return AlreadyApplied(id)
            lease, clock = assert_leader(), self._coordinator.blocking.monotonic
            began = clock()
            await self._call(migrate)
            if is_applied is None:
                await self._record(key, lease)
            elif not await applied():
                raise CoordinationError(
                    f"{id!r} ended, and is_applied() still says that it is not done",
                    "let the migration write its marker",
                )
            return Migrated(id, lease.token, clock() - began)

        try:
            if again:
                old_version = await version()
            if await applied():
                return AlreadyApplied(id)
            needs_disk, promises = is_applied is None and not self._allow_ephemeral, self._coordinator.promises
            if needs_disk and promises.records == "may_lose_writes":
                raise UsageError(
                    f"{promises.store} may forget that {id!r} is done, in a restart or a failover",
                    "accept that it may run again (--allow-ephemeral, or allow_ephemeral=True), or give is_applied",
                )
            if needs_disk and promises.raft_group and (await self._call(self._coordinator.status)).ephemeral:
                raise UsageError(
                    f"the nodes are ephemeral: when they all restart, they forget that {id!r} is done",
                    "give them a data directory, or accept that it may run again (--allow-ephemeral, or allow_ephemeral=True)",
                )
            ended = await self._lead(self._name or id, action)
            if isinstance(ended, Skipped):
                return AlreadyApplied(id) if await applied() else ended
            return _outcome(id, ended)
        except UsageError:
            raise
        except Exception as error:
            return Failed(id, error)


class MigrationGate(_Gate):
    """Run each migration once, whichever of many processes comes first; the others wait until it is done.

    The lease keeps two processes from migrating at the same time; a record, written under the lease's token, says what is done.
    Both are those of the command ``tenure once ID``, so one may wait for the other.

    A process can die after its last step and before the record is written. So a migration must be safe to repeat, or keep a marker of its
    own in its transaction: see ``is_applied``.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``.
        options: by default a caller waits up to 600 s for others, and the lease of 60 s is renewed while the migration runs.
            ``free_early`` is always False: after a killed or interrupted migration, the next process waits until the lease is over.
        name: one name for all migrations of this gate, of which only one runs at a time then. None: each migration's own id.
        allow_ephemeral: accept nodes that keep nothing on disk, or a store whose records may go back. Then a migration may run again.

    Source: the migration gate of bluetape4k-leader's examples.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     gate = tenure.recipes.MigrationGate(coordinator)
    ...     gate.run("schema-v3", lambda: print("altering tables")).applied
    ...     gate.run("schema-v3", lambda: print("altering tables"))
    altering tables
    True
    AlreadyApplied(id='schema-v3')
    """

    _elector: LeaderElector

    def run(
        self, id: str, migrate: Callable[[], object], is_applied: Callable[[], bool] | None = None
    ) -> MigrationOutcome:
        """Run ``migrate()`` unless the migration is done.

        Args:
            id: what is to be done once, such as ``schema-v3``: 1 to 250 characters, as in a name.
            migrate: does all of it, and raises if it cannot.
            is_applied: says whether it is done, from a marker that ``migrate`` writes itself, best in the migration's own transaction.
                It is called before the name is acquired, while it is held, and after the migration. None: a record of the raft group.

        Returns:
            ``Migrated``, ``AlreadyApplied``, ``Skipped`` or ``Failed``. A marker that cannot be read is ``Failed``, never "not applied".

        Raises:
            UsageError: a bad id, something else than a function, or ephemeral nodes without ``is_applied`` or ``allow_ephemeral``.
        """
        check_sync(migrate)
        check_sync(is_applied or bool)
        return without_loop(self._run(id, migrate, is_applied))

    def _open(self, coordinator: AnyCoordinator, options: ElectionOptions) -> None:
        self._elector = LeaderElector(coordinator, options)
        self._coordinator = coordinator.blocking

    async def _call(self, function: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        value = function(*args, **kwargs)
        if refused := check_returned(function, value):
            raise refused
        return value

    async def _lead(self, name: str, action: Callable[[], Any]) -> results.RunResult[MigrationOutcome]:
        return self._elector.run_if_leader_result(name, lambda: without_loop(action()))


class AsyncMigrationGate(_Gate):
    """Run each migration once, with coroutine functions: ``await gate.run("schema-v3", migrate)``. See ``MigrationGate``."""

    _elector: AsyncLeaderElector

    async def run(
        self, id: str, migrate: Callable[[], Awaitable[object]], is_applied: Callable[[], Awaitable[bool]] | None = None
    ) -> MigrationOutcome:
        """Run ``await migrate()`` unless the migration is done. See ``MigrationGate.run``."""
        check_async(migrate)
        check_async(is_applied or migrate)
        return await self._run(id, migrate, is_applied)

    def _open(self, coordinator: AnyCoordinator, options: ElectionOptions) -> None:
        self._elector = AsyncLeaderElector(coordinator, options)
        self._coordinator = coordinator.aio

    async def _call(self, function: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        return await function(*args, **kwargs)

    async def _lead(self, name: str, action: Callable[[], Any]) -> results.RunResult[MigrationOutcome]:
        return await self._elector.run_if_leader_result(name, action)


def record_value(node_id: str) -> bytes:
    """Return what the record of a finished migration holds."""
    return json.dumps({"done_by": node_id}).encode()


def record_key(id: str) -> str:
    """Return the key of the record that says ``id`` is done. Raises UsageError for a bad id."""
    arguments.name(id)
    if len(id) > NAME_MAX_BYTES - len(_PREFIX):
        raise UsageError(
            f"{id!r} has {len(id)} characters, and the record that says it is done adds {len(_PREFIX)}",
            f"use at most {NAME_MAX_BYTES - len(_PREFIX)} characters",
        )
    return _PREFIX + id


def _version(id: str, record: Record | None) -> int:
    """Return 0 if there is no record. Raises CoordinationError if tenure did not write it."""
    if record is None:
        return 0
    try:
        json.loads(record.value)["done_by"]
    except (ValueError, TypeError, KeyError):
        raise CoordinationError(
            f"the record {record_key(id)!r} does not say whether {id!r} is done",
            "delete the record if it is not, and try again",
        ) from None
    return record.version


def _outcome(id: str, ended: results.RunResult[MigrationOutcome]) -> MigrationOutcome:
    match ended:
        case results.Elected(value=outcome):
            return outcome
        case results.LeaseLost(value=Migrated() | AlreadyApplied() as outcome):
            # The lease ended after the marker was written.
            return outcome
        case results.LeaseLost(cause=cause, reason=reason, detail=detail):
            text = f"the lease was lost while {id!r} ran: {reason} ({detail})"
            lost = LeaseLostError(text, "another process may be at it now", reason=reason)
            lost.__cause__ = cause
            return Failed(id, lost)
        case results.ActionFailed(cause=cause):
            return Failed(id, cause)
    raise AssertionError(ended)
