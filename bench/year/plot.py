"""Draws the voters and the gaps of a run over time."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from bench.year.deployment import VOTERS
from bench.year.shop import POSTS
from bench.year.trial import Trial

GRAY, BLUE, NAVY, ORANGE = "#b8bec6", "#58a6ff", "#0a3069", "#d1670f"
# Shorter gaps are the ordinary pauses between two requests.
SHORTEST_GAP_S = 0.1


def draw(trial: Trial, file: Path) -> None:
    start, end = trial.periods[0].began, trial.periods[-1].ended
    figure = Figure(figsize=(14, 9), layout="constrained")
    plots: Any = figure.subplots(3, 1, sharex=True, height_ratios=(3, 1, 1.5))
    _draw_machines(plots[0], trial, start)
    _draw_counts(plots[1], trial, start)
    _draw_gaps(plots[2], trial, start)
    for plot in plots:
        for period in trial.periods[::2]:
            plot.axvspan(period.began - start, period.ended - start, color="black", alpha=0.04, linewidth=0)
        plot.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    names = plots[0].secondary_xaxis("top")
    middles = [(period.began + period.ended) / 2 - start for period in trial.periods]
    for index in range(1, len(middles)):
        # Keep the names of very short events apart.
        middles[index] = max(middles[index], middles[index - 1] + (end - start) / 100)
    names.set_xticks(middles, [period.event for period in trial.periods], rotation=90, fontsize=8)
    plots[2].set(xlabel="seconds", xlim=(0, end - start))
    file.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(file, dpi=120)


def _draw_machines(plot: Any, trial: Trial, start: float) -> None:
    machines = trial.center.machines
    lives = [(each.number, began - start, ended - start) for each in machines for began, ended in each.uptimes]
    plot.hlines(*zip(*lives, strict=True), color=GRAY, linewidth=2.5, label="running")
    votes = [(each.number, *vote) for each in machines for vote in trial.votes(each)]
    for leading, color, label in ((False, BLUE, "voter"), (True, NAVY, "Raft leader")):
        lines = [(number, began - start, ended - start) for number, began, ended, leads in votes if leads == leading]
        plot.hlines(*zip(*lines, strict=True), color=color, linewidth=2.5, label=label)
    plot.yaxis.get_major_locator().set_params(integer=True)
    plot.set_ylabel("machine")


def _draw_counts(plot: Any, trial: Trial, start: float) -> None:
    times = [at - start for at, _ in trial.views]
    running = [sum(bool(machine.address_at(at)) for machine in trial.center.machines) for at, _ in trial.views]
    voting = [len(view.voters - view.missing) if view else 0 for _, view in trial.views]
    plot.step(times, running, where="post", color=GRAY, label="replicas")
    plot.step(times, voting, where="post", color=BLUE, label="voters in contact\n(0: no answer)")
    plot.set_yticks(range(0, max(running, default=0) + 1, VOTERS))
    plot.set_ylabel("number")


def _draw_gaps(plot: Any, trial: Trial, start: float) -> None:
    changes = [pair for post in POSTS for pair in pairwise(trial.shop.ledger.succession(post))]
    vacancies = [(old.last - start, new.first - old.last) for old, new in changes]
    plot.plot(*zip(*vacancies, strict=True), ".", color=ORANGE, markersize=3, label="between lease holders")
    gaps = [(at - start, length) for at, length in trial.gaps() if length > SHORTEST_GAP_S]
    plot.vlines([at for at, _ in gaps], SHORTEST_GAP_S, [length for _, length in gaps], color=NAVY, label="in grants")
    longest = max((length for _, length in (*gaps, *vacancies)), default=0)
    plot.set(yscale="log", ylabel="gap in seconds", ylim=(SHORTEST_GAP_S, max(10, 1.5 * longest)))
    plot.yaxis.set_major_formatter("{x:g}")
    plot.grid(axis="y", alpha=0.4)
