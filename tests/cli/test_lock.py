"""Tests for ``tenure lock`` against a real Raft group.

They cover exit statuses and signals, and check that the command is dead before another process can acquire the lease
(scenario A3).
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure as api
from tenure.cli.guarded.signals import Effect, Relay, Signals, until_signal
from tenure.cli.main import Signalled
from tenure.core.problems import NO_WORKER_S
from tenure.electors.reports.status import read_elections
from tenure.health.elections import election_problems
from tenure.runtime.steps import without_loop
from tests.cli.support_cli import WITHIN_S, environ, fill, is_one_line, tenure
from tests.cli.support_lock import IGNORES_TERM, Locks, lines
from tests.cli.support_lock import locks as locks
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

FINISHES_CHILD = (sys.executable, str(Path(__file__).with_name("program_finishes_child.py")))
NEEDS_PROC = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture(scope="module")
def group(tenure_group: NodeGroup) -> NodeGroup:
    tenure_group.start()
    return tenure_group


@pytest.fixture(scope="module")
def coordinator(group: NodeGroup) -> Iterator[api.Coordinator]:
    with api.connect(group.endpoints) as coordinator:
        yield coordinator


def test_command_is_stopped_before_a_better_process_takes_over(locks: Locks, tmp_path: Path) -> None:
    log = tmp_path / "log"
    options = ("preferred", "--wait", "120", "--strategy", "ranked", "--preempt-after", "0.2")
    script = f"trap 'sleep 0.3; echo stopped >> {log}; exit 0' TERM; echo worse >> {log}; sleep 600 & wait"
    worse = locks.start(*options, "--rank", "2", "--", "sh", "-c", script)
    eventually(log.exists, 60.0, "the only candidate leads")
    assert locks.run(*options, "--rank", "1", "--", "sh", "-c", f"echo better >> {log}").returncode == 0
    assert "a better candidate is waiting" in worse.communicate(timeout=60)[1]
    assert (worse.returncode, log.read_text().split()) == (75, ["worse", "stopped", "better"])


def test_a_long_wait_is_logged_by_default(locks: Locks, coordinator: api.Coordinator) -> None:
    with api.Lock(coordinator, "busy"):
        waiting = locks.start("busy", "--wait", "60", "--", "true")
        assert waiting.stderr is not None
        assert "lock.waiting name=busy" in waiting.stderr.readline()
    assert waiting.wait(60) == 0


@pytest.mark.shows("S11")
def test_waiting_lock_survives_a_signal_for_log_rotation(locks: Locks, coordinator: api.Coordinator) -> None:
    with api.Lock(coordinator, "rotated"):
        waiting = locks.start("rotated", "--wait", "120", "--", "sleep", "600")
        eventually(lambda: coordinator.state("rotated").waiting, WITHIN_S)
        waiting.send_signal(signal.SIGUSR1)
        waiting.terminate()
        assert waiting.wait(WITHIN_S) == 128 + signal.SIGTERM


@pytest.mark.shows("P7")
def test_command_that_has_completed_is_never_missed(locks: Locks, coordinator: api.Coordinator) -> None:
    options = ("--wait", "60", "--strategy", "ranked", "--preempt-after", "5")
    assert locks.run("done", *options, "--", "true").returncode == 0
    (election,) = without_loop(read_elections(coordinator, "done"))
    assert not election_problems([election], election.last_active.timestamp() + NO_WORKER_S + 1)


@pytest.mark.shows("T13")
def test_unused_slot_is_no_problem(locks: Locks, coordinator: api.Coordinator) -> None:
    options = ("--max-leaders", "2", "--wait", "60", "--strategy", "ranked", "--preempt-after", "600")
    locks.start("unused", *options, "--", "sleep", "600")
    eventually(lambda: any(each.leaders for each in without_loop(read_elections(coordinator, "unused"))), WITHIN_S)
    (election,) = without_loop(read_elections(coordinator, "unused"))
    assert not election_problems([election], election.last_active.timestamp() + 3600)


def test_preemptible_command_steps_down_on_request(locks: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    options = ("maintained", "--wait", "120", "--strategy", "ranked", "--preempt-after", "600", "--", "sleep", "600")
    first = locks.start(*options)
    eventually(lambda: holder_token(coordinator, "maintained"), 60.0)
    locks.start(*options)
    eventually(lambda: any(each.standbys for each in without_loop(read_elections(coordinator, "maintained"))), 60.0)
    assert tenure(["step-down", "maintained", "--connect", locks.endpoints], tmp_path).returncode == 0
    assert ("an operator has asked" in first.communicate(timeout=60)[1], first.returncode) == (True, 75)


@pytest.mark.parametrize("options", ["--rank 1", "--strategy random --preempt-after 5", "--strategy fifo --metadata 1"])
def test_invalid_strategy_options_are_refused(locks: Locks, options: str) -> None:
    refused = locks.run("preferred", *options.split(), "--", "true")
    assert (refused.returncode, "see --strategy" in refused.stderr) == (2, True)


def holder_token(coordinator: api.Coordinator, name: str) -> int | None:
    leader = coordinator.state(name).leader
    return None if leader is None else int(leader.token)


def test_command_gets_lease_variables_and_exit_status_is_returned(locks: Locks) -> None:
    first = locks.run("env", "--", "sh", "-c", "echo $TENURE_NAME $TENURE_TOKEN $TENURE_SLOT; exit 7")
    second = locks.run("env", "--", "sh", "-c", "echo $TENURE_NAME $TENURE_TOKEN $TENURE_SLOT")
    assert (first.returncode, second.returncode) == (7, 0), first.stderr + second.stderr
    (name, token, slot), (_, later, _) = first.stdout.split(), second.stdout.split()
    assert (name, slot) == ("env", "0")
    assert int(later) > int(token)
    assert first.stderr == second.stderr == ""


def test_worker_version_is_shown_with_lease(locks: Locks, coordinator: api.Coordinator) -> None:
    locks.start("versioned", "--worker-version", "1.4.2", "--", "sleep", "60")
    eventually(lambda: [lease.worker_version for lease in coordinator.leases("versioned")] == ["1.4.2"], 20.0)
    refused = locks.run("versioned", "--worker-version", "x" * 65, "--", "true")
    assert (refused.returncode, "worker_version" in refused.stderr) == (2, True)


@pytest.mark.parametrize(("minimum", "lease_time"), [("0", 10), ("90", 90)])
def test_the_default_lease_is_short_and_covers_the_minimum(
    locks: Locks, coordinator: api.Coordinator, minimum: str, lease_time: int
) -> None:
    name = f"default-{minimum}"
    locks.start(name, "--min-lease-time", minimum, "--", "sleep", "60")
    eventually(lambda: holder_token(coordinator, name), 20.0)
    (lease,) = coordinator.leases(name)
    assert lease.lease_time == lease_time


def test_the_lease_is_extended_for_as_long_as_the_command_runs(locks: Locks, coordinator: api.Coordinator) -> None:
    running = locks.start("long", "--lease-time", "8", "--", "sleep", "8")
    eventually(lambda: holder_token(coordinator, "long"), WITHIN_S)
    token = holder_token(coordinator, "long")
    lease = coordinator.acquire("long", wait_time=WITHIN_S)
    assert running.wait(WITHIN_S) == 0, running.communicate()
    assert lease is not None
    assert token is not None
    assert lease.token > token
    lease.release()


def test_command_killed_by_signal_exits_128_plus_n(locks: Locks) -> None:
    assert locks.run("sig", "--", "sh", "-c", "kill -9 $$").returncode == 137


def test_a_second_contender_exits_75_and_names_the_holder(locks: Locks, coordinator: api.Coordinator) -> None:
    first = locks.start("busy", "--", "sleep", "100")
    eventually(lambda: holder_token(coordinator, "busy"), WITHIN_S)
    second = locks.run("busy", "--", "echo", "ran")
    assert second.returncode == 75
    assert second.stdout == ""
    assert is_one_line(second.stderr)
    assert str(first.pid) in second.stderr, "the message must name the holder's pid"
    assert str(holder_token(coordinator, "busy")) in second.stderr


def test_max_leaders_assigns_separate_slots(locks: Locks, coordinator: api.Coordinator) -> None:
    locks.start("pool", "--max-leaders", "2", "--", "sleep", "100")
    eventually(lambda: holder_token(coordinator, "pool"), WITHIN_S)
    second = locks.run("pool", "--max-leaders", "2", "--", "sh", "-c", "echo $TENURE_SLOT")
    assert (second.returncode, second.stdout) == (0, "1\n")


def test_wait_option_waits_for_release(locks: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    locks.start("line", "--", "sh", "-c", "until [ -e finish ]; do sleep 0.02; done; echo first >> order")
    eventually(lambda: holder_token(coordinator, "line"), WITHIN_S)
    second = locks.start("line", "--wait", "60", "--", "sh", "-c", "echo second >> order")
    eventually(lambda: coordinator.state("line").waiters, WITHIN_S)
    (tmp_path / "finish").touch()
    assert second.wait(WITHIN_S) == 0
    assert lines(tmp_path / "order") == ["first", "second"]


def test_sigterm_stops_command_and_releases_lease(locks: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    first = locks.start(
        "nightly", "--lease-time", "600", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; sleep 100; exit 0"
    )
    eventually(lambda: lines(tmp_path / "pid"), WITHIN_S)
    first.terminate()
    lease = coordinator.acquire("nightly", wait_time=WITHIN_S)
    assert lease is not None
    lease.release()
    assert first.wait(WITHIN_S) == 143
    assert not group_lives(int(lines(tmp_path / "pid")[0]))


def test_sigkill_follows_sigterm_after_grace_period(locks: Locks, tmp_path: Path) -> None:
    first = locks.start("deaf", "--grace", "0.3", "--", *IGNORES_TERM, str(tmp_path / "beats"))
    eventually(lambda: lines(tmp_path / "beats"), WITHIN_S)
    first.terminate()
    assert first.wait(WITHIN_S) == 137


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGUSR1, signal.SIGQUIT])
def test_signals_are_forwarded_to_command(locks: Locks, tmp_path: Path, number: int) -> None:
    script = f"trap 'exit 9' {int(number)}; echo $$ > {tmp_path}/pid; while :; do sleep 0.05; done"
    first = locks.start(f"signal-{int(number)}", "--", "sh", "-c", script)
    eventually(lambda: lines(tmp_path / "pid"), WITHIN_S)
    first.send_signal(number)
    assert first.wait(WITHIN_S) == 9


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_worker_can_let_its_children_finish(locks: Locks, number: int) -> None:
    first = locks.start("warm-shutdown", "--signal-command-only", "--", *FINISHES_CHILD)
    assert first.stdout is not None
    assert first.stdout.readline() == "ready\n"
    first.send_signal(number)
    assert first.communicate(timeout=30)[0] == "0\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_signal_reaches_children_by_default(locks: Locks, number: int) -> None:
    """Otherwise a child such as ``psql`` would see the end of its input, and commit truncated data."""
    first = locks.start("whole-session", "--", *FINISHES_CHILD)
    assert first.stdout is not None
    assert first.stdout.readline() == "ready\n"
    first.send_signal(number)
    assert first.communicate(timeout=30)[0] == f"{-number}\n"


@NEEDS_PROC
@pytest.mark.parametrize("locale", [None, "C", "C.UTF-8"])
def test_command_inherits_the_locale(locks: Locks, monkeypatch: pytest.MonkeyPatch, locale: str | None) -> None:
    for name in ("LANG", "LC_ALL", "LC_CTYPE"):
        monkeypatch.delenv(name, raising=False)
    if locale:
        monkeypatch.setenv("LC_CTYPE", locale)
    assert locks.run("locale", "--", "sh", "-c", "echo ${LC_CTYPE-None}").stdout == f"{locale}\n"


def test_interrupted_wait_leaves_queue(locks: Locks, coordinator: api.Coordinator) -> None:
    lease = coordinator.acquire("queue", lease_time=30.0)
    assert lease is not None
    waiting = locks.start("queue", "--wait", "100", "--", "echo", "ran")
    eventually(lambda: coordinator.state("queue").waiters == 1, WITHIN_S)
    waiting.send_signal(signal.SIGINT)
    assert waiting.wait(WITHIN_S) == 130
    out, err = waiting.communicate()
    assert (out, "Traceback" in err) == ("", False)
    eventually(lambda: coordinator.state("queue").waiters == 0, WITHIN_S)
    lease.release()
    again = coordinator.acquire("queue")
    assert again is not None, "a waiter that gave up must not get the lease"
    again.release()


def test_sigwinch_does_not_interrupt_wait(locks: Locks, coordinator: api.Coordinator) -> None:
    lease = coordinator.acquire("resized", lease_time=30.0)
    assert lease is not None
    waiting = locks.start("resized", "--wait", "100", "--", "echo", "ran")
    eventually(lambda: coordinator.state("resized").waiters == 1, WITHIN_S)
    waiting.send_signal(signal.SIGWINCH)
    lease.release()
    out, err = waiting.communicate(timeout=20)
    complaints = [line for line in err.splitlines() if "lock.waiting" not in line]
    assert (waiting.returncode, out, complaints) == (0, "ran\n", [])


def test_command_inherits_file_descriptors(group: NodeGroup, tmp_path: Path) -> None:
    (tmp_path / "given").write_text("through the third\n")
    lock = [sys.executable, "-m", "cluster", "lock", "third", "--connect", group.endpoints, "--", "cat", "/dev/fd/3"]
    shell = ["sh", "-c", 'exec "$@" 3<given', "sh", *lock]
    result = subprocess.run(shell, cwd=tmp_path, env=environ(), capture_output=True, text=True, timeout=30, check=False)
    assert (result.stdout, result.stderr) == ("through the third\n", "")


def test_unreachable_nodes_exit_69(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    result = tenure(["lock", "x", "--connect", f"127.0.0.1:{port}", "--timeout", "1", "--", "echo", "ran"], tmp_path)
    assert result.returncode == 69
    assert result.stdout == ""
    assert is_one_line(result.stderr), result.stderr


@pytest.mark.parametrize(("program", "status"), [("/no/such/program", 127), ("/etc/passwd", 126)])
def test_unrunnable_command_leaves_lock_free(
    locks: Locks, coordinator: api.Coordinator, program: str, status: int
) -> None:
    result = locks.run("unrunnable", "--", program)
    assert result.returncode == status
    assert is_one_line(result.stderr)
    assert holder_token(coordinator, "unrunnable") is None


def test_short_command_holds_lease_for_min_lease_time(locks: Locks, coordinator: api.Coordinator) -> None:
    """This simulates cron starting the same command on several machines whose clocks differ slightly."""
    times = ("--lease-time", "100", "--min-lease-time", "100")
    first, second = (locks.run("cron", *times, "--", "echo", "ran") for _ in range(2))
    assert (first.returncode, first.stdout) == (0, "ran\n"), first.stderr
    assert (second.returncode, second.stdout) == (75, ""), second.stderr
    assert coordinator.acquire("cron") is None


def test_min_lease_time_is_ignored_if_command_never_ran(
    locks: Locks, coordinator: api.Coordinator, tmp_path: Path
) -> None:
    program = tmp_path / "program"
    program.write_text("#!/no/such/interpreter\n")
    program.chmod(0o755)
    assert locks.run("never-ran", "--min-lease-time", "60", "--", str(program)).returncode == 127
    lease = coordinator.acquire("never-ran")
    assert lease is not None
    lease.release()


def test_min_lease_time_is_ignored_if_signaled_during_grant(coordinator: api.Coordinator) -> None:
    async def ended_when_granted() -> None:
        signals: Signals = asyncio.Queue()

        async def grant() -> api.aio.Lease | None:
            lease = await coordinator.aio.acquire("ended", min_lease_time=60)
            signals.put_nowait(Relay(signal.SIGTERM, signal.SIGTERM, Effect.STOP))
            return lease

        await until_signal(grant(), signals)

    with pytest.raises(Signalled) as raised:
        asyncio.run(ended_when_granted())
    assert raised.value.number == signal.SIGTERM
    assert coordinator.acquire("ended") is not None


def test_min_lease_time_above_lease_time_is_rejected(locks: Locks) -> None:
    result = locks.run("least", "--lease-time", "30", "--min-lease-time", "31", "--", "true")
    assert (result.returncode, "--min-lease-time 31" in result.stderr) == (2, True), result.stderr


def test_leftover_processes_are_killed_before_release(locks: Locks, tmp_path: Path) -> None:
    beats = tmp_path / "beats"
    script = f'"$0" "$1" {beats} & until [ -s {beats} ]; do sleep 0.02; done'
    first = locks.run("leftover", "--grace", "0.2", "--", "sh", "-c", script, *IGNORES_TERM)
    assert first.returncode == 0
    count = len(lines(beats))
    assert count
    second = locks.run("leftover", "--", "true")
    assert second.returncode == 0
    assert len(lines(beats)) == count


def group_lives(pid: int) -> bool:
    try:
        os.killpg(pid, 0)
    except ProcessLookupError:
        return False
    return True


def interrupt_holder(locks: Locks, tmp_path: Path, name: str, signum: int) -> subprocess.Popen[str]:
    """Send a signal to a ``tenure lock`` process, and check that its command dies before the next one starts.

    The first command ignores SIGTERM. Returns the process that received the signal.
    """
    beats = tmp_path / "beats"
    first = locks.start(name, "--lease-time", "5", "--grace", "0.3", "--", *IGNORES_TERM, str(beats))
    eventually(lambda: lines(beats), WITHIN_S)
    program = "import sys, time; open(sys.argv[1], 'w').write(repr(time.monotonic()))"
    second = locks.start(name, "--wait", "60", "--", sys.executable, "-c", program, str(tmp_path / "second"))
    first.send_signal(signum)
    try:
        assert second.wait(WITHIN_S) == 0, second.communicate()
    finally:
        first.send_signal(signal.SIGCONT)
    assert float(lines(beats)[-1]) < float((tmp_path / "second").read_text())
    return first


@pytest.mark.shows("A3", "I8")
def test_command_of_paused_lock_dies_before_next_starts(locks: Locks, tmp_path: Path) -> None:
    first = interrupt_holder(locks, tmp_path, "stopped", signal.SIGSTOP)
    assert first.wait(WITHIN_S) != 0, "an interrupted run must not report success"


@pytest.mark.shows("A3")
def test_command_dies_when_lock_is_killed(locks: Locks, tmp_path: Path) -> None:
    first = interrupt_holder(locks, tmp_path, "killed", signal.SIGKILL)
    assert "was killed; terminating" in first.communicate()[1], "the command must not run until the deadline"


def test_revoked_lease_stops_command(locks: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    beats = tmp_path / "beats"
    first = locks.start("called-in", "--lease-time", "600", "--grace", "0.2", "--", *IGNORES_TERM, str(beats))
    eventually(lambda: lines(beats), WITHIN_S)
    result = tenure(["revoke", "called-in"], tmp_path, env={"TENURE_CONNECT": locks.endpoints})
    assert result.returncode == 0, result.stderr
    assert first.wait(WITHIN_S) == 137
    assert "revoked" in first.communicate()[1]
    lease = coordinator.acquire("called-in", wait_time=WITHIN_S)
    assert lease is not None
    lease.release()


@pytest.mark.parametrize("reader", ["gone", "stopped"])
@pytest.mark.shows("A3")
def test_revoked_lease_stops_command_when_stderr_is_unwritable(
    locks: Locks, coordinator: api.Coordinator, tmp_path: Path, reader: str
) -> None:
    beats = tmp_path / "beats"
    read, write = os.pipe()
    if reader == "gone":
        os.close(read)
    else:
        fill(write)
    options = ("--lease-time", "600", "--grace", "0.2", "--log-level", "info")
    script = f'"$0" "$1" {beats} & wait'
    first = locks.start(f"unheard-{reader}", *options, "--", "sh", "-c", script, *IGNORES_TERM, stderr=write)
    os.close(write)
    try:
        eventually(lambda: lines(beats), 20.0)
        result = tenure(["revoke", f"unheard-{reader}"], tmp_path, env={"TENURE_CONNECT": locks.endpoints})
        assert result.returncode == 0, result.stderr
        lease = coordinator.acquire(f"unheard-{reader}", wait_time=WITHIN_S)
        assert lease is not None, "the lease is released after the command exits"
        count = len(lines(beats))
        lease.release()
        assert first.wait(WITHIN_S) == 143
        assert len(lines(beats)) == count
    finally:
        if reader == "stopped":
            os.close(read)


@pytest.mark.shows("A3")
def test_command_is_stopped_if_its_lease_cannot_be_renewed(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, size=1) as group:
        own = Locks(group, tmp_path)
        try:
            beats = tmp_path / "beats"
            first = own.start("cut-off", "--lease-time", "5", "--grace", "0.3", "--", *IGNORES_TERM, str(beats))
            eventually(lambda: lines(beats), WITHIN_S)
            for node in group.nodes:
                node.pause()
            assert first.wait(WITHIN_S) == 137
            assert "could not be renewed in time" in first.communicate()[1]
        finally:
            own.close()


def test_killing_guard_stops_command_and_releases_lease(
    locks: Locks, coordinator: api.Coordinator, tmp_path: Path
) -> None:
    beats = tmp_path / "beats"
    first = locks.start("guardless", "--lease-time", "600", "--", *IGNORES_TERM, str(beats))
    eventually(lambda: lines(beats), WITHIN_S)
    listed = subprocess.run(["ps", "-A", "-o", "ppid=,pid="], capture_output=True, text=True, check=True).stdout
    (guard,) = [int(pid) for parent, pid in map(str.split, listed.splitlines()) if int(parent) == first.pid]
    os.kill(guard, signal.SIGKILL)
    assert first.wait(WITHIN_S) == 1
    assert "guard" in first.communicate()[1]
    count = len(lines(beats))
    lease = coordinator.acquire("guardless", wait_time=WITHIN_S)
    assert lease is not None
    lease.release()
    assert len(lines(beats)) == count
