"""Runs the job simulation for a range of seeds, optionally printing each trace.

python -m tests.simulation.jobs --seeds 0 500
python -m tests.simulation.jobs --backend store --fault "lost writes" --seeds 17 18 --trace
"""

from __future__ import annotations

import argparse
import sys

from tests.simulation.jobs.workload import JOBS
from tests.simulation.jobs.world import FAULTS, WORLDS, World


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backend", choices=("store", "local"))
    parser.add_argument("--fault", choices=FAULTS)
    parser.add_argument("--seeds", nargs=2, type=int, default=(0, 10), metavar=("FIRST", "END"))
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=(), help="simulate one of these jobs per seed")
    parser.add_argument("--trace", action="store_true")
    given = parser.parse_args()
    chosen = [each for each in WORLDS if given.backend in (None, each[0]) and given.fault in (None, each[1])]
    count = failed = 0
    for seed in range(*given.seeds):
        for backend, fault in chosen:
            world = World(backend, fault, seed, [given.jobs[seed % len(given.jobs)]] if given.jobs else ())
            found = world.run()
            violations = [*found.unsafe, *found.stuck, *found.hidden]
            count, failed = count + 1, failed + bool(violations)
            lines = world.timeline.trace if given.trace else []
            if violations:
                lines.append(f"{backend}, {fault}, seed {seed}: {list(world.application.specs)} {world.common}")
            sys.stdout.writelines(f"{each}\n" for each in (*lines, *violations[:4]))
            sys.stdout.flush()
    sys.stdout.write(f"{failed} of {count} simulations found a violation\n")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
