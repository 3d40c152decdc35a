"""Tests for ``tenure run``. ``test_lock.py`` and ``test_guard.py`` cover how a command is stopped without its lease."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import tenure as api
from tenure.cli.guarded import run
from tenure.cli.main import actions_of, make_parser
from tenure.core.problems import NO_WORKER_S
from tenure.core.values import Outcome
from tenure.electors.leadership.campaign import Campaign, Preference
from tenure.electors.reports.status import read_elections
from tenure.electors.reports.step_downs import request_step_down
from tenure.health.elections import election_problems
from tenure.runtime.errors import AuthenticationError
from tenure.runtime.steps import without_loop
from tests.cli.support_cli import WITHIN_S, is_one_line, tenure
from tests.cli.support_lock import Locks, lines
from tests.docs.support_terminals import Reader, as_replica, create_credentials, the_one_of
from tests.support import eventually
from tests.support.nodes import NodeGroup

FINISHES_CHILD = (sys.executable, str(Path(__file__).with_name("program_finishes_child.py")))
SINGLE = "exec env TENURE_LISTEN=127.0.0.1:7101 TENURE_SINGLE=1 tenure run"


@pytest.fixture(scope="module")
def coordinator(tenure_group: NodeGroup) -> Iterator[api.Coordinator]:
    tenure_group.start()
    with api.connect(tenure_group.endpoints, timeout=WITHIN_S) as coordinator:
        yield coordinator


@pytest.fixture
def runs(tenure_group: NodeGroup, coordinator: api.Coordinator, tmp_path: Path) -> Iterator[Locks]:
    made = Locks(tenure_group, tmp_path, "run")
    yield made
    made.close()


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the next line of the log that contains ``text``."""
    assert process.stderr is not None
    return next(line for line in process.stderr if text in line)


@pytest.mark.quick
@pytest.mark.shows("Q7")
def test_example_for_a_laptop_hands_over_and_says_who_leads(tmp_path: Path) -> None:
    line = "exec " + run.EXAMPLE.splitlines()[-1].replace("{prog}", "tenure")
    with Reader(tmp_path) as reader:
        first = the_one_of([reader.start(line)], "this replica leads 'clock' with token")
        second = the_one_of([reader.start(line)], f":{first.process.pid}; this replica is a standby")
        first.end(signal.SIGINT)
        assert (first.process.returncode, "the command has stopped" in first.printed()) == (0, True)
        the_one_of([second], "; starting sh")


