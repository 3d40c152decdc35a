"""The demo's script: elect a leader, kill it during a billing job, and report how the other workers carry on."""

from __future__ import annotations

import argparse
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, TypeVar

from tenure._options import Parser
from tenure._settings.names import JSON, LOG_FORMAT, log_level
from tenure._settings.option import Option
from tenure._settings.parsers import count
from tenure.cli.demo import service
from tenure.cli.demo.processes import ELECTION, JOB, LEASE_S, PARENT_JOB, REPLACE_AFTER_S, RUN, VOTERS, DemoEnvironment
from tenure.cli.output import emit_json
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable

T = TypeVar("T")

DESCRIPTION = """
Start four workers on this machine. They form a Raft group with three voters and a spare, elect the
best-ranked worker as their leader, and run a job that bills customers. The demo kills the leader in
the middle of a charge. The next-ranked worker takes over, the spare gets the dead worker's vote, and
the job finishes. At the end, a fake payment service reports how often each customer was charged.
All processes and temporary files are removed afterwards.

With --connect, the workers use a temporary namespace in your store instead. The demo removes that
namespace, but leaves tenure's table in place.

exit status: 0 if every customer was charged exactly once, otherwise 1.
"""
EXAMPLE = """
examples:
  {prog} demo --web
  {prog} demo --connect sqlite:///demo.db
  {prog} demo
"""

_POLL_S = 0.02
_STALL_TIMEOUT_S = 60.0
_BAR = 30
# This is more runs than the other workers claim at once, so the leader is certain to get one.
_LEFT_AT_KILL_MIN = 20


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            Option(
                "--web",
                "also serve the dashboard, and keep running until Ctrl-C; requires the 'web' extra",
                named="TENURE_DEMO_WEB",
            ),
            # This option does not read TENURE_CONNECT, because that variable may point to a production store.
            Option(
                "--connect",
                "URL of a store to use instead of embedded Raft nodes",
                str,
                metavar="URL",
                named="TENURE_DEMO_CONNECT",
            ),
            Option("--customers", "number of customers to bill", count(10, 100_000), 100, metavar="N"),
            JSON,
            LOG_FORMAT,
            log_level("error"),
        )
    )


def execute(args: argparse.Namespace) -> int:
    kill_after = max(0, args.customers - _LEFT_AT_KILL_MIN) * 2 // 3
    environment = DemoEnvironment(args.customers, kill_after, args.connect, args.web)
    if args.web:
        # Import this now, so that a missing extra is reported before any process starts.
        import tenure.web.server  # noqa: F401
    signal.signal(signal.SIGTERM, _stop)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        # Clean up when the terminal is closed, so that the demo's namespace is not left in the user's store.
        signal.signal(signal.SIGHUP, _stop)
    with closing(environment):
        environment.open()
        story = DemoStory(environment, DemoReporter(quiet=args.json))
        try:
            summary = story.run()
        except CoordinationError:
            sys.stderr.write(environment.logs())
            raise
        if args.json:
            emit_json(summary)
        if args.web:
            with suppress(KeyboardInterrupt):
                story.keep_running()
    return 0 if summary["ok"] else 1


def _stop(number: int, _frame: object) -> None:
    sys.exit(128 + number)


class DemoReporter:
    """Prints the demo's events with the elapsed time, and a progress bar if the output is a terminal.

    Args:
        quiet: print to stderr, to keep stdout free for JSON output.
    """

    def __init__(self, quiet: bool) -> None:
        self._out = sys.stderr if quiet else sys.stdout
        self._terminal = self._out.isatty()
        self._began = boot_clock()

    def say(self, text: str, *, strong: bool = False) -> None:
        shown = f"\x1b[1m{text}\x1b[0m" if strong and self._terminal else text
        self._write(f"{boot_clock() - self._began:5.1f} s  {shown}\n")

    def note(self, text: str) -> None:
        """Print an indented continuation line without a timestamp."""
        self._write(f"{'':9}{text}\n")

    def progress(self, done: int, total: int) -> None:
        if self._terminal:
            self._write(f"{'':9}[{'#' * (_BAR * done // total):<{_BAR}}] {done} of {total} customers")

    def _write(self, text: str) -> None:
        self._out.write(("\r\x1b[K" if self._terminal else "") + text)
        self._out.flush()


