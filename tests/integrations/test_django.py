"""Tests that run the management commands and web servers of the project in docs/django.md."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from datetime import timezone
from pathlib import Path
from types import SimpleNamespace

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.docs.markdown import typed
from tests.integrations.support import with_pid_output
from tests.integrations.support_django import FILES, SETTINGS, reader, responds
from tests.integrations.support_django import project as project
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.support.postgres import running_postgres


def start(project: Path, nodes: str, *arguments: str) -> subprocess.Popen[str]:
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "TENURE_CONNECT": nodes, "TENURE_TIMEOUT": "2"}
    pipe = subprocess.PIPE
    return subprocess.Popen(
        [sys.executable, "-m", *arguments],
        cwd=project,
        env=environ(variables),
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        text=True,
    )


LATE = """
import django; django.setup()
import tenure
from django.core.management import call_command
from shop.models import Stock, write

call_command("migrate", run_syncdb=True, verbosity=0)
stock = Stock.objects.create(amount=10)
with tenure.local() as coordinator:
    elector = tenure.LeaderElector(coordinator)

    def late():
        # Another one has led and written meanwhile.
        Stock.objects.update(amount=12, fencing_token=tenure.assert_leader().token + 1)
        write(stock.pk, 99)

    elector.run_if_leader("stock", write, stock.pk, 11)
    print(Stock.objects.get().amount)
    try:
        elector.run_if_leader("stock", late)
    except tenure.FencedError:
        print("refused", Stock.objects.get().amount)
"""


def test_the_database_refuses_a_late_write(project: Path) -> None:
    (project / "late.py").write_text(LATE)
    printed, stderr = start(project, "", "late").communicate(timeout=60)
    assert printed == "11\nrefused 12\n", stderr


def test_the_site_starts_without_nodes(project: Path) -> None:
    unconnected = start(project, f"127.0.0.1:{free_ports(1)[0]}", "wsgi")
    assert unconnected.communicate(timeout=30)[0] == ""
    assert unconnected.returncode == 0


# The function runs until the test creates the file "may-end". It needs the thread pool during shutdown.
HELD = """
import asyncio, os
from tenure.integrations.django import scheduled

@scheduled("held", every=0.2)
async def held(due):
    with open("runs", "a", buffering=1) as runs:
        print("began", due.isoformat(), os.getpid(), file=runs)
        # Start no thread yet. A new one can take the signal from the main thread, and then uWSGI exits at once.
        while not os.path.exists("may-end"):
            await asyncio.sleep(0.02)
        await asyncio.to_thread(print, "ended", due.isoformat(), os.getpid(), file=runs)
