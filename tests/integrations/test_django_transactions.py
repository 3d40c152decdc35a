"""Run ``program_django_transactions.py`` on SQLite, PostgreSQL and MariaDB."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

import tenure
from tenure.testing import JobDriver, every_crash
from tests.cli.support_cli import environ
from tests.stores.support_mysql import Mysql
from tests.support.postgres import running_postgres

pytest.importorskip("django")
pytestmark = pytest.mark.shows("K29", "K32")

PROGRAM = "tests.integrations.program_django_transactions"


def run_program(database: dict[str, object], store: str, prelude: str = "") -> None:
    start = f"{prelude}\nimport runpy; runpy.run_module({PROGRAM!r}, run_name='__main__', alter_sys=True)"
    command = [sys.executable, "-c", start, json.dumps(database), store]
    ended = subprocess.run(command, env=environ({}), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "Ran 12 tests" in ended.stderr


def test_transactions_on_sqlite(tmp_path: Path) -> None:
    run_program({"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "shop.db")}, "local")


@pytest.mark.parametrize("store", ["database", "its URL"])
def test_transactions_on_postgresql(store: str) -> None:
    with running_postgres() as url:
        (host,) = parse_qs(urlsplit(url).query)["host"]
        database: dict[str, object] = {
            "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": host,
        }  # fmt: skip
        run_program(database, "database?grace=0" if store == "database" else f"{url}&grace=0")


def test_transactions_on_mariadb() -> None:
    with Mysql("mariadb").running() as server:
        server.execute("CREATE DATABASE shop")
        address: dict[str, Any] = {"host": "127.0.0.1", "port": server.port, "user": "root", "database": "shop"}
        with pytest.importorskip("pymysql").connect(**address) as db, tenure.local() as coordinator:
            server.execute("CREATE TABLE shop.credits (name text)")
            cursor, crashes = db.cursor(), 0

            @tenure.job(coordinator, "credit")
            def credit(run: tenure.jobs.Run) -> None:
                run.step("credit", lambda key: cursor.execute("INSERT INTO credits VALUES ('ada')"), connection=db)

            for crash in every_crash():
                crashes += 1
                with JobDriver(credit, crash) as driver:
                    assert driver.run("a").state == "done"
            assert cursor.execute("SELECT * FROM credits") == crashes
        database = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root", "HOST": "127.0.0.1"}
        run_program({**database, "PORT": server.port}, "local", "import pymysql; pymysql.install_as_MySQLdb()")


@pytest.mark.shows("V31")
def test_lock_is_refused_inside_a_transaction(tmp_path: Path) -> None:
    command = [sys.executable, str(Path(__file__).with_name("program_django_locks.py"))]
    ended = subprocess.run(command, cwd=tmp_path, env=environ({}), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "Ran 11 tests" in ended.stderr
