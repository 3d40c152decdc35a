"""Real daemons under ``tenure run``, on three replicas that have only a secret, through faults and bad releases."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple

import tenure
from bench.report import argument_parser, print_line
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import free_ports

NAME = "consumer"
# These limits only end a run that hangs.
PATIENCE_S = 180.0
TAKEOVER_LIMIT_S = 12.0
# After a thaw, the guard has to wake up and kill the daemon.
THAW_LIMIT_S = 1.0
# How long the rules in monitoring/ wait before they page.
ALERT_FOR_S = 120.0
CRASH_LOOP_S = 300.0

PROMETHEUS = """
global: {{scrape_interval: 50ms, scrape_timeout: 50ms}}
scrape_configs:
  - {{job_name: work, metrics_path: /{number}, static_configs: [{{targets: ["127.0.0.1:{port}"]}}]}}
"""
CELERY = """
import time, urllib.request, celery

app = celery.Celery(broker="redis://127.0.0.1:{broker}")
app.conf.beat_schedule = {{"work": {{"task": "shop.work", "schedule": 0.3, "options": {{"expires": 1}}}}}}

@app.task
def work():
    for _ in range(10):
        urllib.request.urlopen("http://127.0.0.1:{port}/{number}").close()
        time.sleep(0.05)
"""


class Event(NamedTuple):
    at: float
    replica: int


class Replica:
    """One ``tenure run`` with its own directory, whose output is kept with the time of each line."""

    def __init__(self, number: int, directory: Path, addresses: Sequence[str]) -> None:
        self.number = number
        self.directory = directory / f"replica-{number}"
        self.directory.mkdir()
        self.command: list[str] = []
        self.lines: list[tuple[float, str]] = []
        self._variables = {
            "TENURE_LISTEN": addresses[number],
            "TENURE_DISCOVER": ",".join(addresses),
            "TENURE_SECRET_FILE": str(directory / "secret"),
            "TENURE_ZONE": f"machine-{number}",
            "C_FORCE_ROOT": "1",
        }

    def start(self) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tenure", "run", NAME, "--", *self.command],
            cwd=self.directory,
            env=environ(self._variables),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        threading.Thread(target=self._read, args=(self.process,), daemon=True).start()

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout, (self.directory / "log").open("a", buffering=1) as log:
            for line in process.stdout:
                self.lines.append((time.monotonic(), line))
                log.write(f"{time.monotonic():.3f} {line}")

    def said(self, text: str) -> list[float]:
        return [at for at, line in list(self.lines) if text in line]

    def processes(self) -> list[int]:
        """Return ``tenure run``, its guard, the daemon and the daemon's descendants, in this order."""
        found = [self.process.pid] if self.process.poll() is None else []
        for process in found:
            with contextlib.suppress(OSError):
                for children in Path(f"/proc/{process}/task").glob("*/children"):
                    found.extend(map(int, children.read_text().split()))
        return found

    def signal_machine(self, number: signal.Signals) -> None:
        processes = self.processes()
        # Nothing may react to the death of the others. In a thaw, the daemon wakes first, which is the worst order.
        for each in (signal.SIGSTOP, number) if number == signal.SIGKILL else (number,):
            for process in reversed(processes):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, each)
        if number == signal.SIGKILL:
            self.process.wait()


