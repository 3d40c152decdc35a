"""What services build from a lease again and again, ready to use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import ClassVar, TypeAlias

from tenure import results
from tenure._callables import check_async, check_returned, check_sync
from tenure._elector_base import AnyCoordinator
from tenure.aio_elector import AsyncLeaderElector
from tenure.cluster.client import clock_of
from tenure.cluster.client.completion import completion_key, completion_value, read_completion
from tenure.cluster.errors import CoordinationError, LeaseLostError, UsageError
from tenure.context import assert_leader
from tenure.elector import LeaderElector
from tenure.limit import AsyncLimit, Limit
from tenure.options import ElectionOptions, require_one_leader
from tenure.supervisor import AsyncSupervisor, Supervisor

__all__ = [
    "AlreadyApplied",
    "AsyncLimit",
    "AsyncMigrationGate",
    "AsyncSupervisor",
    "Failed",
    "Limit",
    "Migrated",
    "MigrationGate",
    "MigrationOutcome",
    "Skipped",
    "Supervisor",
]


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
class Skipped:
    """Others were still at it when ``wait_time`` was over. The migration may be done later, or not at all.

    Attributes:
        id: of the migration.
        holder: the node id of who ran it, for people; None where it is not known.
    """

    id: str
    holder: str | None
    applied: ClassVar[bool] = False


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


class MigrationGate:
    """Run each migration once, whichever of many processes comes first; the others wait until it is done.

    The lease keeps two processes from migrating at the same time; a record, written under the lease's token, says what is done.
    Both are those of the command ``tenure once ID``, so one may wait for the other.

    A process can die after its last step and before the record is written. So a migration must be safe to repeat, or keep a marker of its
    own in its transaction: see ``is_applied``.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``.
        options: by default a caller waits up to 600 s for others, and the lease of 60 s is renewed while the migration runs.
        name: one name for all migrations of this gate, of which only one runs at a time then. None: each migration's own id.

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

    def __init__(self, coordinator: AnyCoordinator, options: ElectionOptions = _OPTIONS, *, name: str | None = None) -> None:
        self._coordinator = coordinator.blocking
        self._elector = LeaderElector(coordinator, options)
        require_one_leader(self._elector.options, "a migration")
        self._name = name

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
            UsageError: a bad id, or something else than a function.
        """
        key = completion_key(id)
        check_sync(migrate)
        check_sync(is_applied or bool)

        def applied() -> bool:
            if is_applied is not None:
                answer = is_applied()
                if refused := check_returned(is_applied, answer):
                    raise refused
                return answer
            return read_completion(id, self._coordinator.records.get(key)) is not None

        def action() -> MigrationOutcome:
            if applied():
                return AlreadyApplied(id)
            lease, clock = assert_leader(), clock_of(self._coordinator)
            began = clock()
            if refused := check_returned(migrate, migrate()):
                raise refused
            if is_applied is None:
                self._coordinator.records.put(key, completion_value(lease.node_id), lease=lease)
            elif not applied():
                raise _unmarked(id)
            return Migrated(id, lease.token, clock() - began)

        try:
            if applied():
                return AlreadyApplied(id)
            ended = self._elector.run_if_leader_result(self._name or id, action)
            if isinstance(ended, results.Skipped):
                return AlreadyApplied(id) if applied() else Skipped(id, ended.holder)
            return _outcome(id, ended)
        except UsageError:
            raise
        except Exception as error:
            return Failed(id, error)


class AsyncMigrationGate:
    """Run each migration once, with coroutine functions: ``await gate.run("schema-v3", migrate)``. See ``MigrationGate``."""

    def __init__(self, coordinator: AnyCoordinator, options: ElectionOptions = _OPTIONS, *, name: str | None = None) -> None:
        self._coordinator = coordinator.aio
        self._elector = AsyncLeaderElector(coordinator, options)
        require_one_leader(self._elector.options, "a migration")
        self._name = name

    async def run(
        self, id: str, migrate: Callable[[], Awaitable[object]], is_applied: Callable[[], Awaitable[bool]] | None = None
    ) -> MigrationOutcome:
        """Run ``await migrate()`` unless the migration is done. See ``MigrationGate.run``."""
        key, records = completion_key(id), self._coordinator.records
        check_async(migrate)
        check_async(is_applied or migrate)

        async def applied() -> bool:
            if is_applied is not None:
                return await is_applied()
            return read_completion(id, await records.get(key)) is not None

        async def action() -> MigrationOutcome:
            if await applied():
                return AlreadyApplied(id)
            lease, clock = assert_leader(), clock_of(self._coordinator.blocking)
            began = clock()
            await migrate()
            if is_applied is None:
                await records.put(key, completion_value(lease.node_id), lease=lease)
            elif not await is_applied():
                raise _unmarked(id)
            return Migrated(id, lease.token, clock() - began)

        try:
            if await applied():
                return AlreadyApplied(id)
            ended = await self._elector.run_if_leader_result(self._name or id, action)
            if isinstance(ended, results.Skipped):
                return AlreadyApplied(id) if await applied() else Skipped(id, ended.holder)
            return _outcome(id, ended)
        except UsageError:
            raise
        except Exception as error:
            return Failed(id, error)


def _unmarked(id: str) -> CoordinationError:
    return CoordinationError(f"{id!r} ended, and is_applied() still says that it is not done", "let the migration write its marker")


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
