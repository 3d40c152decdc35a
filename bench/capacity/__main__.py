"""Checks the formulas of ``docs/capacity.md``, and rewrites its tables and its plot."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

from bench.capacity import costs, model, raft_storage, simulation
from bench.peers.page import IMAGES, fill, rows
from bench.report import ROOT, argument_parser, print_line

PAGE: Final = ROOT / "docs" / "capacity.md"
TOLERANCE: Final = 0.25
WORKERS: Final = (10, 30, 100, 300, 1000)
# With fewer workers, often no run is in progress, and so nobody lists the workers' leases.
CHECKED_FROM: Final = 100
# Ten times as many workers and runs may cost at most this many times as much.
GROWTH_MAX: Final = 15
RUNS_PER_WORKER_AND_DAY: Final = 10_000

DESCRIPTION = f"""\
Checks the formulas of docs/capacity.md, and rewrites its tables and its plot.

  servers      counts requests and stored bytes on a Raft node, PostgreSQL and Redis (10 minutes)
  simulation   simulates up to 1,000 workers and 10 million runs a day (5 minutes)

The exit status is 1 if a result differs from its formula by more than {TOLERANCE:.0%}, or if 1,000 workers cost more
than {GROWTH_MAX} times as much as 100. It needs PostgreSQL, redis-server and matplotlib.
"""


def progress(line: str) -> None:
    print_line(line, sys.stderr)


def deviations(checked: Iterable[costs.Cost]) -> list[str]:
    return [
        f"{each.label}: measured {each.measured:,.2f}, but the formula gives {each.formula:,.2f}"
        for each in checked
        if abs(each.measured - each.formula) > TOLERANCE * each.formula
    ]


def servers() -> tuple[dict[str, str], list[str]]:
    measured = {kind: costs.measure(kind, progress) for kind in model.BACKENDS}
    by_backend = [found for found, _ in measured.values()]
    requests = [
        [row[0].label, *(f"{each.measured:.1f} ({each.formula:.1f})" for each in row)]
        for row in zip(*by_backend, strict=True)
    ]
    progress("raft: measuring the storage")
    raft = raft_storage.measure()
    storage = [
        ["PostgreSQL, with indexes", f"{measured['postgresql'][1]:,.0f}"],
        ["Redis", f"{measured['redis'][1]:,.0f}"],
        ["Raft, a job's newest 1,000 to 1,500 runs", f"{raft.per_detailed_run:,.0f}"],
        ["Raft, older runs", f"{raft.per_stub:,.0f}"],
    ]
    limit = f"With one job and a week's retention, a Raft group is full at about {round(raft.runs_per_day, -4):,.0f}"
    sections = {
        "requests": rows(["Measured (formula)", *model.BACKENDS.values()], requests),
        "storage": rows(["Backend", "Bytes per finished run"], storage) + f"\n\n{limit} runs a day.",
    }
    return sections, deviations(cost for found in by_backend for cost in found)


def runs_per_s(workers: int) -> float:
    return workers * RUNS_PER_WORKER_AND_DAY / model.DAY_S


def predicted(workers: int) -> model.Load:
    """The simulated store has no outbox to poll, so its requests are those of Redis."""
    return model.namespace("redis", workers, runs_per_s(workers))


def compared(result: simulation.Result) -> list[costs.Cost]:
    return [
        costs.Cost(f"{name} with {result.workers} workers", formula, found)
        for name, formula, found in zip(model.Load._fields, predicted(result.workers), result.load, strict=True)
    ]


def excessive_growth(few: simulation.Result, many: simulation.Result) -> list[str]:
    return [
        f"{many.workers} workers need {large / small:.1f} times as many {name} as {few.workers}"
        for name, small, large in zip(model.Load._fields, few.load, many.load, strict=True)
        if large > GROWTH_MAX * small
    ]


def simulations() -> tuple[dict[str, str], list[str]]:
    results = [simulation.simulate(each, runs_per_s(each), progress) for each in WORKERS]
    table = [
        [
            f"{result.workers:,}",
            f"{result.workers * RUNS_PER_WORKER_AND_DAY:,}",
            *(f"{each.measured:,.0f}" for each in compared(result)),
        ]
        for result in results
    ]
    head = ["Workers", "Runs a day", "Requests/s", "Rows read/s", "Notifications/s"]
    draw(results)
    problems = deviations(cost for result in results if result.workers >= CHECKED_FROM for cost in compared(result))
    return {"simulation": rows(head, table)}, problems + excessive_growth(results[WORKERS.index(100)], results[-1])


def draw(results: Sequence[simulation.Result]) -> None:
    import matplotlib as mpl
    from matplotlib.figure import Figure

    gray, blue = "#7d8590", "#388bfd"
    colored = ("text.color", "axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color")
    style: Any = {"svg.fonttype": "none", "svg.hashsalt": "capacity", **dict.fromkeys(colored, gray)}
    mpl.rcParams.update(style)
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    plots: Any = figure.subplots(1, 3, sharey=True)
    workers = [result.workers for result in results]
    for index, (plot, title) in enumerate(zip(plots, ("Requests", "Rows read", "Notifications"), strict=True)):
        plot.loglog(workers, [predicted(each)[index] for each in workers], color=gray, label="formula")
        plot.loglog(workers, [result.load[index] for result in results], "o", color=blue, label="simulation")
        plot.set_title(f"{title} per second", loc="left", fontsize=10, fontweight="bold")
        plot.set_xlabel("workers in one namespace")
        plot.set_xticks(workers, [f"{each:,}" for each in workers])
        plot.yaxis.set_major_formatter("{x:,.0f}")
        plot.minorticks_off()
        plot.grid(alpha=0.25)
        plot.spines[["top", "right"]].set_visible(False)
    plots[0].legend(frameon=False)
    figure.savefig(IMAGES / "capacity.svg", transparent=True, metadata={"Date": None})


def main() -> int:
    parts = {"servers": servers, "simulation": simulations}
    parser = argument_parser("bench.capacity", DESCRIPTION)
    parser.add_argument("--part", choices=parts, help="run only this part")
    chosen = parser.parse_args().part
    logging.getLogger("tenure").setLevel(logging.ERROR)
    problems = []
    for name in [chosen] if chosen else parts:
        sections, found = parts[name]()
        PAGE.write_text(fill(PAGE.read_text(), sections))
        print_line("\n\n".join([*sections.values(), *found]))
        problems += found
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