def test_two_commands_share_a_node_and_a_target_on_the_command_line_starts_none(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        client = reader.start(f"{SINGLE} client --timeout 1 --connect 127.0.0.1:7101 -- sleep 600")
        the_one_of([client], "still waiting for the lease")
        assert not (tmp_path / "tenure-data").exists()
        for each in (*(reader.start(f"{SINGLE} {name} -- sleep 600") for name in ("one", "two")), client):
            the_one_of([each], "; starting sleep")


@pytest.mark.shows("P15")
def test_standby_outlasts_errors_and_the_longest_single_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    lease = object()
    answers = [None, api.Unavailable("it is down", "wait"), AuthenticationError("it refuses", "wait"), lease]
    monkeypatch.setattr(Campaign, "acquire", mock.AsyncMock(side_effect=answers))
    monkeypatch.setattr(run, "RETRY_S", 0.0)
    parser = make_parser("run", actions_of("run")[""], "tenure")
    args = parser.finish(parser.parse_args(["patient", "--connect", "local"]), {})
    args.rest = ["true"]

    async def stand_by() -> object:
        return await run.Runner(mock.Mock(), args, Preference(), None, asyncio.Queue())._stand_by(0.0)

    assert asyncio.run(stand_by()) is lease


@pytest.mark.shows("P7")
def test_command_that_was_stopped_everywhere_is_a_problem(runs: Locks, coordinator: api.Coordinator) -> None:
    holder = runs.start("gone", "--", "sleep", "600")
    read_until(holder, "starting")
    holder.terminate()
    assert holder.wait(WITHIN_S) == 0
    (election,) = without_loop(read_elections(coordinator, "gone"))
    limit = election.last_active.timestamp() + NO_WORKER_S
    assert not election_problems([election], limit - 1)
    assert [each.kind for each in election_problems([election], limit + 1)] == ["dead"]


@pytest.mark.shows("Q6")
def test_replica_is_a_standby_again_after_a_preemption_and_a_step_down(
    runs: Locks, coordinator: api.Coordinator, tmp_path: Path
) -> None:
    def start(rank: int) -> subprocess.Popen[str]:
        options = f"stays --strategy ranked --preempt-after 0.2 --rank {rank}".split()
        return runs.start(*options, "--", "sh", "-c", f"echo {rank} >> {log}; exec sleep 600")

    def await_terms(*ranks: str) -> None:
        eventually(lambda: lines(log) == list(ranks), WITHIN_S)

    def await_standby() -> None:
        eventually(lambda: any(each.standbys for each in without_loop(read_elections(coordinator, "stays"))), WITHIN_S)

    log = tmp_path / "log"
    worse = start(2)
    await_terms("2")
    better = start(1)
    await_terms("2", "1")
    await_standby()
    assert tenure(["step-down", "stays", "--for", "600", "--connect", runs.endpoints], tmp_path).returncode == 0
    await_terms("2", "1", "2")
    assert better.poll() is None
    worse.terminate()
    assert worse.wait(WITHIN_S) == 0
    await_terms("2", "1", "2", "1")


@pytest.mark.shows("Q6", "Q12")
def test_sigterm_during_a_step_down_ends_the_process_and_is_not_repeated(
    runs: Locks, coordinator: api.Coordinator, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    script = (
        f"trap 'echo term >> {log}' TERM; trap 'echo end >> {log}; exit' WINCH; echo began >> {log}; "
        "while :; do sleep 0.05; done"
    )
    options = ["leaves", "--grace", "120"]
    holder = runs.start(*options, "--", "sh", "-c", script)
    eventually(lambda: lines(log), WITHIN_S)
    runs.start(*options, "--", "sleep", "600")
    eventually(lambda: any(each.standbys for each in without_loop(read_elections(coordinator, "leaves"))), WITHIN_S)
    without_loop(request_step_down(coordinator, "leaves"))
    eventually(lambda: "term" in lines(log), WITHIN_S)
    holder.terminate()
    # Pending signals are delivered in the order of their numbers, so this one comes second.
    holder.send_signal(signal.SIGWINCH)
    assert (holder.wait(WITHIN_S), lines(log)) == (0, ["began", "term", "end"])


def test_each_leader_of_a_group_gets_its_own_slot(runs: Locks, tmp_path: Path) -> None:
    log = tmp_path / "log"
    for weight in ("1", "3"):
        options = ("--max-leaders", "2", "--strategy", "weighted", "--weight", weight)
        runs.start("slots", *options, "--", "sh", "-c", f"echo $TENURE_SLOT >> {log}; exec sleep 600")
    eventually(lambda: sorted(lines(log)) == ["0", "1"], WITHIN_S)


@pytest.mark.shows("T13")
def test_empty_slot_becomes_overdue(runs: Locks, coordinator: api.Coordinator) -> None:
    runs.start("half", "--max-leaders", "2", "--", "sleep", "600")
    eventually(lambda: any(each.leaders for each in without_loop(read_elections(coordinator, "half"))), WITHIN_S)
    (election,) = without_loop(read_elections(coordinator, "half"))
    later = election.last_active.timestamp() + NO_WORKER_S + 1
    assert [each.kind for each in election_problems([election], later)] == ["overdue"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT])
def test_stop_sends_sigterm_only_to_the_command_and_releases_the_lease(
    runs: Locks, coordinator: api.Coordinator, number: int
) -> None:
    holder = runs.start(f"warm-{number}", "--lease-time", "600", "--", *FINISHES_CHILD)
    assert holder.stdout is not None
    assert holder.stdout.readline() == "ready\n"
    holder.send_signal(number)
    assert (holder.communicate(timeout=WITHIN_S)[0], holder.returncode) == ("0\n", 0)
    assert coordinator.state(f"warm-{number}").leader is None


@pytest.mark.shows("S11")
def test_signals_for_reloading_reach_the_command_and_end_nothing(runs: Locks, tmp_path: Path) -> None:
    log = tmp_path / "log"
    names = ["HUP", "USR1", "USR2"]
    traps = "".join(f"trap 'echo {name} >> {log}' {name}; " for name in names)
    # The command's parent is its guard, which ``systemctl kill`` signals too.
    script = f"{traps}echo $PPID >> {log}; while :; do sleep 0.05; done"
    leader = runs.start("reloads", "--", "sh", "-c", script)
    eventually(lambda: lines(log), WITHIN_S)
    (guard,) = lines(log)
    standby = runs.start("reloads", "--", "sleep", "600")
    read_until(standby, "is a standby")
    for count, name in enumerate(names, 1):
        for process in (int(guard), standby.pid, leader.pid):
            os.kill(process, signal.Signals[f"SIG{name}"])
        # The lambda is only called during this iteration.
        eventually(lambda: lines(log) == [guard, *names[:count]], WITHIN_S)  # noqa: B023
        read_until(standby, f"received SIG{name}")
    leader.terminate()
    assert "has stopped" in read_until(leader, "tenure: the command")
    read_until(standby, "starting sleep")


def test_lost_lease_is_no_failure_of_the_command(runs: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    holder = runs.start("revoked", "--", "sleep", "600")
    read_until(holder, "starting")
    assert tenure(["revoke", "revoked", "--connect", runs.endpoints], tmp_path).returncode == 0
    assert "standby again" in read_until(holder, "because the lease was lost")
    read_until(holder, "starting")
    eventually(lambda: without_loop(read_elections(coordinator, "revoked"))[0].changes, WITHIN_S)
    assert without_loop(read_elections(coordinator, "revoked"))[0].last_error is None


def test_command_that_cannot_be_started_has_failed(runs: Locks, coordinator: api.Coordinator, tmp_path: Path) -> None:
    (tmp_path / "script").write_text("#!/no/such/interpreter\n")
    (tmp_path / "script").chmod(0o700)
    runs.start("broken", "--", "./script")

    def error() -> str:
        found = without_loop(read_elections(coordinator, "broken"))
        return found[0].last_error.message if found and found[0].last_error else ""

    eventually(lambda: error() == "the command could not be started", WITHIN_S)


def test_daemon_that_detaches_is_terminated(runs: Locks, tmp_path: Path) -> None:
    holder = runs.start("detaches", "--grace", "0.5", "--", "sh", "-c", "sleep 600 & echo $! >> children")
    assert "keeps it in the foreground" in read_until(holder, "children were still running")
    read_until(holder, "exited with status 0")
    with pytest.raises(ProcessLookupError):
        os.kill(int(lines(tmp_path / "children")[0]), 0)


def test_pause_doubles_to_its_limit_until_the_command_outlasts_that() -> None:
    pauses = [0.0]
    for _ in range(7):
        pauses.append(run.pause_after(Outcome.FAILED, 29.9, pauses[-1]))
    assert pauses[1:] == [1, 2, 4, 8, 16, 30, 30]
    assert run.pause_after(Outcome.FAILED, 30.0, 30.0) == 1
    assert run.pause_after(Outcome.CANCELLED, 1.0, 30.0) == 0


@pytest.mark.parametrize(
    ("variables", "command", "status", "message"),
    [
        ({}, "true", 2, "neither TENURE_LISTEN nor --connect is set"),
        ({"TENURE_LISTEN": "BUSY", "TENURE_SINGLE": "1"}, "./missing", 127, "'./missing' was not found"),
        ({"TENURE_LISTEN": "BUSY", "TENURE_SINGLE": "1"}, "true", 2, "the port is in use"),
        ({"TENURE_LISTEN": "BUSY", "TENURE_SINGLE": "1", "TENURE_DATA_DIR": "/dev/null/x"}, "true", 2, "directory"),
    ],
)
def test_mistake_gives_one_error_at_the_start(
    tmp_path: Path, variables: dict[str, str], command: str, status: int, message: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        environ = {name: value.replace("BUSY", address) for name, value in variables.items()}
        result = tenure(["run", "consumer", "--", command], tmp_path, env=environ)
    assert (result.returncode, is_one_line(result.stderr), message in result.stderr) == (status, True, True), result


def test_wrong_secret_ends_a_client_but_not_a_replica(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        create_credentials(reader)
        reader.save("wrong", "another secret of enough bytes")
        replicas = [
            reader.start(as_replica("tenure run consumer -- sleep 600", 1)),
            reader.start(as_replica("tenure run consumer --secret-file wrong -- sleep 600", 2)),
        ]
        for replica in replicas:
            the_one_of([replica], "have different secrets")
        printed = reader.run("tenure run consumer --connect 127.0.0.1:7101 --secret-file wrong -- true", 1)
        assert (is_one_line(printed), "have different secrets" in printed) == (True, True), printed
        assert [each.process.poll() for each in replicas] == [None, None]


RELOADS_AT_THE_EDGES = """
import atexit, os, signal, sys
from tenure.cli.entry import main

def reload():
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        os.kill(os.getpid(), number)

sys.addaudithook(lambda event, details: event == "import" and details[0] == "tenure.cli.main" and reload())
atexit.register(reload)
sys.exit(main())
"""


@pytest.mark.shows("S11")
def test_reload_ends_neither_the_start_nor_the_exit(tmp_path: Path) -> None:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("main.py", RELOADS_AT_THE_EDGES)
        replica = reader.start("exec python main.py run consumer -- sh -c 'echo started; exec sleep 600'")
        eventually(lambda: "started" in replica.printed() or replica.process.poll(), WITHIN_S)
        replica.process.send_signal(signal.SIGTERM)
        assert replica.process.wait(WITHIN_S) == 0
