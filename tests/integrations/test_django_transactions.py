"""Runs ``program_django_transactions.py`` on each of Django's databases."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.cli.support_cli import environ
from tests.support_postgres import running_postgres

pytest.importorskip("django")
pytestmark = pytest.mark.shows("K29", "K32")

PROGRAM = "tests.integrations.program_django_transactions"


def run_program(database: dict[str, object], store: str, prelude: str = "") -> None:
    start = f"{prelude}\nimport runpy; runpy.run_module({PROGRAM!r}, run_name='__main__', alter_sys=True)"
    command = [sys.executable, "-c", start, json.dumps(database), store]
    ended = subprocess.run(command, env=environ({}), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "Ran 9 tests" in ended.stderr


def test_transactions_on_sqlite(tmp_path: Path) -> None:
    run_program({"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "shop.db")}, "local")


@pytest.mark.long
@pytest.mark.parametrize("store", ["database", "its URL"])
def test_transactions_on_postgresql(store: str) -> None:
    with running_postgres() as url:
        (host,) = parse_qs(urlsplit(url).query)["host"]
        database: dict[str, object] = {
            "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": host,
        }  # fmt: skip
        run_program(database, "database?grace=0" if store == "database" else f"{url}&grace=0")
