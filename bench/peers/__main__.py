"""Compare tenure with PySyncObj, Redis, PostgreSQL, etcd and ZooKeeper, and update ``docs/performance.md``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.delay import DelayProxy, delayed, measured_round_trip_s
from bench.group import environ_for
from bench.peers import install, page
from bench.peers.page import GROUPS, PARTS, SECTIONS, About, Group, Results, server_of
from bench.peers.servers import SYSTEMS, Leader, tenure, version
from bench.peers.users import WARM_UP_S
from bench.report import ROOT, argument_parser, print_line, surroundings

ROUNDS = 5
SECONDS = 1.0
# The "stores" part uses fewer and shorter rounds, because it has many rows and is meant to be run often.
STORE_ROUNDS = 3
STORE_SECONDS = 0.6
QUICK_SECONDS = 0.3
MEASURED_WITHIN_S = 30
PEERS = ("pysyncobj", "redis", "postgresql", "etcd", "zookeeper")
BASELINE = "tenure-baseline"
SAVED = install.HOME / "parts.json"

DESCRIPTION = """\
Compares tenure with the locks of PySyncObj, Redis, PostgreSQL, etcd and ZooKeeper on this machine.

It starts the servers on the loopback interface, measures them in turn, and updates the tables and plots of
docs/performance.md and the table in README.md. Each part takes one to five minutes. Use an idle machine.
"""
EPILOG = """\
The first run downloads missing software into build/peers: etcd and ZooKeeper with apt-get, redis-server and Java with
micromamba, and the Python clients with pip. A redis-server, etcd or java on your PATH is used instead. Nothing is
installed system-wide. PostgreSQL and pytest must already be installed.

    python -m bench.peers                            run everything and update the page
    python -m bench.peers --part stores              run only PostgreSQL and Redis, and update their section
    python -m bench.peers --part kill                run one part; a section is updated once all its parts have run
    python -m bench.peers --quick                    run one short round and only print the results
    python -m bench.peers --quick --only redis       compare only tenure and Redis
    python -m bench.peers --part contended --only tenure --baseline PATH
                                                     compare only two versions of tenure
