"""Tests for ``--stop-signal``, the health check and ``command.unkillable`` of ``tenure run``, with real processes."""

from __future__ import annotations

import asyncio
import errno
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from tenure.cli.guarded import guard, health_check
from tenure.cli.guarded.health_check import HealthCheck, run_check, watch_health
from tenure.cli.main import actions_of, make_parser
from tests.cli.support_cli import WITHIN_S, is_one_line, tenure
from tests.cli.support_lock import lines
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually

LINUX_ONLY = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can list a process's descendants")
QUICK_CHECKS = "--health-interval 0.05 --health-start-period 0"
# It logs its signals, and exits after one of them as soon as the file "finish" exists. So does its child at SIGTERM.
DAEMON = """
import os, signal, sys, time

def log(line):
    with open("log", "a") as file:
        print(line, file=file)

who = "daemon" if os.fork() else "child"
received = []
numbers = [signal.SIGTERM] if signal.getsignal(signal.SIGINT) == signal.SIG_IGN else [signal.SIGTERM, signal.SIGINT]
for number in numbers:
    signal.signal(number, lambda number, _: received.append(log(f"{who} {signal.Signals(number).name}")))
log("ready")
while not (received and os.path.exists("finish")):
    time.sleep(0.01)
"""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db", TENURE_LEASE_TIME="60") as reader:
        reader.save("daemon.py", DAEMON)
        yield reader


def is_running(process: str) -> bool:
    try:
        return guard._is_live(int(process))
    except OSError:
        return False


@pytest.mark.shows("T11")
@pytest.mark.parametrize("event", ["shutdown", "revocation", "expiry", "killed", "guard is signaled", "unhealthy"])
def test_stop_signal_goes_once_to_the_command_and_then_sigterm_to_its_children(
    reader: Reader, tmp_path: Path, event: str
) -> None:
    log = tmp_path / "log"
    (tmp_path / "finish").touch()
    # A shell's background jobs begin with SIGINT ignored.
    replica = reader.start(
        f"trap '' INT; exec tenure run job --lease-time 20 --stop-signal int --health-cmd 'test ! -e sick' "
        f"{QUICK_CHECKS} -- sh -c 'echo $PPID > guard; exec python daemon.py'"
    )
    eventually(lambda: lines(log) == ["ready", "ready"], WITHIN_S)
    if event == "revocation":
        reader.run("tenure revoke job")
    elif event == "unhealthy":
        (tmp_path / "sick").touch()
    elif event == "guard is signaled":
        os.kill(int(lines(tmp_path / "guard")[0]), signal.SIGTERM)
        replica.process.terminate()
    else:
        number = {"shutdown": signal.SIGTERM, "expiry": signal.SIGSTOP, "killed": signal.SIGKILL}[event]
        replica.process.send_signal(number)
    eventually(lambda: len(lines(log)) >= 4, 2 * WITHIN_S)
    replica.process.kill()
    assert lines(log)[2:4] == ["daemon SIGINT", "child SIGTERM"]


@pytest.mark.shows("T12")
def test_command_that_is_stopping_is_not_checked(reader: Reader, tmp_path: Path) -> None:
    check = "echo $$ >> checks; exec sleep 600"
    options = f"--grace 600 --health-cmd '{check}' --health-timeout 600 --health-retries 1 {QUICK_CHECKS}"
    replica = reader.start(f"exec tenure run job {options} -- python daemon.py")
    eventually(lambda: lines(tmp_path / "log") == ["ready", "ready"] and lines(tmp_path / "checks"), WITHIN_S)
    (process,) = lines(tmp_path / "checks")
    replica.process.terminate()
    eventually(lambda: not is_running(process), WITHIN_S, "the check is killed while the command is still stopping")
    (tmp_path / "finish").touch()
    assert replica.process.wait(WITHIN_S) == 0
    assert (lines(tmp_path / "checks"), "the command has stopped with status 0" in replica.printed()) == (
        [process],
        True,
    )


