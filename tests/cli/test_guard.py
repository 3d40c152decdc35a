"""Tests for the guard process, which stops the command by the lease deadline even if ``tenure lock`` fails."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tenure.cli.guarded import guard as guard_program
from tenure.runtime.env import boot_clock
from tests.cli.support_cli import WITHIN_S, fill
from tests.cli.support_guard import IGNORES_TERM, KILL_LEAD_S, NEVER_S, TERM_LEAD_S, Guarded
from tests.support import eventually

ORPHANS_LEAD_S = (TERM_LEAD_S + KILL_LEAD_S) / 2
PATIENT_GUARD = (sys.executable, str(Path(__file__).with_name("program_patient_guard.py")))
# Starts a process in a new session, and prints its PID.
STARTS_DAEMON = "echo $(setsid --fork sh -c 'echo $$; exec sleep 60 >&2')"


Make = Callable[..., Guarded]


def group_lives(pid: int) -> bool:
    try:
        os.killpg(pid, 0)
    except ProcessLookupError:
        return False
    return True


def await_state(pid: int, state: str) -> None:
    eventually(lambda: f"({state})" in Path(f"/proc/{pid}/status").read_text(), WITHIN_S, f"the process is {state}")


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Make]:
    made: list[Guarded] = []

    def make(*command: str, **options: Any) -> Guarded:
        made.append(Guarded(tmp_path, *command, **options))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.mark.parametrize(
    ("command", "code"),
    [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137), ("kill -TERM $$", 143)],
)
def test_exit_status_is_reported(guarded: Make, command: str, code: int) -> None:
    assert guarded("sh", "-c", command).report("exited") == str(code)


def test_missing_program_is_reported(guarded: Make) -> None:
    assert guarded("/no/such/program").report("failed") == "2"


@pytest.mark.shows("I8")
def test_term_then_kill_before_the_deadline(guarded: Make) -> None:
    run = guarded("sh", "-c", IGNORES_TERM, grace=NEVER_S)
    pid = run.pid
    run.ready()
    run.reach(TERM_LEAD_S)
    assert run.report("ending") == "lease"
    run.reach(KILL_LEAD_S)
    assert run.report("exited") == "137"
    assert not group_lives(pid)


def test_deadline_can_be_extended(guarded: Make) -> None:
    run = guarded("sh", "-c", "trap 'sleep 0.2; exit 5' USR1; echo ready; while :; do sleep 0.05; done")
    run.ready()
    # A single write, so that the guard cannot act on the first deadline before it has read the second.
    run.send(f"deadline {boot_clock()!r}\ndeadline {boot_clock() + NEVER_S!r}\nsignal {int(signal.SIGUSR1)}")
    assert run.report("finished") == "5"


def test_command_is_killed_when_lock_dies(guarded: Make) -> None:
    run = guarded("sh", "-c", IGNORES_TERM, grace=0.2)
    pid = run.pid
    run.ready()
    run.close_control()
    assert run.report("ending") == "orphaned"
    assert run.report("exited") == "137"
    assert not group_lives(pid)
    assert b"was killed; terminating its command" in run.output.read_bytes()


def test_grandchildren_are_killed(guarded: Make) -> None:
    run = guarded("sh", "-c", f"({IGNORES_TERM}) & (sleep 100) & wait", grace=0.2)
    pid = run.pid
    run.ready()
    run.close_control()
    run.report("exited")
    assert not group_lives(pid)


def test_leftover_processes_are_killed_before_exit_is_reported(guarded: Make) -> None:
    run = guarded("sh", "-c", f"({IGNORES_TERM}) & exit 4", grace=0.2)
    pid = run.pid
    assert run.report("ending") == "leftovers"
    assert run.report("exited") == "4"
    assert not group_lives(pid)


@pytest.mark.parametrize("code", ["0", "124"])
def test_output_filter_can_finish_after_the_command_exits(guarded: Make, code: str) -> None:
    # Bash does not wait for a process substitution, such as the one in ``exec > >(gzip >log.gz)``.
    script = f'exec > >(text=$(cat); sleep 0.2; echo "$text"); echo result; exit {code}'
    run = guarded("bash", "-c", script, grace=NEVER_S, program=PATIENT_GUARD)
    assert run.report("exited") == code
    assert run.output.read_text() == "result\n"


def test_leftover_processes_are_terminated_when_lock_dies(guarded: Make) -> None:
    run = guarded("sh", "-c", "sleep 100 & exit 4", grace=NEVER_S, program=PATIENT_GUARD)
    run.report("finished")
    run.close_control()
    assert run.report("ending") == "orphaned"
    assert run.report("exited") == "4"
    assert not group_lives(run.pid)


LINUX_ONLY = pytest.mark.skipif(
    not sys.platform.startswith("linux"), reason="only Linux tells who belongs to a session"
)


@LINUX_ONLY
@pytest.mark.parametrize("why", ["signal", "lease"])
@pytest.mark.shows("I8")
def test_descendant_in_another_process_group_is_killed(guarded: Make, why: str) -> None:
    # GNU timeout creates its own process group, as does each job of a shell that uses ``set -m``.
    run = guarded("sh", "-c", 'timeout 100 sh -c "$1"; exit 1', "sh", IGNORES_TERM, grace=0.2)
    pid = run.pid
    run.ready()
    assert len(set((guard_program.running(pid) or {}).values())) == 2, "the test requires two process groups"
    if why == "signal":
        run.send("end 15")
    else:
        run.reach(TERM_LEAD_S)
    assert run.report("ending") == why
    run.report("exited")
    assert guard_program.running(pid) == {}


@LINUX_ONLY
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.shows("I8")
def test_descendant_in_another_session_is_killed(guarded: Make, depth: int) -> None:
    # Like ``su -c``, this runs its command in a new session and waits for it.
    wrappers = ["setsid", "--fork", "--wait"] * depth
    run = guarded(*wrappers, "sh", "-c", "echo $$ ready; sleep 100 | cat", grace=NEVER_S)
    run.ready()
    run.reach(TERM_LEAD_S)
    assert run.report("exited") == "143"
    assert guard_program.running(int(run.output.read_text().split()[0])) == {}


@LINUX_ONLY
@pytest.mark.shows("I8")
def test_session_started_during_the_grace_period_is_killed(guarded: Make) -> None:
    cleanup = "setsid --fork --wait sh -c 'echo $$ cleaning; sleep 100 | cat'"
    run = guarded("sh", "-c", 'trap "$1" TERM; echo ready; while :; do sleep 0.05; done', "sh", cleanup, grace=NEVER_S)
    run.ready()
    run.send("end 15")
    run.printed("cleaning")
    session = int(run.output.read_text().split()[-2])
    run.close_control()
    assert run.report("exited") == "137"
    assert guard_program.running(session) == {}


@LINUX_ONLY
@pytest.mark.parametrize("ending", ["exit 0", "kill -KILL $$"])
@pytest.mark.shows("I8")
def test_descendant_in_another_session_does_not_outlive_the_command(guarded: Make, ending: str) -> None:
    run = guarded("sh", "-c", f"{STARTS_DAEMON}; {ending}", grace=NEVER_S)
    run.report("exited")
    assert guard_program.running(int(run.output.read_text().split()[0])) == {}


@LINUX_ONLY
def test_orphan_is_not_signaled_again_when_the_command_exits(guarded: Make) -> None:
    loop = "while :; do sleep 0.05; done"
    # When the orphan receives SIGTERM, it kills the command, whose PID is its $0.
    orphan = f"trap 'echo heard; kill -KILL $0' TERM; echo armed; {loop}"
    script = f'trap : TERM; setsid --fork sh -c "$1" $$; echo ready; {loop}'
    run = guarded("sh", "-c", script, "sh", orphan, grace=NEVER_S)
    run.ready()
    run.printed("armed")
    run.reach(ORPHANS_LEAD_S)
    run.printed("heard")
    run.reach(KILL_LEAD_S, in_s=0.5)
    assert run.report("exited") == "137"
    assert run.output.read_text().count("heard") == 1


@LINUX_ONLY
def test_forwarded_sigterm_is_not_repeated_before_the_deadline(guarded: Make) -> None:
    loop = "while :; do sleep 0.05; done"
    script = f"setsid sh -c \"$1\" & trap 'kill $!' TERM; echo ready; {loop}"
    run = guarded("sh", "-c", script, "sh", f"trap 'echo heard' TERM; echo armed; {loop}", grace=NEVER_S)
    run.printed("armed")
    run.ready()
    run.reach(TERM_LEAD_S)
    run.printed("heard")
    run.reach(KILL_LEAD_S, in_s=0.5)
    assert run.report("exited") == "137"
    assert run.output.read_text().count("heard") == 1


@LINUX_ONLY
@pytest.mark.parametrize("request_line", ["end 15", "stop 15"])
def test_descendant_in_another_session_receives_one_sigterm(guarded: Make, request_line: str) -> None:
    script = "trap 'echo heard' TERM; echo ready; while :; do sleep 0.05; done"
    run = guarded("setsid", "--fork", "--wait", "sh", "-c", script, grace=NEVER_S, command_only=True)
    run.ready()
    run.send(request_line)
    run.printed("heard")
    run.reach(KILL_LEAD_S, in_s=0.5)
    run.report("exited")
    assert run.output.read_text().count("heard") == 1


@LINUX_ONLY
@pytest.mark.parametrize("status", [0, 1])
def test_keep_daemons_leaves_background_jobs_only_after_success(guarded: Make, status: int) -> None:
    run = guarded("sh", "-c", f"nohup sleep 60 & exit {status}", keep_daemons=True)
    run.report("exited")
    assert bool(guard_program.running(run.pid)) == (status == 0)


@LINUX_ONLY
@pytest.mark.shows("I8")
def test_keep_daemons_stops_background_jobs_after_ctrl_c(guarded: Make) -> None:
    script = "trap 'exit 0' INT; sh -c 'echo ready; exec sleep 60' & wait"
    run = guarded("sh", "-c", script, keep_daemons=True)
    run.ready()
    run.send("signal 2")
    assert run.report("exited") == "0"
    assert guard_program.running(run.pid) == {}


def test_stopped_pipeline_does_not_commit_truncated_input(guarded: Make) -> None:
    run = guarded(
        "sh", "-c", "sleep 60 | (sh -c 'echo ready; read line; echo commit'; exit)", grace=NEVER_S, command_only=True
    )
    run.ready()
    run.send("stop 15")
    assert run.report("exited") == "143"
    assert "commit" not in run.output.read_text()


@LINUX_ONLY
def test_keep_daemons_also_applies_when_the_lease_expires(guarded: Make) -> None:
    run = guarded("sh", "-c", f"{STARTS_DAEMON}; ({IGNORES_TERM}); exit", keep_daemons=True, grace=NEVER_S)
    run.ready()
    run.reach(ORPHANS_LEAD_S)
    assert run.report("ending") == "lease"
    run.reach(KILL_LEAD_S)
    assert run.report("exited") == "143"
    daemon = int(run.output.read_text().split()[0])
    # A process that was just killed can still be listed, but only a live one can be stopped.
    os.kill(daemon, signal.SIGSTOP)
    await_state(daemon, "stopped")
    guard_program.signal_all(daemon, signal.SIGKILL)


UNPRIVILEGED_GUARD = (sys.executable, str(Path(__file__).with_name("program_unprivileged_guard.py")))


@LINUX_ONLY
def test_unkillable_command_is_reported_and_awaited(guarded: Make) -> None:
    run = guarded("sh", "-c", IGNORES_TERM, grace=0.1, program=(*UNPRIVILEGED_GUARD, "nothing"))
    run.ready()
    run.send("end 15")
    assert int(run.report("survived")) == run.pid
    os.kill(run.pid, signal.SIGKILL)
    assert run.report("exited") == "137"


@LINUX_ONLY
@pytest.mark.shows("I8")
def test_slow_proc_scan_does_not_delay_kill(guarded: Make) -> None:
    slow = (sys.executable, str(Path(__file__).with_name("program_slow_guard.py")))
    run = guarded("sh", "-c", IGNORES_TERM, grace=NEVER_S, program=slow)
    pid = run.pid
    run.ready()
    run.reach(TERM_LEAD_S)
    assert run.report("ending") == "lease"
    run.reach(KILL_LEAD_S, in_s=0)
    eventually(lambda: not guard_program.running(pid), WITHIN_S, "the command exits")


@LINUX_ONLY
@pytest.mark.shows("I8")
def test_process_stuck_in_exec_does_not_delay_kill(guarded: Make) -> None:
    blocked = (sys.executable, str(Path(__file__).with_name("program_blocked_stat_guard.py")))
    run = guarded("sh", "-c", "timeout 100 sh -c 'echo ready; exec sleep 100'; exit 1", program=blocked)
    pid = run.pid
    run.ready()
    run.reach(TERM_LEAD_S)
    eventually(lambda: not guard_program.running(pid), WITHIN_S, "the command exits")


@LINUX_ONLY
@pytest.mark.shows("I8")
def test_command_whose_main_thread_exited_is_killed(guarded: Make) -> None:
    # The process looks like a zombie, although its other thread is still running.
    code = (
        "import ctypes, threading, time; threading.Thread(target=time.sleep, args=(100,)).start(); "
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    run = guarded(sys.executable, "-c", code)
    await_state(run.pid, "zombie")
    run.reach(TERM_LEAD_S)
    run.report("exited")


@pytest.mark.shows("I8")
def test_killing_lock_during_shutdown_skips_grace_period(guarded: Make) -> None:
    # With nested ``tenure lock`` commands, the outer guard kills the inner one and the outer lease is then released.
    run = guarded("sh", "-c", IGNORES_TERM, grace=NEVER_S)
    run.ready()
    run.send("end 15")
    assert run.report("ending") == "signal"
    run.close_control()
    assert run.report("exited") == "137"


@LINUX_ONLY
@pytest.mark.parametrize("ends", [True, False])
@pytest.mark.shows("I8")
def test_exit_is_not_reported_while_unkillable_process_runs(guarded: Make, ends: bool) -> None:
    run = guarded("sh", "-c", f"({IGNORES_TERM}) & exit 4", grace=0.1, program=(*UNPRIVILEGED_GUARD, "command"))
    survivor = int(run.report("survived"))
    assert survivor in (guard_program.running(run.pid) or {})
    if ends:
        os.kill(survivor, signal.SIGKILL)
        assert run.report("exited") == "4"
    else:
        run.reach(0, in_s=1)
        assert run.report("outlived") == "4"
        assert boot_clock() >= run.deadline, "the guard must wait for the survivor until the deadline"


@pytest.mark.parametrize(("children", "named"), [({32767: 32700}, 32767), ({}, 300)])
def test_survivor_is_the_parent_although_pids_have_wrapped_around(
    children: dict[int, int], named: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard_program, "descendants", lambda ancestor, recursive: children)
    assert guard_program.topmost({300: 32700, 32767: 32700}) == named


@pytest.mark.parametrize("visible", [None, {}], ids=["no proc", "process hidden"])
@pytest.mark.shows("I8")
def test_guard_falls_back_to_process_group_when_proc_is_hidden(
    visible: dict[int, int] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With ``hidepid`` (systemd's ``ProtectProc=``), /proc hides a program that is executable but not readable."""
    monkeypatch.setattr(guard_program, "running", lambda session: visible)
    monkeypatch.setattr(guard_program, "proc_hides_processes", lambda: visible is not None)
    with subprocess.Popen(["sleep", "100"], start_new_session=True) as process:
        assert guard_program.session_is_alive(process.pid)
        guard_program.signal_all(process.pid, signal.SIGKILL)
        assert process.wait(WITHIN_S) == -signal.SIGKILL
    assert not guard_program.session_is_alive(process.pid)


