"""Tests for Django in production: ``check --deploy``, which commands start jobs, and the connections of runs."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

import tenure
from tests.integrations.support import PRINT_IF_WORKING, Servers
from tests.integrations.support_django import FILES, SETTINGS, mail_settings, project, reader, responds
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.postgres import running_postgres

__all__ = ["project"]


@pytest.mark.parametrize(
    "line",
    [
        "gunicorn wsgi --check-config",
        "gunicorn wsgi --print-config",
        "gunicorn wsgi --check-config --preload",
        f"uwsgi --virtualenv {sys.prefix} --module wsgi --need-app --no-server",
        "python manage.py check",
        "python manage.py check --deploy",
        "python manage.py migrate",
        "python manage.py shell -c 'import wsgi'",
    ],
    ids=lambda line: line.replace(sys.prefix, "venv"),
)
def test_command_that_only_loads_the_application_starts_no_work(line: str, project: Path) -> None:
    if line.startswith("uwsgi") and not shutil.which("uwsgi"):
        pytest.skip("needs uwsgi, of the dependency group full")
    (project / "wsgi.py").write_text(FILES["wsgi"] + PRINT_IF_WORKING)
    # Management commands do not import wsgi.py by themselves, so import it from the URLconf.
    (project / "urls.py").write_text("urlpatterns = []\nimport wsgi\n")
    # Django's own deployment check refuses the console backend for mail.
    with reader(project, mail_settings(25) + 'ROOT_URLCONF = "urls"' if "manage.py" in line else "") as servers:
        assert "working: False" in servers.run(line)
    assert not (project / "db.sqlite3-tenure").exists()


OWN_SERVER = """
from wsgiref.simple_server import make_server
from django.core.management import BaseCommand

class Command(BaseCommand):
    def handle(self, **options):
        import wsgi
        make_server("127.0.0.1", PORT, wsgi.application).serve_forever()
"""


@pytest.mark.parametrize("command", ["runserver PORT", "runserver PORT --noreload", "own_server"])
def test_command_that_serves_the_application_starts_the_work(command: str, project: Path) -> None:
    (port,) = free_ports(1)
    (project / "shop/management/commands/own_server.py").write_text(OWN_SERVER.replace("PORT", str(port)))
    with reader(project, 'WSGI_APPLICATION = "wsgi.application"') as servers:
        servers.start(f"python manage.py {command.replace('PORT', str(port))}")
        if command == "own_server":
            eventually(lambda: responds(port), 40.0, "the site answers")
        servers.wait_for("prices refreshed")


JOBS = """
from tenure.integrations.django import job, scheduled

job("mail")(print)
scheduled("report", every=60)(print)
"""


def check_deployment(project: Path, url: str, jobs: str = JOBS) -> str:
    (project / "shop" / "jobs.py").write_text(jobs)
    with Servers(project, {"settings.py": SETTINGS}, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT=url) as servers:
        return servers.run("python manage.py check --deploy --tag tenure")


def test_deployment_check_names_the_jobs_whose_steps_may_be_refused(project: Path) -> None:
    with Redis().running() as server:
        printed = check_deployment(project, server.url)
    assert "(tenure.W003) The store (redis) may lose writes" in printed
    assert "Check these jobs: mail." in printed


def test_deployment_check_accepts_postgresql_even_if_it_may_lose_writes(project: Path) -> None:
    with DurablePostgres().running() as server, server.setting("synchronous_commit", "off"):
        assert "no issues" in check_deployment(project, server.url)


def test_deployment_check_needs_the_store_only_for_jobs_with_steps(project: Path) -> None:
    url = f"redis://127.0.0.1:{free_ports(1)[0]}"
    assert "tenure.I001" in check_deployment(project, url)
    assert "no issues" in check_deployment(project, url, JOBS.replace('job("mail")(print)', ""))


RUNS = """
import django; django.setup()
from django.db import connection
from django.db.backends.signals import connection_created
from tenure.integrations.django import coordinator, job
from tenure.testing import eventually

opened = []

def note(connection, **_):
    opened.append(connection)

@job("query", concurrency=1, backoff=(0, 0))
def query(run):
    connection.ensure_connection()
    if (run.id, run.attempt) == ("broken", 1):
        connection.connection.close()
    connection.cursor().execute("SELECT 1")

def names():
    connection.cursor().execute("SELECT 1")
    yield "taken"

lookup = job("lookup", resources=names)(lambda run: None)
connection_created.connect(note)
import wsgi
for id, max_age in (("default", 0), ("persistent", 600), ("broken", 0)):
    connection.settings_dict["CONN_MAX_AGE"] = max_age
    opened.clear()
    query.submit(id)
    eventually(lambda: coordinator.jobs.run("query", id).state == "done", 20)
    print(id, len(opened), [each for each in opened if each.connection is not None])
with coordinator.acquire("taken", wait_time=20):
    opened.clear()
    lookup.submit("lookup")
    eventually(lambda: coordinator.jobs.run("lookup", "lookup").state == "waiting", 20)
    print("resources", bool(opened), [each for each in opened if each.connection is not None])