class Group:
    """Three replicas, and a client that watches them."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._secret = secrets.token_hex(32)
        (directory / "secret").write_text(self._secret)
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.replicas = [Replica(number, directory, self._addresses) for number in range(3)]

    def start(self) -> None:
        for replica in self.replicas:
            replica.start()
            self._stack.callback(replica.signal_machine, signal.SIGKILL)
        self.client = self._stack.enter_context(tenure.connect(self._addresses, secret=self._secret, wait=False))
        self.await_voters()
        self.client.records.put("first", b"kept", timeout=PATIENCE_S)

    def has_voters(self) -> bool:
        with contextlib.suppress(tenure.Unavailable):
            return sum(each.voter and each.connected for each in self.client.members.list()) == 3
        return False

    def await_voters(self) -> None:
        wait(self.has_voters, "three replicas vote")

    def check_data(self) -> None:
        assert self.client.records.get("first", timeout=PATIENCE_S) is not None, "the group has lost its data"

    def starts(self) -> list[Event]:
        return sorted(Event(at, each.number) for each in self.replicas for at in each.said("; starting "))

    def problems(self) -> list[str]:
        return [each.id for each in self.client.problems()]


def wait(condition: Callable[[], object], what: str, within_s: float = PATIENCE_S) -> None:
    """Like ``eventually``, but slowly enough to leave the processor to the replicas."""

    def is_met() -> bool:
        if condition():
            return True
        time.sleep(0.25)
        return False

    eventually(is_met, within_s, what)


@contextlib.contextmanager
def recording(work: list[Event]) -> Iterator[int]:
    """Serve the port that the daemons' work calls, with the number of their replica as the path."""

    class Handler(BaseHTTPRequestHandler):
        timeout = 0.1

        def do_GET(self) -> None:
            work.append(Event(time.monotonic(), int(self.path[1:])))
            with contextlib.suppress(OSError):
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.end_headers()

        def log_message(self, *_: object) -> None:
            """Keep the output free for the figures."""

    # One thread keeps the requests in the order of their arrival.
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def install_prometheus(group: Group, port: int, _: contextlib.ExitStack) -> str:
    """Each daemon scrapes the test. Returns what it logs at a reload."""
    for replica in group.replicas:
        (replica.directory / "prometheus.yml").write_text(PROMETHEUS.format(number=replica.number, port=port))
        replica.command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        replica.command.append("--web.listen-address=127.0.0.1:0")
    return "Completed loading of configuration file"


def install_celery(group: Group, port: int, stack: contextlib.ExitStack) -> str:
    """Beat and two workers are child processes of each daemon. Returns what it logs at a reload."""
    # Celery reloads by executing its own command line again, which fails after ``python -m celery``.
    celery = str(Path(sys.executable).with_name("celery"))
    (broker,) = free_ports(1)
    line = ["redis-server", "--bind", "127.0.0.1", "--port", str(broker), "--save", ""]
    stack.callback(stack.enter_context(subprocess.Popen(line, stdout=subprocess.DEVNULL)).kill)
    for replica in group.replicas:
        (replica.directory / "shop.py").write_text(CELERY.format(number=replica.number, port=port, broker=broker))
        replica.command = [celery, "-A", "shop", "worker", "--beat", "--concurrency=2"]
        replica.command += ["--without-mingle", "--without-gossip"]
    return "[queues]"


DAEMONS = {"prometheus": install_prometheus, "celery": install_celery}


def late_work(work: Sequence[Event], starts: Sequence[Event]) -> list[Event]:
    """Return the work of daemons whose successors had already worked."""
    late = []
    newest = 0.0
    for event in work:
        began = max(each.at for each in starts if each.replica == event.replica and each.at <= event.at)
        if began < newest:
            late.append(event)
        newest = max(newest, began)
    return late


