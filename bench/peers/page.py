"""Generate the tables of ``docs/performance.md``, ``bench/README.md`` and the README, between their marker comments."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from bench.peers.load import KINDS, PIPELINED
from bench.peers.users import BARE
from bench.peers.waits import KILLED
from bench.report import ROOT

PAGE = ROOT / "docs" / "performance.md"
FULL_RESULTS = ROOT / "bench" / "README.md"
README = ROOT / "README.md"

Figures = dict[str, float]
Results = dict[str, dict[str, list[Figures | None]]]
"""The measurements by the group's title and system, with one entry per round, or None for a failed one."""

TABLES = {"table": "Cython table", "dict": "Python dictionary"}
SERVERS = {
    "tenure": "tenure",
    "etcd": "etcd",
    "tenure-process": "tenure without `fsync`",
    "etcd-process": "etcd without `fsync`",
}
LOCKS = {
    "tenure-secret": "tenure on Raft with a secret",
    "tenure": "tenure on Raft without encryption",
    "tenure-process": "tenure on Raft without encryption or `fsync`",
    "pysyncobj": "PySyncObj, defaults",
    "pysyncobj-tuned": "PySyncObj, tuned",
    "zookeeper": "ZooKeeper, with kazoo",
    "etcd/tenure": "tenure on etcd",
    "etcd": "etcd, transactions",
    "etcd/service": "etcd, lock service",
    "etcd/tooz": "tooz on etcd",
    "postgresql/tenure": "tenure on PostgreSQL",
    "postgresql": "PostgreSQL, advisory lock",
    "postgresql/row": "PostgreSQL, durable row",
    "postgresql/tooz": "tooz on PostgreSQL",
    "redis/tenure": "tenure on Redis",
    "redis": "redis-py",
    "redis-durable": "redis-py, durable",
    "redis/tooz": "tooz on Redis",
}
WITH_ASYNCIO = ("tenure-secret", "tenure", "tenure-process", "etcd", "redis")
WITH_WAITS = tuple(system for system in LOCKS if system != "tenure-process")
SAME_STORE = (("postgresql/tenure", "postgresql"), ("postgresql/tenure", "postgresql/row"), ("redis/tenure", "redis"))
CONTENDERS = {
    **{system: LOCKS[system] for system in ("tenure-secret", "tenure", "etcd", "etcd/service", "zookeeper", "redis")},
    "redis/eager": "redis-py, polling every 1 ms",
}
# For each row of the README's table of locks: the locks whose best figures it shows, and whether they survive the loss
# of a server.
IN_README = {
    "**tenure** with a secret": (("tenure-secret",), "yes"),
    "**tenure** without encryption": (("tenure",), "yes"),
    "PySyncObj, tuned": (("pysyncobj-tuned",), "yes"),
    "etcd, over gRPC": (("etcd", "etcd/service"), "yes"),
    "redis-py": (("redis",), "no"),
}
ROUND_TRIP_S = 0.001
KILLS = 5


@dataclass(frozen=True)
class Group:
    """One workload, measured on several systems for comparison.

    Attributes:
        client: the module of ``bench.peers`` that measures it.
        distant: whether the clients reach the servers through a proxy that adds ``ROUND_TRIP_S``.
        once: measure only in the first round, because one measurement is already the median of several waits.
    """

    title: str
    client: str
    arguments: tuple[str, ...]
    systems: tuple[str, ...]
    seconds: float = 1.0
    distant: bool = False
    once: bool = False


def load(connections: int, in_flight: int, seconds: float) -> Group:
    return Group(f"{connections}x{in_flight}", "load", (str(connections), str(in_flight)), tuple(SERVERS), seconds)


ALONE = Group("One core", "table", (), tuple(TABLES))
UNPIPELINED = load(256, 1, 1.0)
# A heavier load runs for longer, because each request takes longer and the replies arrive in bursts.
LOADS = (load(1, 1, 1.0), UNPIPELINED, load(16, 64, 1.5), load(*PIPELINED, 3.0))
ONE_THREAD = Group("1 thread", "users", ("threads", "1"), tuple(LOCKS))
THREADS = Group("16 threads", "users", ("threads", "16"), tuple(LOCKS))
KILL = Group("After `kill -9`", "waits", ("kill", str(KILLS)), WITH_WAITS, once=True)
LOCK_COLUMNS = (
    ONE_THREAD,
    THREADS,
    Group("16 tasks", "users", ("tasks", "16"), WITH_ASYNCIO),
    Group("After a release", "waits", ("release",), WITH_WAITS, seconds=1.2, once=True),
    KILL,
)
DISTANT = Group(
    f"1 thread, {ROUND_TRIP_S * 1000:g} ms away",
    "users",
    ("threads", "1"),
    tuple(dict.fromkeys(system for pair in SAME_STORE for system in pair)),
    distant=True,
)
# The two have a group of their own, so that one is always measured right after the other.
OVERHEAD = Group("Lock and acquire", "users", THREADS.arguments, ("tenure-secret", BARE), seconds=2.0)
CONTENDED = Group("4 processes", "contention", ("4",), tuple(CONTENDERS))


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


