"""Count duplicate and missed runs of periodic jobs while one of their processes is killed every few seconds.

The applications under test are in ``bench.periodic``.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from bench.periodic.jobs import EVERY_S, JOBS, LEASE_S, TURN_S, WORK_S
from bench.report import ROOT, argument_parser, print_line, surroundings
from tenure.testing import NodeGroup, free_ports

MACHINES = 3
WORKERS = 3
WARM_UP_S = 30
# The default restart delay of systemd.
RESTART_S = 0.1
# The probability of killing the process that most recently ran a job.
LEADER_SHARE = 0.75

FORMS = {
    "alone": "alone",
    "redis": "with a Redis lock",
    "redis-kept": "with a Redis lock that is kept until it expires",
    "tenure": "with tenure",
    "tenure-unseen": "with tenure, without a witness",
}
PACKAGES = ("apscheduler", "celery", "celery-redbeat", "fastapi", "uvicorn", "redis")
LIBRARIES = {"apscheduler": "APScheduler", "celery": "Celery beat", "fastapi": "FastAPI, uvicorn"}

DESCRIPTION = f"""\
Counts how often each scheduled time (a tick) is dispatched while processes are killed.

{MACHINES} simulated machines run {WORKERS} workers each, or one Celery beat each. Without a lock, APScheduler and
Celery run as a single process, as their documentation requires.
One of {JOBS} jobs is due every {EVERY_S} s and takes {WORK_S} s. Leases and locks last {LEASE_S} s.
Every few seconds, one process of each variant is killed with SIGKILL and restarted immediately. It is usually the
process that most recently ran a job.
"""
EPILOG = """\
Requires redis-server on the PATH (Debian and conda-forge: redis-server), and:
    pip install '.[apscheduler,celery]' sqlalchemy fastapi uvicorn redis packaging celery-redbeat
The output is a Markdown table. 500 ticks take about five minutes per library, whose variants run in parallel.
Use an idle machine.

    python -m bench.kills                            the full run
    python -m bench.kills celery --ticks 60          a quick run for one library
