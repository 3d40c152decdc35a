"""Compares tenure with Redis, etcd and ZooKeeper on this machine, and writes ``docs/performance.md``."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.peers import install, page
from bench.peers.page import GROUPS, Group, Results
from bench.peers.servers import SYSTEMS, Leader, version
from bench.report import ROOT, say, surroundings

ROUNDS = 7
MINUTES_MAX = 10
SECONDS = 1.0
QUICK_SECONDS = 0.3
MEASURED_WITHIN_S = 30
PACKAGES = ("uvloop", "redis", "hiredis", "kazoo", "etcd3gw", "aetcd", "grpcio")

DESCRIPTION = f"""\
Compares tenure with Redis, etcd and ZooKeeper on this machine.

It starts all of them on loopback, measures them in turns, stops them, and writes the tables and plots of docs/performance.md.
It takes about {ROUNDS + 1} minutes, and begins no round after {MINUTES_MAX}. Use an idle machine.
"""
EPILOG = """\
The first run gets what is missing into build/peers: etcd and ZooKeeper with apt-get, redis-server and Java with micromamba, and the
Python clients with pip. A redis-server, etcd or java on your PATH is used instead. Nothing is installed in the system.

    python -m bench.peers                            everything, and the page
    python -m bench.peers --quick                    one short round, which is only printed
    python -m bench.peers --quick --only redis       only tenure and Redis
"""


def measure(group: Group, system: str, leader: Leader, seconds: float) -> page.Figures | None:
    """One measurement in a process of its own, or None if it failed."""
    command = [sys.executable, "-m", f"bench.peers.{group.client}", system, leader(), *group.arguments, str(seconds)]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MEASURED_WITHIN_S, check=True)
    except subprocess.TimeoutExpired:
        say(f"{group.title}, {system}: no result within {MEASURED_WITHIN_S} s", sys.stderr)
        return None
    except subprocess.CalledProcessError as error:
        say(f"{group.title}, {system}: {error.stderr.strip().splitlines()[-1]}", sys.stderr)
        return None
    figures: page.Figures = json.loads(done.stdout)
    return figures


def run_round(number: int, leaders: dict[str, Leader], seconds: float, results: Results) -> None:
    """Measure every group with every system, one after the other. Each round begins with another system."""
    for group in GROUPS:
        systems = [system for system in group.names if system in leaders]
        start = number % len(systems)
        line = f"round {number + 1}, {group.title}:"
        for system in systems[start:] + systems[:start]:
            figures = measure(group, system, leaders[system], seconds)
            results.setdefault(group.title, {}).setdefault(system, []).append(figures)
            line += f"  {system} {figures['per_s']:,.0f}" if figures else f"  {system} failed"
        say(line, sys.stderr)


def flush_us(directory: Path) -> float:
    """How long this disk takes to keep 4 KiB: the median of 200."""
    took = []
    with (directory / "flush").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(bytes(4096))
            begun = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append(time.perf_counter() - begun)
    return sorted(took)[100] * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.peers", description=DESCRIPTION, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="one round of short measurements; the page is not written")
    parser.add_argument("--only", help="the peers to compare with, such as redis,etcd; the page is not written")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"how many (default {ROUNDS})")
    options = parser.parse_args()
    peers = options.only.split(",") if options.only else ["redis", "etcd", "zookeeper"]
    if unknown := set(peers) - {"redis", "etcd", "zookeeper"}:
        parser.error(f"unknown peer {', '.join(sorted(unknown))}; choose from redis, etcd and zookeeper")
    results: Results = {}
    with ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-peers-")))
        say("getting what is missing", sys.stderr)
        try:
            install.libraries()
            about = surroundings(PACKAGES)
            leaders = {}
            for system in ("tenure", "tenure-fsync", *peers, "echo", "relay", "relay-fsync"):
                say(f"starting {system}", sys.stderr)
                (temporary / system).mkdir()
                leaders[system] = stack.enter_context(SYSTEMS[system](temporary / system))
            leaders["tenure-auto-extend"] = leaders["tenure"]
        except install.CannotInstall as reason:
            raise SystemExit(f"python -m bench.peers: {reason}") from None
        about["servers"] = ", ".join(version(system, leaders[system]) for system in peers)
        about["disk"] = f"{flush_us(temporary):.0f} µs for an fdatasync of 4 KiB"
        begun = time.monotonic()
        if not options.quick:
            say("a short round that does not count: everything warms up", sys.stderr)
            run_round(0, leaders, QUICK_SECONDS, {})
        for number in range(1 if options.quick else options.rounds):
            if time.monotonic() - begun < MINUTES_MAX * 60:
                run_round(number, leaders, QUICK_SECONDS if options.quick else SECONDS, results)
    parts = page.parts(results, about)
    say("\n\n".join(parts.values()))
    if not options.quick and not options.only:
        (install.HOME / "results.json").write_text(json.dumps({"about": about, "results": results}))
        page.write(parts, results)


if __name__ == "__main__":
    main()
