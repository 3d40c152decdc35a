"""Track which faults were injected at a moment when they could have done harm."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from tests.simulation.cluster.fault_registry import FAULTS

if TYPE_CHECKING:
    from tests.simulation.cluster.node import SimNode
    from tests.simulation.cluster.world import World

ON_NODES = (
    "crash", "power cut", "pause", "isolate", "one way in", "one way out", "slow node",
    "disk stall", "disk full", "disk error", "wipe",
)  # fmt: skip
"""Each of these faults must hit both a Raft leader and a follower while a client holds a lease."""
ELSEWHERE = (
    "crash everywhere", "power cut everywhere", "pause worker", "cut worker", "reset", "lose", "slow link",
    "drift", "wall clock step", "overload", "handover", "calm pause", "calm isolation", "ran ahead",
)  # fmt: skip


def state_of(world: World, node: SimNode | None) -> str:
    """Describe the role of the affected node and the state of the group when a fault is injected."""
    leader = world.leader()
    words = []
    if node is not None:
        if not node.up:
            words.append("down")
        elif not node.member:
            words.append("joining")
        else:
            words.append("leader" if node is leader else "follower")
    if leader is None:
        words.append("election")
    elif any(peer.transfer is not None for peer in leader.raft._members.followers):
        words.append("transfer")
    if any(worker.holds for worker in world.workers):
        words.append("held")
    return " ".join(words)


def not_covered(counts: Counter[str]) -> list[str]:
    """Return the combinations of fault and state that the campaign has not yet exercised."""
    fired = {key.removeprefix("fault ") for key in counts if key.startswith("fault ")}

    def met(kind: str, *words: str) -> bool:
        return any(
            key.startswith(kind + ":") and all(word in key.partition(":")[2].split() for word in words) for key in fired
        )

    on_nodes = [name for fault in FAULTS for name in fault.on_nodes]
    others = [name for fault in FAULTS for name in fault.names if name not in fault.on_nodes]
    missing = [
        f"{kind} of a {role}"
        for kind in (*ON_NODES, *on_nodes)
        for role in ("leader", "follower")
        if not met(kind, role, "held")
    ]
    missing += [kind for kind in (*ELSEWHERE, *others) if not met(kind, "held")]
    for kind in ("crash", "pause", "isolate"):
        missing += [f"{kind} during {state}" for state in ("election", "transfer", "joining") if not met(kind, state)]
    return missing
