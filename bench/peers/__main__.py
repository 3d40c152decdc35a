"""Compare tenure with PySyncObj, Redis, PostgreSQL, etcd and ZooKeeper, and update ``docs/performance.md``."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.build import NoLoadGenerator, etcd_load_generator
from bench.delay import delayed, measured_round_trip_s
from bench.group import environ_for
from bench.peers import install, page
from bench.peers.page import PARTS, Group, Results, server_of
from bench.peers.servers import SYSTEMS, Leader, version
from bench.report import ROOT, argument_parser, disk_speed, print_line, surroundings

ROUNDS = 3
QUICK_SECONDS = 0.3
JIT_WARM_UP_S = 40.0
MEASURED_WITHIN_S = 60
PEERS = ("pysyncobj", "redis", "postgresql", "etcd", "zookeeper")
# The systems that --baseline compares, each with the name of the same system in the other checkout.
BASELINES = {"tenure-secret": "tenure-secret-baseline", "tenure": "tenure-baseline"}

DESCRIPTION = """\
Compares tenure with the locks of PySyncObj, Redis, PostgreSQL, etcd and ZooKeeper on this machine.

It starts the servers on the loopback interface, measures them in turn, and updates the tables of docs/performance.md,
bench/README.md and README.md after each part. Use an idle machine.

  throughput  the lease table against a dictionary, and three nodes against etcd, from C clients (5 minutes)
  locks       uncontended locks from Python, and the wait after a release or a kill (9 minutes)
  contended   four processes that compete for one lock (1 minute)
"""
EPILOG = """\
The first run downloads missing software into build/peers: ZooKeeper and etcd with apt-get, redis-server and Java with
micromamba, and the Python clients with pip. A redis-server, etcd or java on your PATH is used instead. Nothing is
installed system-wide. PostgreSQL, pytest, a C compiler and libnghttp2-dev must already be installed.

    python -m bench.peers                            run everything and update the page
    python -m bench.peers --part throughput          run one part and update its tables
    python -m bench.peers --quick                    run one short round and only print the results
    python -m bench.peers --quick --only redis       compare only tenure and Redis
    python -m bench.peers --baseline PATH            compare only the rates on Raft with another version of tenure
