"""Ranks the gaps and formats the results, without any I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from bench.breadth.meter import COSTS, MEMORY, Measured
from bench.report import columns

# A smaller total at the larger size is background noise, such as one heartbeat, and says nothing about growth.
NOTICEABLE = {"CPU ms": 10, "sends": 10, "syncs": 10, "file kB": 50, "WAL kB": 10}
# A peer may spend its time waiting to poll, so the wall time is not compared.
COMPARED = "CPU ms"


class Key(NamedTuple):
    name: str
    backend: str
    library: str
    size: int


Results = dict[Key, Measured]


class Gap(NamedTuple):
    factor: float
    where: str
    what: str


def number(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def growth(results: Results) -> Iterator[Gap]:
    """For each measurement of tenure, yield the cost per unit that grows most between the two sizes."""
    for key, large in results.items():
        small = results.get(key._replace(size=key.size // 10))
        if key.library != "tenure" or small is None:
            continue
        costs = [cost for cost, floor in NOTICEABLE.items() if large.figures.get(cost, 0) >= floor and small.each(cost)]
        if factors := {cost: large.each(cost) / small.each(cost) for cost in costs}:
            cost = max(factors, key=factors.__getitem__)
            change = f"{number(small.each(cost))} at {key.size // 10}, {number(large.each(cost))} at {key.size}"
            yield Gap(factors[cost], f"{key.name}, {key.backend}", f"{cost} per {large.unit}: {change}")


def against_peers(results: Results) -> Iterator[Gap]:
    for key, peer in results.items():
        own = results.get(key._replace(library="tenure"))
        if key.library != "tenure" and own is not None:
            ours, theirs = own.each(COMPARED), peer.each(COMPARED)
            what = f"{COMPARED} per {own.unit} at {key.size}: {number(ours)}, {key.library} {number(theirs)}"
            yield Gap(ours / theirs, f"{key.name}, {key.backend}", what)


def ranking(title: str, gaps: Iterator[Gap], most: int) -> list[str]:
    worst = sorted(gaps, reverse=True)[:most]
    head, *rows = columns([title, "factor"], [[gap.where, f"{gap.factor:.2f}"] for gap in worst])
    return [head, *(f"{row}  {gap.what}" for row, gap in zip(rows, worst, strict=True)), ""] if worst else []


def report(results: Results, most: int) -> list[str]:
    """Return the ``most`` worst gaps of each kind, followed by all figures."""
    rows = [
        [
            *(key.name, key.backend, key.library, str(key.size), measured.unit),
            *(number(measured.each(cost)) if cost in measured.figures else "" for cost in COSTS),
            *(f"{measured.figures[memory]:.0f}" if memory in measured.figures else "" for memory in MEMORY),
        ]
        for key, measured in sorted(results.items())
    ]
    return [
        *ranking("growth at ten times the size", growth(results), most),
        *ranking("cost as a multiple of a peer's", against_peers(results), most),
        *columns(["", "backend", "library", "size", "per", *COSTS, *MEMORY], rows),
    ]