"""
NOTE_THREADS = """
import os
open("threads", "a").write(f"{len(os.listdir('/proc/self/task')) if os.path.exists('/proc') else 1}\\n")
"""
ASGI = """
from django.core.asgi import get_asgi_application
from tenure.integrations.django import with_jobs
application = with_jobs(get_asgi_application())
"""
GUNICORN = "gunicorn wsgi -b 127.0.0.1:PORT -w 2"
UWSGI = "uwsgi --master --enable-threads --processes 4 --http-socket 127.0.0.1:PORT --module wsgi --need-app"
STOP = ' --hook-master-start "unix_signal:15 gracefully_kill_them_all"'
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn-preload": f"{GUNICORN} --preload",
    "gunicorn-max-requests": "gunicorn wsgi -b 127.0.0.1:PORT --preload --max-requests 1",
    "uwsgi": UWSGI + STOP,
    "uwsgi-lazy": f"{UWSGI} --lazy-apps --processes 1{STOP}",
    "uvicorn": "uvicorn asgi:application --port PORT",
}


@pytest.mark.shows("J2", "J18", "J22")
@pytest.mark.parametrize("name", SERVERS)
def test_schedules_run_in_web_workers_and_finish_before_worker_exits(
    name: str, project: Path, tenure_group: NodeGroup
) -> None:
    port, runs, log = free_ports(1)[0], project / "runs", project / "log"
    program, *arguments = shlex.split(SERVERS[name].replace("PORT", str(port)))
    found = shutil.which(program, path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if program == "uwsgi" and found is None:
        pytest.skip("needs uwsgi, of the dependency group full")
    uwsgi = [str(found), "--virtualenv", sys.prefix, "--hook-accepting", "print:ready"]
    command = uwsgi if program == "uwsgi" else [sys.executable, "-m", program]
    tenure_group.start()
    (project / "shop" / "jobs.py").write_text(HELD)
    (project / "wsgi.py").write_text(FILES["wsgi"] + NOTE_THREADS)
    (project / "asgi.py").write_text(ASGI)
    variables = environ({"DJANGO_SETTINGS_MODULE": "settings", "TENURE_CONNECT": tenure_group.endpoints})
    with log.open("w") as output:
        server = subprocess.Popen(
            [*command, *arguments], cwd=project, env=variables, stdout=output, stderr=output, start_new_session=True
        )
    try:
        eventually(lambda: runs.exists() and runs.read_text(), 30.0, "the function runs")
        eventually(lambda: responds(port), 30.0, "the site answers")
        if program == "uwsgi":
            # A uWSGI worker misses signals until it accepts connections, even without tenure.
            eventually(
                lambda: log.read_text().count("(accepting)") == (4 if name == "uwsgi" else 1),
                30.0,
                "all workers have started",
            )
        if "--preload" in arguments or name == "uwsgi":
            assert (project / "threads").read_text() == "1\n"
            assert int(runs.read_text().split()[2]) != server.pid
        if "--max-requests" not in arguments:
            server.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(1.0)
        (project / "may-end").touch()
        if "--max-requests" in arguments:
            eventually(
                lambda: len({line.split()[2] for line in runs.read_text().splitlines()}) > 1,
                30.0,
                "the next worker takes over",
            )
            server.terminate()
        server.wait(30)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
    lines = [line.split() for line in runs.read_text().splitlines()]
    times = list(dict.fromkeys(due for _, due, _ in lines))
    assert [line[:2] for line in lines] == [[word, due] for due in times for word in ("began", "ended")], (
        log.read_text()
    )
    with tenure.connect(tenure_group.endpoints) as coordinator:
        assert coordinator.state("held").leader is None


OWN_LIFESPAN = """
import contextlib, os, threading
from starlette.applications import Starlette
from starlette.testclient import TestClient
from tenure.integrations.django import with_jobs
import django; django.setup()

def running():
    return "tenure application" in [thread.name for thread in threading.enumerate()]

@contextlib.asynccontextmanager
async def lifespan(app):
    print("startup", running())
    yield {"pool": "open"}
    print("shutdown", running())

with TestClient(with_jobs(Starlette(lifespan=lifespan))) as client:
    print(client.app_state, running())
