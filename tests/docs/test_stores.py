"""The examples of docs/stores.md run on a real PostgreSQL."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import tenure
from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader
from tests.support import eventually


@pytest.mark.shows("V7")
def test_nightly_report_is_written_once_on_three_machines(postgres: str, tmp_path: Path) -> None:
    def reports() -> list[str]:
        return [line for each in machines for line in each.printed().splitlines() if line.startswith("report written")]

    # A night lasts a second here, and is named by its time.
    program = examples("docs/stores.md")["begin"].replace('cron="0 2 * * *"', "every=1").replace("due.date()", "due")
    with Reader(tmp_path, DATABASE_URL=postgres, PYTHONUNBUFFERED="1") as reader, tenure.connect(postgres) as operator:
        reader.save("report.py", program)
        machines = [reader.start("exec python report.py") for _ in range(3)]
        eventually(
            lambda: operator.jobs.names() and len(operator.jobs.state("nightly-report").workers) == 3,
            60,
            "all machines serve it",
        )
        before = len(reports())
        eventually(lambda: len(reports()) >= before + 3, 60, "three nights have passed")
        written = reports()
    assert len(set(written)) == len(written)


def test_fence_example_runs(postgres: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.importorskip("psycopg").connect(postgres) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS invoices (sent boolean)")
    monkeypatch.setenv("DATABASE_URL", postgres)
    program = examples("docs/stores.md")["fence"]
    printed = subprocess.check_output([sys.executable, "-W", "error", "-c", program], text=True)
    assert printed == "committed under the lease\n"
