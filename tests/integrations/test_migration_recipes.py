"""Runs the recipes in docs/migrations.md as printed, with Django, Alembic, Flask-Migrate and PostgreSQL."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, Terminal, the_one_of
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.support.postgres import find_programs

pytest.importorskip("alembic")
psycopg = pytest.importorskip("psycopg")

RECIPES = examples("docs/migrations.md")
ENTRY_POINTS = {
    "django": typed("docs/migrations.md", "manage.py migrate"),
    "alembic": typed("docs/migrations.md", "alembic upgrade head"),
    "flask_migrate": typed("docs/migrations.md", "flask db upgrade"),
}
# A test holds the advisory lock to stop the first migration halfway.
CREATE_ORDERS = "CREATE TABLE orders (id INTEGER); INSERT INTO orders VALUES (1); SELECT pg_advisory_xact_lock(1)"
HALFWAY = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND NOT granted"
ADD_ORDER = "INSERT INTO orders VALUES (2)"
ANNOUNCE = """
import logging, os

logging.basicConfig(level="INFO")
leader(f"announce-{os.getpid()}", pause=60)(lambda: print("work has started", flush=True))
"""
DJANGO_FILES = {
    "manage.py": "from django.core.management import execute_from_command_line\nexecute_from_command_line()",
    "settings.py": """
import os, psycopg.conninfo

given = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE_URL"].replace("+psycopg", ""))
database = {"NAME": given["dbname"], "USER": given["user"], "HOST": given["host"]}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **database}}
INSTALLED_APPS = ["shop", "tenure.integrations.django"]
SILENCED_SYSTEM_CHECKS = ["tenure.E002"]
TENURE = {"CONNECT": "database"}
""",
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/jobs.py": RECIPES["django"] + "from tenure.integrations.django import leader" + ANNOUNCE,
}
DJANGO_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", name) for name in [{after!r}] if name]
    operations = [migrations.RunSQL({sql!r})]
"""
REVISION = """
from alembic import op

revision, down_revision = {name!r}, {after!r}

def upgrade():
    op.execute({sql!r})
"""
APPLICATION = """
import os, flask, models
from tenure.integrations.flask import Tenure

app = flask.Flask("shop")
background = Tenure(app)
leader = background.leader
"""
FLASK_MIGRATE = """
import flask_migrate, flask_sqlalchemy

app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
flask_migrate.Migrate(app, flask_sqlalchemy.SQLAlchemy(app, metadata=models.metadata))
"""
MODELS = """
from sqlalchemy import Column, Integer, MetaData, Table

metadata = MetaData()
Table("orders", metadata, Column("id", Integer))
"""


class Project:
    """An application whose releases are directories. The release ``first`` has the migration ``one``."""

    def __init__(self, tool: str, reader: Reader, url: str, database: Any) -> None:
        self.tool, self.reader, self.url, self.database = tool, reader, url, database
        if tool == "django":
            for name, text in DJANGO_FILES.items():
                reader.save(f"first/{name}", text)
        else:
            self._set_up_alembic()
        self.add_migration("first", "one", CREATE_ORDERS, after=None)

    def _set_up_alembic(self) -> None:
        application = APPLICATION + (FLASK_MIGRATE if self.tool == "flask_migrate" else "")
        self.reader.save("first/models.py", MODELS)
        self.reader.save("first/app.py", application)
        if self.tool == "flask_migrate":
            self.reader.run("cd first && flask db init")
            self.edit("first/migrations/env.py", r"^fileConfig.*\n", RECIPES["env"])
        else:
            self.reader.run("cd first && alembic init migrations")
            url = self.url.replace("postgresql:", "postgresql+psycopg:")
            self.edit("first/alembic.ini", r"^sqlalchemy.url = .*", f"sqlalchemy.url = {url}")
        self.reader.save("first/schema.py", RECIPES["schema"])
        self.reader.save("first/worker.py", application + RECIPES["declaration"] + ANNOUNCE)

    def edit(self, name: str, pattern: str, replacement: str) -> None:
        text, count = re.subn(pattern, replacement, (self.reader.directory / name).read_text(), flags=re.MULTILINE)
        assert count == 1
        self.reader.save(name, text)

    def add_migration(self, release: str, name: str, sql: str, after: str | None = "one") -> None:
        if release != "first":
            shutil.copytree(self.reader.directory / "first", self.reader.directory / release)
        if self.tool == "django":
            self.reader.save(f"{release}/shop/migrations/{name}.py", DJANGO_MIGRATION.format(sql=sql, after=after))
        else:
            revision = REVISION.format(name=name, sql=sql, after=after)
            self.reader.save(f"{release}/migrations/versions/{name}.py", revision)

    def start_entry_point(self, release: str) -> Terminal:
        return self.reader.start(f"cd {release} && exec {ENTRY_POINTS[self.tool]}")

    def start_worker(self, release: str) -> Terminal:
        program = "python manage.py" if self.tool == "django" else "flask --app worker"
        return self.reader.start(f"cd {release} && exec {program} tenure work")

    def wait_until_halfway(self) -> None:
        eventually(lambda: self.database.execute(HALFWAY).fetchall(), 60, "the migration is in progress")

    def orders(self) -> list[int]:
        return [id for (id,) in self.database.execute("SELECT id FROM orders ORDER BY id")]


