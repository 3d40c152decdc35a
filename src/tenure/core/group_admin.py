"""The internal interface for administering a Raft group, which a store does not have."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from tenure.core.values import ClusterStatus, MemberInfo
from tenure.runtime.call_loop import Call


class GroupAdmin(ABC):
    """The type of ``Backend.group``. See ``Coordinator`` and ``GroupMembers`` for the results and errors.

    Attributes:
        rollout_ready: implements ``Coordinator.rollout_ready`` for an embedded node, and is None without one. It works
            on any thread, and also after closing or a fork.
    """

    rollout_ready: Callable[[], bool] | None = None

    @abstractmethod
    def status(self, timeout_s: float) -> Call[ClusterStatus]: ...
    @abstractmethod
    def members(self, timeout_s: float) -> Call[tuple[MemberInfo, ...]]: ...
    @abstractmethod
    def resize(self, voters: object, timeout_s: float) -> Call[None]: ...
    @abstractmethod
    def change_members(self, node_id: object, add: bool, timeout_s: float) -> Call[None]: ...
    @abstractmethod
    def transfer_leadership(self, to: object, timeout_s: float) -> Call[None]: ...
    @abstractmethod
    def records_used(self, timeout_s: float) -> Call[float]:
        """Return the fraction of the group's capacity for records that is in use, from 0 to 1."""