"""


@pytest.mark.shows("J15")
def test_lifespan_of_the_application_runs_around_the_schedules(project: Path, tenure_group: NodeGroup) -> None:
    pytest.importorskip("starlette")
    pytest.importorskip("httpx")
    tenure_group.start()
    (project / "own.py").write_text(OWN_LIFESPAN)
    printed, stderr = start(project, tenure_group.endpoints, "own").communicate(timeout=30)
    printed = printed.replace("carts expired\n", "").replace("prices refreshed\n", "")
    assert printed == "startup False\n{'pool': 'open'} True\nshutdown False\n", stderr


IN_A_MASTER = """
import sys, types
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0)
"""
WITHOUT_THE_HOOK = "from gunicorn.arbiter import Arbiter; del Arbiter.spawn_worker\n"


@pytest.mark.parametrize(
    ("before", "every", "message"),
    [(IN_A_MASTER, "every=0", "every"), (WITHOUT_THE_HOOK, "every=1", "version of gunicorn")],
    ids=["bad-argument", "hook-is-gone"],
)
def test_schedules_that_would_never_start_are_refused_at_import(
    before: str, every: str, message: str, project: Path
) -> None:
    (project / "wsgi.py").write_text(before + FILES["wsgi"])
    (project / "shop" / "jobs.py").write_text(FILES["jobs"].replace("every=60", every))
    error = (
        start(project, f"127.0.0.1:{free_ports(1)[0]}", "wsgi").communicate(timeout=30)[1].strip().rpartition("\n")[2]
    )
    assert "UsageError" in error
    assert message in error


def test_setting_of_none_counts_as_unset(project: Path, tenure_group: NodeGroup) -> None:
    tenure_group.start()
    (project / "settings.py").write_text(SETTINGS + 'TENURE = {"CONNECT": None, "SECRET_FILE": None}')
    printed, stderr = start(project, tenure_group.endpoints, "django", "import_stock").communicate(timeout=30)
    assert printed == "stock imported\n", stderr


JOB = """
from tenure.integrations.django import job
from shop.models import Stock

@job("count")
def count(run):
    for stock in Stock.objects.order_by("pk"):
        run.step(f"print-{stock.pk}", lambda key: print(run.id, stock.pk, flush=True))
"""
COUNT = """
import django; django.setup()
from django.core.management import call_command
from tenure.integrations.django import coordinator
from tenure.testing import eventually
from shop.models import Stock
from shop.jobs import count

call_command("migrate", run_syncdb=True, verbosity=0)
Stock.objects.bulk_create(Stock(pk=pk, amount=0) for pk in (1, 2, 3))
count.run("here")
for stock in Stock.objects.filter(pk__lt=3).iterator(chunk_size=1):
    count.run("iterating")