class Faults:
    """Each fault hits the replica that leads, and returns when another daemon works and all three replicas vote."""

    def __init__(self, group: Group, work: list[Event]) -> None:
        self._group = group
        self._work = work
        self.thaws: list[Event] = []
        self.figures: defaultdict[str, list[float]] = defaultdict(list)

    def leader(self) -> Replica:
        def is_working() -> bool:
            started = self._group.starts()[-1:]
            latest = self._work[-1:]
            return bool(started and latest) and latest[0].replica == started[0].replica and latest[0] > started[0]

        wait(is_working, "the latest daemon works")
        return self._group.replicas[self._group.starts()[-1].replica]

    @contextlib.contextmanager
    def _takeover(self, what: str) -> Iterator[Replica]:
        self._group.await_voters()
        leader = self.leader()
        began = time.monotonic()
        yield leader
        wait(lambda: self._group.starts()[-1].at > began, f"a takeover follows {what}")
        self.figures[f"takeover after {what}"].append(self._group.starts()[-1].at - began)
        self.leader()

    def kill_daemon(self) -> None:
        with self._takeover("a kill of the daemon") as leader:
            os.kill(leader.processes()[2], signal.SIGKILL)

    def kill_tenure(self) -> None:
        with self._takeover("a kill of tenure") as leader:
            leader.process.kill()
            leader.process.wait()
        leader.start()

    def kill_machine(self) -> None:
        with self._takeover("a kill of the machine") as leader:
            leader.signal_machine(signal.SIGKILL)
        leader.start()

    def freeze(self) -> None:
        with self._takeover("a freeze") as leader:
            leader.signal_machine(signal.SIGSTOP)
        losses = len(leader.said("the lease was lost"))
        thaw = Event(time.monotonic(), leader.number)
        self.thaws.append(thaw)
        leader.signal_machine(signal.SIGCONT)
        wait(lambda: len(leader.said("the lease was lost")) > losses, "the thawed replica is a standby")
        ended = max((each.at for each in self._work if each.replica == leader.number), default=0.0)
        self.figures["work after a thaw"].append(max(0.0, ended - thaw.at))

    def rolling_restart(self) -> None:
        for replica in self._group.replicas:
            self._group.await_voters()
            was_leader = replica is self.leader()
            began = time.monotonic()
            replica.process.terminate()
            assert replica.process.wait(PATIENCE_S) == 0, "an orderly stop exits with 0"
            replica.start()
            if was_leader:
                # The lambda is only called during this iteration.
                wait(lambda: self._group.starts()[-1].at > began, "another replica takes over")  # noqa: B023
                gap_s = self._group.starts()[-1].at - replica.said("the command has stopped")[-1]
                self.figures["gap between the daemons at an orderly stop"].append(gap_s)

    def power_cut(self) -> None:
        with self._takeover("a power cut of all three"):
            for replica in self._group.replicas:
                replica.signal_machine(signal.SIGSTOP)
            for replica in self._group.replicas:
                replica.signal_machine(signal.SIGKILL)
            for replica in self._group.replicas:
                replica.start()

    def lose_disk(self) -> None:
        with self._takeover("a kill with a lost disk") as leader:
            leader.signal_machine(signal.SIGKILL)
            shutil.rmtree(leader.directory / "tenure-data")
        leader.start()

    def reload(self, logged: str) -> None:
        self._group.await_voters()
        leader = self.leader()
        starts = self._group.starts()
        reloads = len(leader.said(logged))
        for replica in self._group.replicas:
            replica.process.send_signal(signal.SIGHUP)
        wait(lambda: len(leader.said(logged)) > reloads, "the daemon reloads")
        wait(lambda: self._work[-1].at > leader.said(logged)[-1], "the daemon works again")
        assert self._group.starts() == starts, "a reload moves nothing"
        assert all(each.process.poll() is None for each in self._group.replicas), "a reload ends no standby"


def through_faults(daemon: str, directory: Path, rounds: int) -> dict[str, list[float]]:
    """Return the measured seconds. Raises AssertionError if two daemons worked at once, or if none took over."""
    work: list[Event] = []
    with contextlib.ExitStack() as stack:
        group = Group(directory, stack)
        reloaded = DAEMONS[daemon](group, stack.enter_context(recording(work)), stack)
        group.start()
        faults = Faults(group, work)
        for _ in range(rounds):
            faults.reload(reloaded)
            faults.kill_daemon()
            faults.kill_tenure()
            faults.kill_machine()
            faults.freeze()
            faults.rolling_restart()
            faults.power_cut()
            faults.lose_disk()
        group.await_voters()
        group.check_data()
        faults.leader()
    for late in late_work(work, group.starts()):
        thaws = [each.at for each in faults.thaws if each.replica == late.replica]
        assert any(0 <= late.at - at < THAW_LIMIT_S for at in thaws), f"two daemons worked at once: {late}"
    after_kills = [max(seconds) for what, seconds in faults.figures.items() if "a kill" in what]
    assert max(after_kills) <= TAKEOVER_LIMIT_S, json.dumps(faults.figures)
    print_line(f"{daemon}: {len(work)} pieces of work in {len(group.starts())} terms")
    return faults.figures


