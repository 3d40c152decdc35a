"""docs/monitoring.md: its metrics are those that a node serves, and its program adds up the workers of a server."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import tenure
from tenure.cluster.replica import metrics
from tenure.core.holder_metrics import NAME_GAUGES
from tests.cli.support_cli import environ
from tests.cluster.support_metrics import scrape
from tests.docs.markdown import examples, rows, typed
from tests.docs.support_terminals import Reader
from tests.support import eventually

PAGE = "docs/monitoring.md"
WORKER = """
import tenure
from tenure.observe.listeners import flush
from tenure.observe.metrics import PrometheusMetrics

with tenure.local() as coordinator:
    tenure.LeaderElector(coordinator, listeners=[PrometheusMetrics()]).run_if_leader("report", lambda: None)
assert flush()
"""


def test_every_metric_of_a_node_is_on_the_page() -> None:
    documented = re.findall(r"`tenure_(\w+)", " ".join(row[0] for row in rows(PAGE, "## Metrics of a node")))
    served = {*metrics.GAUGES, *metrics.COUNTERS, *metrics.MEMBER_GAUGES, "refused_total"}
    assert sorted(documented) == sorted(served)


def test_every_metric_about_holders_is_documented() -> None:
    documented = re.findall(r"`tenure_(\w+)", " ".join(row[0] for row in rows(PAGE, "## Metrics of lease holders")))
    assert sorted(documented) == sorted([*NAME_GAUGES, "backend_up"])


def test_the_node_of_the_page_shows_who_leads(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        node, page, _ = (f"127.0.0.1:{port}" for port in reader.ports)
        reader.start(typed("docs/monitoring.md", "tenure node").replace("127.0.0.1:9101", page))
        with (
            tenure.connect(node, timeout=30) as coordinator,
            tenure.LeaderElector(coordinator).leading("nightly-report"),
        ):
            eventually(lambda: scrape(page).get(("leading", "nightly-report")) == 1, 20.0, "the holder is counted")
            assert scrape(page)["leading", "poll"] == 0


def test_the_page_of_a_server_adds_up_its_workers(tmp_path: Path) -> None:
    page = examples(PAGE)["multiprocess"] + "\nprint(page().decode())"
    for program in (WORKER, WORKER, page):
        result = subprocess.run(
            [sys.executable, "-c", program],
            env=environ({"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}),
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        )
    assert 'tenure_elections_total{result="elected"} 2.0' in result.stdout
    assert "tenure_held_seconds_count 2.0" in result.stdout
