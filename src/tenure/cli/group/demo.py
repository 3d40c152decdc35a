"""``demo``: a raft group and its workers on this machine, which survive two kills within 15 seconds."""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

from tenure.cli.group.demo_processes import DemoCluster, DemoProcess
from tenure.cli.group.run_log import Run, judge
from tenure.cli.options import JSON, LOG_FORMAT, Option, Parser, count, log_level, seconds
from tenure.cli.output import emit_json
from tenure.core.errors import CoordinationError
from tenure.core.runtime.env import boot_clock

T = TypeVar("T")

DESCRIPTION = """
Start three nodes on free ports of this machine, and let several workers contend for one job. Kill the raft leader's node, then the worker
that holds the job. Show who takes over, and how fast. Leave nothing behind.

exit status: 0 if no two workers ever ran at the same time and all tokens rose; 1 if not.
"""
EXAMPLE = """
examples:
  {prog} demo --workers 8 --seconds 10 --json
  {prog} demo
"""

JOB = "demo/job"
LEASE_S = 1.5
RUN_S = 0.4
_LOOK_S = 0.01
_START_PATIENCE_S = 8.0
_TAKEOVER_PATIENCE_S = 5.0
# The demo ends within half a minute, even on a machine that is too busy for it to succeed.
_LIMIT_S = 29.0
_ENDING_S = 4.0


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            Option("--workers", "number of processes that contend for the job", count(2, 16), 4, metavar="N"),
            Option("--seconds", "seconds in which the workers contend", seconds(4, 16), 12.0, metavar="S"),
            JSON,
            LOG_FORMAT,
            log_level("error"),
        )
    )


def execute(args: argparse.Namespace) -> int:
    signal.signal(signal.SIGTERM, _stop)
    cluster = DemoCluster(args.workers, JOB, LEASE_S, RUN_S)
    try:
        summary = DemoScenario(cluster, DemoReporter(quiet=args.json)).run(args.seconds)
        if not summary["ok"]:
            sys.stderr.write(cluster.logs())
    except CoordinationError:
        sys.stderr.write(cluster.logs())
        raise
    finally:
        cluster.close()
    if args.json:
        emit_json(summary)
    return 0 if summary["ok"] else 1


def _stop(number: int, _frame: object) -> None:
    sys.exit(128 + number)


class DemoReporter:
    """Prints what happens, with the seconds since the start. A terminal shows changes of the holder in one line.

    Args:
        quiet: print to stderr, because stdout is for JSON.
    """

    def __init__(self, quiet: bool) -> None:
        self._out = sys.stderr if quiet else sys.stdout
        self._terminal = self._out.isatty()
        self._began = boot_clock()
        self._unfinished = False

    def say(self, text: str, *, strong: bool = False) -> None:
        self._finish()
        self._write(self._line(f"\x1b[1m{text}\x1b[0m" if strong and self._terminal else text) + "\n")

    def note(self, text: str) -> None:
        """Print a line that belongs to the one before."""
        self._finish()
        self._write(" " * 10 + text + "\n")

    def leads(self, text: str) -> None:
        if self._terminal:
            self._write("\r\x1b[K" + self._line(text))
            self._unfinished = True
        else:
            self._write(self._line(text) + "\n")

    def _line(self, text: str) -> str:
        return f"{boot_clock() - self._began:6.1f} s  {text}"

    def _finish(self) -> None:
        if self._unfinished:
            self._write("\n")
            self._unfinished = False

    def _write(self, text: str) -> None:
        self._out.write(text)
        self._out.flush()


