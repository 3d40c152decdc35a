"""Runs huey, uvicorn, HAProxy and Prometheus with the commands of docs/commands.md."""

from __future__ import annotations

import os
import re
import signal
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, Terminal, needs, the_one_of
from tests.monitoring.support import PAGE, PROBLEM_RULES, prometheus
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import read

# A task cannot end before the test has created its file, so it is certain to be in progress at the handover.
HUEY = """
import os, signal, time
from huey import SqliteHuey

huey = SqliteHuey(filename="huey.db")

@huey.task()
def work(number):
    # huey starts its workers before it installs its signal handlers.
    while signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        time.sleep(0.05)
    print(f"began {number}.", flush=True)
    while not os.path.exists(f"finish-{number}"):
        time.sleep(0.05)
    time.sleep(0.5)
    with open("done", "a") as done:
        print(number, file=done)
"""
# The kernel releases the file lock when the process is gone, so a second copy notices any overlap.
API = """
import asyncio, fcntl, os, time
from fastapi import FastAPI

only_copy = open("only-copy", "w")
try:
    fcntl.flock(only_copy, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    open("overlap", "w").close()
app = FastAPI()

@app.get("/health")
async def health():
    return "well"

@app.get("/pid")
async def pid():
    return os.getpid()

@app.get("/slow")
async def slow():
    print("the request has begun", flush=True)
    while not os.path.exists("finish"):
        await asyncio.sleep(0.05)
    return "finished"

@app.get("/hang")
async def hang():
    asyncio.get_running_loop().call_later(0.5, time.sleep, 600)
"""
FRONTEND = """
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s

frontend api
    bind 127.0.0.1:7104
    default_backend api
"""
INTERVAL_S = 0.2
PASSED = '"GET /health HTTP/1.1" 200'


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    # These tests are not about lost leases, which a busy machine could cause.
    variables = {"TENURE_CONNECT": "sqlite:///tenure.db", "TENURE_LEASE_TIME": "60", "TENURE_TIMEOUT": "30"}
    with Reader(tmp_path, free_ports(4), **variables) as reader:
        yield reader


def get(port: int, path: str) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
        return str(response.read().decode())


def start_api(reader: Reader, number: int, options: str = "") -> Terminal:
    """Start the printed command with frequent checks, on the port of the replica with this number."""
    needs("curl")
    line = typed("docs/commands.md", "--health-cmd").replace("8080", f"710{number}").replace("0.0.0.0", "127.0.0.1")
    return reader.start(
        "exec " + line.replace("--health-cmd", f"--health-interval {INTERVAL_S} {options} --health-cmd")
    )


def start_leader_and_standby(reader: Reader, options: str = "") -> tuple[Terminal, Terminal]:
    pytest.importorskip("uvicorn")
    pytest.importorskip("fastapi")
    reader.save("app.py", API)
    leader = the_one_of([start_api(reader, 1, options)], PASSED)
    return leader, the_one_of([start_api(reader, 2, options)], "this replica is a standby")


@pytest.mark.shows("T11")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("handovers", [2, pytest.param(10, marks=pytest.mark.campaign)])
def test_huey_loses_no_task_in_orderly_handovers(reader: Reader, handovers: int) -> None:
    pytest.importorskip("huey")
    reader.save("app.py", HUEY)
    reader.save("done", "")
    reader.run(f"python -c 'import app; app.work.map(range({handovers + 1}))'")
    line = "exec " + typed("docs/commands.md", "huey_consumer")
    replicas = [reader.start(line)]
    for number in range(handovers):
        replicas.append(reader.start(line))
        leader = the_one_of(replicas, f"began {number}.")
        leader.process.send_signal(signal.SIGTERM)
        the_one_of([leader], "huey.consumer:MainThread:Shutting down")
        reader.save(f"finish-{number}", "")
        assert leader.process.wait(60) == 0
        replicas.remove(leader)

    reader.save(f"finish-{handovers}", "")
    done = reader.directory / "done"
    eventually(lambda: str(handovers) in done.read_text().split(), 60.0, "the last task is done")
    assert done.read_text().split() == [str(number) for number in range(handovers + 1)]


