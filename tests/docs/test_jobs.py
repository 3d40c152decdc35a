"""The programs of the page on jobs: 500 customers are billed through a kill, and the page's unit test passes."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

import tenure
from tenure.jobs.health import PROBLEM_KINDS
from tenure.jobs.records import State
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.house import read
from tests.support import eventually
from tests.support_cluster import NodeGroup

PROGRAMS = examples("docs/jobs.md")
SHOP = """
import os, signal
from pathlib import Path

CHARGES = Path("charges")
count = 500

def reset(customers):
    global count
    count = customers
    CHARGES.write_text("")

class database:
    def customer_ids(above, limit):
        return range(above + 1, count + 1)[:limit]

class payments:
    def charge(customer, idempotency_key):
        with CHARGES.open("a") as file:
            print(customer, idempotency_key, file=file)
        if customer == 110 and "DIES" in os.environ:
            os.kill(os.getpid(), signal.SIGKILL)

    def charged():
        return sorted(int(line.split()[0]) for line in set(CHARGES.read_text().splitlines()))

class mail:
    def send(customer, text):
        pass
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in {**PROGRAMS, "shop": SHOP}.items():
        (tmp_path / f"{name}.py").write_text(text)
    return tmp_path


@pytest.mark.timeout(120)
def test_billing_takes_under_20_lines_and_survives_a_kill(
    project: Path, tenure_group: NodeGroup, tenure_coordinator: tenure.Coordinator
) -> None:
    assert len(PROGRAMS["billing"].splitlines()) < 20
    jobs, command, variables = (
        tenure_coordinator.jobs,
        [sys.executable, "billing.py"],
        {"TENURE_CONNECT": tenure_group.endpoints},
    )
    workers = [subprocess.Popen(command, cwd=project, env=environ({**variables, "DIES": "1"}))]
    try:
        eventually(lambda: "billing" in jobs.names(), 30)
        jobs.run_now("billing")
        assert workers[0].wait(30) == -9
        workers.append(subprocess.Popen(command, cwd=project, env=environ(variables)))
        eventually(lambda: jobs.state("billing").runs[-1].outcome == "completed", 60)
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    calls = (project / "charges").read_text().splitlines()
    assert (len(calls), sorted(int(line.split()[0]) for line in set(calls))) == (501, list(range(1, 501)))


def test_unit_test_of_the_page_passes_without_a_server(project: Path) -> None:
    command = [sys.executable, "-c", "import test_billing; test_billing.test_each_customer_is_charged_once()"]
    subprocess.run(command, cwd=project, env=environ({"TENURE_CONNECT": "127.0.0.1:1"}), check=True, timeout=60)


@pytest.mark.fast
def test_page_has_every_state_and_kind_of_problem() -> None:
    page, diagram = read("docs/jobs.md"), read("docs/images/run-states.svg")
    assert [
        name for name in (*get_args(State), *PROBLEM_KINDS) if not re.search(rf"^\| [^|]*`{name}`", page, re.M)
    ] == []
    assert set(re.findall(r'data-to="(\w+)"', diagram)) == set(get_args(State))
