"""The alerts for elections, end to end: real workers and ``tenure web`` on PostgreSQL, scraped by a real Prometheus."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.markdown import typed
from tests.monitoring.test_alerts import EXPRESSIONS, RULES, Prometheus, needs, prometheus
from tests.stores.support_servers import Postgres
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, read

NAMES = "steady,broken,nobody,nightly-quick,nightly-never,nightly-hangs"
WITHIN_S = 90.0


def quick_rules() -> str:
    """The shipped rules without their waiting times, and with seconds in place of hours."""
    rules = re.sub(r" +for: \w+\n", "", read(RULES))
    return rules.replace("25h", "30s").replace("25 * 3600", "30").replace("6 * 3600", "2")


def start(stack: ExitStack, *arguments: str) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen([sys.executable, "-m", *arguments], cwd=ROOT))
    stack.callback(process.kill)
    return process


def holder(server: Prometheus) -> int | None:
    """The id of the process that holds ``steady``."""
    found = server.query('tenure_holder_since_timestamp_seconds{name="steady"}')
    return int(found[0]["metric"]["holder"].split(":")[1]) if len(found) == 1 else None


def check_metrics_are_exported(server: Prometheus) -> None:
    elections = read(RULES).partition("- name: tenure-raft")[0]
    for metric in set(re.findall(r"[\w:]*tenure_[\w:]+", elections)) - {"tenure_has_quorum"}:
        assert server.query(metric), metric
    for query in EXPRESSIONS:
        if re.search(r"\$names|\$app|backend_up", query):
            assert server.query(re.sub(r"\$names|\$page", "tenure-jobs", query).replace("$app", "app")), query


@pytest.mark.timeout(600)
def test_election_alerts_on_postgresql(tmp_path: Path) -> None:
    needs("prometheus")
    web_port, *worker_ports = free_ports(3)
    scrape = typed("docs/monitoring.md", "tenure-jobs")
    scrape += "\n  - job_name: app\n    static_configs:\n"
    scrape += "".join(f"      - targets:\n        - 127.0.0.1:{port}\n" for port in worker_ports)
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres().running())
        url = f"{postgres.url}?grace=10"
        web = ["tenure", "web", "--connect", url, "--listen", f"127.0.0.1:{web_port}", "--viewer-password", "look"]
        subprocess.run([sys.executable, "-m", "tenure", "init", "--connect", url], check=True, timeout=60)
        dashboard = start(stack, *web, "--metrics-names", NAMES)
        workers = [start(stack, "tests.monitoring.program_monitored", url, str(port)) for port in worker_ports]
        server = stack.enter_context(prometheus(tmp_path, [f"127.0.0.1:{web_port}"], quick_rules(), scrape))

        def expect(alerts: set[tuple[str, str]], what: str) -> None:
            def others() -> set[tuple[str, str]]:
                # A busy machine can stretch the slow run beyond its lease.
                return server.alerts() - {("TenureLeasesLost", "slow")}

            try:
                eventually(lambda: others() == alerts, WITHIN_S, what)
            except AssertionError:
                assert others() == alerts, what

        # Neither the steady leader nor the quick runs, which the two workers take in turns, raise an alert.
        unhealthy = {
            ("TenureNobodyLeads", "nobody"),
            ("TenureNobodyLeads", "broken"),
            ("TenureWorkFails", "broken"),
            ("TenureHolderChangesOften", "broken"),
            ("TenureWorkFails", "callback"),
            ("TenureNotAcquired", "nightly-never"),
            ("TenureRunWithoutEnd", "nightly-hangs"),
            ("TenureRunNearsItsLease", "slow"),
        }
        expect(unhealthy, "the alerts for the unhealthy names")
        check_metrics_are_exported(server)

        dashboard.kill()
        eventually(lambda: ("TenureBackendDown", "") in server.alerts(), WITHIN_S, "the missing dashboard is noticed")
        start(stack, *web, "--metrics-names", NAMES)
        expect(unhealthy, "the same alerts after a restart of the dashboard")

        leader, survivor = workers if holder(server) == workers[0].pid else reversed(workers)
        leader.kill()
        eventually(lambda: holder(server) == survivor.pid, WITHIN_S, "the successor is shown")
        eventually(lambda: not [name for _, name in server.alerts() if name == "steady"], WITHIN_S, "no alert is left")
        eventually(lambda: server.query("count(tenure_action_errors_total > 0) == 1"), WITHIN_S, "the latch leads")

        postgres.stop()
        outage = {("TenureBackendDown", ""), ("TenureBackendErrors", ""), ("TenureLeasesLost", "callback")}
        eventually(lambda: outage <= server.alerts(), WITHIN_S, "the outage is noticed")
        postgres.start()
        eventually(lambda: holder(server) == survivor.pid, WITHIN_S, "the leader is back")
        eventually(lambda: ("TenureBackendDown", "") not in server.alerts(), WITHIN_S, "the alert is resolved")
