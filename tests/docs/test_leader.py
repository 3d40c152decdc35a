"""Runs the ranked example of docs/leader.md, and checks the types of all. ``printed/`` runs the others."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tenure.cluster.replica.readiness import REPORT_WAITING_S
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
TYPED_SHOP = """
def consume_batch() -> None: ...
async def handle_batch() -> None: ...
def next_message() -> str | None: ...
def send(message: str) -> None: ...
def mark_as_sent(message: str) -> None: ...
def tenants_in(shard: int, shards: int) -> list[str]: return []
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


def test_printed_loops_pass_strict_mypy_and_pyright(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    pytest.importorskip("psycopg")
    programs = {
        **EXAMPLES,
        "supervisor": examples("docs/supervisor.md")["endless"],
        "shards": examples("docs/supervisor.md")["shards"],
        "relay": examples("docs/consumers.md")["relay"] + examples("docs/consumers.md")["drain"],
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
