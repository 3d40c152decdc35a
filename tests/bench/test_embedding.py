"""The table of what embedding costs, and a small run of one setup."""

from __future__ import annotations

import sys
from collections import defaultdict
from itertools import repeat
from pathlib import Path

import pytest

from bench.embedding.__main__ import SETUPS, table
from bench.embedding.measure import offer
from bench.embedding.replicas import leader_first, running
from bench.peers import page


def rounds(*values: float) -> list[page.Figures]:
    return [defaultdict(repeat(value).__next__, memory=value) for value in values]


def test_the_page_gets_differences_that_are_taken_inside_a_round() -> None:
    """In this data, the difference between the medians is 11."""
    results = dict.fromkeys(SETUPS, rounds(11, 40, 31)) | {"none": rounds(10, 20, 30)}
    after = page.fill(page.PAGE.read_text(), {"embedding": table(results)})
    assert "| Memory (PSS), MiB | 20 | +1 | +1 | +1 |" in after


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_small_run_serves_every_request_and_counts_the_process_of_the_node() -> None:
    pytest.importorskip("flask")
    with running("node-process", redis_address="") as started:
        replicas = leader_first("node-process", started)
        samples = offer(replicas, ["page", "lock"], rate=60, seconds=0.1, seed=1)
        assert len({(sample.replica, sample.kind) for sample in samples}) == 6
        for replica in replicas:
            commands = [Path(f"/proc/{pid}/cmdline").read_text() for pid in replica.pids]
            assert ["tenure-node" in command for command in commands] == [False, False, True]
            assert min(replica.import_ms(), replica.memory_mib(), replica.cpu_s()) > 0
