"""Three replicas on one backend, which are replaced one at a time."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.report import print_line
from tests.system.upgrade import journal, shop
from tests.system.upgrade.releases import Release
from tests.system.upgrade.shop import REPLICAS, TENANTS

POLL_S: Final = 0.25
LOG_LINES_SHOWN: Final = 8


class Failure(Exception):
    """The releases do not work together."""


class Backend(NamedTuple):
    """The ``TENURE_*`` variables of each replica, and those of the command line."""

    name: str
    replicas: dict[str, dict[str, str]]
    client: dict[str, str]

    @property
    def is_raft(self) -> bool:
        return self.name == "raft"


class Replica(NamedTuple):
    release: Release
    process: subprocess.Popen[bytes]


class Trial:
    def __init__(self, backend: Backend, old: Release, new: Release, directory: Path, patience_s: float) -> None:
        self._backend = backend
        self._old = old
        self._new = new
        self._directory = directory
        self._patience_s = patience_s
        self._journal = directory / "journal"
        self._journal.touch()
        self._entries: list[journal.Entry] = []
        self._replicas: dict[str, Replica] = {}
        self._killed: set[int] = set()
        self._began = time.monotonic()

    def run(self) -> None:
        """Raises Failure."""
        old, new = self._old, self._new
        self._say("starting three replicas of the old release")
        self._start_all(old)
        self._replace("a", new)
        self._check_both_releases()
        self._replace("b", new, kill=True)
        # A Raft group raises its format level when its last member is upgraded, and then there is no way back.
        can_roll_back_all = not self._backend.is_raft or old.format_level == new.format_level
        if can_roll_back_all:
            self._replace("c", new)
            self._replace("c", old)
        self._replace("b", old, kill=True)
        self._check_both_releases()
        self._replace("a", old)
        self._say("killing all replicas, and starting the new release on the data that they leave")
        for name in REPLICAS:
            self._stop(name, kill=True)
        self._start_all(new)
        orders = self._subjects("order")
        self._wait_until_shipped("every order is shipped", orders)
        self._say(f"{len(orders)} orders were shipped, and none of {len(self._entries)} calls broke a rule")

    def close(self) -> None:
        for name in list(self._replicas):
            self._stop(name, kill=True)

    def _say(self, text: str) -> None:
        print_line(f"{self._backend.name} {time.monotonic() - self._began:4.0f} s  {text}")

    # The replicas.

    def _start(self, name: str, release: Release) -> None:
        command = [sys.executable, shop.__file__, name, release.label, str(self._journal)]
        environment = release.environment | self._backend.replicas[name]
        with (self._directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self._directory, env=environment, stdout=log, stderr=log)
        self._replicas[name] = Replica(release, process)

    def _start_all(self, release: Release) -> None:
        for name in REPLICAS:
            self._start(name, release)
        self._wait_for_all_work()

    def _stop(self, name: str, *, kill: bool) -> None:
        process = self._replicas[name].process
        if kill:
            self._killed.add(process.pid)
            process.kill()
        else:
            process.terminate()
        try:
            status = process.wait(self._patience_s)
        except subprocess.TimeoutExpired:
            raise Failure(f"replica {name} has not stopped within {self._patience_s:g} s{self._log_of(name)}") from None
        del self._replicas[name]
        if status and not kill:
            raise Failure(f"replica {name} has stopped with status {status}{self._log_of(name)}")

    def _replace(self, name: str, release: Release, *, kill: bool = False) -> None:
        action = "upgrading" if release is self._new else "rolling back"
        self._say(f"{action} replica {name}" + (", after a SIGKILL" if kill else ""))
        self._stop(name, kill=kill)
        self._start(name, release)
        self._wait_for_all_work()

    def _log_of(self, name: str) -> str:
        lines = (self._directory / f"{name}.log").read_text(errors="replace").splitlines()
        warnings = [line for line in lines if " INFO " not in line]
        return "".join(f"\n    {name}.log: {line}" for line in warnings[-LOG_LINES_SHOWN:])

    # The checks.

    def _wait(self, goal: str, find_missing: Callable[[], Iterable[str]]) -> None:
        """Wait until nothing is missing, and meanwhile check that nothing goes wrong."""
        deadline = time.monotonic() + self._patience_s
        while True:
            self._entries = journal.read(self._journal)
            for violation in journal.violations(self._entries, self._killed):
                raise Failure(violation)
            for name, (release, process) in self._replicas.items():
                if process.poll() is not None:
                    raise Failure(f"replica {name} ({release.label}) has exited{self._log_of(name)}")
            if not (missing := list(find_missing())):
                return
            if time.monotonic() > deadline:
                logs = "".join(map(self._log_of, REPLICAS))
                raise Failure(f"not within {self._patience_s:g} s: {goal}. Missing: {'; '.join(missing)}{logs}")
            time.sleep(POLL_S)

    def _subjects(self, kind: str) -> set[str]:
        return {each.subject for each in self._entries if each.kind == kind}

    def _wait_until_shipped(self, goal: str, runs: set[str]) -> None:
        self._wait(goal, lambda: sorted(runs - self._subjects("ship")))

    def _wait_for_all_work(self) -> None:
        since = time.monotonic()
        self._wait("all work goes on", partial(self._undone_work, since))

    def _undone_work(self, since: float) -> Iterator[str]:
        recent = [each for each in self._entries if each.began > since]
        done = {(each.kind, each.replica) for each in recent}
        for name in REPLICAS:
            yield from (f"no {kind} in replica {name}" for kind in ("lock", "order") if (kind, name) not in done)
        # Both releases must agree on the ranking, and on each replica's share of the tenants.
        if [each.replica for each in recent if each.kind == "leader"][-1:] != [REPLICAS[0]]:
            yield f"the preferred replica {REPLICAS[0]} does not lead"
        servers = {each.subject: each.replica for each in recent if each.kind == "tenant"}
        if sorted(servers.values()) != sorted(REPLICAS * (len(TENANTS) // len(REPLICAS))):
            yield f"the tenants are not spread evenly: {servers}"
        if not any(each.kind == "schedule" for each in recent):
            yield "no scheduled run"
        placed = {each.subject for each in recent if each.kind == "order"}
        if not any(each.kind == "ship" and each.subject in placed for each in recent):
            yield "no new order is shipped"

    def _check_both_releases(self) -> None:
        """Check what needs both releases to be running."""
        releases = (self._old, self._new)
        self._say("checking that each release finishes the other's runs, and reports its failing leader")
        runs = {f"{release.label}-{len(self._entries)}": release for release in releases}
        for run, release in runs.items():
            self._command(release, "jobs", "submit", "handovers", run)
        self._wait_until_shipped("each release finishes a run that the other began", set(runs))
        for release in releases:
            goal = f"the commands of the {release.label} release show the work of both"
            self._wait(goal, partial(self._unseen_by, release, list(runs)))
        if self._backend.is_raft:
            backup = str(self._directory / f"backup-{len(self._entries)}")
            self._command(self._old, "snapshot", "save", backup)
            self._command(self._new, "snapshot", "inspect", backup)

    def _unseen_by(self, release: Release, runs: list[str]) -> Iterator[str]:
        elections = {each["name"]: each for each in self._command(release, "elections")["elections"]}
        problems = self._command(release, "health")["problems"]
        failing = {each["subject"]: each["message"] for each in problems if each["kind"] == "failing"}
        for name, replica in self._replicas.items():
            # The replica's previous process has left a similar error, which the other release may have written.
            error = f"in process {replica.process.pid}"
            if error not in str(elections.get(f"broken-{name}")):
                yield f"elections lacks the error of replica {name} ({replica.release.label})"
            if error not in failing.get(f"broken-{name}", ""):
                yield f"health lacks the failing leader of replica {name} ({replica.release.label})"
        expected = {f"broken-{name}" for name in REPLICAS}
        yield from (f"health reports {each}" for each in problems if each["subject"] not in expected)
        done = {each["id"] for each in self._command(release, "jobs", "list", "handovers", "--state=done")["runs"]}
        yield from (f"jobs list lacks {run}" for run in runs if run not in done)

    def _command(self, release: Release, *arguments: str) -> Any:
        command = [sys.executable, "-m", "tenure", *arguments, "--json"]
        environment = release.environment | self._backend.client
        done = subprocess.run(
            command, cwd=self._directory, env=environment, capture_output=True, text=True, check=False
        )
        what = f"'tenure {' '.join(arguments)}' of the {release.label} release"
        if not done.stdout:
            raise Failure(f"{what} has failed: {done.stderr}")
        output = json.loads(done.stdout)
        allowed = {0}
        if arguments == ("health",):
            has_failing_leader = any(each["kind"] == "failing" for each in output["problems"])
            allowed = {1} if has_failing_leader else {0, 1}
        if done.returncode not in allowed:
            raise Failure(f"{what} has exited with status {done.returncode}: {done.stdout}{done.stderr}")
        return output