"""


def measure(group: Group, system: str, address: str, checkout: Path | None = None) -> page.Figures | None:
    """Run one measurement in a separate process. Return its figures, or None if it failed."""
    arguments = [system, address, *group.arguments, str(group.seconds)]
    command = [sys.executable, "-m", f"bench.peers.{group.client}", *arguments]
    environ = os.environ | environ_for(checkout)
    try:
        done = subprocess.run(
            command, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=MEASURED_WITHIN_S, check=True
        )
    except subprocess.TimeoutExpired:
        print_line(f"{group.title}, {system}: no result within {MEASURED_WITHIN_S} s", sys.stderr)
        return None
    except subprocess.CalledProcessError as error:
        reason = error.stderr.strip().rpartition("\n")[2] or f"exit status {error.returncode}"
        print_line(f"{group.title}, {system}: {reason}", sys.stderr)
        return None
    figures: page.Figures = json.loads(done.stdout)
    return figures


def progress(group: Group, figures: page.Figures | None) -> str:
    if figures is None:
        return "failed"
    if group.client == "waits":
        return page.duration(figures["p50_us"])
    return ", ".join(f"{value:,.0f} {name.replace('_', ' ')}" for name, value in figures.items() if "per_s" in name)


def run_round(
    number: int, groups: list[Group], leaders: dict[str, Leader], results: Results, baseline: Path | None
) -> None:
    """Measure every group on every system. Each round starts with a different system."""
    for group in groups:
        systems = [system for system in group.systems if server_of(system) in leaders]
        if not systems or (group.once and number):
            continue
        start = number % len(systems)
        for system in systems[start:] + systems[:start]:
            address = leaders[server_of(system)]()
            if group.distant:
                with delayed(address, page.ROUND_TRIP_S) as proxy:
                    figures = measure(group, system, proxy.address)
            else:
                figures = measure(group, system, address, baseline if system in BASELINES.values() else None)
            results.setdefault(group.title, {}).setdefault(system, []).append(figures)
            print_line(f"round {number + 1}, {group.title}, {system}: {progress(group, figures)}", sys.stderr)


def with_baselines(groups: Sequence[Group]) -> list[Group]:
    """Return a group for each rate on Raft. It has only the two versions of tenure, so each goes first in turn."""
    return [
        replace(group, title=f"{group.title}, {page.LOCKS[system]}", systems=(system, other))
        for group, (system, other) in itertools.product(groups, BASELINES.items())
        if "tenure" in group.systems and system in group.systems and not group.once
    ]


def against_baseline(results: Results) -> str:
    body = []
    for title, found in results.items():
        own, other = found.values()
        rates = {name for figures in own + other for name in figures or () if "per_s" in name}
        failed = str((own + other).count(None))
        body += [[title, name, page.ratio(own, other, name), failed] for name in sorted(rates)]
    return page.rows(["", "figure", "speedup over the baseline", "failed measurements"], body)


def run_part(
    part: page.Part, peers: list[str], rounds: int, quick: bool, baseline: Path | None
) -> tuple[Results, dict[str, str]]:
    """Start the servers that one part needs and measure it. Return the results and the environment."""
    groups = with_baselines(part.groups) if baseline else list(part.groups)
    if quick:
        groups = [replace(group, seconds=QUICK_SECONDS) for group in groups]
    systems = SYSTEMS | {other: partial(SYSTEMS[system], checkout=baseline) for system, other in BASELINES.items()}
    needed = dict.fromkeys(server_of(system) for group in groups for system in group.systems)
    about, results, leaders = {"rounds": str(rounds), **surroundings(part.clients)}, Results(), {}
    with ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-peers-")))
        about["disk"] = disk_speed(temporary)
        if any(group.distant for group in groups):
            about["proxy"] = f"{measured_round_trip_s(page.ROUND_TRIP_S) * 1000:.2f} ms per round trip"
        for server in needed:
            if server.partition("-")[0] not in set(PEERS) - set(peers):
                print_line(f"starting {server}", sys.stderr)
                (temporary / server).mkdir()
                leaders[server] = stack.enter_context(systems[server](temporary / server))
        about["servers"] = ", ".join(version(server, leaders[server]) for server in PEERS if server in leaders)
        if "zookeeper" in leaders and not quick:
            print_line("warming up ZooKeeper's JIT compiler", sys.stderr)
            measure(replace(page.THREADS, seconds=JIT_WARM_UP_S), "zookeeper", leaders["zookeeper"]())
        for number in range(rounds):
            run_round(number, groups, leaders, results, baseline)
    return results, about


def main() -> None:
    parser = argument_parser("bench.peers", DESCRIPTION, EPILOG)
    parser.add_argument("--part", action="append", choices=PARTS, help="run only this part; may be repeated")
    parser.add_argument("--quick", action="store_true", help="run one short round without updating the page")
    parser.add_argument("--only", help="compare only with these systems, such as redis,etcd; does not update the page")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"number of rounds (default {ROUNDS})")
    parser.add_argument("--baseline", type=Path, metavar="PATH", help="compare only with this built checkout of tenure")
    options = parser.parse_args()
    baseline = options.baseline and options.baseline.resolve()
    if baseline and not (baseline / "src" / "tenure").is_dir():
        parser.error(f"--baseline must be a checkout of tenure, but {baseline} has no src/tenure")
    peers = options.only.split(",") if options.only else list(PEERS)
    if unknown := set(peers) - {"tenure", *PEERS}:
        parser.error(f"unknown peer {', '.join(sorted(unknown))}; choose from tenure, {', '.join(PEERS)}")
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    rounds = 1 if options.quick else options.rounds
    try:
        for name in options.part or PARTS:
            print_line(f"{name}: installing missing dependencies", sys.stderr)
            if PARTS[name].clients:
                install.libraries()
            if name == "throughput" and "etcd" in peers and not baseline:
                etcd_load_generator()
            results, about = run_part(PARTS[name], peers, rounds, options.quick, baseline)
            if baseline:
                print_line(f"{against_baseline(results)}\n\n{page.environment(about)}\n")
                continue
            sections = page.sections(name, results, about)
            print_line("\n\n".join(sections.values()) + "\n")
            if not options.quick and not options.only:
                page.write(sections)
    except (install.CannotInstall, NoLoadGenerator) as reason:
        raise SystemExit(f"python -m bench.peers: {reason}\nSee --help for the requirements.") from None


if __name__ == "__main__":
    main()
