"""Checks the formulas of ``docs/capacity.md``, and rewrites its tables and its plot."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

from bench.capacity import archive, costs, model, simulation
from bench.peers.page import IMAGES, fill, rows
from bench.report import ROOT, argument_parser, print_line

PAGE: Final = ROOT / "docs" / "capacity.md"
TOLERANCE: Final = 0.25
WORKERS: Final = (10, 30, 100, 300, 1000)
# With fewer workers, the rows of the queue matter too. With more, the formula underestimates the requests.
CHECKED_WORKERS: Final = (100, 300)
RUNS_PER_WORKER_AND_DAY: Final = 10_000

DESCRIPTION = f"""\
Checks the formulas of docs/capacity.md, and rewrites its tables and its plot.

  servers      counts requests and stored bytes on a Raft node, PostgreSQL and Redis (10 minutes)
  simulation   simulates up to 1,000 workers and 10 million runs a day (35 minutes, 4 GB of memory)

The exit status is 1 if a result differs from its formula by more than {TOLERANCE:.0%}. It needs PostgreSQL,
redis-server and matplotlib.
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
    progress("raft: filling the archive")
    raft = archive.measure()
    storage = [
        ["PostgreSQL, with indexes", f"{measured['postgresql'][1]:,.0f}"],
        ["Redis", f"{measured['redis'][1]:,.0f}"],
        ["Raft, a job's newest 1,000 to 1,500 runs", f"{raft.per_detailed_run:,.0f}"],
        ["Raft, older runs", f"{raft.per_archived_run:,.0f}"],
    ]
    limit = f"With one job and a week's retention, a Raft group is full at about {round(raft.runs_per_day, -4):,.0f}"
    sections = {
        "requests": rows(["Measured (formula)", *model.BACKENDS.values()], requests),
        "storage": rows(["Backend", "Bytes per finished run"], storage) + f"\n\n{limit} runs a day.",
    }
    return sections, deviations(cost for found in by_backend for cost in found)


def predicted(workers: int) -> model.Load:
    """The simulated store has no outbox to poll, so its requests are those of Redis."""
    return model.namespace("redis", workers, workers * RUNS_PER_WORKER_AND_DAY / model.DAY_S)


def compared(result: simulation.Result) -> list[costs.Cost]:
    simulated = (*result.load, result.rows_per_start)
    formulas = (*predicted(result.workers), model.rows_per_worker_change(result.workers + 1))
    names = (*model.Load._fields, "rows per start")
    return [
        costs.Cost(f"{name} with {result.workers} workers", formula, found)
        for name, formula, found in zip(names, formulas, simulated, strict=True)
    ]


def simulations() -> tuple[dict[str, str], list[str]]:
    results = [simulation.simulate(each, each * RUNS_PER_WORKER_AND_DAY / model.DAY_S, progress) for each in WORKERS]
    table = [
        [
            f"{result.workers:,}",
            f"{result.workers * RUNS_PER_WORKER_AND_DAY:,}",
            *(f"{each.measured:,.0f}" for each in compared(result)),
        ]
        for result in results
    ]
    head = ["Workers", "Runs a day", "Requests/s", "Rows read/s", "Notifications/s", "Rows read when a worker starts"]
    draw(results)
    checked = [result for result in results if result.workers in CHECKED_WORKERS]
    return {"simulation": rows(head, table)}, deviations(cost for result in checked for cost in compared(result))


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
