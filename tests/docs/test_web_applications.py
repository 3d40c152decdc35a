"""Adds the examples in docs/web-applications.md to small projects that know nothing about tenure."""

from __future__ import annotations

import itertools
import re
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.markdown import examples, mail_helper, typed
from tests.docs.support_terminals import Reader, Terminal, the_one_of
from tests.support import eventually

EXAMPLES = examples("docs/web-applications.md")
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = ["*"]
"""
WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"
URLS = """
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from shop.views import ready

def stock(request):
    connection.cursor().execute("SELECT * FROM stock")
    return HttpResponse()

urlpatterns = [path("stock", stock), path("ready", ready)]
"""
TASKS = """
def poll_feeds():
    print("feeds polled", flush=True)

def send_webhooks(since, until):
    print(f"webhooks from {since.timestamp():.0f} to {until.timestamp():.0f}.", flush=True)
"""
COMMAND = """
import signal, time
from django.core.management.base import BaseCommand

class Command(BaseCommand):
    def handle(self, **options):
        signals = []
        signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
        print("consuming", flush=True)
        while not signals:
            time.sleep(0.05)
        print("stopped by its own handler", flush=True)
"""
MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE stock (amount integer)")]
"""
INIT_DB = """
import tenure

def init_db():
    print("holds", tenure.assert_leader(verify=True).name)
"""
PENDING_MIGRATION = """
import os, time

@{decorator}("schema", is_applied=lambda: os.path.exists("migrated"))
def migrate():
    while not os.path.exists("migrated"):
        time.sleep(0.05)
"""
LEADER = """
from fastapi import FastAPI
from tenure.integrations.starlette import Tenure

background = Tenure()
app = FastAPI(lifespan=background.lifespan)

@background.leader("feeds", pause=60)
def poll():
    print("leading", flush=True)
"""


@pytest.fixture
def django_project(tmp_path: Path) -> Iterator[Reader]:
    pytest.importorskip("django")
    pytest.importorskip("gunicorn")
    files = {
        "manage.py": "from django.core.management import execute_from_command_line\nexecute_from_command_line()\n",
        "shop/__init__.py": "",
        "shop/settings.py": SETTINGS + EXAMPLES["settings"],
        "shop/wsgi.py": WSGI + EXAMPLES["wsgi"],
        "shop/urls.py": URLS,
        "shop/views.py": examples("docs/django.md")["ready"],
        "shop/tasks.py": TASKS,
        "shop/management/commands/consume.py": COMMAND,
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_initial.py": MIGRATION,
    }
    with Reader(tmp_path, DJANGO_SETTINGS_MODULE="shop.settings") as reader:
        for name, text in files.items():
            reader.save(name, text)
        yield reader


def start_server(reader: Reader, number: int, line: str = "exec gunicorn shop.wsgi") -> Terminal:
    return reader.start(f"export GUNICORN_CMD_ARGS=--bind=127.0.0.1:710{number}\n{line}")


def first_status(port: int, path: str) -> int:
    """Wait until the server responds, and return the status of its first response."""

    statuses: list[int] = []

    def responds() -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
                statuses.append(response.status)
        except urllib.error.HTTPError as error:
            with error:
                statuses.append(error.code)
        except OSError:
            return False
        return True

    eventually(responds, 90, "the server responds")
    return statuses[0]


def test_every_example_is_run_here() -> None:
    assert set(EXAMPLES) == {"settings", "wsgi", "loop", "timer", "startup", "fallback"}


@pytest.mark.shows("O21")
def test_command_with_signal_handlers_runs_unchanged_on_one_replica(django_project: Reader) -> None:
    line = "exec " + typed("docs/web-applications.md", "manage.py consume")
    replicas = [django_project.start(line) for _ in range(2)]
    first = the_one_of(replicas, "consuming")
    first.end()
    assert "stopped by its own handler" in first.printed()
    replicas.remove(first)
    second = the_one_of(replicas, "consuming")
    second.end()


@pytest.mark.shows("O17")
def test_timer_covers_each_period_once_when_it_moves_to_another_process(django_project: Reader) -> None:
    django_project.save("shop/jobs.py", EXAMPLES["timer"].replace("seconds=60", "seconds=1"))
    periods = []
    for number in (1, 2):
        replica = start_server(django_project, number)
        the_one_of([replica], "webhooks from")
        replica.end()
        periods += re.findall(r"webhooks from (\d+) to (\d+)\.", replica.printed())
    assert all(earlier[1] == later[0] for earlier, later in itertools.pairwise(periods)), periods


@pytest.mark.shows("O18")
def test_entry_point_migrates_once_before_any_replica_serves(django_project: Reader) -> None:
    line = typed("docs/web-applications.md", "manage.py migrate")
    replicas = [start_server(django_project, number, line) for number in (1, 2)]
    assert [first_status(port, "stock") for port in django_project.ports[:2]] == [200, 200]
    the_one_of(replicas, "Applying shop.0001_initial")


def test_lock_around_the_startup_code_works_with_no_settings(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("shop.py", f"DATA_DIR = {str(tmp_path)!r}{INIT_DB}")
        reader.save("app.py", EXAMPLES["fallback"] + EXAMPLES["startup"] + "print('serving')")
        workers = [reader.start("exec python app.py") for _ in range(2)]
        eventually(lambda: all("serving" in each.printed() for each in workers), 60)
        assert [each.printed().count("holds tenure.migrations") for each in workers] == [1, 1]


def check_readiness_follows_the_migration(reader: Reader, path: str) -> None:
    assert first_status(reader.ports[0], path) == 503
    reader.save("migrated", "")
    eventually(lambda: first_status(reader.ports[0], path) == 200, 60, "the replica is ready")


@pytest.mark.shows("O18")
def test_django_readiness_view_waits_for_a_migration(django_project: Reader) -> None:
    imports = "from tenure.integrations.django import migration"
    django_project.save("shop/jobs.py", imports + PENDING_MIGRATION.format(decorator="migration"))
    start_server(django_project, 1)
    check_readiness_follows_the_migration(django_project, "ready")


@pytest.mark.shows("O18")
def test_flask_readiness_view_waits_for_a_migration(tmp_path: Path) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    files = examples("docs/flask.md")
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("shop.py", files["shop"] + PENDING_MIGRATION.format(decorator="jobs.migration"))
        reader.save("mailer.py", mail_helper()["mailer.py"])
        reader.save("wsgi.py", files["ready"] + files["wsgi"])
        start_server(reader, 1, "exec gunicorn wsgi")
        check_readiness_follows_the_migration(reader, "readyz")


@pytest.mark.parametrize(
    ("variables", "uses_file"),
    [("", True), ("TENURE_CONNECT=local", False), ("TENURE_LISTEN=127.0.0.1:7102 TENURE_SINGLE=1", False)],
    ids=["no-settings", "connect", "embedded"],
)
def test_container_falls_back_to_a_file_only_without_settings(tmp_path: Path, variables: str, uses_file: bool) -> None:
    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    with Reader(tmp_path) as reader:
        reader.save("shop.py", f"DATA_DIR = {str(tmp_path)!r}")
        reader.save("app.py", EXAMPLES["fallback"] + LEADER)
        server = the_one_of([reader.start(f"exec env {variables} uvicorn app:app --port 7101")], "leading")
        assert (tmp_path / "tenure.db").exists() == uses_file
        server.end(signal.SIGINT)
