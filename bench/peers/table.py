"""Measure the lease table or the dictionary alone, with all operations of a round in one batch.

python -m bench.peers.table table|dict
"""

from __future__ import annotations

import json
import sys
import time
from statistics import median

from bench.table import OPERATIONS, ROUNDS, grants, new_bench, renewals


def measure(implementation: str) -> dict[str, float]:
    bench, figures = new_bench(implementation, OPERATIONS), {}
    for kind, prepare in (("acquire", grants), ("renew", renewals)):
        took = []
        for _ in range(ROUNDS):
            batches = prepare(bench)
            began = time.perf_counter()
            bench.run(batches)
            took.append(time.perf_counter() - began)
        figures[f"{kind}_per_s"] = OPERATIONS / median(took)
    return figures


if __name__ == "__main__":
    json.dump(measure(sys.argv[1]), sys.stdout)
