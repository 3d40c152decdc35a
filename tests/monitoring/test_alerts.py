"""Test the files in ``monitoring/`` with promtool, and with a real Prometheus that scrapes real nodes.

These tests need the ``promtool`` and ``prometheus`` executables.
"""

from __future__ import annotations

import http.server
import itertools
import json
import re
import subprocess
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import prometheus_client
import pytest

import tenure
import tenure.observe
from tenure.cluster.replica import metrics
from tenure.core.holder_metrics import NAME_GAUGES
from tenure.core.problems import problem, runbook_link
from tenure.core.values import moment
from tenure.health.backend import BACKEND_KINDS
from tenure.health.metrics import problem_gauges
from tenure.jobs.admin.health import PROBLEM_KINDS
from tenure.observe.metrics import COUNTERS, HISTOGRAMS
from tests.cluster.support_metrics import MeteredGroup
from tests.docs.markdown import rows
from tests.monitoring.support import (
    EXPRESSIONS,
    PAGE,
    PROBLEM_RULES,
    RULES,
    needs,
    prometheus,
)
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, read

QUERIES = [re.sub(r"\$job|\$names", "tenure", query) for query in EXPRESSIONS if re.search(r"\$job|\$names", query)]
JOB_QUERIES = [query.replace("$page", "tenure-web") for query in EXPRESSIONS if "$page" in query]

ELECTION_KINDS = ("failing", "dead", "flapping", "hung", "leaderless", "unserved")

SLOW_SYNC = """
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    usleep(150000);
    return syscall(SYS_fdatasync, file);
}
"""


def test_every_alert_has_a_severity_and_a_runbook() -> None:
    rules = re.findall(r"- alert: (\w+)\n(.*?)(?=\n\n|\Z)", f"{read(RULES)}\n{read(PROBLEM_RULES)}", re.DOTALL)
    assert len(rules) == 14
    for name, rule in rules:
        (link,) = re.findall(r"runbook: (?:>-\s+)?(\S+)", rule)
        # The next test checks the links that a template builds, and tests/docs/test_runbook.py that the others exist.
        assert link.startswith("docs/runbook") or link == f"docs/monitoring.md#{name.lower()}"
        severity = re.search(r"severity: (page|ticket)", rule).group(1)  # type: ignore[union-attr]
        assert f"### {name}\n\n*{severity.capitalize()}.*" in read("docs/monitoring.md")


