"""What all electors share: the coordinator, the options, names and tenants."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, ClassVar, TypeVar

from tenure.core import arguments
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import UsageError
from tenure.core.lease import Lease
from tenure.core.runtime.env import boot_clock
from tenure.core.values import LeaderGroupState, LeaderState
from tenure.electors.observers import Listeners
from tenure.electors.options import ElectionOptions, acquire_arguments
from tenure.electors.run import ElectorRun
from tenure.observe.listeners import ElectionListener, checked

AnyCoordinator = Coordinator | AsyncCoordinator
Self = TypeVar("Self", bound="ElectorBase")


class ElectorBase:
    """The base of all electors and latches.

    Attributes:
        tenant: the tenant whose names this elector leads; None without one.
    """

    tenant: str | None = None
    # Whether this form can cancel a running action.
    _cancellable: ClassVar[bool] = False
    _default_options: ClassVar[ElectionOptions] = ElectionOptions()

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        listeners: Iterable[ElectionListener] = (),
        history: ElectionListener | None = None,
        metrics: ElectionListener | None = None,
    ) -> None:
        options = self._default_options if options is None else options
        if not isinstance(options, ElectionOptions):
            raise UsageError(f"options are {type(options).__name__}", "give ElectionOptions(…)")
        if not callable(getattr(coordinator, "acquire", None)):
            raise UsageError(
                f"an elector needs a coordinator, not {type(coordinator).__name__}",
                "give what tenure.join, tenure.connect or tenure.local returned",
            )
        if options.on_lost == "cancel" and not self._cancellable:
            raise UsageError(
                'on_lost is "cancel", and a function in a thread cannot be cancelled',
                "leave it out and watch current_lease().lost in the action, or use AsyncLeaderElector",
            )
        self.options = options
        self._coordinator = coordinator.blocking
        self._aio = coordinator.aio
        # A test's own coordinator may have no clock, and a mock passes ``isinstance``.
        clock = self._coordinator.monotonic if issubclass(type(self._coordinator), Coordinator) else boot_clock
        self._listeners = Listeners(checked(listeners, history, metrics), clock)

    @property
    def options(self) -> ElectionOptions:
        """The options you gave, or the defaults."""
        return self._options

    @options.setter
    def options(self, options: ElectionOptions) -> None:
        self._options = options
        self._prepared: functools.partial[Lease | None] | None = None
        self._arguments = acquire_arguments(options)

    def for_tenant(self: Self, tenant_id: str) -> Self:
        """Return the same elector for one tenant's names: ``name`` is stored as ``tenant:<tenant_id>:<name>``.

        Tenants separate names. They are no security boundary. Inside the action the lease shows the stored name.

        Args:
            tenant_id: text as for a name, without ``:``. The stored name may have 255 characters in all.

        Raises:
            UsageError: a bad tenant id, or this elector has a tenant already.
        """
        if self.tenant is not None:
            raise UsageError(
                f"this elector belongs to tenant {self.tenant!r}", "call for_tenant on the elector that has no tenant"
            )
        _check_without_colon(tenant_id, "tenant_id")
        twin = copy.copy(self)
        twin.tenant = tenant_id
        return twin

    @property
    def _cancels(self) -> bool:
        return self._cancellable and self.options.on_lost != "signal"

    def _full_name(self, name: str) -> str:
        """Return the name as it is stored. Raises UsageError for a bad name."""
        if self.tenant is None:
            arguments.name(name)
            return name
        _check_without_colon(name, "name")
        full_name = f"tenant:{self.tenant}:{name}"
        arguments.name(full_name, "the tenant's full name")
        return full_name

    def _new_run(self, name: str) -> ElectorRun[Any]:
        """Begin the record of a run. Raises UsageError for a bad name."""
        return ElectorRun(self._full_name(name), self._listeners)

    def _attempt(self, full_name: str) -> Callable[[str], Lease | None]:
        """Return what acquires the name for blocking code: a ``partial``, which is no Python frame. See ``elector._run``."""
        attempt, acquire = self._prepared, self._coordinator.acquire
        # A user's test may have replaced the method.
        if attempt is None or attempt.func != acquire or callable(self._options.node_id):
            attempt = self._prepared = functools.partial(acquire, **self._request())
        return attempt

    def _request(self) -> dict[str, Any]:
        """Return the arguments of one ``acquire``. Calls the ``node_id`` function that you may have given."""
        return {**self._arguments, "node_id": self._current_node_id()}

    def _current_node_id(self) -> str | None:
        node_id = self._options.node_id
        return node_id() if callable(node_id) else node_id


class GroupBase(ElectorBase):
    """An elector that allows two leaders unless you give options."""

    _default_options = ElectionOptions(max_leaders=2)

    def _as_configured(self, name: str, state: LeaderGroupState) -> LeaderGroupState:
        """Show the caller's own name, and the elector's own limit while nobody leads."""
        limit = self.options.max_leaders
        found = state.max_leaders if state.max_leaders is not None else limit
        free = state.available_slots if state.available_slots is not None else limit
        return replace(state, name=name, max_leaders=found, available_slots=free)


class BlockingState(ElectorBase):
    """An elector with a blocking ``state``."""

    def state(self, name: str, *, consistent: bool = False) -> LeaderState:
        """Show who leads ``name`` now. Use it for people and dashboards, never to decide whether to run.

        Args:
            name: the name you lead. A tenant's elector shows it as ``name``, and the stored name as ``full_name``.
            consistent: include everything that was acknowledged before this call. This costs a round through the log.

        Raises:
            UsageError: a bad name.
            Unavailable: no raft leader with a majority answered.
        """
        return replace(self._coordinator.state(self._full_name(name), consistent=consistent), name=name)


class BlockingGroupState(GroupBase):
    """An elector of several leaders with a blocking ``group_state``."""

    def group_state(self, name: str, *, consistent: bool = False) -> LeaderGroupState:
        """Show who leads the slots of ``name`` now, and how many slots are free.

        Arguments and errors are those of ``LeaderElector.state``. While nobody leads, ``max_leaders`` is this elector's own.
        """
        return self._as_configured(name, self._coordinator.group_state(self._full_name(name), consistent=consistent))


def _check_without_colon(value: str, field: str) -> None:
    arguments.name(value, field)
    if ":" in value:
        raise UsageError(
            f"{field} {value!r} has a ':'", "it would mean another tenant's name; use a text as for a name, without ':'"
        )


def holder_of(state: LeaderState) -> str | None:
    """Return the node id of who holds the name, if anyone does."""
    return None if state.leader is None else state.leader.node_id