@pytest.mark.shows("T12")
def test_unhealthy_command_has_failed_with_the_last_line_of_its_check(reader: Reader) -> None:
    check = "echo first; echo $TENURE_NAME cannot reach redis://app:hunter2@cache >&2; exit 3"
    replica = reader.start(f"exec tenure run job --health-cmd '{check}' {QUICK_CHECKS} -- sleep 600")
    error = "never became healthy: its check exited with status 3: job cannot reach redis://app:***@cache"
    the_one_of([replica], f"the command {error}; this replica is a standby again in 1 s")
    eventually(lambda: error in reader.run("tenure elections job --json"), WITHIN_S)
    assert "hunter2" not in replica.printed()


@LINUX_ONLY
@pytest.mark.shows("T12")
def test_checks_that_hang_flood_and_leave_children_cost_no_lease_and_leak_nothing(
    reader: Reader, tmp_path: Path
) -> None:
    check = "echo $$ >> checks; setsid sleep 600 & echo $! >> children; trap '' TERM; exec yes"
    options = f"--health-cmd {shlex.quote(check)} --health-timeout 0.3 --health-retries 1000 {QUICK_CHECKS}"
    replica = reader.start(f"exec tenure run job --lease-time 10 {options} -- sleep 600")

    def await_checks(count: int) -> tuple[int, int]:
        """Return the number of open files, and the memory in kB."""
        eventually(lambda: f"health check {count} of" in replica.printed(), 2 * WITHIN_S)
        (memory,) = guard._read_status(replica.process.pid, b"VmRSS")
        return len(os.listdir(f"/proc/{replica.process.pid}/fd")), int(memory.split()[0])

    files, memory_kb = await_checks(2)
    # These take longer than the lease time.
    files_later, memory_later_kb = await_checks(30)
    # A check that is starting has about ten.
    assert (files_later <= files + 20, memory_later_kb < memory_kb + 20_000) == (True, True)
    assert "lease" not in replica.printed()
    replica.process.kill()
    started = [tmp_path / "checks", tmp_path / "children"]
    eventually(lambda: not any(is_running(process) for each in started for process in lines(each)), WITHIN_S)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("command", "failure"),
    [
        ("echo fine; sleep 600 &", ""),
        ("read line", "exited with status 1"),
        ("seq 100000; printf 'the '; printf 'end\\r\\n\\n'; exit 2", "exited with status 2: the end"),
        ("printf 'password=%09000d' 1; exit 1", "exited with status 1: password=***"),
        ("printf '%0300d' 0; exit 1", "exited with status 1: " + "0" * health_check.SHOWN_MAX_CHARACTERS),
        ("kill $PPID; sleep 600", "was killed"),
    ],
    ids=["leaves a child", "has no stdin", "last line", "long password", "long line", "guard is signaled"],
)
def test_outcome_of_a_check(command: str, failure: str) -> None:
    assert asyncio.run(run_check(HealthCheck(command, 1, WITHIN_S, 1, 0), {})) == failure


@pytest.mark.quick
@pytest.mark.parametrize(
    ("start_period_s", "results"),
    [(0, "FFF"), (0, "FFPFFPFFF"), (35, "FFFFFF"), (600, "FFFFPFFF")],
)
def test_command_is_unhealthy_at_the_last_of_these_results(
    monkeypatch: pytest.MonkeyPatch, start_period_s: float, results: str
) -> None:
    checks = mock.AsyncMock(side_effect=["" if each == "P" else "hung" for each in results])
    sleep = mock.AsyncMock()
    monkeypatch.setattr(health_check, "run_check", checks)
    monkeypatch.setattr(health_check, "asyncio", mock.Mock(sleep=sleep))
    monkeypatch.setattr(health_check, "boot_clock", lambda: sum(each.args[0] for each in sleep.await_args_list))
    passed = mock.Mock()
    why = asyncio.run(watch_health(HealthCheck("", 10, 10, 3, start_period_s), {}, passed, mock.Mock()))
    assert why == f"{'became unhealthy' if 'P' in results else 'never became healthy'}: its check hung"
    assert checks.await_count == len(results)
    passed_after_s = [10 * number for number, each in enumerate(results, 1) if each == "P"]
    assert [each.args[0] for each in passed.call_args_list] == passed_after_s