@LINUX_ONLY
def test_stopped_command_is_terminated(guarded: Make) -> None:
    run = guarded("sh", "-c", "kill -STOP $$; exit 1", grace=NEVER_S)
    await_state(run.pid, "stopped")
    run.reach(TERM_LEAD_S)
    assert run.report("exited") == "143"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGUSR1])
def test_signals_are_forwarded_without_kill(guarded: Make, number: int) -> None:
    run = guarded("sh", "-c", f"trap 'echo got; exit 6' {int(number)}; echo ready; while :; do sleep 0.05; done")
    run.ready()
    run.send(f"signal {int(number)}")
    assert run.report("exited") == "6"


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="only Linux tells a child that its parent died")
def test_the_command_dies_with_its_guard(guarded: Make) -> None:
    run = guarded("sleep", "100")
    pid = run.pid
    run.process.kill()
    eventually(lambda: not group_lives(pid), WITHIN_S, "the command died with its guard")


# The shell would die with the guard, but its background child stops only if the guard kills it.
WITH_CHILD = f"({IGNORES_TERM}) & wait"


def assert_stops_without_lock(run: Guarded) -> None:
    """Simulate the death of ``tenure lock``. The command's processes must die, and the guard exit."""
    pid = run.pid
    run.ready()
    run.close_control()
    assert run.report("ending") == "orphaned"
    assert run.report("exited") == "143"
    assert not group_lives(pid)
    assert run.process.wait(WITHIN_S) == 0