@pytest.mark.shows("T12")
def test_uvicorn_finishes_its_last_request_and_haproxy_follows(reader: Reader) -> None:
    needs("haproxy")
    leader, standby = start_leader_and_standby(reader)
    backend = re.sub(r"10\.0\.0\.(\d):8080", r"127.0.0.1:710\1", typed("docs/commands.md", "backend api"))
    reader.save("haproxy.cfg", f"{FRONTEND}\n{backend}\n")
    haproxy = reader.start("exec haproxy -db -f haproxy.cfg")
    first, second, _, proxy = reader.ports
    for name in ("two", "three"):
        the_one_of([haproxy], f"Server api/{name} is DOWN")
    assert {get(proxy, "/pid") for _ in range(6)} == {get(first, "/pid")}

    with ThreadPoolExecutor() as pool:
        request = pool.submit(get, proxy, "/slow")
        the_one_of([leader], "the request has begun")
        leader.process.send_signal(signal.SIGTERM)
        the_one_of([haproxy], "Server api/one is DOWN")
        # The port is closed now. The request outlasts several times the three checks that would fail.
        time.sleep(10 * INTERVAL_S)
        reader.save("finish", "")
        assert request.result() == '"finished"'
    assert leader.process.wait(60) == 0
    assert "the command has stopped" in leader.printed()
    assert "has failed" not in leader.printed()

    the_one_of([standby], PASSED)
    the_one_of([haproxy], "Server api/two is UP")
    assert {get(proxy, "/pid") for _ in range(6)} == {get(second, "/pid")}
    assert not (reader.directory / "overlap").exists()


@pytest.mark.shows("T12")
@pytest.mark.campaign
def test_uvicorn_that_hangs_is_replaced_without_overlap(reader: Reader) -> None:
    leader, standby = start_leader_and_standby(reader, "--health-timeout 4 --grace 4")
    hung = int(get(reader.ports[0], "/pid"))
    get(reader.ports[0], "/hang")
    the_one_of([standby], PASSED)
    assert not (reader.directory / "overlap").exists()
    with pytest.raises(ProcessLookupError):
        os.kill(hung, 0)
    assert leader.process.poll() is None


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("start_period", "delay"),
    # The second has the shipped delay, and a start period after which a command without a check has recovered.
    [(0.5, "5s"), pytest.param(35, "2m", marks=pytest.mark.campaign)],
)
def test_command_that_is_never_healthy_pages_and_one_failed_check_does_not(
    reader: Reader, start_period: float, delay: str
) -> None:
    needs("prometheus")
    reader.save("third-fails", '#!/bin/sh\necho >> checks\n[ "$(wc -l < checks)" -ne 3 ]\n')
    reader.save("checks", "")
    reader.run("tenure init")
    reader.start("exec env TENURE_VIEWER_PASSWORD=the-viewer-password tenure web --listen 127.0.0.1:7101")
    rules = read(PROBLEM_RULES).replace("for: 2m", f"for: {delay}")
    with prometheus(reader.directory, [f"127.0.0.1:{reader.ports[0]}"], rules, PAGE) as server:
        run = f"exec tenure run --health-interval {INTERVAL_S} --health-start-period {start_period}"
        reader.start(f"{run} never --health-cmd false -- sleep 900")
        eventually(lambda: server.query("tenure_health_checked == 1"), 60.0, "Prometheus sees the health check")
        once = reader.start(f"{run} once --health-cmd third-fails -- sleep 900")
        checks = reader.directory / "checks"
        eventually(lambda: len(checks.read_text()) > 6, 60.0, "the checks go on after the one that has failed")

        page = 'ALERTS{alertstate="firing", severity="page", subject="never"}'
        eventually(lambda: server.query(page), 60.0 + 10 * start_period, "a page")
        assert not server.query('count_over_time(tenure_problems{subject="once"}[1h])')
        assert once.printed().count("this replica leads") == 1
