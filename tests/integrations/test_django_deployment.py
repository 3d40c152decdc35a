"""Tests for Django in production: ``check --deploy``, which commands start jobs, and connection reuse in loops."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.integrations.support import PRINT_IF_WORKING, Servers
from tests.integrations.test_django import FILES, SETTINGS, project, reader, responds
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.nodes import free_ports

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
    with reader(project, 'ROOT_URLCONF = "urls"' if "manage.py" in line else "") as servers:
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
    # The project's database is SQLite, which has no outbox, so silence that warning.
    settings = f'{SETTINGS}SILENCED_SYSTEM_CHECKS = ["tenure.W004"]'
    with Servers(project, {"settings.py": settings}, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT=url) as servers:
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


LOOP = """
import django; django.setup()
from django.db import connection
from django.db.backends.signals import connection_created
from tenure.integrations.django import coordinator, job
from tenure.testing import eventually

opened = []

def note(connection, **_):
    opened.append(connection)

@job("loop", each=lambda run, after: [] if after else [1, 2, 3], once_per="run", backoff=(3600, 3600))
def loop(run, item):
    if (run.id, item) == ("broken", 2):
        connection.connection.close()
    connection.cursor().execute("SELECT 1")

connection_created.connect(note)
import wsgi
for id, max_age in (("default", 0), ("persistent", 600), ("expiring", 1e-9), ("broken", 0)):
    connection.settings_dict["CONN_MAX_AGE"] = max_age
    opened.clear()
    loop.submit(id)
    eventually(lambda: coordinator.jobs.run("loop", id).state == "done", 20)
    print(id, len(opened), [each for each in opened if each.connection is not None])
print([run.id for run in coordinator.jobs.runs()])
"""


def test_loop_reuses_connection_until_expired_or_broken_and_closes_it(project: Path) -> None:
    (project / "shop" / "jobs.py").unlink()
    files = {"settings.py": SETTINGS, "loop.py": LOOP}
    with Servers(project, files, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT="local") as servers:
        printed = servers.run("python loop.py")
    expected = ["default 1 []", "persistent 1 []", "expiring 3 []", "broken 2 []", "['broken:2']"]
    assert printed.splitlines()[:5] == expected, printed