import wsgi
count.submit("worker")
eventually(lambda: not list(coordinator.jobs.runs()), 20)
"""


def test_job_runs_inline_on_callers_connection_and_in_worker(project: Path) -> None:
    (project / "shop" / "jobs.py").write_text(JOB)
    (project / "counting.py").write_text(COUNT)
    printed, stderr = start(project, "local", "counting").communicate(timeout=60)
    assert printed.splitlines() == [f"{id} {pk}" for id in ("here", "iterating", "worker") for pk in (1, 2, 3)], stderr


@pytest.mark.shows("O24")
def test_standard_options_of_django_may_follow_the_command(project: Path) -> None:
    with reader(project) as servers:
        (project / "elsewhere").mkdir()
        (project / "elsewhere" / "staging.py").write_text("from settings import *\nTENURE['NAMESPACE'] = 'staging'")
        options = "--settings staging --pythonpath=elsewhere --traceback --no-color --skip-checks -v 2"
        printed = servers.run(f"python manage.py tenure lock a {options} -- echo --settings kept")
        assert "--settings kept" in printed
        with tenure.connect(f"sqlite:///{project}/db.sqlite3-tenure", namespace="staging") as coordinator:
            assert coordinator.lease_history("a")


def test_development_setup_uses_project_database_and_time_zone(project: Path) -> None:
    (project / "shop" / "jobs.py").write_text(with_pid_output(FILES["jobs"]))
    with reader(project, 'TIME_ZONE = "Asia/Tokyo"\nTENURE["NAMESPACE"] = "shop"') as servers:
        stock = "from shop.models import Stock; Stock.objects.create(amount=0)"
        servers.run("python manage.py migrate --run-syncdb")
        servers.run(f"python manage.py shell -c '{stock}'")
        servers.run(typed("docs/django.md", "manage.py migrate"))
        assert not (project / "db.sqlite3-tenure").exists(), "management commands must not start tenure"
        worker = servers.start(typed("docs/django.md", "tenure work"))
        assert servers.leaders() == {worker.pid}
        servers.run("python manage.py tenure jobs run reorder --yes")
        servers.wait_for("Subject: Order for stock 1")
        with tenure.connect(f"sqlite:///{project}/db.sqlite3-tenure", namespace="shop") as coordinator:
            next_run = coordinator.jobs.state("reorder").next_run
            assert next_run is not None
            assert next_run.astimezone(timezone.utc).hour == 17
            assert servers.stop() == [0]
            assert coordinator.state("prices").leader is None


@pytest.mark.quick
def test_documented_unit_tests_pass_without_touching_real_records(project: Path) -> None:
    more = "\n    def test_database(self):\n        import wsgi\n        self.assertTrue(reorder.submit('a'))\n"
    (project / "shop" / "tests.py").write_text(FILES["tests"] + more)
    with reader(project) as servers:
        assert "Ran 4 tests" in servers.run("python manage.py test")
    assert not (project / "db.sqlite3-tenure").exists()


def test_work_that_only_the_views_import_runs_in_web_workers(project: Path) -> None:
    (project / "urls.py").write_text(FILES["jobs"] + "urlpatterns = []\n")
    (project / "shop" / "jobs.py").unlink()
    with reader(project, 'ROOT_URLCONF = "urls"') as servers:
        servers.start("python -c 'import signal, wsgi; signal.pause()'")
        servers.wait_for("prices refreshed")


def test_nothing_starts_while_pytest_django_collects(project: Path) -> None:
    """During collection, pytest-django is loaded but has not yet set up the test environment."""
    (project / "pytest_django.py").touch()
    with reader(project) as servers:
        servers.run("""python -c 'import pytest_django, wsgi, shop.jobs; shop.jobs.reorder.submit("a")'""")
    assert not (project / "db.sqlite3-tenure").exists()


def test_releases_that_link_to_one_sqlite_file_share_their_records(tmp_path: Path) -> None:
    from tenure.integrations.django._settings import url_of

    urls = set()
    for release in (tmp_path / "old.sqlite3", tmp_path / "new.sqlite3"):
        release.symlink_to(tmp_path / "shared.sqlite3")
        urls.add(
            url_of(SimpleNamespace(vendor="sqlite", settings_dict={"NAME": release}, is_in_memory_db=lambda: False))
        )
    assert len(urls) == 1


ON_POSTGRESQL = """
import threading
from django.db import connection
from django.test import SimpleTestCase, TestCase
from shop.jobs import reorder
import tenure, wsgi

class WithDatabase(TestCase):
    def test_submit(self):
        assert reorder.submit("a")
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_database(), count(*) > 0 FROM tenure.tenure_documents")
            assert cursor.fetchone() == ("test_postgres", True)
        assert "tenure application" not in [thread.name for thread in threading.enumerate()]

class Without(SimpleTestCase):
    def test_submit(self):
        self.assertRaisesMessage(tenure.UsageError, "no test database", reorder.submit, "a")
"""


def test_tests_use_the_test_database_and_let_django_drop_it(project: Path) -> None:
    psycopg = pytest.importorskip("psycopg")
    (project / "shop" / "tests.py").write_text(ON_POSTGRESQL)
    with running_postgres() as url:
        parts = psycopg.conninfo.conninfo_to_dict(url)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "OPTIONS": {"isolation_level": 2}}
        database |= {key.upper(): parts.get(key, "") for key in ("user", "password", "host", "port")}
        with reader(project, f"DATABASES = {{'default': {database!r}}}") as servers:
            assert "Destroying test database" in servers.run("python manage.py test shop.tests.WithDatabase")
            servers.run("python manage.py test shop.tests.Without")
        with psycopg.connect(url) as connection:
            assert connection.execute("SELECT to_regclass('tenure.tenure_documents')").fetchone() == (None,)


CHECKS = """
import django; django.setup()
from django.core import checks
from django.test import override_settings