@pytest.fixture(params=ENTRY_POINTS)
def project(request: pytest.FixtureRequest, postgres: str, tmp_path: Path) -> Iterator[Project]:
    """A project with an empty database, which is also its store."""
    pytest.importorskip(request.param)
    name = f"shop_{uuid.uuid4().hex}"
    with psycopg.connect(postgres, autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
    url = postgres.replace("/postgres?", f"/{name}?")
    variables = {"DJANGO_SETTINGS_MODULE": "settings"} if request.param == "django" else {"TENURE_CONNECT": url}
    with (
        psycopg.connect(url, autocommit=True) as database,
        Reader(tmp_path, DATABASE_URL=url.replace("postgresql:", "postgresql+psycopg:"), **variables) as reader,
    ):
        yield Project(request.param, reader, url, database)


@pytest.mark.shows("O19")
def test_entry_point_waits_for_the_release_that_is_migrating(project: Project) -> None:
    project.add_migration("second", "two", ADD_ORDER)
    project.database.execute("SELECT pg_advisory_lock(1)")
    first = project.start_entry_point("first")
    project.wait_until_halfway()
    second = project.start_entry_point("second")
    with tenure.connect(project.url) as coordinator:
        eventually(lambda: coordinator.state("tenure.migrations").waiters, 60, "the second release waits")
    project.database.execute("SELECT pg_advisory_unlock(1)")
    assert [first.process.wait(60), second.process.wait(60)] == [0, 0]
    assert project.orders() == [1, 2]


@pytest.mark.shows("N22", "O19")
def test_decorator_through_overlapping_releases_and_a_rollback(project: Project) -> None:
    project.add_migration("second", "two", ADD_ORDER)
    project.database.execute("SELECT pg_advisory_lock(1)")
    first = project.start_worker("first")
    project.wait_until_halfway()
    second = the_one_of([project.start_worker("second")], "migration.waiting")
    assert "work has started" not in first.printed() + second.printed()
    project.database.execute("SELECT pg_advisory_unlock(1)")
    for release in (first, second):
        the_one_of([release], "work has started")
        assert "migration.applied" in release.printed()
        assert not re.search("WARNING|ERROR", release.printed())

    the_one_of([project.start_worker("first")], "work has started")
    assert project.orders() == [1, 2]


@pytest.mark.campaign
@pytest.mark.timeout(300)
@pytest.mark.parametrize("start", [Project.start_entry_point, Project.start_worker])
def test_next_replica_finishes_the_migration_after_a_kill(project: Project, start: Any) -> None:
    project.database.execute("SELECT pg_advisory_lock(1)")
    first = start(project, "first")
    project.wait_until_halfway()
    first.end(signal.SIGKILL)
    # The server ends the killed client's session only after its statement.
    project.database.execute(f"SELECT pg_terminate_backend(pid) FROM ({HALFWAY}) AS killed")
    project.database.execute("SELECT pg_advisory_unlock(1)")
    start(project, "first")
    eventually(lambda: project.database.execute("SELECT to_regclass('orders')").fetchone()[0], 180, "it is applied")
    assert project.orders() == [1]


@pytest.mark.campaign
@pytest.mark.shows("O19")
@pytest.mark.parametrize("project", ["alembic"], indirect=True)
def test_release_without_an_applied_revision_fails_if_it_lacks_a_column(project: Project) -> None:
    project.add_migration("reverted", "two", ADD_ORDER)
    project.add_migration("later", "three", "ALTER TABLE orders ADD COLUMN paid INTEGER")
    project.edit("later/models.py", r"Integer\)", 'Integer), Column("paid", Integer)')
    project.reader.run("cd reverted && alembic upgrade head")
    later = the_one_of([project.start_worker("later")], "column orders.paid does not exist")
    assert "work has started" not in later.printed()


@pytest.mark.shows("N18")
def test_autogenerate_leaves_the_tables_of_tenure_alone(postgres: str, tmp_path: Path) -> None:
    with (
        psycopg.connect(postgres, autocommit=True) as db,
        tenure.connect(postgres) as store,
        Reader(tmp_path) as reader,
    ):
        db.execute("DROP TABLE IF EXISTS alembic_version; CREATE TABLE obsolete (id INTEGER)")
        job = tenure.job(store, "mail")(lambda run: run.step("note", lambda key: None, connection=db))
        job.run("done")
        job.submit("waiting")

        reader.run("alembic init migrations")
        url = postgres.replace("postgresql:", "postgresql+psycopg:")
        settings = f"import sqlalchemy; config.set_main_option('sqlalchemy.url', {url!r})"
        script = (tmp_path / "migrations/env.py").read_text()
        script = script.replace("target_metadata = None", f"{settings}; target_metadata = sqlalchemy.MetaData()")
        reader.save("migrations/env.py", script)
        reader.run("alembic revision --autogenerate && alembic upgrade head")

        assert db.execute("SELECT to_regclass('obsolete'), count(*) FROM tenure.tenure_steps").fetchone() == (None, 1)
        (revision,) = tmp_path.glob("migrations/versions/*.py")
        assert "tenure" not in revision.read_text()
        assert store.jobs.run("mail", "waiting").state == "ready"


FIX = "INSERT INTO fixes SELECT 1 FROM pg_sleep(1.5) WHERE NOT EXISTS (SELECT FROM fixes)"
GATE = """
import signal, subprocess, sys, tenure
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
name, endpoints, *command = sys.argv[1:]
with tenure.connect(endpoints) as coordinator:
    gate = tenure.MigrationGate(coordinator, wait_time=30, lease_time=5)
    assert gate.run(name, lambda: subprocess.run(command, check=True)).applied
"""


@pytest.mark.shows("J5")
@pytest.mark.parametrize(
    ("form", "number"), [("once", signal.SIGKILL), ("once", signal.SIGTERM), ("gate", signal.SIGTERM)]
)
def test_statement_that_outlives_its_client_is_applied_once(
    tenure_group: NodeGroup, postgres: str, form: str, number: int
) -> None:
    tenure_group.start()
    name, endpoints = f"fix-{form}-{number}", tenure_group.endpoints
    once = ["-m", "tenure", "once", name, "--connect", endpoints, "--lease-time", "5", "--"]
    psql = shutil.which("psql") or f"{find_programs()}/psql"
    gate = ["-c", GATE, name, endpoints]
    command = [sys.executable, *(once if form == "once" else gate), psql, postgres, "-c", FIX]
    has_begun = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep' UNION SELECT id FROM fixes"
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS fixes; CREATE TABLE fixes (id INTEGER)")
        with subprocess.Popen(command, env=environ()) as first:
            eventually(lambda: connection.execute(has_begun).fetchall(), 20.0, "the statement runs")
            first.send_signal(number)
        subprocess.run(command, env=environ(), check=True, timeout=30)
        assert connection.execute("SELECT id FROM fixes").fetchall() == [(1,)]