def test_alert_links_to_the_same_page_as_its_problem(tmp_path: Path) -> None:
    alerts = {
        "page": ("TenureUrgentProblem", 'The {area} x has an urgent problem, which "tenure health" describes.'),
        "ticket": ("TenureProblem", 'The {area} x has a problem, which "tenure health" describes.'),
    }
    tests = []
    for quoted_kind, area, *_, severity in rows("docs/monitoring.md", "## Problems"):
        kind = quoted_kind.strip("`")
        alert, summary = alerts[severity]
        if kind == "failed":
            alert, summary = "TenureJobFailed", "x has failed, and has not recovered."
        expected = {
            "exp_labels": {"severity": severity, "area": area, "subject": "x"},
            "exp_annotations": {"summary": summary.format(area=area), "runbook": runbook_link(area, kind)},
        }
        series = {"series": f'tenure_problems{{area="{area}", subject="x", kind="{kind}"}}', "values": "1x10"}
        check = {"alertname": alert, "eval_time": "10m", "exp_alerts": [expected]}
        tests.append({"interval": "1m", "input_series": [series], "alert_rule_test": [check]})
    file = tmp_path / "links.yml"
    file.write_text(json.dumps({"rule_files": [str(ROOT / PROBLEM_RULES)], "tests": tests}))
    command = [needs("promtool"), "test", "rules", str(file)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_kind_of_problem_is_documented_with_the_severity_of_its_alert() -> None:
    documented = {row[0].strip("`"): row[-1] for row in rows("docs/monitoring.md", "## Problems")}
    assert set(documented) == {*BACKEND_KINDS, *ELECTION_KINDS, *PROBLEM_KINDS}
    paged = "|".join(re.findall(r'kind=~?"(.*?)"', read(PROBLEM_RULES))).split("|")
    assert documented == {kind: "page" if kind in paged else "ticket" for kind in documented}
    assert set(paged) <= set(documented)


def test_every_kind_of_job_problem_has_a_panel() -> None:
    assert set("|".join(re.findall(r'kind=~?"(.*?)"', "\n".join(JOB_QUERIES))).split("|")) == set(PROBLEM_KINDS)


def test_rules_and_dashboard_use_metrics_that_exist() -> None:
    served = {*metrics.GAUGES, *metrics.COUNTERS, *metrics.MEMBER_GAUGES, *NAME_GAUGES, "refused_total", "backend_up"}
    served |= {f"{name}_total" for name in COUNTERS} | {
        f"{name}_{part}" for name in HISTOGRAMS for part in ("count", "sum", "bucket")
    }
    pytest.importorskip("starlette")
    from tenure.web.responses import GAUGES

    of_jobs = {*GAUGES, "jobs_readable"}
    of_workers = {*(f"{name}_total" for name in COUNTERS), *HISTOGRAMS}
    assert of_jobs == set(re.findall(r"^\| `tenure_(jobs?_\w+)", read("docs/monitoring.md"), re.MULTILINE)) - of_workers
    served |= {*of_jobs, "problems", "health_checked", "leader_last_success_timestamp_seconds"}
    rules = re.findall(r"expr:.*|^ {10}\S.*", read(RULES) + read(PROBLEM_RULES), re.MULTILINE)
    used = set(re.findall(r"(?<!:)\btenure_(\w+)", "\n".join([*rules, *EXPRESSIONS])))
    assert len(used) > 10
    assert used <= served


@pytest.mark.parametrize(
    "command",
    [
        ["check", "rules", "alerts.yml", "problem_alerts.yml"],
        ["test", "rules", "alerts_test.yml", "alerts_slow_test.yml", "problem_alerts_test.yml"],
    ],
)
def test_promtool_accepts_the_rules(command: list[str]) -> None:
    result = subprocess.run(
        [needs("promtool"), *command], cwd=ROOT / "monitoring", capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_alerts_for_frequent_elections_and_lost_leases(tmp_path: Path) -> None:
    needs("prometheus")
    (port,) = free_ports(1)
    registry = prometheus_client.CollectorRegistry()
    program, thread = prometheus_client.start_http_server(port, "127.0.0.1", registry)
    try:
        with (
            MeteredGroup(tmp_path) as group,
            prometheus(tmp_path, [*group.metrics.values(), f"127.0.0.1:{port}"]) as server,
        ):
            eventually(lambda: server.query("tenure_raft_term"), 60.0, "Prometheus scrapes the nodes")
            with tenure.connect(group.endpoints, role="admin") as coordinator:
                elector = tenure.LeaderElector(
                    coordinator,
                    tenure.ElectionOptions(lease_time=1.0),
                    listeners=[tenure.observe.metrics.PrometheusMetrics(registry)],
                )

                def work() -> None:
                    lease = tenure.current_lease()
                    assert isinstance(lease, tenure.Lease)
                    lease.lost.wait(20)

                result = elector.run_if_leader_result("import", work)
                assert isinstance(result, tenure.LeaseLost)
                term = coordinator.status().term
                for more in range(1, 6):
                    coordinator.transfer_leadership()
                    # Prometheus counts changes between scrapes.
                    scraped = partial(server.query, f"min(tenure_raft_term) >= {term + more}")
                    eventually(scraped, 30.0, "Prometheus has scraped the new term")
            expected = {("TenureLeaderChangesOften", ""), ("TenureRunNearsItsLease", ""), ("TenureLeasesLost", "")}
            eventually(lambda: expected <= server.alerts(), 30.0, "three alerts")
    finally:
        program.shutdown()
        program.server_close()
        thread.join()


def test_dashboard_has_data_and_an_alert_fires_without_a_quorum(tmp_path: Path) -> None:
    needs("prometheus")
    with (
        MeteredGroup(tmp_path, names="poll,nightly-report") as group,
        prometheus(tmp_path, list(group.metrics.values())) as server,
    ):
        with tenure.connect(group.endpoints) as coordinator:
            tenure.LeaderElector(coordinator).run_if_leader("nightly-report", int)
            assert coordinator.acquire("poll", lease_time=300) is not None
        # No request was refused, so those queries have no data.
        queries = [query for query in QUERIES if "refused" not in query]
        eventually(lambda: all(map(server.query, queries)), 60.0, "data")
        # These two are justified on a busy machine.
        excused = {("TenureLeaderChangesOften", ""), ("TenureDiskSlow", "")}
        eventually(lambda: server.alerts() <= excused, 30.0, "no other alerts")
        for follower in group.followers():
            follower.kill()
        eventually(lambda: ("TenureNoQuorum", "") in server.alerts(), 30.0, "no majority")


def test_alerts_for_slow_disk_and_hung_run(tmp_path: Path) -> None:
    needs("prometheus")
    library = tmp_path / "slow_sync.so"
    compiler = [needs("cc", "gcc"), "-shared", "-fPIC", "-x", "c", "-", "-o", str(library)]
    subprocess.run(compiler, input=SLOW_SYNC, text=True, timeout=60, check=True)
    # Alert on a hung run after two seconds instead of six hours.
    rules = read(RULES).replace("6 * 3600", "2")
    group = MeteredGroup(tmp_path, 1, "nightly-report")
    (node,) = group.nodes
    over = threading.Event()
    node.environ["LD_PRELOAD"] = str(library)
    node.options = (*node.options, "--durability", "fsync")
    with (
        prometheus(tmp_path, list(group.metrics.values()), rules) as server,
        group,
        tenure.connect(group.endpoints) as coordinator,
        tenure.scheduled(coordinator, "nightly-report", every=0.1)(lambda due: over.wait(120)),
    ):
        expected = {("TenureDiskSlow", ""), ("TenureRunWithoutEnd", "nightly-report")}
        try:
            eventually(lambda: server.alerts() == expected, 30.0, "two alerts")
        finally:
            over.set()


def test_problem_alerts_and_panels_work_on_a_store(tmp_path: Path) -> None:
    needs("prometheus")
    from tests.web.support import serving
    from tests.web.support_shop import shop

    with shop(f"sqlite:///{tmp_path}/shop.db") as coordinator, ExitStack() as page:
        tenure.job(coordinator, "lost", late_after=0.001)(print).submit("a")
        page.enter_context(tenure.leader(coordinator, "poller", pause=3600)(lambda: None))
        address = page.enter_context(serving(coordinator)).removeprefix("http://")
        with prometheus(tmp_path, [address], read(PROBLEM_RULES), PAGE) as server:
            expected = {
                ("TenureJobFailed", "exchange-rates"),
                ("TenureProblem", "receipts"),
                ("TenureUrgentProblem", "lost"),
            }
            eventually(lambda: server.alerts() == expected, 60.0, "three alerts")
            eventually(lambda: all(map(server.query, JOB_QUERIES)), 60.0, "every panel has data")
            page.close()
            eventually(lambda: server.alerts() == {("TenureHealthUnknown", "")}, 60.0, "the dashboard is down")


@pytest.mark.shows("S4")
def test_subject_whose_problems_take_turns_raises_one_alert(tmp_path: Path) -> None:
    needs("prometheus")
    turns = itertools.cycle([("hung", "retrying"), ("failing", "too_long")])

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            urgent, minor = next(turns)
            found = [problem("election", "poll", urgent, moment(0), ""), problem("job", "mail", minor, moment(0), "")]
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(problem_gauges(found).encode())

    # Each kind lasts for one scrape, which takes a second.
    rules = re.sub(r"for: \d+m", "for: 4s", read(PROBLEM_RULES))
    with http.server.HTTPServer(("127.0.0.1", 0), Page) as page:
        thread = threading.Thread(target=page.serve_forever)
        thread.start()
        try:
            with prometheus(tmp_path, [f"127.0.0.1:{page.server_port}"], rules, PAGE) as server:

                def firing() -> list[tuple[str, str]]:
                    found = server.query('ALERTS{alertstate="firing", subject!=""}')
                    return sorted((each["metric"]["severity"], each["metric"]["subject"]) for each in found)

                eventually(lambda: firing() == [("page", "poll"), ("ticket", "mail")], 60.0, "a page and a ticket")
        finally:
            page.shutdown()
            thread.join()