class DemoScenario:
    """The events of the demo, in order."""

    def __init__(self, cluster: DemoCluster, reporter: DemoReporter) -> None:
        self._cluster = cluster
        self._report = reporter
        self._shown = 0
        self._limit = boot_clock() + _LIMIT_S - _ENDING_S
        self._takeover_ms: dict[str, int] = {}

    def run(self, length_s: float) -> dict[str, Any]:
        """Run for ``length_s`` seconds from the first run on, and return the summary.

        Raises:
            CoordinationError: the nodes or the workers did not start in time.
        """
        cluster = self._cluster
        self._report.say(f"three nodes start on this machine: {', '.join(cluster.addresses)}", strong=True)
        for node in cluster.nodes:
            node.start()
        leader = self._until(self._raft_leader, _START_PATIENCE_S, "no raft leader was elected")
        self._report.say(f"they elected a raft leader: {leader.label}")
        self._report.say(f"{len(cluster.workers)} workers contend for {JOB!r}, {RUN_S * 1000:.0f} ms a run", strong=True)
        for worker in cluster.workers:
            worker.start()
        self._until(cluster.runs, _START_PATIENCE_S, "no worker was granted the job")
        end = boot_clock() + length_s
        self._watch_until(boot_clock() + length_s * 0.15)
        self._kill_raft_leader(leader)
        self._watch_until(end - length_s * 0.5)
        self._kill_holder()
        self._watch_until(end - length_s * 0.25)
        self._report.say(f"node {leader.label} starts again from its data directory", strong=True)
        leader.start()
        self._watch_until(end)
        hung = cluster.end_workers(_ENDING_S - 1.0)
        return self._summary(hung)

    def _kill_raft_leader(self, at_start: DemoProcess) -> None:
        leader = self._raft_leader() or at_start
        at = leader.kill_timed()
        self._report.say(f"kill -9 of the raft leader, node {leader.label}", strong=True)
        self._takeover("raft_leader_killed", at, "from the kill to the next run, under a new raft leader")

    def _kill_holder(self) -> None:
        worker, run, at = self._until(self._cluster.kill_holder, _TAKEOVER_PATIENCE_S, "no worker was caught in a run")
        self._report.say(f"kill -9 of {worker.label}, which leads with token {run.token}", strong=True)
        self._takeover("holder_killed", at, f"from the kill to the next run, with a lease of {LEASE_S:g} s")

    def _takeover(self, what: str, killed_at: float, explained: str) -> None:
        def next_run() -> Run | None:
            self._show()
            return next((run for run in self._cluster.runs() if run.start > killed_at), None)

        run = self._until(next_run, _TAKEOVER_PATIENCE_S, "nobody took over")
        self._takeover_ms[what] = round((run.start - killed_at) * 1000)
        self._report.note(f"takeover in {self._takeover_ms[what]:,} ms: {explained}")

    def _raft_leader(self) -> DemoProcess | None:
        from tenure.cluster.client.connect import connect

        try:
            with connect(self._cluster.addresses, timeout=1.0) as coordinator:
                status = coordinator.status()
        except CoordinationError:
            return None
        if not status.has_quorum:
            return None
        return next((node for node in self._cluster.nodes if node.label == status.leader), None)

    def _until(self, look: Callable[[], T | None], patience_s: float, problem: str) -> T:
        until = min(boot_clock() + patience_s, self._limit)
        while not (found := look()):
            dead = [node.label for node in self._cluster.nodes if not node.alive and node.dead_at is None]
            if dead:
                raise CoordinationError(f"node {dead[0]} ended by itself", "its log is above")
            if boot_clock() >= until:
                raise CoordinationError(f"{problem} in time", "the logs are above; a busy machine may need another try")
            # Processes send no event when they are ready or gone.
            time.sleep(_LOOK_S)
        return found

    def _watch_until(self, moment: float) -> None:
        while boot_clock() < min(moment, self._limit):
            self._show()
            # Show new runs as they appear in the logs.
            time.sleep(_LOOK_S)

    def _show(self) -> None:
        runs = self._cluster.runs()
        for run in runs[self._shown :]:
            self._report.leads(f"worker {run.worker} leads with token {run.token}")
        self._shown = len(runs)

    def _summary(self, hung: list[str]) -> dict[str, Any]:
        runs = self._cluster.runs()
        verdict = judge(runs)
        ok = verdict.good and bool(runs) and not hung and len(self._takeover_ms) == 2
        self._report.say("done", strong=True)
        self._report.note(f"{len(runs)} runs by {len({run.worker for run in runs})} workers")
        self._report.note(f"two at the same time: {len(verdict.overlaps) or 'never'}")
        self._report.note(f"tokens: {'only rose' if not verdict.falls else f'fell {len(verdict.falls)} times'}")
        for label in hung:
            self._report.note(f"{label} did not end when asked to")
        return {
            "ok": ok,
            "nodes": len(self._cluster.nodes),
            "workers": len(self._cluster.workers),
            "runs": len(runs),
            "overlaps": len(verdict.overlaps),
            "token_falls": len(verdict.falls),
            "takeover_ms": self._takeover_ms,
            "hung": hung,
        }
