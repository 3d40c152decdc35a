"""Runs the ranked example and the server in docs/leader.md, and checks types. ``printed/`` runs the other examples."""

from __future__ import annotations

import contextlib
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tenure.cluster.replica.replica import REPORT_WAITING_S
from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, as_replica, create_credentials, wait_for_more
from tests.support import eventually
from tests.support.pyright import rejected_lines

EXAMPLES = examples("docs/leader.md")
SHOP = """
import time

def consume_batch():
    print("batch begins", flush=True)
    time.sleep(0.5)
"""
SERVER_SHOP = """
import os

def handle_connection(reader, writer):
    writer.write(str(os.getpid()).encode())
    writer.close()
"""
TYPED_SHOP = """
import asyncio

def consume_batch() -> None: ...
async def handle_batch() -> None: ...
async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None: ...
def list_tenants() -> list[str]: return []
def aggregate(tenant: str) -> None: ...
def publish(id: int, payload: str) -> None: ...
"""


def test_ranked_consumer_names_a_missing_replica_and_stops_on_sigterm(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        create_credentials(reader)
        reader.save("shop.py", SHOP)
        reader.save("app.py", EXAMPLES["ranked"])
        replica = reader.start(as_replica("python app.py", 1, discover="127.0.0.1:7101"))
        warning = "needs 3 replicas, but discovery lists only 1"
        eventually(lambda: warning in replica.printed(), REPORT_WAITING_S + 30, "it warns")
        replica.end(signal.SIGTERM)
        assert replica.process.returncode == 0


def test_ranked_consumer_runs_on_the_preferred_replica(tmp_path: Path) -> None:
    program = EXAMPLES["ranked"].replace("preempt_after=30", "preempt_after=1")
    with Reader(tmp_path) as reader:
        create_credentials(reader)
        reader.save("shop.py", SHOP)
        reader.save("app.py", program)
        _, second, best = (reader.start(as_replica(f"RANK={4 - number} python app.py", number)) for number in (1, 2, 3))
        wait_for_more(best, "batch begins")
        best.end(signal.SIGTERM)
        assert best.process.returncode == 0
        wait_for_more(second, "batch begins")


def test_server_listens_only_in_the_leader_and_is_handed_over_without_a_cancellation(tmp_path: Path) -> None:
    def answering_pid() -> int:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", reader.ports[0]), 30) as connection:
            return int(connection.recv(100) or 0)
        return 0

    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("shop.py", SERVER_SHOP)
        reader.save("app.py", EXAMPLES["server"].replace("9000", str(reader.ports[0])))
        first = reader.start("exec python app.py")
        eventually(lambda: answering_pid() == first.process.pid, 60, "the first replica answers")
        second = reader.start("exec python app.py")
        first.end(signal.SIGTERM)
        eventually(lambda: answering_pid() == second.process.pid, 60, "the second replica answers")
        assert first.process.returncode == 0
        assert "stop_delayed" not in first.printed()
        assert "work_failed" not in second.printed()


def test_printed_loops_pass_strict_mypy_and_pyright(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    pytest.importorskip("psycopg")
    programs = {
        **EXAMPLES,
        "supervisor": examples("docs/supervisor.md")["endless"],
        "relay": examples("docs/outbox.md")["relay"],
    }
    (tmp_path / "shop.py").write_text(TYPED_SHOP)
    for name, text in programs.items():
        (tmp_path / f"{name}_example.py").write_text(text)
    mypy = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "."], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert mypy.returncode == 0, mypy.stdout
    # pyright checks the whole directory. One wrong line, below the end of any example, shows that it knows our types.
    wrong = "import tenure" + "\n" * 100 + "tenure.aio.StopEvent().wait('soon').close()"
    assert rejected_lines(wrong, tmp_path, mode="strict") == {101}
