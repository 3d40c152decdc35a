"""The types of the entries in the fault registry (``fault_registry``) and the workload registry (``work``)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.cluster.worker import Worker
    from tests.simulation.cluster.world import World

Count = Callable[..., None]
"""A function ``count(name, node=None)`` that records the start of a fault and the node that it hits."""


@dataclass(frozen=True)
class Fault:
    """A kind of fault.

    Attributes:
        names: the names under which the fault is counted. A campaign must cover each of them.
        weight: the relative probability of choosing this fault.
        play: injects the fault and undoes it. All nodes and links must work again afterwards, or at the latest after
            ``Faults.repair``.
        on_nodes: the names that must be covered for both a Raft leader and a follower.
    """

    names: tuple[str, ...]
    weight: int
    play: Callable[[World, Count], Awaitable[None]]
    on_nodes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Work:
    """One kind of client activity, chosen with the relative probability ``share``. It may raise coordinator errors."""

    name: str
    share: float
    play: Callable[[Worker], Awaitable[None]]
