"""Measure what an embedded node costs a web service, and update ``docs/performance.md``."""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.embedding.measure import DISTURBED_RATE, GIL_HELD_S, measure
from bench.embedding.replicas import THREADS
from bench.peers import install, page, servers
from bench.report import argument_parser, disk_speed, print_line, surroundings

DESCRIPTION = """\
Runs three replicas of a Flask service under gunicorn: without coordination, with redis-py, with embedded nodes, and
with node_process=True. Measures their memory, CPU time, imports and latency under the same requests, and updates the
table "What embedding costs" in docs/performance.md.

Use an idle Linux machine. Each round takes about a minute. Missing software is downloaded into build/peers: Flask,
gunicorn and redis-py with pip, and redis-server with micromamba. pytest must already be installed.
"""
LIBRARIES = ("flask", "gunicorn", "redis", "hiredis")
SETUPS = {
    "none": "no coordination",
    "redis": "redis-py",
    "embedded": "embedded node",
    "node-process": "`node_process=True`",
}
SECONDS = 6.0
QUICK_SECONDS = 1.0
RATE_MIN = 12

Rounds = dict[str, list[page.Figures]]
"""The figures of each setup, with one entry per round."""


def table(results: Rounds) -> str:
    base, *with_locks = (results[setup] for setup in SETUPS)

    def added(name: str, digits: int) -> list[str]:
        cells = [f"{page.middle(base, name):.{digits}f}"]
        for rounds in with_locks:
            more = median(figures[name] - without[name] for figures, without in zip(rounds, base, strict=True))
            cells.append(f"{round(more, digits) or 0:+.{digits}f}")
        return cells

    def pages(name: str) -> list[str]:
        return [page.duration(page.middle(rounds, name)) for rounds in (base, *with_locks)]

    def locks(name: str) -> list[str]:
        return ["", *(page.duration(page.middle(rounds, name)) for rounds in with_locks)]

    ratios = [page.ratio(rounds, results["redis"], "lock_p50") for rounds in with_locks[1:]]
    body = [
        ["Memory (PSS), MiB", *added("memory", 0)],
        ["Imports after Flask's, ms", *added("imports", 0)],
        ["Idle CPU, % of a core", *added("idle_cpu", 1)],
        ["CPU under load, % of a core", *added("busy_cpu", 0)],
        ["Page, p50", *pages("page_p50")],
        ["Page, p99", *pages("page_p99")],
        ["Lock, p50", *locks("lock_p50")],
        ["Lock, p99", *locks("lock_p99")],
        ["Lock, p50 divided by redis-py's", "", "", *ratios],
        ["CPU-bound thread: lock in that replica, p50", *locks("compute_own")],
        ["CPU-bound thread: lock in the others, p50", *locks("compute_others")],
        [f"C code holds the GIL for {GIL_HELD_S} s: slowest lock in the others", *locks("gil_others")],
    ]
    return page.rows(["Per replica", *SETUPS.values()], body)


def run(rounds: int, rate: int, seconds: float) -> str:
    """Measure every setup in each round, starting with a different one each time. Return the section's text."""
    about = {"rounds": str(rounds), **surroundings(LIBRARIES)}
    setups, results = list(SETUPS), Rounds()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-embedding-")))
        redis_address = servers.start_redis(stack, directory)
        about["servers"] = servers.version("redis", lambda: redis_address)
        about["disk"] = disk_speed(directory)
        for number in range(rounds):
            first = number % len(setups)
            for setup in setups[first:] + setups[:first]:
                print_line(f"round {number + 1} of {rounds}: {SETUPS[setup]}", sys.stderr)
                results.setdefault(setup, []).append(measure(setup, redis_address, rate, seconds, seed=number))
    load = (
        f"Each replica had {THREADS} threads. Together they got {rate} requests per second for {seconds:g} s, or "
        f"{DISTURBED_RATE} per second in the last three rows. The nodes had a secret, so their connections were "
        "encrypted, unlike those to Redis."
    )
    return f"{table(results)}\n\n{load}\n\n{page.environment(about)}"


def main() -> None:
    parser = argument_parser("bench.embedding", DESCRIPTION)
    parser.add_argument("--quick", action="store_true", help="run one short round without updating the page")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default %(default)s)")
    parser.add_argument("--rate", type=int, default=300, help="requests per second in all (default %(default)s)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, but is {options.rounds}")
    if options.rate < RATE_MIN:
        parser.error(f"--rate must be at least {RATE_MIN}, but is {options.rate}")
    rounds, seconds = (1, QUICK_SECONDS) if options.quick else (options.rounds, SECONDS)
    try:
        install.libraries("embedding", LIBRARIES)
        text = run(rounds, options.rate, seconds)
    except RuntimeError as reason:
        raise SystemExit(f"python -m bench.embedding: {reason}") from None
    print_line(text)
    if not options.quick:
        page.PAGE.write_text(page.fill(page.PAGE.read_text(), {"embedding": text}))


if __name__ == "__main__":
    main()
