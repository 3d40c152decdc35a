"""Generate the tables and plots of ``docs/performance.md`` and the README, between their marker comments."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from bench.peers.waits import KILLED
from bench.report import ROOT

PAGE = ROOT / "docs" / "performance.md"
IMAGES = ROOT / "docs" / "images"
README = ROOT / "README.md"
# The limits of the servers without the Python client matter only to those who work on the Raft node.
PRINTED_ONLY = ("servers",)

Figures = dict[str, float]
Results = dict[str, dict[str, list[Figures | None]]]
"""The measurements by group and system, with one entry per round, or None for a failed one."""
About = dict[str, dict[str, str]]
"""The description of the environment in which each part was measured."""

OURS = ("tenure", "tenure-process")
THREADS = {
    "tenure": "tenure",
    "tenure-process": "tenure without fsync",
    "redis": "Redis, `Lock` of redis-py",
    "redis-durable": "Redis with a replica and fsync",
    "etcd": "etcd, its lock service",
    "zookeeper": "ZooKeeper, `Lock` of kazoo",
}
TASKS = {
    **{system: THREADS[system] for system in OURS},
    "redis": "Redis, `Lock` of redis.asyncio",
    "etcd": "etcd, `Lock` of aetcd",
}
ONE_THREAD = {**THREADS, "relay": "relay, no lock"}
SERVERS = {
    **{system: THREADS[system] for system in OURS},
    "redis": "Redis",
    "etcd": "etcd",
    "zookeeper": "ZooKeeper",
    "echo": "echo, no lock",
    "relay-fsync": "relay, no lock",
    "relay": "relay without fsync",
}
STORES = {
    "postgresql/tenure": "tenure on PostgreSQL",
    "postgresql": "PostgreSQL, advisory lock",
    "postgresql/row": "PostgreSQL, lock in a durable row",
    "redis/tenure": "tenure on Redis",
    "redis": THREADS["redis"],
}
OTHERS = {
    "tenure": "tenure on Raft",
    "postgresql/tenure": STORES["postgresql/tenure"],
    "redis/tenure": STORES["redis/tenure"],
    "etcd/tenure": "tenure on etcd",
    "pysyncobj": "PySyncObj, defaults",
    "pysyncobj-tuned": "PySyncObj, tuned",
    **{system: THREADS[system] for system in ("etcd", "zookeeper", "redis", "redis-durable")},
    "postgresql/tooz": "tooz on PostgreSQL",
    "redis/tooz": "tooz on Redis",
    "etcd/tooz": "tooz on etcd",
}
OTHERS_KILLED = {
    **OTHERS,
    "redis/redbeat": "RedBeat on Redis",
}
CONTENDERS = {
    "tenure": OTHERS["tenure"],
    **{system: THREADS[system] for system in ("etcd", "zookeeper")},
    "redis": "redis-py, polling every 100 ms",
    "redis/eager": "redis-py, polling every 1 ms",
    "redis-durable": "Redis with a replica and fsync, polling every 100 ms",
}
ENCRYPTION = {"tenure": "without TLS", "tenure-tls": "with TLS"}
# For each row of the README's table: its name, what expires after a kill, and whether a lock survives a server's loss.
IN_README = {
    "tenure": ("**tenure on Raft**", "lease", "yes"),
    "pysyncobj": ("PySyncObj in memory, defaults", "lease", "yes"),
    "pysyncobj-tuned": ("PySyncObj in memory, tuned", "lease", "yes"),
    "etcd": ("etcd, its lock service", "lease", "yes"),
    "zookeeper": ("ZooKeeper, with kazoo", "session", "yes"),
    "redis": ("redis-py", "lease", "no"),
    "redis-durable": ("redis-py, with a replica and `fsync`", "lease", "yes, if the replica is promoted"),
}
ROUND_TRIP_S = 0.001
KILLS = 7


@dataclass(frozen=True)
class Group:
    """One workload, measured on several systems for comparison. Each ``part`` can be run separately.

    Attributes:
        distant: whether the clients reach the servers through a proxy that adds ``ROUND_TRIP_S``.
        once: measure only in the first round, because one measurement is already the median of several waits.
    """

    part: str
    title: str
    client: str
    arguments: tuple[str, ...]
    names: dict[str, str]
    distant: bool = False
    once: bool = False

    @property
    def key(self) -> str:
        return f"{self.part}, {self.title}" + ", distant" * self.distant


PYTHON = (
    Group("threads", "1 thread", "users", ("threads", "1"), ONE_THREAD),
    Group("threads", "16 threads", "users", ("threads", "16"), THREADS),
    Group("tasks", "1 task", "users", ("tasks", "1"), TASKS),
    Group("tasks", "16 tasks", "users", ("tasks", "16"), TASKS),
)
THIN = (
    Group("servers", "1 connection", "thin", ("1",), SERVERS),
    Group("servers", "256 connections", "thin", ("256",), SERVERS),
)
NEAR = (
    Group("stores", "1 thread", "users", ("threads", "1"), STORES),
    Group("stores", "16 threads", "users", ("threads", "16"), STORES),
    Group("stores", "after a release", "waits", ("release",), STORES, once=True),
    Group("stores", "after `kill -9`", "waits", ("kill", str(KILLS)), STORES, once=True),
)
DISTANT = tuple(replace(group, distant=True) for group in NEAR)
ON_OTHERS = (
    Group("others-1", "1 thread", "users", ("threads", "1"), OTHERS),
    Group("others-16", "16 threads", "users", ("threads", "16"), OTHERS),
    Group("release", "after a release", "waits", ("release",), OTHERS),
    Group("kill", "after `kill -9`", "waits", ("kill", "1"), OTHERS_KILLED),
)
CONTENDED = Group("contended", "4 processes", "contention", ("4",), CONTENDERS)
TLS = (
    Group("tls", "1 thread", "users", ("threads", "1"), ENCRYPTION),
    Group("tls", "16 threads", "users", ("threads", "16"), ENCRYPTION),
)
GROUPS = (*NEAR, *DISTANT, *PYTHON, *THIN, *ON_OTHERS, CONTENDED, *TLS)
PARTS = list(dict.fromkeys(group.part for group in GROUPS))


def server_of(system: str) -> str:
    return system.partition("/")[0]


def middle(rounds: Sequence[Figures | None], name: str) -> float:
    return median(figures[name] for figures in rounds if figures)


def ratio(ours: Sequence[Figures | None], theirs: Sequence[Figures | None], name: str = "per_s") -> str:
    """Return a figure of tenure relative to another system's, as the median and range of the per-round ratios."""
    found = [our[name] / their[name] for our, their in zip(ours, theirs, strict=True) if our and their and their[name]]
    if not found:
        return "?"
    digits = 2 if median(found) < 10 else 0
    return f"**{median(found):.{digits}f}** ({min(found):.{digits}f} to {max(found):.{digits}f})"


