"""The examples of docs/stores.md run on a real PostgreSQL."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.docs.markdown import examples


@pytest.mark.parametrize(
    ("example", "printed"), [("begin", "report written\n"), ("fence", "committed under the lease\n")]
)
def test_example_runs(postgres: str, example: str, printed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.importorskip("psycopg").connect(postgres) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS invoices (sent boolean)")
    monkeypatch.setenv("DATABASE_URL", postgres)
    assert (
        subprocess.check_output([sys.executable, "-W", "error", "-c", examples("docs/stores.md")[example]], text=True)
        == printed
    )
