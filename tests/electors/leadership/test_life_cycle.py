"""Leaders, latches, supervisors and jobs start and stop alike."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.types import AsyncLeaderService, LeaderService
from tests.support import eventually
from tests.support.pyright import rejected_lines

pytestmark = [pytest.mark.quick, pytest.mark.shows("Q11")]

TOOLS = pytest.mark.parametrize("tool", ["leader", "latch", "supervisor", "job"])
STARTS = pytest.mark.parametrize("start", ["before", "never"])


def create(module: Any, coordinator: tenure.Coordinator, tool: str, work: Any) -> Any:
    if tool == "leader":
        leader = module.leader(coordinator, "work", pause=60)(work)
        assert type(leader) is (LeaderService if module is tenure else AsyncLeaderService)
        return leader
    if tool == "latch":
        return module.LeaderLatch(coordinator, "work", on_elected=work)
    if tool == "supervisor":
        return module.Supervisor(coordinator, lambda: ["key"], work, name="work", pause=60)
    tenure.job(coordinator, "work")(lambda run: None).submit("first")
    return module.job(coordinator, "work")(work)


@TOOLS
@STARTS
def test_with_runs_the_work_and_closes(tenure_local: tenure.Coordinator, tool: str, start: str) -> None:
    calls: list[object] = []
    service = create(tenure, tenure_local, tool, lambda argument=None: calls.append(None))
    if start == "before":
        service.start()
        with pytest.raises(tenure.UsageError, match="already been started"):
            service.start()
    with service as entered:
        eventually(lambda: calls)
    assert (entered, service.closed, len(calls)) == (service, True, 1)
    with pytest.raises(tenure.UsageError, match="already been started or closed"), service:
        pass


@TOOLS
@STARTS
def test_async_with_runs_the_work_and_closes(tenure_local: tenure.Coordinator, tool: str, start: str) -> None:
    async def main() -> None:
        called = asyncio.Event()

        async def work(argument: object = None) -> None:
            called.set()

        service = create(tenure.aio, tenure_local, tool, work)
        if start == "before":
            assert service.start() is None
            await asyncio.wait_for(called.wait(), 60)
        async with service as entered:
            await asyncio.wait_for(called.wait(), 60)
        assert (entered, service.closed) == (service, True)

    asyncio.run(main())


def test_asyncio_leader_that_is_started_without_an_event_loop_says_so(tenure_local: tenure.Coordinator) -> None:
    @tenure.aio.leader(tenure_local, "work", pause=60)
    async def leader() -> None:
        pass

    with pytest.raises(tenure.UsageError, match="needs a running event loop"):
        leader.start()
    assert not leader.started


TYPED = """
import threading
import tenure
from tenure.integrations import django
from tenure.types import LeaderService

@django.leader("poller", pause=5)
def poll() -> int: return 1

count: int = poll.function() + poll()
poll.function("surplus")
service: LeaderService = tenure.leader(tenure.local(), "poller", pause=5)(poll)
with service as entered: print(entered.is_leader)
"""


@pytest.mark.full
def test_type_checker_knows_the_results_of_leader(tmp_path: Path) -> None:
    assert rejected_lines(TYPED, tmp_path) == {11}


FORMS = """
import threading
from collections.abc import AsyncIterator
import tenure
from tenure.integrations import django

def work() -> None: ...
def work_until(stop: threading.Event) -> None: ...
def serve(key: str) -> None: ...
def serve_until(key: str, stop: threading.Event) -> None: ...
async def work_async() -> None: ...
async def serve_async(key: str) -> None: ...
async def serve_async_until(key: str, stop: tenure.aio.StopEvent) -> None: ...
async def numbers() -> AsyncIterator[int]: yield 1
async def work_async_until(stop: tenure.aio.StopEvent) -> None:
    async for number in stop.iterate(numbers()):
        number.bit_length()
        len(number)  # Wrong.

coordinator = tenure.local()
tenure.leader(coordinator, "a", pause=1)(work).start()
tenure.leader(coordinator, "a", pause=1)(work_until).start()
tenure.leader(coordinator, "a", pause=1)(serve)  # Wrong.
tenure.aio.leader(coordinator, "a", pause=1)(work_async).start()
tenure.aio.leader(coordinator, "a", pause=1)(work_async_until).start()
tenure.Supervisor(coordinator, "keys", serve)
tenure.Supervisor(coordinator, "keys", serve_until, pause=1)
tenure.aio.Supervisor(coordinator, "keys", serve_async)
tenure.aio.Supervisor(coordinator, "keys", serve_async_until, pause=1)
django.leader("a", pause=1)(work_until).function(threading.Event())
django.supervisor("a", keys="keys", pause=1)(serve_until)("key", threading.Event())
"""


@pytest.mark.full
def test_functions_with_and_without_stop_pass_strict_type_checks(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    wrong = {number for number, line in enumerate(FORMS.splitlines(), 1) if line.endswith("# Wrong.")}
    assert rejected_lines(FORMS, tmp_path, mode="strict") == wrong
    command = [sys.executable, "-m", "mypy", "--strict", "program.py"]
    mypy = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert set(map(int, re.findall(r"program.py:(\d+): error", mypy.stdout))) == wrong, mypy.stdout
