"""Base classes for electors and latches, which handle options, lease names and tenants."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, ClassVar, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator, check_coordinator
from tenure.core.values import LeaderGroupState, LeaderState
from tenure.electors.observers import Listeners
from tenure.electors.options import ElectionOptions, acquire_arguments
from tenure.electors.reports.reporter import ElectorUses, RunObserver
from tenure.electors.runs.run import ElectorRun
from tenure.observe.listeners import ElectionListener, checked
from tenure.runtime.errors import UsageError

Self = TypeVar("Self", bound="ElectorBase")


class ElectorBase:
    """Base class of all electors and latches.

    Attributes:
        tenant: the tenant id that was passed to ``for_tenant``, or None.
    """

    tenant: str | None = None
    # Whether this kind of elector can cancel a running action.
    _cancellable: ClassVar[bool] = False

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        options = ElectionOptions() if options is None else options
        if not isinstance(options, ElectionOptions):
            raise UsageError(
                f"options must be an ElectionOptions, got {type(options).__name__}", "pass ElectionOptions(…)"
            )
        check_coordinator(coordinator)
        if options.on_lost == "cancel" and not self._cancellable:
            raise UsageError(
                'on_lost="cancel" is not supported here, because a function running in a thread cannot be cancelled',
                "omit it and check current_lease().lost in the action, or use tenure.aio.LeaderElector",
            )
        self._options = options
        self._arguments = acquire_arguments(options)
        self._uses: RunObserver = ElectorUses(options.max_leaders, is_renewed=self._arguments["auto_extend"])
        self._coordinator = coordinator.blocking
        self._aio = coordinator.aio
        self._listeners = Listeners(checked(listeners), self._coordinator.monotonic)

    @property
    def options(self) -> ElectionOptions:
        """The options that were passed to the constructor, or the defaults."""
        return self._options

    def for_tenant(self: Self, tenant_id: str) -> Self:
        """Return a copy of this elector that prefixes every lease name with ``tenant:<tenant_id>:``.

        Tenants only keep names apart, and are not a security boundary. Inside the action, ``lease.name`` includes the
        prefix.

        Args:
            tenant_id: a valid lease name without ``:``. The prefixed name may have at most 255 characters.

        Raises:
            UsageError: the tenant id is invalid, or this elector already has a tenant.
        """
        if self.tenant is not None:
            raise UsageError(
                f"this elector already belongs to tenant {self.tenant!r}", "call for_tenant on the original elector"
            )
        _check_without_colon(tenant_id, "tenant_id")
        clone = copy.copy(self)
        clone.tenant = tenant_id
        return clone

    @property
    def _cancels(self) -> bool:
        return self._cancellable and self.options.on_lost != "signal"

    def _full_name(self, name: str) -> str:
        """Validate a lease name and add the tenant prefix, if any. Raises UsageError if the name is invalid."""
        if self.tenant is None:
            arguments.name(name)
            return name
        _check_without_colon(name, "name")
        full_name = f"tenant:{self.tenant}:{name}"
        arguments.name(full_name, "the tenant's full name")
        return full_name

    def _new_run(self, name: str) -> ElectorRun[Any]:
        """Create the state of a new run. Raises UsageError if the name is invalid."""
        return ElectorRun(self._full_name(name), self._listeners, self._uses)

    def _request(self, run: ElectorRun[Any]) -> dict[str, Any]:
        """Return the keyword arguments for one ``acquire``, calling the ``node_id`` function if there is one."""
        lease_time = run.guard.attach_to(self._arguments["lease_time"])
        return {**self._arguments, "node_id": self._current_node_id(), "lease_time": lease_time}

    def _current_node_id(self) -> str | None:
        node_id = self._options.node_id
        return node_id() if callable(node_id) else node_id


class GroupBase(ElectorBase):
    """Base class of the leader group electors, which have no default for the number of leaders."""

    def __init__(
        self, coordinator: AnyCoordinator, options: ElectionOptions, *, listeners: Iterable[ElectionListener] = ()
    ) -> None:
        if not options:
            raise UsageError("a leader group elector needs options", "pass ElectionOptions(max_leaders=…)")
        super().__init__(coordinator, options, listeners=listeners)

    def _as_configured(self, name: str, state: LeaderGroupState) -> LeaderGroupState:
        """Return the state with the unprefixed name, using this elector's ``max_leaders`` if there is no holder."""
        limit = self.options.max_leaders
        found = state.max_leaders if state.max_leaders is not None else limit
        free = state.available_slots if state.available_slots is not None else limit
        return replace(state, name=name, max_leaders=found, available_slots=free)


class BlockingState(ElectorBase):
    """Adds the blocking ``state`` method to an elector."""

    def state(self, name: str, *, consistent: bool = False) -> LeaderState:
        """Return a snapshot of who holds ``name``. Use it for monitoring only, never to decide whether to run.

        Args:
            name: the lease name. For a tenant's elector, the result has the prefixed name in ``full_name``.
            consistent: reflect every change that was acknowledged before this call. On a Raft group this may cost a
                round of replication.

        Raises:
            UsageError: the name is invalid.
            Unavailable: the backend did not respond in time.
        """
        return replace(self._coordinator.state(self._full_name(name), consistent=consistent), name=name)


class BlockingGroupState(GroupBase):
    """Adds the blocking ``group_state`` method to a leader group elector."""

    def group_state(self, name: str, *, consistent: bool = False) -> LeaderGroupState:
        """Return a snapshot of the current leaders of ``name`` and the number of free slots.

        The arguments and errors are those of ``LeaderElector.state``. If there is no leader, ``max_leaders`` is taken
        from this elector's options.
        """
        return self._as_configured(name, self._coordinator.group_state(self._full_name(name), consistent=consistent))


def _check_without_colon(value: str, field: str) -> None:
    arguments.name(value, field)
    if ":" in value:
        raise UsageError(
            f"{field} {value!r} must not contain ':'", "remove it, or the name could collide with another tenant's"
        )


def holder_of(state: LeaderState) -> str | None:
    """Return the node id of the current holder, or None if there is none."""
    return None if state.leader is None else state.leader.node_id
