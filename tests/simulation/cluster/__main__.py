"""Run the Raft simulation for one or more seeds and print a summary: ``python -m tests.simulation.cluster --seed N``."""

from __future__ import annotations

import argparse
import logging
import sys
import time
from contextlib import closing, suppress
from math import inf
from pathlib import Path

from tests.simulation.cluster.campaign import SEED_LIMIT_S, Campaign, outcomes, record_outcomes
from tests.simulation.cluster.work import WORKS

WORKERS = 2


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.cluster", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds to run")
    parser.add_argument("--hours", type=float, default=0.0, help="run for this many hours instead of --count seeds")
    parser.add_argument(
        "--workers",
        type=int,
        default=None,
        help=f"number of child processes, or 0 to run in this process (default: {WORKERS} with --hours, otherwise 0)",
    )
    parser.add_argument("--results", type=Path, help="append outcomes to this file, and skip the seeds already in it")
    parser.add_argument("--seconds", type=float, default=20.0, help="simulated seconds of faults per seed")
    parser.add_argument(
        "--limit", type=float, default=SEED_LIMIT_S, help="seconds after which a seed in a child process counts as hung"
    )
    parser.add_argument("--nodes", type=int, default=0, help="number of nodes (default: chosen by the seed)")
    parser.add_argument("--work", choices=sorted(WORKS), default="all", help="the client workload")
    parser.add_argument(
        "--history", default="", metavar="FILE", help="save the history of a failed seed here; may contain {seed}"
    )
    parser.add_argument("--log", action="store_true", help="show the nodes' and clients' logs")
    args = parser.parse_args(arguments)
    logging.basicConfig(level=logging.INFO if args.log else logging.CRITICAL + 1, format="%(name)s %(message)s")
    campaign = Campaign(args.results)
    workers = args.workers if args.workers is not None else WORKERS if args.hours else 0
    seeds = campaign.seeds(args.seed, None if args.hours else args.count)
    each = {"seconds": args.seconds, "nodes": args.nodes, "history": args.history, "work": args.work}
    jobs = ({"seed": seed, **each} for seed in seeds)
    until = time.monotonic() + args.hours * 3600 if args.hours else inf
    # Print the summary even after Ctrl-C.
    with closing(outcomes(jobs, workers, args.limit)) as found, suppress(KeyboardInterrupt):
        record_outcomes(campaign, found, args.seconds, args.nodes, args.work, until)
    if len(campaign.played) == 1:
        sys.stdout.write(f"log {campaign.fingerprint}\n")
    sys.stdout.write(campaign.summary())
    return 1 if campaign.failed else 0


if __name__ == "__main__":
    sys.exit(main())
