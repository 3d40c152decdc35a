"""A holder is paused between checking its lease and writing, for longer than the lease time.

No lease can prevent the late write of a paused process. The counter without fencing therefore loses an increment every
time, while the counter behind a fencing gate does not.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.cluster.faults.program_action import FORMS
from tests.cluster.faults.program_holder import RECORD
from tests.cluster.faults.support_store import Store
from tests.simulation.history.counter import lost_increments
from tests.support.nodes import NodeGroup

LEASE_S = 4.0
NAME = "job"


class Holder:
    """A process running ``program_holder`` or ``program_action``."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def read_result(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, "the holder exited without printing a result"
        found: dict[str, Any] = json.loads(line)
        return found

    def stop(self) -> None:
        os.kill(self.process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Write the input before sending SIGCONT, so that the holder continues as soon as it wakes up."""
        assert self.process.stdin is not None
        self.process.stdin.write("go\n")
        self.process.stdin.flush()
        os.kill(self.process.pid, signal.SIGCONT)


@contextmanager
def holder(program: str, arguments: Sequence[object], errors: Path) -> Iterator[Holder]:
    with (
        errors.open("w") as stderr,
        subprocess.Popen(
            [sys.executable, "-m", f"tests.cluster.faults.{program}", *map(str, arguments)],
            env=environ(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        ) as process,
    ):
        try:
            yield Holder(process)
        finally:
            process.kill()


@pytest.mark.shows("B2", "A6", "C1", "I4", "I8", "I10")
def test_holder_paused_past_its_lease_is_fenced(tmp_path: Path) -> None:
    plain, fenced = Store("plain", fenced=False), Store("fenced", fenced=True)
    with (
        NodeGroup(tmp_path) as group,
        tenure.connect(group.endpoints) as coordinator,
        plain.running(),
        fenced.running(),
        holder(
            "program_holder", [group.endpoints, NAME, LEASE_S, plain.port, fenced.port], tmp_path / "holder.err"
        ) as stale,
    ):
        before = stale.read_result()
        assert before["confidence"] != "lost"
        assert before["values"] == [0, 0]
        stale.stop()
        successor = coordinator.acquire(NAME, lease_time=60.0, wait_time=30.0)
        assert successor is not None
        assert successor.token > before["token"]
        for store in (plain, fenced):
            value = store.answer("read", "successor", successor.token)
            assert store.answer("write", "successor", successor.token, value + 1)
        found = coordinator.records.get(RECORD)
        assert found is not None
        assert found.value == b"first"
        written = coordinator.records.put(RECORD, b"second", lease=successor)
        stale.resume()
        after = stale.read_result()
        assert after["confidence"] == "lost", "the resumed holder immediately finds the lease lost"
        assert after["check_refused"], "check() raises"
        assert after["put_refused"]
        assert coordinator.records.get(RECORD) == written, "the stale holder's write has no effect"
        assert not after["released"], "the stale holder's release has no effect"
        assert after["took"] == [True, False], "only the fenced counter rejects the late write"
        state = coordinator.state(NAME, consistent=True)
        assert state.leader is not None
        assert state.leader.token == successor.token
        assert successor.confidence == "held"
        assert successor.release(), "the successor is unharmed"
    lost = lost_increments(plain.events)
    assert len(lost) == 1, "the counter without fencing loses an increment"
    assert f"under token {before['token']}" in lost[0]
    assert not lost_increments(fenced.events)


@pytest.mark.shows("A6", "B2", "I8")
def test_check_raises_immediately_after_a_pause_past_the_lease(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints) as coordinator, ExitStack() as stack:
        tokens: dict[str, int] = {}
        stale: dict[str, Holder] = {}
        for form in FORMS:
            arguments = [group.endpoints, form, LEASE_S, form]
            stale[form] = stack.enter_context(holder("program_action", arguments, tmp_path / f"{form}.err"))
            tokens[form] = stale[form].read_result()["token"]
        for action in stale.values():
            action.stop()
        for form, action in stale.items():
            successor = coordinator.acquire(form, lease_time=60.0, wait_time=30.0)
            assert successor is not None
            assert successor.token > tokens[form]
            action.resume()
            assert action.read_result() == {"check": "raised"}
            assert action.read_result() == {"outcome": "LeaseLost"}
            state = coordinator.state(form, consistent=True)
            assert state.leader is not None
            assert state.leader.token == successor.token
            assert successor.release(), "the successor is unharmed"