class DemoStory:
    """Runs the steps of the demo in order, and describes each one."""

    def __init__(self, environment: DemoEnvironment, reporter: DemoReporter) -> None:
        self._environment = environment
        self._calls = environment.service.calls
        self._report = reporter
        self._takeover_ms: dict[str, int] = {}

    def run(self) -> dict[str, Any]:
        """Run the demo and return its summary.

        Raises CoordinationError if a worker exits unexpectedly, or if there is no progress for a minute.
        """
        environment = self._environment
        say = self._report.say
        if store := environment.store:
            say(f"Starting four workers on {store.shown}, in namespace {store.namespace}.", strong=True)
        else:
            say("Starting four workers. They form a Raft group by themselves, so no server is needed.", strong=True)
            say(self._until(self._group, "the workers did not form a Raft group"))
        leader = self._until(self._best_leader, "the best-ranked worker was not elected")
        say(f"{leader} has the best rank, so it leads the election {ELECTION!r}.")
        if environment.page:
            environment.page.start()
            self._until(self._dashboard_is_up, "the dashboard did not start")
            self._print_dashboard_url()
        self._until(lambda: self._calls, "no worker started the job")
        customers = environment.customers
        say(f"The job {PARENT_JOB!r} submits a run for each of {customers} customers. All workers share them.")
        self._kill_worker()
        self._until(self._is_finished, "the runs did not finish")
        return self._summary()

    def keep_running(self) -> None:
        """Keep the workers and the dashboard running."""
        self._print_dashboard_url()
        self._report.note("Two more jobs are running, and one of them fails occasionally. Press Ctrl-C to stop.")
        while True:
            # A signal that arrives just before a wait begins is handled only when that wait ends.
            time.sleep(0.5)

    def _print_dashboard_url(self) -> None:
        self._report.say(f"Open http://127.0.0.1:{self._environment.page_port} to see the dashboard.", strong=True)
        self._report.note(f"To make changes, log in as admin with the password {self._environment.password}")

    def _kill_worker(self) -> None:
        report = self._report
        call = self._until(lambda: self._environment.service.withheld_call, "the job stopped making progress")
        self._environment.workers.pop(call.worker).kill()
        killed_at = boot_clock()
        report.say(f"Killing {call.worker} with kill -9, as if its machine had failed.", strong=True)
        report.note(f"It has just charged customer {call.customer}, and has not recorded that yet.")
        waits = f"Its leases expire within {LEASE_S:g} s (default: 10)"
        pending: dict[str, Callable[[], str | None]] = {
            "leader": self._new_leader,
            "job": lambda: self._resumed_job(call),
        }
        if not self._environment.store:
            waits += f", and it loses its vote after {REPLACE_AFTER_S:g} s (default: 30)"
            pending["vote"] = self._new_voters
        report.note(f"{waits}.")

        def next_event() -> tuple[str, str] | None:
            return next(((what, text) for what, poll in pending.items() if (text := poll())), None)

        while pending:
            what, text = self._until(next_event, f"the other workers did not take over the {' and '.join(pending)}")
            del pending[what]
            self._takeover_ms[what] = round((boot_clock() - killed_at) * 1000)
            report.say(text)

    def _is_finished(self) -> bool:
        jobs = self._environment.coordinator.jobs
        if jobs.run(PARENT_JOB, RUN).state != "done" or jobs.find(JOB, state="ready", limit=1).runs:
            return False
        return not list(jobs.runs(JOB))

    def _best_leader(self) -> str | None:
        """Return the best-ranked living worker, if it is the leader."""
        best = next(iter(self._environment.workers))
        leader = self._environment.coordinator.state(ELECTION).leader
        return best if leader is not None and leader.node_id == best else None

    def _new_leader(self) -> str | None:
        leader = self._best_leader()
        return leader and f"{leader} leads now, because it has the best rank among the survivors."

    def _resumed_job(self, interrupted: service.ChargeRequest) -> str | None:
        following = self._calls[self._calls.index(interrupted) + 1 :]
        by_others = (each for each in following if each.worker != interrupted.worker)
        call = next((each for each in by_others if each.customer == interrupted.customer), None)
        if call is None:
            return None
        key = "the same" if call.key == interrupted.key else "another"
        return f"{call.worker} resumes the run for customer {call.customer}, with {key} idempotency key."

    def _members(self) -> tuple[list[str], list[str]] | None:
        """Return the voters and the spares, if all voters are alive and every other worker is a spare."""
        environment = self._environment
        members = {environment.nodes[each.node_id]: each for each in environment.coordinator.members.list()}
        voters = sorted(label for label, each in members.items() if each.voter)
        spares = sorted(label for label, each in members.items() if each.role == "spare")
        settled = len(voters) == VOTERS and set(voters) <= set(environment.workers) <= {*voters, *spares}
        return (voters, spares) if settled else None

    def _group(self) -> str | None:
        members = self._members()
        return members and f"The voters are {', '.join(members[0])}. The spare is {members[1][0]}."

    def _new_voters(self) -> str | None:
        members = self._members()
        return members and f"The spare has taken its vote. The voters are {', '.join(members[0])}."

    def _dashboard_is_up(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._environment.page_port)) == 0

    def _until(self, poll: Callable[[], T | None], problem: str) -> T:
        """Call ``poll`` until it returns a truthy value. The timeout restarts with every charge."""
        began = boot_clock()
        while True:
            with suppress(Unavailable, Indeterminate):
                if found := poll():
                    return found
            for label, worker in self._environment.workers.items():
                if not worker.alive:
                    raise CoordinationError(f"{label} exited unexpectedly", "see its log above")
            if boot_clock() > max([began, *(call.at for call in self._calls[-1:])]) + _STALL_TIMEOUT_S:
                raise CoordinationError(problem, "see the logs above; if the machine is busy, try again")
            if self._calls:
                self._report.progress(len({call.customer for call in self._calls}), self._environment.customers)
            # Poll, because the child processes do not send notifications.
            time.sleep(_POLL_S)

    def _summary(self) -> dict[str, Any]:
        customers = self._environment.customers
        counted = service.count(self._calls, customers)
        self._report.say("All runs are done. The payment service reports:", strong=True)
        self._report.note(f"charged once:  {counted.once} of {customers} customers")
        self._report.note(f"charged twice: {counted.twice}")
        self._report.note(f"missed:        {counted.missed}")
        self._report.note(f"repeated requests, ignored because of their idempotency key: {counted.repeats}")
        return {
            "ok": counted.once == customers,
            "customers": customers,
            **counted._asdict(),
            "takeover_ms": self._takeover_ms,
        }
