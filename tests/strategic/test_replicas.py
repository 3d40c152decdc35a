"""A strategy chooses among replicas, however many worker processes each has."""

from __future__ import annotations

import math
import re
from collections import Counter
from pathlib import Path

import pytest

import tenure
from tenure.electors.candidates.ranking import ranking
from tenure.strategic import RankedStrategy, ScoredStrategy
from tenure.testing import FakeCoordinator
from tests.integrations.support import Servers
from tests.strategic.support import candidates_of, standing
from tests.support import eventually
from tests.support.nodes import free_ports

RUNS = 600


def test_further_workers_of_a_replica_come_last(tenure_fake: FakeCoordinator) -> None:
    workers = [("a:1", 1), ("a:2", 1), ("a:3", 2), ("b:1", 3)]
    electors = [standing(tenure_fake, "report", node_id, rank=rank) for node_id, rank in workers]
    assert list(electors[0].elect("report").scores) == ["a:1", "a:3", "b:1"]
    ranked = ranking(RankedStrategy(), candidates_of(tenure_fake, "report"))
    assert [info.node_id for info, _ in ranked] == ["a:1", "a:3", "b:1", "a:2"]


def test_worker_is_not_eliminated_for_the_metadata_of_another(tenure_fake: FakeCoordinator) -> None:
    strategy = ScoredStrategy(lambda candidate, now: candidate.metadata["gpus"])
    with (
        standing(tenure_fake, "report", "a:1"),
        standing(tenure_fake, "report", "a:2", metadata={"gpus": 1}, strategy=strategy) as elector,
    ):
        assert elector.run_if_leader("report", lambda: "done") == "done"


@pytest.mark.shows("N7")
def test_weights_and_slots_count_replicas_under_gunicorn(tmp_path: Path) -> None:
    pytest.importorskip("gunicorn")
    pytest.importorskip("flask")
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    program = Path(__file__).with_name("program_replica.py").read_text()
    with Servers(tmp_path, {"replica.py": program}, PEERS=",".join(peers)) as servers:

        def events(kind: str) -> list[str]:
            return re.findall(rf"{kind} on (\w)\n", servers.log())

        for replica, workers, weight, address in zip("abc", (4, 2, 1), (1, 1, 2), peers, strict=True):
            settings = f"REPLICA={replica} WEIGHT={weight} LISTEN={address}"
            servers.start(f"{settings} gunicorn --workers {workers} --timeout 0 --bind 127.0.0.1:0 replica:app")
        eventually(lambda: events("ran"), 120)
        with tenure.connect(peers) as coordinator:
            eventually(lambda: all(len(candidates_of(coordinator, name)) == 7 for name in ("report", "consumer")), 120)
        first = len(events("ran"))
        eventually(lambda: len(events("ran")) >= first + RUNS, 240)
        eventually(lambda: Counter(events("started")) - Counter(events("stopped")) == Counter("ab"), 60)
        runs = Counter(events("ran")[first : first + RUNS])
    for replica, share in zip("abc", (0.25, 0.25, 0.5), strict=True):
        assert abs(runs[replica] - RUNS * share) < 5 * math.sqrt(RUNS * share * (1 - share)), runs
