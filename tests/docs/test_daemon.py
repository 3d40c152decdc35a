"""Runs the programs and commands of docs/daemon.md, with the guide's secret."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.electors.reports.records import PROCESSES
from tenure.electors.reports.status import request_step_down
from tenure.runtime.steps import without_loop
from tests.docs.markdown import examples, rows, typed
from tests.docs.support_terminals import Reader, Terminal, as_replica, create_credentials, the_one_of
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import read

EXAMPLES = examples("docs/daemon.md")
SHOP = "def consume_batch():\n    print('a batch', flush=True)\n"
SHOPS = {"blocking": SHOP, "asyncio": f"async {SHOP}"}
LOCK = typed("docs/daemon.md", "tenure lock")
NUMBERS = (1, 2, 3)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(tmp_path, free_ports(6), TENURE_TIMEOUT="30") as reader:
        create_credentials(reader)
        yield reader


def answers(port: int, path: str) -> bool:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=30).close()
    except OSError:
        return False
    return True


def start_replicas(reader: Reader, command: str) -> list[Terminal]:
    """Start three replicas, and wait until both probes of each succeed."""
    replicas = [reader.start(as_replica(f"TENURE_METRICS=127.0.0.1:710{3 + n} {command}", n)) for n in NUMBERS]
    eventually(lambda: all(answers(port, path) for port in reader.ports[3:] for path in ("/metrics", "/ready")), 60.0)
    return replicas


@pytest.mark.parametrize("form", SHOPS)
def test_program_runs_on_a_laptop(reader: Reader, form: str) -> None:
    reader.save("shop.py", SHOPS[form])
    reader.save("consumer.py", EXAMPLES[form])
    daemon = the_one_of([reader.start("exec env " + typed("docs/daemon.md", "TENURE_SINGLE"))], "a batch")
    daemon.end()
    assert daemon.process.returncode == 0


@pytest.mark.shows("P12")
@pytest.mark.parametrize("form", [pytest.param("blocking", marks=pytest.mark.campaign), "asyncio"])
def test_replicas_become_ready_and_hand_over(reader: Reader, form: str) -> None:
    reader.save("shop.py", SHOPS[form])
    reader.save("consumer.py", EXAMPLES[form])
    replicas = start_replicas(reader, "python consumer.py")
    leader = the_one_of(replicas, "a batch")
    leader.process.send_signal(signal.SIGTERM)
    the_one_of([each for each in replicas if each is not leader], "a batch")
    assert leader.process.wait(60) == 0


def test_daemon_with_its_own_loop_ends_its_tasks_before_the_successor_starts() -> None:
    events: list[str] = []

    class Daemon:
        def __init__(self) -> None:
            self._stopping = asyncio.Event()
            self.shutdown = self._stopping.set

        async def run(self) -> None:
            await asyncio.wait([asyncio.create_task(self._task())])

        async def _task(self) -> None:
            events.append("began")
            await self._stopping.wait()
            await asyncio.sleep(0.2)
            events.append("ended")

    def printed(coordinator: tenure.Coordinator) -> Any:
        names = {"asyncio": asyncio, "tenure": tenure, "coordinator": coordinator.aio, "Daemon": Daemon}
        exec(EXAMPLES["own-loop"], names)
        return names["consume"]

    def step_down() -> None:
        eventually(lambda: events and len(list(one.records.list(PROCESSES.decode()))) == 2, 60.0)
        without_loop(request_step_down(one, "consumer"))
        eventually(lambda: events.count("began") == 2, 60.0)

    async def main() -> None:
        leaders = [printed(one), printed(two)]
        for each in leaders:
            each.start()
        try:
            await asyncio.to_thread(step_down)
            assert events == ["began", "ended", "began"]
        finally:
            for each in leaders:
                await each.close()

    url = "memory://own-loop"
    with tenure.connect(url, node_id="one") as one, tenure.connect(url, node_id="two") as two:
        asyncio.run(main())


@pytest.mark.shows("Q7")
def test_blocking_daemon_hands_over_when_it_dies_and_is_shut_down_when_it_must_stop() -> None:
    events: list[str] = []

    class Daemon:
        def __init__(self) -> None:
            self._stopping = threading.Event()
            self.shutdown = self._stopping.set

        def run(self) -> None:
            events.append("began")
            if len(events) == 1:
                raise ConnectionError("the daemon has died")
            self._stopping.wait()
            events.append("ended")

    def printed(coordinator: tenure.Coordinator) -> Any:
        names = {"tenure": tenure, "coordinator": coordinator, "Daemon": Daemon}
        exec(EXAMPLES["own-thread"], names)
        return names["consume"]

    url = "memory://own-thread"
    with tenure.connect(url, node_id="one") as one, tenure.connect(url, node_id="two") as two:
        with contextlib.closing(printed(one)) as first, contextlib.closing(printed(two)) as second:
            first.start()
            eventually(lambda: events, 60.0)
            second.start()
            eventually(lambda: len(events) == 2, 60.0, "another daemon runs")
        assert events[-1] == "ended"


@pytest.mark.shows("P15")
def test_command_waits_for_its_nodes_and_is_an_election(reader: Reader) -> None:
    reader.save("consume", "#!/bin/sh\necho consuming\nexec sleep 600\n")
    locks = [reader.start(as_replica(f"TENURE_TIMEOUT=2 {LOCK}", number)) for number in (1, 2)]
    eventually(lambda: all("still waiting for the lease" in each.printed() for each in locks), 60.0)
    start_replicas(reader, typed("docs/daemon.md", "tenure node"))
    leader = the_one_of(locks, "consuming")
    (standby,) = (each for each in locks if each is not leader)
    eventually(lambda: f":{standby.process.pid}" in reader.run(as_replica("tenure elections consumer", 1)), 60.0)
    reader.run(as_replica("tenure step-down consumer", 1))
    the_one_of([standby], "consuming")


@pytest.mark.shows("P15")
@pytest.mark.shows("Q6")
@pytest.mark.parametrize(("status", "of_lock"), [(3, 3), (0, 1)])
def test_health_reports_a_command_that_keeps_exiting(tmp_path: Path, status: int, of_lock: int) -> None:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("consume", f"#!/bin/sh\nexit {status}\n")
        for number in NUMBERS:
            reader.run(f"TENURE_NODE_ID=replica-{number} {LOCK}", of_lock)
        assert f"the command exited with status {status}" in reader.run("tenure health", 1)


def test_the_files_of_the_guide_have_what_the_page_changes() -> None:
    for files, change in rows("docs/daemon.md"):
        for name in re.findall("`(.+?)`", files):
            text = read(f"deploy/embedded/{name}")
            assert all(old in text for old in re.findall(r"(?:Replace|Remove|and|Service) `(.+?)`", change)), name
            assert name == "services.yaml" or "8000" in text
