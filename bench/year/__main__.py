"""The command line of the benchmark, which causes the events in order, shows progress and reports the result."""

from __future__ import annotations

import argparse
import importlib.util
import logging
import sys
from contextlib import closing
from pathlib import Path

from bench.report import ROOT, argument_parser, print_line
from bench.year.application import WORKERS
from bench.year.datacenter import Halted, datacenter, private_network
from bench.year.deployment import VOTERS
from bench.year.events import EVENTS
from bench.year.shop import Shop
from bench.year.trial import Trial

MACHINES = 100
EVENT_LIST = "\n".join(f"  {name:19}{event.__doc__}" for name, event in EVENTS.items())
DESCRIPTION = f"""\
A year of operations, compressed: one managed Raft group lives through {MACHINES} machines without an operator.

Each replica is gunicorn with {WORKERS} workers, in its own namespaces, behind dnsmasq, with TLS and secrets. It runs a
latch, a leader group, a supervisor and a job. These events are repeated until enough machines have been used:

{EVENT_LIST}

After each event, the same group must have {VOTERS} voters again, every leader must be working, and a new order must be
shipped. No operator command is possible, because the group has no admin secret. The exit status is 0 if that always
happened, no two leaders overlapped, all tokens rose, and no accepted run was lost. Otherwise the status is 1.
"""
EPILOG = """\
Requires root on Linux, the tools of `.ci/install-tools DIRECTORY faults`, and the packages gunicorn, matplotlib, pytest
and trustme. It only uses a network that it creates itself.

    python -m bench.year                              the whole year
    python -m bench.year reboot scale --keep logs     two events, and keep each machine's log
"""
SHOWN_MAX = 5


def parse() -> argparse.Namespace:
    parser = argument_parser("bench.year", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("events", nargs="*", metavar="EVENT", help="run only these events, once each")
    add("--replace-after", type=float, default=3, metavar="S", help="the replicas' setting (default 3)")
    add("--plot", type=Path, default=ROOT / "build/year.png", metavar="FILE", help="default: build/year.png")
    add("--no-plot", dest="plot", action="store_const", const=None, help="do not draw the plot")
    add("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    if unknown := set(options.events) - set(EVENTS):
        parser.error(f"unknown event {min(unknown)!r}: choose from {', '.join(EVENTS)}")
    if options.plot and importlib.util.find_spec("matplotlib") is None:
        parser.error("the plot needs matplotlib: install it, or pass --no-plot")
    return options


def go_through(trial: Trial, chosen: list[str]) -> None:
    """Raises Halted if the group does not recover from an event."""
    machines, names = trial.center.machines, chosen or list(EVENTS)
    trial.add(VOTERS)
    with trial.watched():
        trial.settle()
        with trial.customers():
            while (done := len(trial.periods)) < len(names) or (not chosen and len(machines) < MACHINES):
                name = names[done % len(names)]
                sys.stderr.write(f"[{done + 1:2}] {name:19}")
                sys.stderr.flush()
                period = trial.live_through(name, EVENTS[name])
                print_line(
                    f"{period.ended - period.began:5.1f} s, longest gap in grants "
                    f"{trial.longest_gap(period.began):5.2f} s, {len(machines):3} machines so far",
                    sys.stderr,
                )
        trial.await_last_runs()


def main() -> int:
    options = parse()
    halts = []
    with (
        private_network(options.keep) as (network, directory),
        datacenter(network, directory / "year") as center,
        closing(Shop(center.directory, options.replace_after)) as shop,
    ):
        logging.basicConfig(filename=center.directory / "client.log", format="%(asctime)s %(message)s", level="INFO")
        trial = Trial(center, shop)
        try:
            go_through(trial, options.events)
        except Halted as error:
            print_line("the run has stopped", sys.stderr)
            halts.append(str(error))
        center.close()
        figures, harm = trial.evaluate()
    harm = {"times that an operator was needed": halts, **harm}
    figures |= {name: len(cases) for name, cases in harm.items()}
    print_line("\n".join(f"  {name}: {number}" for name, number in figures.items()))
    if options.plot and trial.periods:
        from bench.year.plot import draw

        draw(trial, options.plot)
        print_line(f"  plot: {options.plot}")
    if wrong := [f"{name}: {case}" for name, cases in harm.items() for case in cases[:SHOWN_MAX]]:
        print_line("\n  ".join(["FAILED", *wrong]))
        return 1
    print_line("PASSED. No operator command, no overlap, rising tokens and no lost run.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