def through_bad_release(lifetime_s: float, directory: Path) -> dict[str, list[float]]:
    """Run a command that always dies after ``lifetime_s``, and then correct it. Raises AssertionError."""
    failing = f"election/{NAME}:failing"
    with contextlib.ExitStack() as stack:
        group = Group(directory, stack)
        corrected = directory / "corrected"
        for replica in group.replicas:
            script = f"[ -e {corrected} ] && echo corrected && exec sleep 86400; sleep {lifetime_s}; exit 3"
            replica.command = ["sh", "-c", script]
        group.start()
        began = time.monotonic()
        wait(lambda: failing in group.problems(), "health reports the command", 3 * lifetime_s + PATIENCE_S)
        reported = time.monotonic()
        # The problem must have no gap, or the alert would begin to count again.
        until = max(began + CRASH_LOOP_S, reported + max(ALERT_FOR_S, lifetime_s))
        while time.monotonic() < until:
            problems = group.problems()
            # During an outage, which pages too, the elections cannot be read.
            assert failing in problems or any(each.endswith((":no_quorum", ":unreachable")) for each in problems)
            time.sleep(1)
        assert all(each.process.poll() is None for each in group.replicas), "no replica has exited"
        assert group.has_voters(), "the group has kept three voters"
        group.check_data()

        corrected.touch()
        corrected_at = time.monotonic()
        wait(lambda: any(each.said("corrected") for each in group.replicas), "it starts", lifetime_s + PATIENCE_S)
        started = group.starts()[-1]
        wait(lambda: failing not in group.problems(), "the problem ends", 2 * lifetime_s + PATIENCE_S)
        assert group.starts()[-1] == started, "the corrected command keeps running"
        return {
            "until health reports it": [reported - began],
            "from the correction until it runs": [max(0.0, started.at - corrected_at)],
            "from then until the problem ends": [time.monotonic() - started.at],
        }


def print_figures(title: str, figures: dict[str, list[float]]) -> None:
    for what, seconds in figures.items():
        print_line(
            f"{title}: {what}: median {statistics.median(seconds):.3f} s, longest {max(seconds):.3f} s "
            f"({len(seconds)} measured)"
        )


def main() -> None:
    epilog = (
        "Requires Linux, the tools of `.ci/install-tools DIRECTORY prometheus redis`, and the dependency group "
        "`integrations`. A takeover lasts until tenure starts the next daemon, and leaves out that daemon's own start."
    )
    parser = argument_parser("tests.system.daemons", __doc__, epilog)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--daemon", choices=DAEMONS, help="take this daemon through the faults (3 minutes a round)")
    what.add_argument("--dies-after", type=float, metavar="S", help="run a bad release (6 to 25 minutes)")
    parser.add_argument("--rounds", type=int, default=1, metavar="N", help="how often to repeat the faults")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Under ``nohup``, the replicas would inherit that SIGHUP is ignored. A handler is not inherited.
    signal.signal(signal.SIGHUP, lambda *_: None)
    with tempfile.TemporaryDirectory() as scratch:
        directory = (options.keep or Path(scratch)).absolute()
        directory.mkdir(parents=True, exist_ok=True)
        if options.daemon:
            print_figures(options.daemon, through_faults(options.daemon, directory, options.rounds))
        else:
            print_figures(f"dies after {options.dies_after:g} s", through_bad_release(options.dies_after, directory))
    print_line("PASSED")


if __name__ == "__main__":
    main()
