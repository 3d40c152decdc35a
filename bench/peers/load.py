"""Measure the acquires and renewals of a Raft group or an etcd cluster, with a load generator written in C.

python -m bench.peers.load SYSTEM ADDRESS CONNECTIONS IN_FLIGHT SECONDS
"""

from __future__ import annotations

import json
import sys

from bench.build import etcd_load_generator, run_load

KINDS = {"acquire": "acquires", "renew": "renewals"}
# Connections, and the requests in flight on each. etcd refuses requests once 5,000 are waiting to be applied.
PIPELINED = (16, 256)
RELEASE_WITHIN_MS = 60_000


def measure(system: str, address: str, connections: int, in_flight: int, seconds: float) -> dict[str, float]:
    """Acquire new names for ``seconds``, renew them for as long, and release them."""
    duration_ms = round(seconds * 1000)
    phases, generator = [(kind, duration_ms) for kind in KINDS], None
    if system.startswith("etcd"):
        generator = etcd_load_generator()
    else:
        phases.append(("release", RELEASE_WITHIN_MS))
    results = run_load(address, connections, in_flight, phases, warmup_ms=duration_ms // 3, generator=generator)
    figures = {}
    for phase in results[: len(KINDS)]:
        figures[f"{phase.kind}_per_s"] = phase.ops_per_s
        figures[f"{phase.kind}_p50_us"] = phase.p50_us
        figures[f"{phase.kind}_p99_us"] = phase.p99_us
        figures[f"{phase.kind}_cpu"] = phase.client_cpu
    return figures


if __name__ == "__main__":
    json.dump(measure(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5])), sys.stdout)
