"""The applications that run beside the nodes, and the CPU that their containers get."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Load:
    """One kind of pod.

    Attributes:
        limit: the option of ``docker update`` that corresponds to the pod's CPU limit or request.
        busy_threads: how many threads run Python code all the time.
        has_neighbor: another container requests two cores, and uses all that it gets.
        may_lose: losing a lease with the default settings does not fail the benchmark.
        freeze_s: for how long the Raft leader is frozen, soon after the load has begun.
    """

    description: str
    limit: str
    busy_threads: int = 0
    node_process: bool = False
    has_neighbor: bool = False
    may_lose: bool = False
    freeze_s: float = 0.0


LOADS = {
    "json": Load("limit 250m; parses 12 MB of JSON every five seconds", "--cpus=0.25"),
    "gc": Load("limit 500m; collects three million objects every five seconds", "--cpus=0.5"),
    "request": Load("request 100m on a full machine; one busy thread", "--cpu-shares=102", 1, has_neighbor=True),
    "process": Load("limit 250m; four busy threads; `node_process=True`", "--cpus=0.25", 4, node_process=True),
    "threads": Load("limit 250m; four busy threads", "--cpus=0.25", 4, may_lose=True),
    "freeze": Load("like `threads`, and the Raft leader freezes for 6 s", "--cpus=0.25", 4, may_lose=True, freeze_s=6),
    "small": Load("limit 100m; one busy thread", "--cpus=0.1", 1, may_lose=True),
}
IDLE = "idle"
"""No application and no limit. The replicas hold short leases, and take locks more often."""
LOAD_FILE = "load"
"""The applications work while this file exists."""
LEASES_S = (10,)
IDLE_LEASES_S = (1, 2, 3, 4, 5)