@pytest.mark.quick
def test_check_that_cannot_be_started_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "Popen", mock.Mock(side_effect=OSError(errno.EAGAIN, "too many processes")))
    assert asyncio.run(run_check(HealthCheck("true", 1, 1, 1, 0), {})) == "could not be started: too many processes"


def test_command_that_ignores_its_stop_signal_is_killed_with_advice(reader: Reader) -> None:
    replica = reader.start("exec tenure run job --grace 0.1 --stop-signal WINCH -- sh -c 'echo ready; exec sleep 600'")
    the_one_of([replica], "ready")
    replica.end(signal.SIGTERM)
    assert (
        "the command was killed, because it did not stop in time (unless the lease ran out, check --grace"
        in replica.printed()
    )


@pytest.mark.parametrize(
    ("options", "variables", "message"),
    [
        ("--stop-signal INTERRUPT", {}, "must be the name of a signal"),
        ("--stop-signal KILL", {}, "pass --grace 0"),
        ("--health-cmd ''", {}, "must not be empty"),
        ("--health-cmd true --health-interval 30sec", {}, "must be a number of seconds"),
        ("--health-cmd true --health-interval 0.009", {}, "between 0.01 and 86400"),
        ("--health-cmd true --health-timeout 86401", {}, "between 0.01 and 86400"),
        ("--health-cmd true --health-retries 0", {}, "between 1 and 1000"),
        ("--health-start-period 60", {}, "--health-start-period has no effect without --health-cmd"),
        ("", {"TENURE_HEALTH_RETRIES": "3"}, "TENURE_HEALTH_RETRIES has no effect without --health-cmd"),
    ],
)
def test_wrong_option_is_one_error_at_the_start(
    tmp_path: Path, options: str, variables: dict[str, str], message: str
) -> None:
    arguments = ["run", "job", "--connect", "sqlite:///tenure.db", *shlex.split(options), "--", "true"]
    result = tenure(arguments, tmp_path, env=variables)
    assert (result.returncode, is_one_line(result.stderr), message in result.stderr) == (2, True, True), result


@pytest.mark.quick
def test_options_are_accepted_at_their_limits() -> None:
    options = "--health-interval 0.01 --health-timeout 86400 --health-retries 1000 --health-start-period 0"
    parser = make_parser("run", actions_of("run")[""], "tenure")
    given = f"job --connect local --stop-signal SIGQUIT --health-cmd true {options}".split()
    args = parser.finish(parser.parse_args(given), {})
    assert args.stop_signal is signal.SIGQUIT
    assert health_check.read_health_check(args) == HealthCheck("true", 0.01, 86400, 1000, 0)


@pytest.mark.shows("T14")
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="this needs root and setpriv")
def test_process_that_cannot_be_killed_is_reported_unless_it_is_brief(reader: Reader, tmp_path: Path) -> None:
    as_nobody = "setpriv --reuid 65534"
    without_cap_kill = "exec setpriv --bounding-set -kill --inh-caps -kill tenure run"
    brief = reader.start(f"{without_cap_kill} brief --lease-time 5 -- sh -c 'while :; do {as_nobody} sleep 1; done'")
    killable = reader.start(f"exec tenure run killable --lease-time 5 -- {as_nobody} sleep 600")
    the_one_of([brief], "starting")
    the_one_of([killable], "starting")
    script = f"{as_nobody} sleep 600 & echo $! > child; wait"
    lasting = reader.start(f"{without_cap_kill} lasting --lease-time 6 -- sh -c '{script}'")
    eventually(lambda: lines(tmp_path / "child"), WITHIN_S)
    (child,) = lines(tmp_path / "child")
    try:
        the_one_of([lasting], f"command.unkillable name=lasting pid={child} ")
        eventually(lambda: f"started process {child}," in reader.run("tenure elections lasting"), WITHIN_S)
        assert "command.unkillable" not in brief.printed() + killable.printed()
    finally:
        os.kill(int(child), signal.SIGKILL)
