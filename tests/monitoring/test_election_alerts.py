"""The alerts for leases, end to end: a real worker and ``tenure web`` on PostgreSQL, scraped by a real Prometheus."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.markdown import typed
from tests.monitoring.support import EXPRESSIONS, RULES, Prometheus, needs, prometheus
from tests.stores.support_servers import Postgres
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, read

NAMES = "nightly-fails,nightly-quick,nightly-never,nightly-hangs"
WITHIN_S = 90.0


def quick_rules() -> str:
    """The shipped rules without their waiting times, and with seconds in place of hours."""
    rules = re.sub(r" +for: \w+\n", "", read(RULES))
    return rules.replace("25h", "20s").replace("25 * 3600", "20").replace("6 * 3600", "2")


def start(stack: ExitStack, *arguments: str) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen([sys.executable, "-m", *arguments], cwd=ROOT))
    stack.callback(process.kill)
    return process


def check_metrics_are_exported(server: Prometheus) -> None:
    elections = read(RULES).partition("- name: tenure-raft")[0]
    for metric in set(re.findall(r"[\w:]*tenure_[\w:]+", elections)):
        assert server.query(metric), metric
    for query in EXPRESSIONS:
        if re.search(r"\$names|\$app|backend_up", query):
            assert server.query(re.sub(r"\$names|\$page", "tenure-web", query).replace("$app", "app")), query


@pytest.mark.timeout(600)
def test_election_alerts_on_postgresql(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    needs("prometheus")
    web_port, worker_port = free_ports(2)
    scrape = typed("docs/monitoring.md", "tenure-web")
    scrape += "\n  - job_name: app\n    static_configs:\n"
    scrape += f"      - targets:\n        - 127.0.0.1:{worker_port}\n"
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres().running())
        url = f"{postgres.url}?grace=10"
        web = ["tenure", "web", "--connect", url, "--listen", f"127.0.0.1:{web_port}"]
        monkeypatch.setenv("TENURE_VIEWER_PASSWORD", "the-viewer-password")
        subprocess.run([sys.executable, "-m", "tenure", "init", "--connect", url], check=True, timeout=60)
        start(stack, *web, "--metrics-names", NAMES)
        start(stack, "tests.monitoring.program_monitored", url, str(worker_port))
        server = stack.enter_context(prometheus(tmp_path, [f"127.0.0.1:{web_port}"], quick_rules(), scrape))

        def alerts() -> set[tuple[str, str]]:
            # A busy machine can stretch the slow run beyond its lease.
            return server.alerts() - {("TenureLeasesLost", "slow")}

        # The quick runs raise no alert.
        unhealthy = {
            ("TenureWorkFails", "nightly-fails"),
            ("TenureNotAcquired", "nightly-never"),
            ("TenureRunWithoutEnd", "nightly-hangs"),
            ("TenureRunNearsItsLease", "slow"),
        }
        try:
            eventually(lambda: alerts() == unhealthy, WITHIN_S)
        except AssertionError:
            assert alerts() == unhealthy
        check_metrics_are_exported(server)

        postgres.stop()
        outage = {("TenureBackendErrors", ""), ("TenureLeasesLost", "callback")}
        eventually(lambda: outage <= alerts(), WITHIN_S, "the outage is noticed")
