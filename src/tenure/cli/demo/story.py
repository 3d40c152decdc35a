"""``demo``: a job bills customers while processes are killed. A payment service counts what happened."""

from __future__ import annotations

import argparse
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, TypeVar

from tenure.cli.demo import service
from tenure.cli.demo.processes import DemoStage
from tenure.cli.demo.worker import JOB, LEASE_S, RUN
from tenure.cli.options import JSON, LOG_FORMAT, Option, Parser, count, log_level
from tenure.cli.output import duration, emit_json
from tenure.core.errors import CoordinationError, Indeterminate, Unavailable
from tenure.core.runtime.env import boot_clock

T = TypeVar("T")

DESCRIPTION = """
Start three workers on this machine, each with an embedded node, and let a job bill customers. Kill the Raft leader, and then the worker
that bills. At the end, the payment service counts who was charged how often. Nothing is left behind.

With --connect, the workers use your store instead, in a new namespace. The demo removes that namespace. tenure's own table stays.

exit status: 0 if every customer was charged once; 1 if not.
"""
EXAMPLE = """
examples:
  {prog} demo --web
  {prog} demo --connect sqlite:///demo.db
  {prog} demo
"""

_LOOK_S = 0.02
_PATIENCE_S = 30.0
_BAR = 30


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            Option(
                "--web",
                "also serve the dashboard, and continue until Ctrl-C; needs the extra web",
                named="TENURE_DEMO_WEB",
            ),
            # TENURE_CONNECT may name the store of a real service.
            Option(
                "--connect",
                "URL of a store to use instead of embedded nodes",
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
    stage = DemoStage(args.customers, args.customers * 2 // 3, args.connect, args.web)
    if args.web:
        import tenure.web.server  # noqa: F401 - it names a missing extra before anything starts
    signal.signal(signal.SIGTERM, _stop)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        # A terminal that is closed must not leave the namespace in the reader's store.
        signal.signal(signal.SIGHUP, _stop)
    with closing(stage):
        stage.open()
        story = DemoStory(stage, DemoReporter(quiet=args.json))
        try:
            summary = story.tell()
        except CoordinationError:
            sys.stderr.write(stage.logs())
            raise
        if args.json:
            emit_json(summary)
        if args.web:
            with suppress(KeyboardInterrupt):
                story.stay()
    return 0 if summary["ok"] else 1


def _stop(number: int, _frame: object) -> None:
    sys.exit(128 + number)


class DemoReporter:
    """Prints what happens, with the seconds since the start. A terminal also gets a progress bar.

    Args:
        quiet: print to stderr, because stdout is for JSON.
    """

    def __init__(self, quiet: bool) -> None:
        self._out = sys.stderr if quiet else sys.stdout
        self._terminal = self._out.isatty()
        self._began = boot_clock()

    def say(self, text: str, *, strong: bool = False) -> None:
        shown = f"\x1b[1m{text}\x1b[0m" if strong and self._terminal else text
        self._write(f"{boot_clock() - self._began:5.1f} s  {shown}\n")

    def note(self, text: str) -> None:
        """Print a line that belongs to the one before."""
        self._write(f"{'':9}{text}\n")

    def progress(self, done: int, total: int) -> None:
        if self._terminal:
            self._write(f"{'':9}[{'#' * (_BAR * done // total):<{_BAR}}] {done} of {total} customers")

    def _write(self, text: str) -> None:
        self._out.write(("\r\x1b[K" if self._terminal else "") + text)
        self._out.flush()


class DemoStory:
    """The events of the demo, in order."""

    def __init__(self, stage: DemoStage, reporter: DemoReporter) -> None:
        self._stage = stage
        self._calls = stage.service.calls
        self._report = reporter
        self._takeover_ms: dict[str, int] = {}

    def tell(self) -> dict[str, Any]:
        """Return the summary. Raises CoordinationError if a process ends by itself, or nothing moves for half a minute."""
        stage, say = self._stage, self._report.say
        if stage.store:
            say(f"Three workers start on {stage.store.shown}, in the namespace {stage.store.namespace}.", strong=True)
        else:
            say("Three workers start. Each embeds a node, so they need no other server.", strong=True)
            say(
                f"They have elected {self._until(self._raft_leader, 'no Raft leader was elected')} as their Raft leader."
            )
        if stage.page:
            stage.page.start()
            self._until(self._page_answers, "the dashboard did not start")
            self._name_the_page()
        first = self._until(lambda: self._calls[:1], "no worker began the job")[0]
        say(f"The job {JOB!r} charges {stage.customers} customers. It runs in {first.worker}.")
        if not stage.store:
            self._until(lambda: len(self._calls) >= stage.customers // 5, "the job stood still")
            self._kill_raft_leader()
        self._kill_worker()
        self._until(lambda: stage.coordinator.jobs.run(JOB, RUN).state == "done", "the job did not finish")
        return self._summary()

    def stay(self) -> None:
        """Keep the workers and the dashboard running."""
        self._name_the_page()
        self._report.note("Two more jobs run there, and one of them fails now and then. Ctrl-C ends the demo.")
        while True:
            signal.pause()

    def _name_the_page(self) -> None:
        self._report.say(f"Open http://127.0.0.1:{self._stage.page_port} to watch.", strong=True)
        self._report.note(f"To act there, log in as admin with the password {self._stage.password}")

    def _kill_raft_leader(self) -> None:
        stage = self._stage
        before = self._until(self._raft_leader, "no Raft leader was elected")
        label = self._until(self._raft_leader_that_does_not_bill, "the Raft leadership did not move")
        if label != before:
            self._report.note(f"The demo moves the Raft leadership to {label}, so that its first kill spares the job.")
        killed_at = boot_clock()
        process = stage.workers.pop(label)
        process.kill()
        self._report.say(f"kill -9 of the Raft leader, which is now {label}.", strong=True)
        successor = self._until(self._raft_leader, "no new Raft leader was elected")
        self._report.note(
            f"{self._took('raft_leader_killed', boot_clock() - killed_at)} later, {successor} is the Raft leader."
        )
        stage.workers[label] = process
        process.start()
        self._until(self._all_vote, f"{label} did not come back")
        self._report.say(f"{label.capitalize()} is back, with its data. The job has gone on meanwhile.")

    def _kill_worker(self) -> None:
        stage = self._stage
        call = self._until(lambda: stage.service.withheld_call, "the job stood still")
        killed_at = boot_clock()
        stage.workers[call.worker].kill()
        self._report.say(f"kill -9 of {call.worker}, which bills. It is the worst moment:", strong=True)
        self._report.note(f"the service has charged customer {call.customer}, and the worker has no answer yet.")
        if stage.store:
            self._report.note(f"A store cannot notice a kill, so the others wait for its lease of {LEASE_S:g} s.")
        process = stage.workers.pop(call.worker)
        following = self._until(lambda: [each for each in self._calls if each.at > killed_at], "nobody took over")[0]
        took = self._took("worker_killed", following.at - killed_at)
        key = "the same" if following.key == call.key else "another"
        self._report.note(
            f"{took} later, {following.worker} resumes at customer {following.customer}, with {key} idempotency key."
        )
        stage.workers[call.worker] = process
        process.start()

    def _took(self, what: str, seconds: float) -> str:
        self._takeover_ms[what] = round(seconds * 1000)
        return duration(seconds)

    def _raft_leader(self) -> str | None:
        status = self._stage.coordinator.status()
        label = self._stage.nodes.get(status.leader or "")
        return label if status.has_quorum and label in self._stage.workers else None

    def _raft_leader_that_does_not_bill(self) -> str | None:
        """The two kills should hit different roles."""
        label = self._raft_leader()
        if label != self._calls[-1].worker:
            return label
        self._stage.coordinator.transfer_leadership()
        return None

    def _all_vote(self) -> bool:
        return all(member.connected and member.voter for member in self._stage.coordinator.members.list())

    def _page_answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._stage.page_port)) == 0

    def _until(self, poll: Callable[[], T | None], problem: str) -> T:
        """Call ``poll`` until it returns a result. Each charge restarts the timeout."""
        began = boot_clock()
        while True:
            with suppress(Unavailable, Indeterminate):
                if found := poll():
                    return found
            for label, worker in self._stage.workers.items():
                if not worker.alive:
                    raise CoordinationError(f"{label} ended by itself", "its log is above")
            if boot_clock() > max([began, *(call.at for call in self._calls[-1:])]) + _PATIENCE_S:
                raise CoordinationError(problem, "the logs are above; a busy machine may need another attempt")
            if self._calls:
                self._report.progress(self._calls[-1].customer, self._stage.customers)
            # Processes send no event when they are ready or gone.
            time.sleep(_LOOK_S)

    def _summary(self) -> dict[str, Any]:
        customers = self._stage.customers
        counted = service.count(self._calls, customers)
        self._report.say("The job is done. The payment service has counted:", strong=True)
        self._report.note(f"charged once:  {counted.once} of {customers} customers")
        self._report.note(f"charged twice: {counted.twice}")
        self._report.note(f"missed:        {counted.missed}")
        self._report.note(f"repeated calls that it recognised by their key: {counted.repeats}")
        return {
            "ok": counted.once == customers,
            "customers": customers,
            **counted._asdict(),
            "takeover_ms": self._takeover_ms,
        }