for setting in (
    {}, {"CONECT": "local"}, {"CONNECT": "nosuch://x"}, "local", {"CONNECT": "database"}, {"CONNECT": "127.0.0.1:1"},
):
    with override_settings(TENURE=setting):
        print(*[found.id for found in checks.run_checks(tags=["tenure"], include_deployment_checks=True)])
"""
ALIAS = """
import django; django.setup()
from django.core import checks
from django.test import override_settings

with override_settings(TENURE={"CONNECT": "default"}):
    print(*checks.run_checks(tags=["tenure"]))
"""


def test_alias_of_the_database_is_refused_with_advice(project: Path) -> None:
    (project / "checking.py").write_text(ALIAS)
    printed, stderr = start(project, "", "checking").communicate(timeout=60)
    assert 'write "database"' in printed, stderr


def test_system_checks_find_bad_settings(project: Path) -> None:
    (project / "checking.py").write_text(CHECKS)
    printed, stderr = start(project, "", "checking").communicate(timeout=60)
    expected = ["tenure.W001", "tenure.E001", "tenure.E001", "tenure.E001", "tenure.W002", ""]
    assert printed.splitlines() == expected, stderr


SCHEDULERS = """
from celery import Celery
from tenure.integrations import apscheduler, celery
import django; django.setup()

background = apscheduler.BackgroundScheduler()
background.start()
beat = celery.Scheduler(Celery(broker="memory://"))
beat.tick()
from tenure.integrations.django import coordinator
from tenure.testing import eventually
expected = {"apscheduler": 10, "celery-beat": 10}
eventually(lambda: {lease.name: lease.lease_time for lease in coordinator.leases()} == expected, 20)
beat.close()
background.shutdown()
"""


def test_beat_and_apscheduler_read_the_setting_of_django(project: Path) -> None:
    pytest.importorskip("celery")
    pytest.importorskip("apscheduler")
    (project / "schedulers.py").write_text(SCHEDULERS)
    with reader(project) as servers:
        servers.run("TENURE_CONNECT=127.0.0.1:1 python schedulers.py")


@pytest.mark.parametrize(
    ("vendor", "given", "url"),
    [
        (
            "postgresql",
            {"PASSWORD": "p@ss/?", "HOST": "db", "PORT": 6432},
            "postgresql://ada:p%40ss%2F%3F@db/shop?port=6432",
        ),
        ("postgresql", {"HOST": "/run/pg", "OPTIONS": {"pool": True}}, "postgresql://ada@%2Frun%2Fpg/shop"),
        ("postgresql", {"USER": "", "NAME": "", "OPTIONS": {"service": "a b"}}, "postgresql:///?service=a%20b"),
        ("postgresql", {"OPTIONS": {"assume_role": "r"}}, "postgresql://ada@/shop?options=-c%20role%3Dr"),
        (
            "mysql",
            {"HOST": "::1", "PORT": "3307", "OPTIONS": {"ssl": {"ca": "ca"}, "charset": "x"}},
            "mysql://ada@[::1]:3307/shop?ssl-ca=ca",
        ),
        ("mysql", {"HOST": "/run/my"}, "mysql://ada@localhost/shop?unix_socket=%2Frun%2Fmy"),
        ("mysql", {"OPTIONS": {"read_default_file": "my.cnf"}}, None),
        ("oracle", {}, None),
    ],
)
def test_database_becomes_a_url(vendor: str, given: dict[str, object], url: str | None) -> None:
    from tenure.integrations.django._settings import url_of

    usual = {"NAME": "shop", "USER": "ada", "PASSWORD": "", "HOST": "", "PORT": "", "OPTIONS": {}}
    connection = SimpleNamespace(vendor=vendor, display_name=vendor, settings_dict={**usual, **given})
    if url is None:
        with pytest.raises(tenure.UsageError, match="set CONNECT to the URL"):
            url_of(connection)
    else:
        assert url_of(connection) == url