def rows(head: Sequence[str], body: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        [f"| {' | '.join(head)} |", "|---" * len(head) + "|", *(f"| {' | '.join(cells)} |" for cells in body)]
    )


def duration(microseconds: float) -> str:
    return f"{microseconds / 1e6:.1f} s" if microseconds >= 995_000 else f"{float(f'{microseconds / 1000:.2g}'):g} ms"


def table(group: Group, results: Results) -> str:
    measured, body = results.get(group.key, {}), []
    for system, name in group.names.items():
        if any(rounds := measured.get(system, [])):
            ratios = ["", ""] if system in OURS else [ratio(measured[own], rounds) for own in OURS]
            body.append([name, f"{middle(rounds, 'per_s'):,.0f}", duration(middle(rounds, "p50_us")), *ratios])
    return rows([group.title, "ops/s", "p50", "speedup", "speedup, no fsync"], body)


def store_table(groups: Sequence[Group], results: Results) -> str:
    """Return a table with one column per group and one row per system of the last group."""

    def cell(group: Group, system: str) -> str:
        if not any(rounds := results.get(group.key, {}).get(system, [])):
            return ""
        return duration(middle(rounds, "p50_us")) if group.client == "waits" else f"{middle(rounds, 'per_s'):,.0f}"

    head = [group.title if group.client == "waits" else f"{group.title}, ops/s" for group in groups]
    systems = groups[-1].names
    return rows(["", *head], ([name, *(cell(group, system) for group in groups)] for system, name in systems.items()))


