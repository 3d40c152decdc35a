"""The programs in docs/examples start by the lines of docs/situations.md, survive their kills, and print what they should."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import typed
from tests.house import ROOT

KILL = "killed a worker"
PRINTED = {
    "billing": [KILL, KILL, "40 charges for 40 customers", "40 mails for 40 customers"],
    "webhook_poller": [
        KILL,
        KILL,
        "30 webhooks received for 30 orders",
        "webhook 31 failed after 4 attempts: NotDone: status 404",
    ],
    "tenant_aggregator": [KILL, KILL, "acme: 300", "globex: 50", "initech: 200"],
    "migration_gate": [KILL, "1 migration was applied", "the replicas see the prices [500, 500, 500]"],
    "cache_warmer": [KILL, "warm: africa america asia", KILL, "warm: africa america asia europe"],
}
PROGRAMS = [
    line.removeprefix("python ") for line in typed("docs/situations.md", "docs/examples/billing.py").splitlines()
]


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_example_survives_its_kills(program: str) -> None:
    done = subprocess.run(
        [sys.executable, program], cwd=ROOT, env=environ(), capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.splitlines()) == (0, PRINTED[Path(program).stem]), done.stderr