@pytest.mark.shows("I8")
def test_guard_works_when_stderr_is_a_broken_pipe(guarded: Make) -> None:
    read, write = os.pipe()
    run = guarded("sh", "-c", WITH_CHILD, grace=0.2, stderr=write)
    os.close(write)
    os.close(read)
    assert_stops_without_lock(run)


@pytest.mark.shows("I8")
def test_guard_works_when_stderr_is_full(guarded: Make) -> None:
    read, write = os.pipe()
    run = guarded("sh", "-c", WITH_CHILD, grace=0.2, stderr=write)
    fill(write)
    try:
        assert_stops_without_lock(run)
    finally:
        os.close(read)
        os.close(write)


@pytest.mark.shows("I8")
def test_guard_works_when_stderr_is_closed(guarded: Make) -> None:
    program = ("sh", "-c", 'exec "$@" 2>&-', "sh", sys.executable)
    assert_stops_without_lock(guarded("sh", "-c", WITH_CHILD, grace=0.2, program=program))


@pytest.mark.shows("I8")
def test_guard_kills_command_on_internal_error(guarded: Make) -> None:
    run = guarded("sh", "-c", WITH_CHILD)
    pid = run.pid
    run.ready()
    run.send("deadline soon")
    assert run.report("exited") == "137"
    assert not group_lives(pid)
    assert run.process.wait(WITHIN_S) == 0
    assert b"the guard process failed" in run.output.read_bytes()


@pytest.mark.shows("I8")
def test_command_is_not_started_after_deadline(guarded: Make) -> None:
    run = guarded("sh", "-c", "echo ran", lease_s=0.0)
    assert run.report("late") == ""
    assert run.process.wait(WITHIN_S) == 1
    assert run.output.read_bytes() == b""