def store_ratios(groups: Sequence[Group], results: Results) -> str:
    def cell(group: Group, system: str) -> str:
        measured = results.get(group.key, {})
        return ratio(measured.get(f"{server_of(system)}/tenure", []), measured.get(system, []))

    names = groups[0].names
    peers = {each: names[each] for each in names if "tenure" not in each and f"{server_of(each)}/tenure" in names}
    body = ([name, *(cell(group, system) for group in groups)] for system, name in peers.items())
    return rows(["tenure's speedup, same server", *(group.title for group in groups)], body)


def stores_section(results: Results) -> str:
    distant = [each for group in DISTANT for rounds in results[group.key].values() for each in rounds if each]
    busiest = max((each["proxy"] for each in distant), default=0.0)
    return "\n\n".join(
        [
            "On the loopback interface:",
            store_table(NEAR, results),
            store_ratios(NEAR[:2], results),
            f"Through a proxy that adds a round trip of {ROUND_TRIP_S * 1000:g} ms, and used at most {busiest:.0%} of "
            "a core:",
            store_table(DISTANT, results),
            store_ratios(DISTANT[:2], results),
        ]
    )


def others_section(results: Results) -> str:
    return store_table(ON_OTHERS, results) + "\n\n" + store_ratios(ON_OTHERS[:3], results)


def python_section(results: Results) -> str:
    return "\n\n".join(table(group, results) for group in PYTHON)


def servers_section(results: Results) -> str:
    return "\n\n".join([*(table(group, results) for group in THIN), shares(results)])


def contended_section(results: Results) -> str:
    measured, body = results[CONTENDED.key], []
    for system, name in CONTENDERS.items():
        if any(rounds := measured.get(system, [])):
            rates = [f"{middle(rounds, figure):,.0f}" for figure in ("per_s", "handovers_per_s")]
            ratios = [ratio(measured["tenure"], rounds, figure) for figure in ("per_s", "handovers_per_s")]
            wait = duration(middle(rounds, "longest_wait_us"))
            body.append([name, *rates, wait, *(["", ""] if system == "tenure" else ratios)])
    return rows(
        [CONTENDED.title, "locks/s", "handovers/s", "longest wait", "speedup, locks", "speedup, handovers"], body
    )


def tls_section(results: Results) -> str:
    body = []
    for group in TLS:
        plain, encrypted = (results[group.key][system] for system in ENCRYPTION)
        for figure, name in (("per_s", "locks/s"), ("cpu_us", "the client's CPU time per lock, µs")):
            cells = [f"{middle(rounds, figure):,.0f}" if any(rounds) else "" for rounds in (plain, encrypted)]
            body.append([f"{group.title}, {name}", *cells, ratio(encrypted, plain, figure)])
    return rows(["", *ENCRYPTION.values(), "ratio"], body)


@dataclass(frozen=True)
class Section:
    """A generated section of the page. ``clients`` are the packages whose versions it reports."""

    groups: Sequence[Group]
    text: Callable[[Results], str]
    clients: tuple[str, ...] = ()

    @property
    def parts(self) -> list[str]:
        return list(dict.fromkeys(group.part for group in self.groups))


CLIENTS = ("redis", "hiredis", "etcd3gw", "kazoo")
SECTIONS = {
    "stores": Section((*NEAR, *DISTANT), stores_section, ("redis", "hiredis", "psycopg")),
    "python": Section(PYTHON, python_section, (*CLIENTS, "uvloop", "aetcd", "grpcio")),
    "servers": Section(THIN, servers_section),
    "others": Section(ON_OTHERS, others_section, (*CLIENTS, "psycopg", "tooz", "celery-redbeat")),
    "contended": Section((CONTENDED,), contended_section, CLIENTS),
    "tls": Section(TLS, tls_section),
}


def environment(runs: Sequence[dict[str, str]]) -> str:
    """Describe where the parts of one section were measured, so that each section can be updated separately."""

    def every(name: str, joint: str = " and ") -> str:
        return joint.join(dict.fromkeys(each for run in runs for each in run.get(name, "").split(", ") if each))

    text = f"Measured in {every('rounds')} rounds at commit {every('commit')}, with {every('versions', ', ')}."
    if every("servers"):
        text += f" The servers were {every('servers', ', ')}."
    if every("round trip"):
        text += f" The round trip through the proxy took {every('round trip')}."
    load, disk_us = (max(float(run[name]) for run in runs) for name in ("load", "disk_us"))
    return (
        f"{text} The machine ({every('machine', ', ')}) had a load of up to {load:.1f} beforehand, and an fdatasync "
        f"took up to {disk_us:.0f} µs."
    )


