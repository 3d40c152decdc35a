"""Runs a real Prometheus with the files in ``monitoring/``."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.support_metrics import fetch
from tests.docs.markdown import typed
from tests.support.nodes import free_ports
from tests.support.project_files import read

RULES, PROBLEM_RULES = "monitoring/alerts.yml", "monitoring/problem_alerts.yml"
NODES, PAGE = typed("docs/monitoring.md", "10.0.0.1:9101"), typed("docs/monitoring.md", "tenure-web")
DASHBOARD = json.loads(read("monitoring/dashboard.json"))
EXPRESSIONS = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]


def needs(program: str, package: str = "prometheus") -> str:
    found = shutil.which(program)
    if found is None:
        pytest.skip(f"{program} is not installed: Debian's package {package} has it")
    return found


class Prometheus:
    def __init__(self, address: str) -> None:
        self._address = address

    def ask(self, path: str, **query: str) -> Any:
        """Return the data of an API response, or None while Prometheus is still starting."""
        try:
            return json.loads(fetch(f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(query)}"))["data"]
        except OSError:
            return None

    def query(self, expression: str) -> Any:
        """Return the current series for an expression, or an empty list while Prometheus is still starting."""
        return (self.ask("query", query=expression) or {"result": []})["result"]

    def alerts(self) -> set[tuple[str, str]]:
        """Return all pending and firing alerts as (alert name, subject or lease name)."""
        found = (self.ask("alerts") or {"alerts": []})["alerts"]
        return {
            (each["labels"]["alertname"], each["labels"].get("subject") or each["labels"].get("name", ""))
            for each in found
        }


@contextmanager
def prometheus(
    directory: Path, targets: list[str], rules: str = read(RULES), scrape: str = NODES
) -> Iterator[Prometheus]:
    (port,) = free_ports(1)
    config = "global: {scrape_interval: 1s, evaluation_interval: 1s}\nrule_files: [alerts.yml]\n"
    scrapes = re.sub(r"\[.*\]", json.dumps(targets), scrape)
    (directory / "alerts.yml").write_text(rules)
    (directory / "prometheus.yml").write_text(config + scrapes)
    command = [
        needs("prometheus"),
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (directory / "prometheus.log").open("w") as log:
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
    try:
        yield Prometheus(f"127.0.0.1:{port}")
    finally:
        process.kill()
        process.wait()
