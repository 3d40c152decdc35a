"""The tables and plots of ``docs/performance.md``. What is measured there stands between two comments, and is replaced."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from bench.report import ROOT

PAGE = ROOT / "docs" / "performance.md"
IMAGES = ROOT / "docs" / "images"
BUSY_LOAD = 0.7
OURS = ("tenure", "tenure-fsync")

Figures = dict[str, float]
Results = dict[str, dict[str, list[Figures | None]]]
"""By group and system: one measurement of each round, None if it failed."""

THREADS = {
    "tenure": "tenure, `run_if_leader`",
    "tenure-fsync": "the same with fsync",
    "redis": "Redis, `Lock` of redis-py",
    "etcd": "etcd, `Lock` of etcd3gw",
    "zookeeper": "ZooKeeper, `Lock` of kazoo",
}
TASKS = {**THREADS, "redis": "Redis, `Lock` of redis.asyncio", "etcd": "etcd, `Lock` of aetcd"}
del TASKS["zookeeper"]
ONE_THREAD = {**THREADS, "tenure-auto-extend": "tenure with `auto_extend`", "relay": "relay, no lock: two messages on a plain socket"}
SERVERS = {
    "tenure": "tenure",
    "tenure-fsync": "tenure with fsync",
    "redis": "Redis",
    "etcd": "etcd",
    "zookeeper": "ZooKeeper",
    "echo": "echo, no lock",
    "relay": "relay, no lock",
    "relay-fsync": "relay with fsync",
}


@dataclass(frozen=True)
class Group:
    """Measurements that are compared with each other: the same client's work on several systems."""

    title: str
    client: str
    arguments: tuple[str, ...]
    names: dict[str, str]


GROUPS = (
    Group("1 thread", "users", ("threads", "1"), ONE_THREAD),
    Group("16 threads", "users", ("threads", "16"), THREADS),
    Group("1 task", "users", ("tasks", "1"), TASKS),
    Group("16 tasks", "users", ("tasks", "16"), TASKS),
    Group("1 connection", "thin", ("1",), SERVERS),
    Group("256 connections", "thin", ("256",), SERVERS),
)


def middle(rounds: Sequence[Figures | None], name: str) -> float:
    return median(figures[name] for figures in rounds if figures)


def ratio(ours: Sequence[Figures | None], theirs: Sequence[Figures | None]) -> str:
    """How many times as fast we are: the median of the ratios inside each round, and their range."""
    found = [our["per_s"] / their["per_s"] for our, their in zip(ours, theirs, strict=True) if our and their]
    if not found:
        return "?"
    digits = 2 if median(found) < 10 else 0
    return f"**{median(found):.{digits}f}** ({min(found):.{digits}f} to {max(found):.{digits}f})"


def table(group: Group, results: Results) -> str:
    measured = results[group.title]
    lines = [f"| {group.title} | a second | p50 | tenure / it | tenure with fsync / it |", "|---|---|---|---|---|"]
    for system, name in group.names.items():
        rounds = measured.get(system, [])
        if not any(rounds):
            continue
        ratios = ["", ""] if system in OURS else [ratio(measured[own], rounds) for own in OURS]
        cells = [name, f"{middle(rounds, 'per_s'):,.0f}", f"{middle(rounds, 'p50_us') / 1000:.3g} ms", *ratios]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def parts(results: Results, about: dict[str, str]) -> dict[str, str]:
    """The measured parts of the page by name."""
    rounds = max(len(found) for found in results["1 thread"].values())
    facts = {**about, "rounds": str(rounds), "client": shares(results)}
    return {
        "load": busy(float(about["machine"].rpartition("load ")[2])),
        "python": "\n\n".join(table(group, results) for group in GROUPS if group.client == "users"),
        "servers": "\n\n".join(table(group, results) for group in GROUPS if group.client == "thin"),
        "surroundings": "\n".join(["| | |", "|---|---|", *(f"| {name} | {value.replace(', ', '; ')} |" for name, value in facts.items())]),
    }


def busy(load: float) -> str:
    """What the reader must know of the other programs on the machine."""
    if load < BUSY_LOAD:
        return "The machine had nothing else to do."
    return (
        f"**The machine was busy** with other programs (load {load:.0f}) when this was measured, so the ranges are wide. "
        "That slows three servers that wait for each other more than a single one."
    )


def shares(results: Results) -> str:
    """How much of a core the thin client itself takes: near 1 it would be what is measured."""
    measured = {name: rounds for name, rounds in results["256 connections"].items() if any(rounds)}
    found = ", ".join(f"{name} {middle(rounds, 'client'):.2f}" for name, rounds in measured.items())
    return f"of a core at 256 connections: {found}"


def fill(text: str, parts: dict[str, str]) -> str:
    """The page's text with the measured parts replaced."""
    for name, part in parts.items():
        before, mark, rest = text.partition(f"<!-- measured: {name} -->\n")
        _, end, after = rest.partition("\n<!-- end -->")
        assert end, f"{PAGE} has no place for {name}"
        text = before + mark + part + end + after
    return text


def write(parts: dict[str, str], results: Results) -> None:
    """Put what was measured into the page, and draw its plots."""
    PAGE.write_text(fill(PAGE.read_text(), parts))
    draw("performance-python.svg", [group for group in GROUPS if group.client == "users"], results)
    draw("performance-servers.svg", [group for group in GROUPS if group.client == "thin"], results)


def draw(file: str, groups: Sequence[Group], results: Results) -> None:
    """One plot with bars for each group, in colours for light and dark pages."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    grey = "#7d8590"
    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": file, "font.family": "sans-serif", "text.color": grey})
    figure = Figure(figsize=(9, 1.9 * len(groups) / 2 + 0.3), layout="constrained")
    plots: Any = figure.subplots(len(groups) // 2, 2, squeeze=False)
    for group, plot in zip(groups, plots.flat, strict=True):
        systems = [system for system in group.names if any(results[group.title].get(system, []))]
        rates = [middle(results[group.title][system], "per_s") for system in systems]
        colors = ["#388bfd" if system.startswith("tenure") else "#8b949e" for system in systems]
        bars = plot.barh([SERVERS.get(system, group.names[system]).replace("`", "") for system in systems], rates, color=colors, height=0.7)
        plot.bar_label(bars, [f"{rate:,.0f}" for rate in rates], padding=4, color=grey, fontsize=9)
        plot.set_title(group.title, loc="left", fontsize=10, fontweight="bold")
        plot.margins(x=0.15)
        plot.invert_yaxis()
        plot.xaxis.set_visible(False)
        plot.tick_params(length=0, labelcolor=grey, labelsize=9)
        plot.spines[:].set_visible(False)
    figure.savefig(IMAGES / file, transparent=True, metadata={"Date": None})