"""


@dataclass
class Subject:
    """The processes and the output of one library in one variant."""

    name: str
    form: str
    directory: Path
    variables: dict[str, str]
    running: list[subprocess.Popen[bytes]] = field(default_factory=list)
    ended_at: dict[int, float] = field(default_factory=dict)
    killed: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.file = self.directory / "ticks"
        self.file.touch()

    @property
    def single(self) -> bool:
        return self.form == "alone" and self.name != "fastapi"

    @property
    def workers(self) -> int:
        return 1 if self.single else MACHINES if self.name == "celery" else MACHINES * WORKERS

    def commands(self) -> list[list[str]]:
        """Return the command for each top-level process."""
        program = f"bench.periodic.with_{self.name}"
        if self.name == "apscheduler":
            return [[program]] * self.workers
        if self.name == "fastapi":
            ports = free_ports(MACHINES)
            return [["uvicorn", f"{program}:app", "--port", str(port), "--workers", str(WORKERS)] for port in ports]
        scheduler = {"alone": "celery.beat:PersistentScheduler", "redis": "redbeat.RedBeatScheduler"}
        beat = [
            "celery",
            "-A",
            program,
            "beat",
            "-l",
            "info",
            "-S",
            scheduler.get(self.form, "tenure.integrations.celery:Scheduler"),
        ]
        return [[*beat, f"--pidfile={machine}.pid"] for machine in range(self.workers)]

    def start(self) -> None:
        self._commands = self.commands()
        self.running = [self._start(command) for command in self._commands]

    def _start(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        for stale in self.directory.glob("*.pid"):
            stale.unlink()
        with (self.directory / "log").open("a") as log:
            # Use a new process group, so that the workers that this process starts can be killed with it.
            variables = {"PYTHONPATH": str(ROOT), "KILLS_FILE": str(self.file), "KILLS_FORM": self.form}
            return subprocess.Popen(
                [sys.executable, "-m", *command], cwd=self.directory, stdout=log, stderr=log, start_new_session=True,
                env=os.environ | self.variables | variables,
            )  # fmt: skip

    def supervise(self) -> None:
        """Restart the processes that have exited."""
        for place, process in enumerate(self.running):
            if process.poll() is not None:
                ended_at = self.ended_at.setdefault(process.pid, time.monotonic())
                if time.monotonic() >= ended_at + RESTART_S:
                    self.running[place] = self._start(self._commands[place])

    def lines(self) -> list[tuple[str, float, int]]:
        rows = (line.split() for line in self.file.read_text().splitlines())
        return [(what, float(at), int(process)) for what, at, process in rows]

    def kill(self, draw: float) -> None:
        """Kill a worker. ``draw`` is a random number from 0 to 1 that decides which."""
        lines = self.lines()
        workers = [process for what, _, process in lines if what == "started" and process not in self.killed]
        latest = [process for what, _, process in lines if what != "started" and process in workers][-1:]
        chosen = latest if latest and draw < LEADER_SHARE else workers
        if chosen:
            victim = chosen[int(draw * 1000) % len(chosen)]
            self.killed.add(victim)
            with suppress(ProcessLookupError):
                os.kill(victim, signal.SIGKILL)

    def close(self) -> None:
        for process in self.running:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@dataclass(frozen=True)
class Count:
    """How many ticks were dispatched once, more than once and never, and the longest stall while a job was due."""

    once: int
    more: int
    lost: int
    pause_s: float


def count(lines: Iterable[tuple[str, float, int]], begin_s: float, ticks: int) -> Count:
    """Count the outcomes in the workers' log.

    If a job is dispatched again within half of its interval, that is a duplicate. A job may be late, and its next
    interval may then start late too. If that results in fewer runs than were due, the missing ones count as lost.
    """
    by_job: dict[int, list[float]] = defaultdict(list)
    for what, at, _ in lines:
        if what != "started":
            by_job[int(what)].append(at)
    once = more = lost = 0
    due_times = []
    for job in range(JOBS):
        first = begin_s + job * EVERY_S
        expected = len(range(job, ticks, JOBS))
        end = first + expected * TURN_S
        turns = [[first - TURN_S]]
        for at in sorted(by_job[job]):
            if first - TURN_S / 2 <= at < end - TURN_S / 2:
                if at < turns[-1][0] + TURN_S / 2:
                    turns[-1].append(at)
                else:
                    turns.append([at])
        once += sum(len(turn) == 1 for turn in turns[1:])
        more += sum(len(turn) > 1 for turn in turns[1:])
        lost += expected - len(turns[1:])
        for at, later in pairwise([*(turn[0] for turn in turns), end]):
            passed = max(1, round((later - at) / TURN_S))
            due_times += [at + number * TURN_S for number in range(1, passed + 1)]
    end_s = begin_s + ticks * EVERY_S
    seen = sorted([*(at for each in by_job.values() for at in each), end_s + TURN_S / 2])
    return Count(once, more, lost, max(seen[bisect_left(seen, due)] - due for due in due_times if due < end_s))


def start_redis(directory: Path, stack: ExitStack) -> str:
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(directory)]
    server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    stack.callback(server.terminate)
    return f"redis://127.0.0.1:{port}"


def run_library(
    library: str, forms: Sequence[str], options: argparse.Namespace, directory: Path, stack: ExitStack
) -> list[str]:
    """Run all variants of a library in parallel, each with its own store, and return the table rows."""
    subjects = []
    for form in forms:
        if form == "redis-kept" and library != "apscheduler":
            continue
        home = directory / f"{library}-{form}"
        home.mkdir()
        variables = {"KILLS_REDIS": start_redis(home, stack)}
        if form.startswith("tenure"):
            variables["TENURE_CONNECT"] = stack.enter_context(NodeGroup(home)).endpoints
        if form == "tenure-unseen":
            variables["TENURE_WITNESS"] = "0"
        subjects.append(Subject(library, form, home, variables))
    begin_s = float(int(time.time()) + WARM_UP_S)
    for subject in subjects:
        subject.variables["KILLS_BEGIN_S"] = str(begin_s)
    chance = random.Random(f"{options.seed} {library}")
    end_s = begin_s + options.ticks * EVERY_S
    kill_s = begin_s + options.kill_every
    kills = 0
    try:
        for subject in subjects:
            subject.start()
        time.sleep(max(0.0, begin_s - time.time()))
        if late := [
            subject.form for subject in subjects if subject.file.read_text().count("started") < subject.workers
        ]:
            raise SystemExit(
                f"{library}: not all processes of {', '.join(late)} started within {WARM_UP_S} s. Is the machine busy?"
            )
        while time.time() < end_s + TURN_S / 2:
            for subject in subjects:
                subject.supervise()
            if kill_s < min(time.time(), end_s):
                kills += 1
                draw = chance.random()
                for subject in subjects:
                    subject.kill(draw)
                # Kill at a random moment between two ticks.
                kill_s = begin_s + (kills + 1) * options.kill_every + chance.random() * EVERY_S
                if kills % 5 == 0:
                    print_line(
                        f"{LIBRARIES[library]}: {(time.time() - begin_s) / EVERY_S:.0f} of {options.ticks} ticks",
                        sys.stderr,
                    )
            time.sleep(0.02)
    finally:
        for subject in subjects:
            subject.close()
    rows = []
    for subject in subjects:
        found = count(subject.lines(), begin_s, options.ticks)
        title = "with RedBeat" if (library, subject.form) == ("celery", "redis") else FORMS[subject.form]
        rows.append(
            f"| {LIBRARIES[library]} {title} | {found.once} | {found.more} | {found.lost} "
            f"| {found.pause_s:.1f} s | {len(subject.killed)} |"
        )
    return rows


def main() -> None:
    parser = argument_parser("bench.kills", DESCRIPTION, EPILOG)
    parser.add_argument("libraries", nargs="*", metavar="LIBRARY", help=f"{', '.join(LIBRARIES)}; all by default")
    parser.add_argument("--form", action="append", choices=list(FORMS), help="run only this variant; may be repeated")
    parser.add_argument("--ticks", type=int, default=500, help="number of scheduled times (default 500)")
    parser.add_argument(
        "--kill-every", type=float, default=5.0, metavar="S", help="seconds between two kills (default 5)"
    )
    parser.add_argument("--seed", type=int, default=1, help="seed for choosing the processes to kill (default 1)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the output and logs in this new directory")
    options = parser.parse_args()
    libraries = options.libraries or list(LIBRARIES)
    if unknown := set(libraries) - set(LIBRARIES):
        parser.error(f"unknown library {', '.join(sorted(unknown))}; choose from {', '.join(LIBRARIES)}")
    if shutil.which("redis-server") is None:
        parser.error("redis-server is not on the PATH. Debian and conda-forge have a package of this name")
    if options.keep:
        options.keep.mkdir(parents=True)
    print_line("| | once | more than once | never | longest pause | kills |\n|---|---|---|---|---|---|")
    with ExitStack() as stack:
        directory = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for library in libraries:
            with ExitStack() as stores:
                print_line(
                    "\n".join(run_library(library, options.form or list(FORMS), options, directory.absolute(), stores))
                )
    version = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout.split()[
        2
    ]
    for name, value in surroundings(PACKAGES).items():
        print_line(f"\n{name}: {value}" + (f", Redis server {version[2:]}" if name == "versions" else ""))


if __name__ == "__main__":
    main()