"""


def measure(
    group: Group, system: str, leader: Leader, seconds: float, checkout: Path | None = None
) -> page.Figures | None:
    """Run one measurement in a separate process. Return its figures, or None if it failed."""
    command = [sys.executable, "-m", f"bench.peers.{group.client}", system, leader(), *group.arguments, str(seconds)]
    environ = os.environ | environ_for(checkout)
    try:
        done = subprocess.run(
            command, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=MEASURED_WITHIN_S, check=True
        )
    except subprocess.TimeoutExpired:
        print_line(f"{group.title}, {system}: no result within {MEASURED_WITHIN_S} s", sys.stderr)
        return None
    except subprocess.CalledProcessError as error:
        print_line(f"{group.title}, {system}: {error.stderr.strip().splitlines()[-1]}", sys.stderr)
        return None
    figures: page.Figures = json.loads(done.stdout)
    return figures


def measure_distant(group: Group, system: str, proxy: DelayProxy, seconds: float) -> page.Figures | None:
    """Measure through the proxy and add its CPU share, which shows whether the proxy was the bottleneck."""
    began, cpu_s = time.monotonic(), proxy.cpu_s()
    figures = measure(group, system, lambda: proxy.address, seconds)
    # The proxy is idle while the client starts, so count only the time under load when measuring a rate.
    busy_s = WARM_UP_S + seconds if group.client == "users" else time.monotonic() - began
    return figures and {**figures, "proxy": (proxy.cpu_s() - cpu_s) / busy_s}


def run_round(
    number: int,
    groups: list[Group],
    leaders: dict[str, Leader],
    seconds: float,
    results: Results,
    baseline: Path | None = None,
) -> None:
    """Measure every group on every system. Each round starts with a different system."""
    for group in groups:
        systems = [system for system in group.names if server_of(system) in leaders]
        if not systems or (group.once and number):
            continue
        start = number % len(systems)
        line = f"round {number + 1}, {group.key}:"
        for system in systems[start:] + systems[:start]:
            leader = leaders[server_of(system)]
            if group.distant:
                with delayed(leader(), page.ROUND_TRIP_S) as proxy:
                    figures = measure_distant(group, system, proxy, seconds)
            else:
                figures = measure(group, system, leader, seconds, baseline if system == BASELINE else None)
            results.setdefault(group.key, {}).setdefault(system, []).append(figures)
            shown = figures and (
                page.duration(figures["p50_us"]) if group.client == "waits" else f"{figures['per_s']:,.0f}"
            )
            line += f"  {system} {shown or 'failed'}"
        print_line(line, sys.stderr)


def flush_us(directory: Path) -> float:
    """Return the median time in microseconds for an fdatasync after a 4 KiB write."""
    took = []
    with (directory / "flush").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(bytes(4096))
            begun = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append(time.perf_counter() - begun)
    return sorted(took)[100] * 1e6


def with_baseline(group: Group) -> Group:
    """Add the other version of tenure directly after this one, if the group measures a Raft group."""
    if "tenure" not in group.names:
        return group
    return replace(group, names={"tenure": group.names["tenure"], BASELINE: "baseline", **group.names})


def against_baseline(results: Results) -> str:
    compared = {key: found for key, found in results.items() if BASELINE in found}
    body = ([key, page.ratio(found["tenure"], found[BASELINE])] for key, found in compared.items())
    return page.rows(["", "speedup over the baseline"], body)


def run_part(
    part: str, peers: list[str], rounds: int, seconds: float, baseline: Path | None
) -> tuple[Results, dict[str, str]]:
    """Start the servers that one part needs and measure it. Return the results and the environment."""
    groups = [with_baseline(group) if baseline else group for group in GROUPS if group.part == part]
    systems = dict(SYSTEMS)
    systems[BASELINE] = partial(tenure, durability="fsync", checkout=baseline)
    (section,) = (section for section in SECTIONS.values() if part in section.parts)
    needed = dict.fromkeys(server_of(system) for group in groups for system in group.names)
    about, results, leaders = surroundings(section.clients), Results(), {}
    about["machine"], _, about["load"] = about["machine"].rpartition(", load ")
    with ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-peers-")))
        for server in needed:
            if server.partition("-")[0] not in set(PEERS) - set(peers):
                print_line(f"starting {server}", sys.stderr)
                (temporary / server).mkdir()
                leaders[server] = stack.enter_context(systems[server](temporary / server))
        about["servers"] = ", ".join(version(server, leaders[server]) for server in PEERS if server in leaders)
        about["disk_us"], about["rounds"] = f"{flush_us(temporary):.0f}", str(rounds)
        if any(group.distant for group in groups):
            about["round trip"] = f"{measured_round_trip_s(page.ROUND_TRIP_S) * 1000:.2f} ms"
        if "zookeeper" in leaders and seconds == SECONDS:
            print_line("warm-up round for ZooKeeper's JIT compiler", sys.stderr)
            run_round(0, groups, {"zookeeper": leaders["zookeeper"]}, 3 * seconds, {})
        for number in range(rounds):
            run_round(number, groups, leaders, seconds, results, baseline)
    return results, about


def report(measured: Results, results: Results, about: About, updates: bool) -> None:
    """Print the sections that this run has ``measured``, and update those whose parts are all in ``about``."""
    complete, ready = page.sections(results, about), {}
    for name, section in SECTIONS.items():
        if not any(group.key in measured for group in section.groups):
            continue
        print_line(complete.get(name, section.text(results)) + "\n")
        if name in complete:
            ready[name] = complete[name]
        elif updates:
            missing = ", ".join(part for part in section.parts if part not in about)
            print_line(f"the section {name} is updated once these parts have run too: {missing}", sys.stderr)
    if updates:
        page.write(ready, results)


def main() -> None:
    parser = argument_parser("bench.peers", DESCRIPTION, EPILOG)
    parser.add_argument("--part", action="append", choices=PARTS, help="run only this part; may be repeated")
    parser.add_argument("--quick", action="store_true", help="run one short round without updating the page")
    parser.add_argument("--only", help="compare only with these systems, such as redis,etcd; does not update the page")
    parser.add_argument("--rounds", type=int, help=f"number of rounds (default {ROUNDS}, or {STORE_ROUNDS} for stores)")
    parser.add_argument("--baseline", type=Path, metavar="PATH", help="also measure this built checkout of tenure")
    options = parser.parse_args()
    baseline = options.baseline and options.baseline.resolve()
    if baseline and not (baseline / "src" / "tenure").is_dir():
        parser.error(f"--baseline must be a checkout of tenure, but {baseline} has no src/tenure")
    peers = options.only.split(",") if options.only else list(PEERS)
    if unknown := set(peers) - {"tenure", *PEERS}:
        parser.error(f"unknown peer {', '.join(sorted(unknown))}; choose from tenure, {', '.join(PEERS)}")
    counts = not options.quick and not options.only
    results, about, measured = Results(), About(), Results()
    if counts and options.part and SAVED.exists():
        results, about = json.loads(SAVED.read_text())
    try:
        print_line("installing missing dependencies", sys.stderr)
        install.libraries(modules=install.STORE_CLIENTS if options.part == ["stores"] else install.CLIENTS)
        for part in options.part or PARTS:
            rounds, seconds = (STORE_ROUNDS, STORE_SECONDS) if part == "stores" else (ROUNDS, SECONDS)
            rounds, seconds = (1, QUICK_SECONDS) if options.quick else (options.rounds or rounds, seconds)
            found, about[part] = run_part(part, peers, rounds, seconds, baseline)
            measured.update(found)
            results.update(found)
            if counts:
                SAVED.parent.mkdir(parents=True, exist_ok=True)
                SAVED.write_text(json.dumps([results, about]))
    except install.CannotInstall as reason:
        raise SystemExit(f"python -m bench.peers: {reason}") from None
    report(measured, results, about, counts)
    if baseline:
        print_line(against_baseline(measured))


if __name__ == "__main__":
    main()