def cell(results: Results, group: Group, system: str, name: str = "per_s") -> str:
    """Return the median of a rate or a duration, or an empty string if it was not measured."""
    rounds = results.get(group.title, {}).get(system, [])
    if not any(rounds):
        return ""
    return duration(middle(rounds, name)) if name.endswith("_us") else f"{middle(rounds, name):,.0f}"


def speedup(results: Results, group: Group, ours: str, theirs: str, name: str = "per_s") -> str:
    measured = results.get(group.title, {})
    return ratio(measured[ours], measured[theirs], name) if theirs in measured else ""


def load_table(results: Results, kind: str) -> str:
    body = []
    for group in LOADS:
        row = [group.title]
        for system in SERVERS:
            rate, p50, p99 = (cell(results, group, system, f"{kind}_{name}") for name in ("per_s", "p50_us", "p99_us"))
            row.append(f"{rate}<br>{p50}, {p99}" if rate else "")
        body.append([*row, speedup(results, group, "tenure", "etcd", f"{kind}_per_s")])
    return rows([f"{KINDS[kind].capitalize()}/s", *SERVERS.values(), "Speedup with `fsync`"], body)


def throughput_sections(results: Results) -> dict[str, str]:
    alone = []
    for kind, plural in KINDS.items():
        rates = [cell(results, ALONE, system, f"{kind}_per_s") for system in TABLES]
        alone.append([f"{plural.capitalize()}/s", *rates, speedup(results, ALONE, "table", "dict", f"{kind}_per_s")])
    runs = [each for group in LOADS for rounds in results[group.title].values() for each in rounds if each]
    busiest = max((each[f"{kind}_cpu"] for each in runs for kind in KINDS), default=0.0)
    tables = [load_table(results, kind) for kind in KINDS]
    return {
        "table": rows([ALONE.title, *TABLES.values(), "Speedup"], alone),
        "throughput": "\n\n".join([*tables, f"The clients used at most {busiest:.0%} of a core."]),
    }


def lock_sections(results: Results) -> dict[str, str]:
    def lock_cell(group: Group, system: str) -> str:
        return cell(results, group, system, "p50_us" if group.client == "waits" else "per_s")

    body = ([name, *(lock_cell(group, system) for group in LOCK_COLUMNS)] for system, name in LOCKS.items())
    compared = (ONE_THREAD, THREADS, DISTANT)
    speedups = (
        [LOCKS[theirs], *(speedup(results, group, ours, theirs) for group in compared)] for ours, theirs in SAME_STORE
    )
    ours = "tenure-secret"
    return {
        "python": (
            f"With a secret, one Python process acquires and releases {cell(results, ONE_THREAD, ours)} locks per "
            f"second from one thread, and {cell(results, THREADS, ours)} from {THREADS.title}, where each lock costs "
            f"it {cell(results, THREADS, ours, 'cpu_us')} of CPU time. Divided by the rates without encryption, that "
            f"is {speedup(results, ONE_THREAD, ours, 'tenure')} and {speedup(results, THREADS, ours, 'tenure')}."
            f"\n\nThese are the rates of `Lock`. With {THREADS.title}, its rate is "
            f"{speedup(results, OVERHEAD, ours, BARE)} times that of a bare `acquire` and release."
        ),
        "locks": rows(["Lock", *(group.title for group in LOCK_COLUMNS)], body),
        "stores": rows(["tenure's speedup over", *(group.title for group in compared)], speedups),
    }


def contended_sections(results: Results) -> dict[str, str]:
    head = {"per_s": "Locks/s", "handovers_per_s": "Handovers/s", "longest_wait_us": "Longest wait"}
    body = ([name, *(cell(results, CONTENDED, system, each) for each in head)] for system, name in CONTENDERS.items())
    return {"contended": rows([CONTENDED.title, *head.values()], body)}


@dataclass(frozen=True)
class Part:
    """Workloads that are measured in one run.

    Attributes:
        sections: returns the text for each marker of the page that this part fills.
        clients: the packages whose versions it reports.
    """

    groups: Sequence[Group]
    sections: Callable[[Results], dict[str, str]]
    clients: tuple[str, ...] = ()