"""


def test_each_attempt_gets_a_new_connection_and_closes_it(project: Path) -> None:
    (project / "shop" / "jobs.py").unlink()
    files = {"settings.py": SETTINGS, "runs.py": RUNS}
    with Servers(project, files, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT="local") as servers:
        printed = servers.run("python runs.py")
    expected = ["default 1 []", "persistent 1 []", "broken 2 []", "resources True []"]
    assert printed.splitlines()[:4] == expected, printed


POLLER = """
import django; django.setup()
import queue, sys
from asgiref.sync import sync_to_async
from django.db import connection
from tenure.integrations.django import _reuse, leader
from tenure.testing import eventually

def ask(sql, *values):
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone()[0]

seen, orders = queue.Queue(), queue.Queue()

def poll():
    try:
        seen.put(ask("SELECT pg_backend_pid()"))
    except Exception as error:
        seen.put(error)
    if orders.get() == "stop":
        running.get_loop().call_soon_threadsafe(service.stop)

async def poll_async():
    await sync_to_async(poll)()

others = set()
leader("other", pause=0.01)(lambda: others.add(ask("SELECT pg_backend_pid()")))
leader("feeds", pause=0.1)(globals()[sys.argv[1]])
import wsgi
from tenure.integrations.django import _project
service = _project._leading["feeds"]
running = service.task

def next_call():
    orders.put("go on")
    return seen.get(timeout=30)

def is_open(pid):
    return ask("SELECT count(*) FROM pg_stat_activity WHERE pid = %s", pid)

first = seen.get(timeout=30)
pids = [next_call() for _ in range(3)]
ask("SELECT pg_terminate_backend(%s)", first)
eventually(lambda: not is_open(first), 30)
second = next_call()
_reuse.IDLE_S = 0.1
orders.put("stop")
assert pids == [first] * 3 and isinstance(second, int), (first, pids, second)
eventually(lambda: not is_open(second), 60)
assert others and not others & {first, second}
"""


@pytest.mark.parametrize("function", ["poll", "poll_async"])
def test_poller_keeps_its_connection_until_it_breaks_or_the_term_ends(project: Path, function: str) -> None:
    psycopg = pytest.importorskip("psycopg")
    (project / "shop" / "jobs.py").unlink()
    with running_postgres() as url:
        parts = psycopg.conninfo.conninfo_to_dict(url)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
        database |= {key.upper(): parts.get(key, "") for key in ("user", "password", "host", "port")}
        files = {"settings.py": f"{SETTINGS}DATABASES = {{'default': {database!r}}}", "poller.py": POLLER}
        with Servers(project, files, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT="local") as servers:
            servers.run(f"python poller.py {function}")


@pytest.mark.shows("V33")
def test_project_on_postgresql_must_choose_between_the_drivers(project: Path) -> None:
    pytest.importorskip("psycopg")
    pytest.importorskip("psycopg2")
    postgresql = 'DATABASES["other"] = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}\n'
    undecided = "SILENCED_SYSTEM_CHECKS = []\n"
    with reader(project, postgresql + undecided) as servers:
        for command in ("check", "migrate", "tenure work"):
            assert "(tenure.E002) Both psycopg2 and psycopg 3" in servers.run(f"python manage.py {command}", status=1)
    uninstalled = "import sys; sys.modules[{!r}] = None\n"
    for settings in (
        postgresql,
        undecided,
        postgresql + undecided + uninstalled.format("psycopg"),
        postgresql + undecided + uninstalled.format("psycopg2"),
    ):
        with reader(project, settings) as servers:
            assert "no issues" in servers.run("python manage.py check")


ERASE = """
from django.conf import settings
from django.core.management import call_command
from django.test import TestCase, override_settings
from shop.jobs import reorder
from tenure.integrations.django import coordinator

class Tests(TestCase):
    def test_submit(self):
        assert reorder.submit("erase-account")
        assert coordinator.jobs.run("reorder", "erase-account").state == "ready"
        call_command("tenure", "jobs", "list")

    def test_override_of_another_setting(self):
        with override_settings(TENURE={**settings.TENURE, "NODE_ID": "test"}):
            assert reorder.submit("other-setting")
            assert coordinator.acquire("name").node_id == "test"

    @override_settings(TENURE={"CONNECT": "local"})
    def test_override_with_local(self):
        assert reorder.submit("local")

class OnPurpose(TestCase):
    @override_settings(TENURE={"CONNECT": "sqlite:///real.db"})
    def test_submit(self):
        assert reorder.submit("on-purpose")
"""


@pytest.mark.shows("V32")
@pytest.mark.parametrize(
    ("setting", "variables"),
    [
        ({"CONNECT": "sqlite:///real.db"}, ""),
        ({}, "TENURE_CONNECT=sqlite:///real.db"),
        ({}, "TENURE_DISCOVER=127.0.0.1:PORT TENURE_LISTEN=127.0.0.1:PORT"),
    ],
    ids=["setting", "variable", "group"],
)
def test_tests_use_a_real_backend_only_on_purpose(project: Path, setting: dict[str, str], variables: str) -> None:
    (project / "shop" / "tests.py").write_text(ERASE)
    variables = variables.replace("PORT", str(free_ports(1)[0]))
    with reader(project, f"TENURE = {setting!r}") as servers:
        assert "Ran 3 tests" in servers.run(f"{variables} python manage.py test shop.tests.Tests")
        assert not (project / "real.db").exists()
        servers.run("python manage.py test shop.tests.OnPurpose")
    with tenure.connect(f"sqlite:///{project}/real.db") as coordinator:
        assert [run.id for run in coordinator.jobs.runs("reorder")] == ["on-purpose"]