def sections(results: Results, about: About) -> dict[str, str]:
    """Return the text of each section whose parts are all in ``about``."""
    return {
        name: section.text(results) + "\n\n" + environment([about[part] for part in section.parts])
        for name, section in SECTIONS.items()
        if about.keys() >= set(section.parts)
    }


def readme_table(page: str) -> str:
    """Return the README's table. Its figures are copied from the text of the page, so that the two always agree."""

    def cells(text: str) -> dict[str, list[str]]:
        found = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("|"))
        return {name: figures for name, *figures in found}

    (by_default,) = cells(page)["`LeaderLatch` on a Raft group"]
    measured, body = cells(page.partition("<!-- measured: others -->\n")[2].partition("\n\n")[0]), []
    for system, (name, expiring, survives) in IN_README.items():
        if OTHERS[system] in measured:
            one_thread, many_threads, _, killed = measured[OTHERS[system]]
            takeover = f"{killed} with a {KILLED.lease_s} s {expiring}"
            if system == "tenure":
                takeover = f"{by_default.partition(' (')[0]} by default; {takeover}"
            body.append([name, takeover, one_thread, many_threads, survives])
    head = ["Takeover after `kill -9`", "Locks/s, 1 thread", "Locks/s, 16 threads"]
    return rows(["", *head, "A lock survives the loss of a server"], body)


def shares(results: Results) -> str:
    """Describe the CPU share of the thin client, which would be the bottleneck if that were close to 1."""
    measured = {name: rounds for name, rounds in results.get(THIN[-1].key, {}).items() if any(rounds)}
    found = ", ".join(f"{name} {middle(rounds, 'client'):.2f}" for name, rounds in measured.items())
    return f"CPU cores at 256 connections: {found}"


def fill(text: str, parts: dict[str, str]) -> str:
    """Return the page's text with the generated sections replaced."""
    for name, part in parts.items():
        if name in PRINTED_ONLY:
            continue
        before, mark, rest = text.partition(f"<!-- measured: {name} -->\n")
        _, end, after = rest.partition("\n<!-- end -->")
        assert end, f"the marker comments for {name} are missing"
        text = before + mark + part + end + after
    return text


def write(parts: dict[str, str], results: Results) -> None:
    """Write the sections into the page, draw their plots, and update the README's table."""
    PAGE.write_text(fill(PAGE.read_text(), parts))
    README.write_text(fill(README.read_text(), {"locks": readme_table(PAGE.read_text())}))
    for section, groups in {"python": PYTHON, "stores": NEAR[:2]}.items():
        if section in parts:
            draw(f"performance-{section}.svg", groups, results)


def draw(file: str, groups: Sequence[Group], results: Results) -> None:
    """Draw one bar chart per group, in colors that work on both light and dark backgrounds."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    grey = "#7d8590"
    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": file, "font.family": "sans-serif", "text.color": grey})
    figure = Figure(figsize=(9, sum(0.25 * len(group.names) + 0.4 for group in groups[::2])), layout="constrained")
    plots: Any = figure.subplots(len(groups) // 2, 2, squeeze=False)
    for group, plot in zip(groups, plots.flat, strict=True):
        systems = [system for system in group.names if any(results[group.key].get(system, []))]
        rates = [middle(results[group.key][system], "per_s") for system in systems]
        colors = ["#388bfd" if "tenure" in system else "#8b949e" for system in systems]
        bars = plot.barh([group.names[system].replace("`", "") for system in systems], rates, color=colors, height=0.7)
        plot.bar_label(bars, [f"{rate:,.0f}" for rate in rates], padding=4, color=grey, fontsize=9)
        plot.set_title(group.title, loc="left", fontsize=10, fontweight="bold")
        plot.margins(x=0.2)
        plot.invert_yaxis()
        plot.xaxis.set_visible(False)
        plot.tick_params(length=0, labelcolor=grey, labelsize=9)
        plot.spines[:].set_visible(False)
    figure.savefig(IMAGES / file, transparent=True, metadata={"Date": None})
