"""Runs the ranked example in docs/leader.md on its Raft group. ``printed/`` covers the others."""

from __future__ import annotations

import signal
from pathlib import Path

from tenure.cluster.replica.replica import REPORT_WAITING_S
from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, as_replica, create_credentials, wait_for_more
from tests.support import eventually

EXAMPLES = examples("docs/leader.md")
SHOP = """
import time

def consume_batch():
    print("batch begins", flush=True)
    time.sleep(0.5)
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
