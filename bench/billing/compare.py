"""Run the billing benchmark with tenure, redis-py's ``Lock`` and DBOS, and print the results as one table."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys

from bench.peers import install
from bench.report import ROOT, print_line, surroundings

ROWS = {
    "tenure, three nodes": [],
    "tenure on PostgreSQL": ["--connect=postgresql"],
    "redis-py `Lock`": ["--system=redis"],
    "DBOS": ["--system=dbos"],
}
FAULTS_HEAD = (
    "duplicates, with keys", "duplicates, no keys", "in doubt, no keys", "lost",
    "takeover after a kill, p50 and p99", "takeover without a restart",
)  # fmt: skip
SPEED_HEAD = ("customers per second", "relative to DBOS")
PATIENCE_S = 20


def run(*arguments: str) -> dict[str, str]:
    """Run the benchmark and return its figures. The exit status is ignored, because duplicates are a valid result."""
    print_line(" ".join(["python -m tests.system.billing", *arguments]), sys.stderr)
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.billing", *arguments],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if not done.stdout:
        raise SystemExit("the benchmark failed without printing results")
    return dict(line.split(": ") for line in done.stdout.splitlines())


def under_faults(row: list[str], options: argparse.Namespace) -> list[str]:
    same = [*row, "--billing-only", "--unanswered=0", "--node-kills=0", f"--seed={options.seed}"]
    sized = [*same, f"--customers={options.customers}", f"--kills={options.kills}"]
    keys, no_keys = run(*sized), run(*sized, "--no-keys")
    gone = run(
        *same, "--customers=600", "--kills=1", "--freezes=0", "--cuts=0", "--no-restart", f"--patience={PATIENCE_S}"
    )
    return [
        keys["charged twice"],
        no_keys["charged twice"],
        no_keys["in doubt"],
        str(int(keys["lost"]) + int(no_keys["lost"])),
        keys["takeover without other faults, p50 and p99"],
        gone["longest takeover"] if gone["lost"] == "0" else f"{gone['lost']} of 600 still wait after {PATIENCE_S} s",
    ]


def speeds(options: argparse.Namespace) -> dict[str, list[str]]:
    """Measure the libraries in turn, and compute each ratio within one round."""
    rounds = [
        {
            name: float(run(*row, "--calm", f"--customers={options.customers}")["customers per second"])
            for name, row in ROWS.items()
        }
        for _ in range(options.rounds)
    ]
    cells = {}
    for name in ROWS:
        ratios = [rates[name] / rates["DBOS"] for rates in rounds]
        spread = "" if name == "DBOS" else f" ({min(ratios):.1f} to {max(ratios):.1f})"
        cells[name] = [
            f"{statistics.median(rates[name] for rates in rounds):,.0f}",
            f"{statistics.median(ratios):.1f}{spread}",
        ]
    return cells


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.billing.compare", description=__doc__)
    parser.add_argument("--customers", type=int, default=3000, help="customers in each run (default 3000)")
    parser.add_argument("--kills", type=int, default=30, help="SIGKILLs in each run with faults (default 30)")
    parser.add_argument("--rounds", type=int, default=3, help="runs without faults, for each library (default 3)")
    parser.add_argument("--seed", type=int, default=1, help="seed for the timing and targets of faults (default 1)")
    parser.add_argument("--only", choices=("faults", "speed"), help="measure only these columns")
    options = parser.parse_args()
    install.libraries("job-peers", ("dbos", "redis"))
    about = surroundings(("dbos", "redis", "psycopg"))
    table: dict[str, list[str]] = {name: [] for name in ("", *ROWS)}
    if options.only != "speed":
        table[""] += FAULTS_HEAD
        for name, row in ROWS.items():
            table[name] += under_faults(row, options)
    if options.only != "faults":
        table[""] += SPEED_HEAD
        for name, cells in speeds(options).items():
            table[name] += cells
    lines = [f"| {' | '.join([name, *cells])} |" for name, cells in table.items()]
    print_line(
        "\n".join(
            [
                lines[0],
                "|---" * (len(table[""]) + 1) + "|",
                *lines[1:],
                "",
                *(f"{name}: {text}" for name, text in about.items()),
            ]
        )
    )


if __name__ == "__main__":
    main()