CLIENTS = ("redis", "hiredis", "grpcio", "kazoo")
PARTS = {
    "throughput": Part((ALONE, *LOADS), throughput_sections),
    "locks": Part((*LOCK_COLUMNS, DISTANT, OVERHEAD), lock_sections, (*CLIENTS, "etcd3gw", "psycopg", "tooz")),
    "contended": Part((CONTENDED,), contended_sections, CLIENTS),
}


def environment(about: dict[str, str]) -> str:
    """Return the small print that says how a table was measured."""
    return "<sub>" + " ".join(f"{name.capitalize()}: {text}." for name, text in about.items() if text) + "</sub>"


def sections(part: str, results: Results, about: dict[str, str]) -> dict[str, str]:
    """Return the text for each marker of a part. The one with the part's name also says how it was measured."""
    found = PARTS[part].sections(results)
    if failed := sum(rounds.count(None) for measured in results.values() for rounds in measured.values()):
        about = {**about, "failed measurements": str(failed)}
    found[part] += "\n\n" + environment(about)
    return found


def read_table(page: str, corner: str) -> dict[str, dict[str, str]]:
    """Return the cells of the table whose first heading is ``corner``, by row and column."""
    (text,) = (block for block in page.replace("-->\n", "\n\n").split("\n\n") if block.startswith(f"| {corner} |"))
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    head, *body = ([each.strip() for each in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head, row, strict=True)) for row in body}


def readme_throughput(page: str) -> str:
    """Compare the nodes with etcd under the load that is closest to many separate processes."""

    def rate(table: str, system: str) -> str:
        return read_table(page, table)[UNPIPELINED.title][system].partition("<br>")[0]

    return (
        "The nodes keep their leases in a table written in Cython, and can serve many processes at once. "
        f"In a short test with {UNPIPELINED.arguments[0]} clients written in C and no encryption, "
        f"tenure granted {rate('Acquires/s', 'tenure')} locks per second, "
        f"and etcd granted {rate('Acquires/s', 'etcd')}. "
        f"For renewals, the rates were {rate('Renewals/s', 'tenure')} for tenure "
        f"and {rate('Renewals/s', 'etcd')} for etcd."
    )


def best(found: Iterable[dict[str, str]], group: Group) -> str:
    """Return the highest rate or the shortest time that these rows of a table have in a group's column."""

    def value(text: str) -> float:
        number, _, unit = text.replace(",", "").partition(" ")
        return float(number) / 1000 if unit == "ms" else float(number)

    cells = [row[group.title] for row in found if row[group.title]]
    choose = min if group.client == "waits" else max
    return choose(cells, key=value, default="")


def readme_locks(page: str) -> str:
    measured = read_table(page, "Lock")
    body = []
    for name, (systems, survives) in IN_README.items():
        found = [measured[LOCKS[system]] for system in systems if LOCKS[system] in measured]
        if found:
            body.append([name, *(best(found, group) for group in (ONE_THREAD, THREADS, KILL)), survives])
    head = [f"Locks/s, {ONE_THREAD.title}", THREADS.title, f"Takeover, {KILLED.lease_s} s lease"]
    return rows(["From Python", *head, "Survives a server's loss"], body)


def readme_tables(page: str) -> dict[str, str]:
    """Return the README's measured parts. Their figures are copied from the page, so that the two always agree."""
    return {"throughput": readme_throughput(page), "locks": readme_locks(page)}


def fill(text: str, parts: dict[str, str]) -> str:
    """Return the page's text with the generated sections replaced."""
    for name, part in parts.items():
        before, mark, rest = text.partition(f"<!-- measured: {name} -->\n")
        _, end, after = rest.partition("\n<!-- end -->")
        assert end, f"the marker comments for {name} are missing"
        text = before + mark + part + end + after
    return text


def read() -> str:
    """Return the text of both pages that have generated sections."""
    return PAGE.read_text() + "\n" + FULL_RESULTS.read_text()


def write(parts: dict[str, str]) -> None:
    """Write each section into the page that has its markers, and update the README's tables."""
    on_page = {name: part for name, part in parts.items() if f"<!-- measured: {name} -->" in PAGE.read_text()}
    others = {name: part for name, part in parts.items() if name not in on_page}
    PAGE.write_text(fill(PAGE.read_text(), on_page))
    FULL_RESULTS.write_text(fill(FULL_RESULTS.read_text(), others))
    README.write_text(fill(README.read_text(), readme_tables(read())))
