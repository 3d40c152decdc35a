"""The demo's script: start a billing job, kill processes, and report how often each customer was charged."""

from __future__ import annotations

import argparse
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, TypeVar

from tenure._options import JSON, LOG_FORMAT, Option, Parser, count, log_level
from tenure.cli.demo import service
from tenure.cli.demo.processes import JOB, LEASE_S, RUN, DemoEnvironment
from tenure.cli.output import duration, emit_json
from tenure.core.errors import CoordinationError, Indeterminate, Unavailable
from tenure.core.runtime.env import boot_clock

T = TypeVar("T")

DESCRIPTION = """
Start three workers on this machine, each with an embedded Raft node, and run a job that bills
customers. The demo kills the Raft leader, and then the worker that is running the job. At the end,
a fake payment service reports how often each customer was charged. All processes and temporary
files are removed afterwards.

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
_STALL_TIMEOUT_S = 30.0
_BAR = 30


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
            Option("--customers", "number of customers to bill", count(10, 100_000), 300, metavar="N"),
            JSON,
            LOG_FORMAT,
            log_level("error"),
        )
    )


def execute(args: argparse.Namespace) -> int:
    environment = DemoEnvironment(args.customers, args.customers * 2 // 3, args.connect, args.web)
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

        Raises CoordinationError if a worker exits unexpectedly, or if there is no progress for 30 seconds.
        """
        environment, say = self._environment, self._report.say
        if environment.store:
            say(
                f"Starting three workers on {environment.store.shown}, in namespace {environment.store.namespace}.",
                strong=True,
            )
        else:
            say("Starting three workers. Each embeds a Raft node, so no server is needed.", strong=True)
            leader = self._until(self._raft_leader, "no Raft leader was elected")
            say(f"They elected {leader} as the Raft leader.")
        if environment.page:
            environment.page.start()
            self._until(self._dashboard_is_up, "the dashboard did not start")
            self._print_dashboard_url()
        first = self._until(lambda: self._calls[:1], "no worker started the job")[0]
        say(f"The job {JOB!r} is charging {environment.customers} customers. It runs in {first.worker}.")
        if not environment.store:
            self._until(lambda: len(self._calls) >= environment.customers // 5, "the job stopped making progress")
            self._kill_raft_leader()
        self._kill_worker()
        self._until(lambda: environment.coordinator.jobs.run(JOB, RUN).state == "done", "the job did not finish")
        return self._summary()

    def keep_running(self) -> None:
        """Keep the workers and the dashboard running."""
        self._print_dashboard_url()
        self._report.note("Two more jobs are running, and one of them fails occasionally. Press Ctrl-C to stop.")
        while True:
            signal.pause()

    def _print_dashboard_url(self) -> None:
        self._report.say(f"Open http://127.0.0.1:{self._environment.page_port} to see the dashboard.", strong=True)
        self._report.note(f"To make changes, log in as admin with the password {self._environment.password}")

    def _kill_raft_leader(self) -> None:
        environment = self._environment
        before = self._until(self._raft_leader, "no Raft leader was elected")
        label = self._until(self._idle_raft_leader, "the Raft leadership transfer failed")
        if label != before:
            self._report.note(f"Moving Raft leadership to {label}, so that killing the leader does not stop the job.")
        killed_at = boot_clock()
        process = environment.workers.pop(label)
        process.kill()
        self._report.say(f"Killing the Raft leader ({label}) with kill -9.", strong=True)
        successor = self._until(self._raft_leader, "no new Raft leader was elected")
        self._report.note(
            f"{self._took('raft_leader_killed', boot_clock() - killed_at)} later, {successor} is the Raft leader."
        )
        environment.workers[label] = process
        process.start()
        self._until(self._all_members_are_voters, f"{label} did not rejoin the Raft group")
        self._report.say(f"{label.capitalize()} is back after a restart. The job kept running in the meantime.")

    def _kill_worker(self) -> None:
        environment = self._environment
        call = self._until(lambda: environment.service.withheld_call, "the job stopped making progress")
        killed_at = boot_clock()
        environment.workers[call.worker].kill()
        self._report.say(f"Killing {call.worker}, which is running the job, at the worst possible moment:", strong=True)
        self._report.note(f"customer {call.customer} has been charged, but the worker has not received the response.")
        if environment.store:
            self._report.note(
                f"The other workers wait for its {LEASE_S:g} s lease to expire, unless the store detects the kill."
            )
        process = environment.workers.pop(call.worker)
        following = self._until(
            lambda: [each for each in self._calls if each.at > killed_at], "no worker took over the job"
        )[0]
        took = self._took("worker_killed", following.at - killed_at)
        key = "the same" if following.key == call.key else "another"
        self._report.note(
            f"{took} later, {following.worker} resumes at customer {following.customer}, with {key} idempotency key."
        )
        environment.workers[call.worker] = process
        process.start()

    def _took(self, what: str, seconds: float) -> str:
        self._takeover_ms[what] = round(seconds * 1000)
        return duration(seconds)

    def _raft_leader(self) -> str | None:
        status = self._environment.coordinator.status()
        label = self._environment.nodes.get(status.leader or "")
        return label if status.has_quorum and label in self._environment.workers else None

    def _idle_raft_leader(self) -> str | None:
        """Return the Raft leader if it is not running the job. Otherwise transfer leadership and return None.

        The demo first kills the Raft leader and then the job's worker, so these must be different processes.
        """
        label = self._raft_leader()
        if label != self._calls[-1].worker:
            return label
        self._environment.coordinator.transfer_leadership()
        return None

    def _all_members_are_voters(self) -> bool:
        return all(member.connected and member.voter for member in self._environment.coordinator.members.list())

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
                self._report.progress(self._calls[-1].customer, self._environment.customers)
            # Poll, because the child processes do not send notifications.
            time.sleep(_POLL_S)

    def _summary(self) -> dict[str, Any]:
        customers = self._environment.customers
        counted = service.count(self._calls, customers)
        self._report.say("The job is done. The payment service reports:", strong=True)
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
