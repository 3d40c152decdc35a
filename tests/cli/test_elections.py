"""Tests of ``tenure elections`` and ``tenure step-down``, and of elections whose participants are real processes."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

import tenure
from tenure.cli.elections import _details, _table
from tenure.cli.output import moment
from tenure.strategic import RankedStrategy
from tenure.testing import NodeGroup, eventually
from tests.cli.support_cli import environ, is_one_line
from tests.cli.support_cli import tenure as command
from tests.electors.support_presence import WITHIN_S, Fleet, elections
from tests.electors.support_presence import fleet as fleet

LATCH = """
import sys, time, tenure
from tenure.electors.reports import writer
writer.LAST_WRITE_S = 10
coordinator = tenure.connect(sys.argv[1])
tenure.serve(coordinator, tenure.leader(coordinator, sys.argv[2])(lambda stop: {work}))
"""


@pytest.mark.quick
def test_elections_are_listed_and_a_leader_steps_down(tenure_group: NodeGroup, tmp_path: Path) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return command([*arguments, "--connect", tenure_group.endpoints], tmp_path, timeout_s=90)

    with tenure.connect(tenure_group.endpoints) as coordinator:
        first, second = (
            tenure.LeaderLatch(coordinator, "listed", node_id=node, strategy=RankedStrategy(), rank=rank)
            for rank, node in enumerate(("web-1", "web-2"))
        )
        with first, second:
            first.start()
            assert first.wait(WITHIN_S)
            second.start()
            eventually(lambda: [each for each in elections(coordinator).values() if "web-2" in each.standbys], WITHIN_S)
            rows = [line.split() for line in run("elections").stdout.splitlines()]
            assert ["listed", "latch", "led", "web-1", "web-2", "-", "-"] in rows
            assert f"reason          {elections(coordinator)['listed'].choice}\n" in run("elections", "list").stdout
            assert "web-1 stepped down; web-2 now leads listed" in run("step-down", "listed", "--for", "600").stdout
            assert not first.is_leader
        eventually(lambda: elections(coordinator)["listed"].state == "stopped", WITHIN_S)
    refused = run("step-down", "listed")
    assert (refused.returncode, is_one_line(refused.stderr)) == (1, True)
    assert json.loads(run("elections", "--forget", "listed", "--json").stdout) == {"forgotten": "listed"}
    assert json.loads(run("elections", "listed", "--json").stdout) == {"elections": []}


def test_step_down_fails_if_the_work_does_not_stop_in_time(tenure_group: NodeGroup, tmp_path: Path) -> None:
    stopped = threading.Event()
    with (
        tenure.connect(tenure_group.endpoints) as coordinator,
        closing(tenure.LeaderLatch(coordinator, "slow", on_lost=lambda _: stopped.wait(WITHIN_S))) as leader,
        closing(tenure.LeaderLatch(coordinator, "slow")) as standby,
    ):
        leader.start()
        assert leader.wait(WITHIN_S)
        standby.start()
        eventually(lambda: "slow" in (found := elections(coordinator)) and found["slow"].standbys, WITHIN_S)
        done = command(["step-down", "slow", "--wait", "1", "--connect", tenure_group.endpoints], tmp_path)
        stopped.set()
    assert done.returncode == 1
    assert "still holds 'slow' after 1 s" in done.stderr


def test_the_details_say_that_the_lease_of_a_killed_leader_expired(fleet: Fleet) -> None:
    fleet.latch("web-1")
    fleet.kill(fleet.leader())
    fleet.advance(15)
    assert "last leader     The lease of web-1 expired" in _details(elections(fleet.observer)["consumer"])


def test_failures_of_earlier_processes_are_visible(tmp_path: Path) -> None:
    program = """
import sys, threading, tenure
from tenure.electors.reports import writer
writer.LAST_WRITE_S = 10
lost = threading.Event()
def close(lease):
    latch.close()
    lost.set()
coordinator = tenure.connect(sys.argv[1])
latch = tenure.LeaderLatch(coordinator, "poller", on_elected=lambda lease: {}["url"], on_lost=close)
latch.start()
lost.wait()
"""
    url = f"sqlite:///{tmp_path}/leases.db"
    for _ in range(3):
        subprocess.run([sys.executable, "-c", program, url], env=environ(), capture_output=True, check=True, timeout=90)
    assert "(3 in a row) KeyError: 'url'" in command(["elections", "--connect", url], tmp_path).stdout


def test_a_forked_child_is_a_participant_of_its_own(tmp_path: Path) -> None:
    program = """
import os, sys, tenure
from tenure.electors.reports import writer
writer.LAST_WRITE_S = 10
coordinator = tenure.connect(sys.argv[1])
latch = tenure.LeaderLatch(coordinator, "parent")
latch.start()
latch.wait()
if not os.fork():
    child = tenure.LeaderLatch(coordinator, "child")
    child.start()
    child.wait()
    sys.exit()
os.wait()
print(flush=True)
sys.stdin.read()
"""
    url = f"sqlite:///{tmp_path}/leases.db"
    arguments = [sys.executable, "-c", program, url]
    with subprocess.Popen(arguments, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        with tenure.connect(url) as coordinator:
            expected = {"parent": "led", "child": "stopped"}
            eventually(
                lambda: {name: each.state for name, each in elections(coordinator).items()} == expected, WITHIN_S
            )


@pytest.mark.campaign
def test_killed_processes_are_reported_in_real_time(tenure_group: NodeGroup) -> None:
    def start(name: str, work: str) -> subprocess.Popen[bytes]:
        program = [sys.executable, "-c", LATCH.format(work=work), tenure_group.endpoints, name]
        return subprocess.Popen(program, env=environ())

    def kinds(name: str) -> list[str]:
        return [each.kind for each in coordinator.problems() if each.subject == name]

    with tenure.connect(tenure_group.endpoints) as coordinator:
        for _ in range(8):
            start("crashing", "time.sleep(0.5) or __import__('os').kill(__import__('os').getpid(), 9)").wait(60)
        assert kinds("crashing") == ["flapping"]
        eventually(lambda: kinds("crashing") == ["dead"], 60)
        with start("crashing", "time.sleep(600)") as steady:
            try:
                eventually(lambda: not kinds("crashing"), 60)
            finally:
                steady.kill()


@pytest.mark.shows("Q5")
def test_last_success_is_shown_for_each_slot(fleet: Fleet) -> None:
    with tenure.leader(fleet.process("web-1"), "poller", pause=3600, max_leaders=2)(lambda: None):
        fleet.until(lambda: any(each.slots[0].last_success for each in elections(fleet.observer).values()))
        election = elections(fleet.observer)["poller"]
    assert f"last success    {moment(election.slots[0].last_success)} (slot 0)\n" in _details(election)
    assert "last success    none (slot 1)\n" in _details(election)
    assert "none in slot 1" in _table([election])
