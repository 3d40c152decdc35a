"""A Django transaction that commits gets its runs, whatever happens to the backend or the process."""

from __future__ import annotations

import contextlib
import random
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

import tenure
from tenure._connect import open_client
from tenure.jobs.storage import keys
from tests.integrations.support import Servers
from tests.integrations.support_django import responds
from tests.stores.support_mysql import Mysql
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.support.postgres import running_postgres

pytestmark = pytest.mark.shows("V30")

PATIENCE_S = 120.0
SETTINGS = """
import os
if "mysql" in DATABASES["default"]["ENGINE"]:
    import pymysql; pymysql.install_as_MySQLdb()
SECRET_KEY = "x"
INSTALLED_APPS = ["shop", "tenure.integrations.django"]
SILENCED_SYSTEM_CHECKS = ["tenure.E002"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["*"]
DATABASES["default"]["ATOMIC_REQUESTS"] = True
"""
MODELS = """
from django.db import models

class Customer(models.Model):
    name = models.CharField(max_length=40)

class Greeting(models.Model):
    name = models.CharField(max_length=40)
"""
JOBS = """
from django.db import connection
from shop.models import Greeting
from tenure.integrations.django import job

@job("greet", concurrency=2)
def greet(run):
    Greeting.objects.create(name=run.id)

@job("greet-async")
async def greet_async(run):
    await Greeting.objects.acreate(name=run.id)

@job("invite")
def invite(run):
    run.step("invite", lambda key: greet.submit(f"friend-of-{run.id}"), connection=connection)
"""
VIEWS = """
import contextlib, os, signal
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from shop.jobs import greet
from shop.models import Customer

def die():
    os.kill(os.getpid(), signal.SIGKILL)

def sign_up(request, name, fate):
    with contextlib.suppress(LookupError), transaction.atomic():
        Customer.objects.create(name=name)
        greet.submit(name)
        if fate == "savepoint":
            raise LookupError
    if fate == "rollback":
        transaction.set_rollback(True)
    elif fate == "killed-before":
        die()
    elif fate == "killed-after":
        connection.run_and_clear_commit_hooks = die
    return HttpResponse()

urlpatterns = [path("<name>/<fate>", sign_up)]
"""
WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\nimport shop.views"
PRELUDE = """
import django; django.setup()
from django.db import connection, connections, transaction
from shop.jobs import *
from shop.models import *
from tenure.integrations.django import coordinator
from tenure.integrations.django.models import Submission
from tenure.testing import eventually

def greeted():
    return sorted(Greeting.objects.values_list("name", flat=True))
"""
NOTE_WARNINGS = """
import logging
warnings = []
logging.getLogger("tenure.integrations.django._relay").addFilter(lambda record: warnings.append(record) or True)
"""


class Shop(Servers):
    def __init__(self, directory: Path, backend: str, **databases: dict[str, Any]) -> None:
        (directory / "shop").mkdir()
        files = {
            "settings.py": f"DATABASES = {databases!r}{SETTINGS}",
            "wsgi.py": WSGI,
            "shop/__init__.py": "",
            "shop/models.py": MODELS,
            "shop/jobs.py": JOBS,
            "shop/views.py": VIEWS,
        }
        super().__init__(directory, files, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT=backend)

    def migrate(self, alias: str = "default") -> None:
        self.run(f"python -m django migrate --run-syncdb --database {alias}")

    def execute(self, program: str, variables: str = "") -> str:
        (self._directory / "program.py").write_text(PRELUDE + program)
        return self.run(f"{variables} python program.py")

    def work_until(self, greeted: list[str], rows: int = 0, variables: str = "", *, warns: bool = False) -> str:
        """Start the jobs as a script would, and return what they log."""
        condition = f"greeted() == {greeted!r} and Submission.objects.count() == {rows} and len(warnings) >= {warns:d}"
        return self.execute(f"{NOTE_WARNINGS}with greet, invite: eventually(lambda: {condition}, 50)", variables)


def sqlite(path: Path) -> dict[str, Any]:
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": {"timeout": 60}}


def postgresql(url: str) -> dict[str, Any]:
    (host,) = parse_qs(urlsplit(url).query)["host"]
    return {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": host}


@pytest.fixture
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, Any]]:
    kind = getattr(request, "param", "postgresql")
    if kind == "sqlite":
        yield sqlite(tmp_path / "shop.db")
    elif kind == "postgresql":
        with running_postgres() as url:
            yield postgresql(url)
    else:
        with Mysql(kind).running() as server:
            server.execute("CREATE DATABASE shop")
            address = {"HOST": "127.0.0.1", "PORT": server.port}
            yield {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root", **address}


@pytest.fixture
def group(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeGroup]:
    """Provide a group that has not been started."""
    (tmp_path / "nodes").mkdir()
    with contextlib.closing(NodeGroup(tmp_path / "nodes", getattr(request, "param", 1))) as created:
        yield created


def status_of(port: int, path: str) -> int | None:
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        except (ConnectionError, HTTPException):
            return None


@pytest.mark.parametrize(
    ("count", "group"), [(30, 1), pytest.param(1000, 3, marks=pytest.mark.campaign)], indirect=["group"]
)
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "database", ["postgresql", pytest.param("mysql", marks=pytest.mark.campaign), "mariadb", "sqlite"], indirect=True
)
def test_each_committed_sign_up_gets_one_run(
    database: dict[str, Any], count: int, tmp_path: Path, group: NodeGroup
) -> None:
    kills = [] if "sqlite" in database["ENGINE"] else ["killed-before", "killed-after"]
    faults = ["savepoint", "rollback", *kills] * max(2, count // 40)
    fates = [*faults, *["commit"] * (count - len(faults))]
    random.Random(count).shuffle(fates)
    # The first ones find the group running.
    early = ["commit", "rollback", *kills]
    sign_ups = [(f"user{number:04}", fate) for number, fate in enumerate(early + fates)]
    committed = [name for name, fate in sign_ups if fate in ("commit", "killed-after")]
    (port,) = free_ports(1)

    def sign_up(entry: tuple[str, str]) -> None:
        assert status_of(port, "/" + "/".join(entry)) == (None if entry[1] in kills else 200)

    group.start()
    with Shop(tmp_path, group.endpoints, default=database) as shop, ThreadPoolExecutor(4) as pool:
        shop.migrate()
        shop.start(f"gunicorn wsgi -b 127.0.0.1:{port} -w 3 --preload --timeout 120")
        eventually(lambda: responds(port), PATIENCE_S, "the site answers")
        list(pool.map(sign_up, sign_ups[: len(early)]))
        for _ in range(2):
            shop.start("python -m django tenure work")
        shop.execute(f"eventually(lambda: len(greeted()) == {1 + bool(kills)}, 50)")
        with tenure.connect(group.endpoints, timeout=PATIENCE_S) as coordinator:
            eventually(lambda: not list(coordinator.jobs.runs("greet")), PATIENCE_S, "the first runs are done")
        for node in group.nodes:
            node.kill()
        list(pool.map(sign_up, sign_ups[len(early) :]))
        group.start()
        with tenure.connect(group.endpoints, timeout=PATIENCE_S) as coordinator:

            def is_done() -> bool:
                return len(list(coordinator.records.list(f"{keys.RUNS}greet/"))) >= len(committed)

            eventually(is_done, PATIENCE_S, "all runs exist")
            eventually(lambda: not list(coordinator.jobs.runs("greet")), PATIENCE_S, "all runs are done")
            assert len(list(coordinator.records.list(f"{keys.RUNS}greet/"))) == len(committed)
        shop.execute(f"""
eventually(lambda: not Submission.objects.exists(), 50)
assert greeted() == sorted(Customer.objects.values_list("name", flat=True)) == {committed!r}, greeted()
""")


IDLE = """
import time
from django.db.backends.signals import connection_created

queries, opened = [], []

def note_query(execute, sql, *args):
    queries.append((time.monotonic(), sql))
    return execute(sql, *args)

def note_connection(connection, **_):
    opened.append(connection)
    connection.execute_wrappers.append(note_query)

connection_created.connect(note_connection)
with greet, invite:
    # The first query looks for the table.
    eventually(lambda: len(queries) >= 4, 50)
times = [at for at, _ in queries[1:]]
assert all(later - earlier >= 3 for earlier, later in zip(times, times[1:])), queries
assert len(opened) == 1
eventually(lambda: opened[0].connection is None, 50)
"""


def test_idle_worker_makes_one_query_every_few_seconds(
    database: dict[str, Any], tmp_path: Path, group: NodeGroup
) -> None:
    group.start()
    with Shop(tmp_path, group.endpoints, default=database) as shop:
        shop.migrate()
        shop.execute(IDLE)


SIGN_UP = """
with transaction.atomic():
    Customer.objects.create(name="ada")
    assert greet.submit("ada")
"""


@pytest.mark.parametrize(
    "database", ["postgresql", "mysql", pytest.param("mariadb", marks=pytest.mark.campaign)], indirect=True
)
def test_project_works_before_and_after_its_migration(
    database: dict[str, Any], tmp_path: Path, group: NodeGroup
) -> None:
    group.start()
    with Shop(tmp_path, group.endpoints, default=database) as shop:
        shop.run("python -m django migrate shop --run-syncdb")
        shop.start("python -m django tenure work")
        printed = shop.execute(SIGN_UP + "eventually(lambda: greeted() == ['ada'] and Customer.objects.get(), 50)")
        assert "manage.py migrate tenure" in printed
        shop.migrate()
        shop.run("python -m django makemigrations tenure --check")
        shop.execute("""
with transaction.atomic():
    greet.submit("bob")
    connection.run_on_commit.clear()
eventually(lambda: greeted() == ["ada", "bob"], 50)
""")
        assert "submission" not in shop.log()


CRASH = """
with transaction.atomic():
    greet.submit({!r})
    connection.run_on_commit.clear()
"""
# For programs that rely on a prompt answer, however busy the machine is.
PATIENT = "from tenure.jobs.transactions import deferred; deferred.SAVED_TIMEOUT_S = 50\n"
AGE_ROWS = "Submission.objects.filter(run__contains={!r}).update(id='0' * 32)"


def test_worker_takes_only_the_rows_of_its_own_backend(
    database: dict[str, Any], tmp_path: Path, group: NodeGroup
) -> None:
    store = f"sqlite:///{tmp_path}/store.db"
    with Shop(tmp_path, store, default=database) as shop:
        shop.migrate()
        others = {"raft": group.endpoints, "staging": f"'{store}?namespace=staging'"}
        for name, backend in others.items():
            shop.execute(CRASH.format(name), f"TENURE_CONNECT={backend}")
        shop.execute(CRASH.format("own") + AGE_ROWS.format("staging"))
        assert shop.work_until(["own"], rows=2, warns=True).count("submission_for_other_backend") == 1

        # This worker knows the group by another address, which a process with the first one has reached since.
        group.start()
        submitted = "eventually(lambda: Submission.objects.count() == 2, 50)"
        shop.execute(SIGN_UP + submitted, f"TENURE_CONNECT={group.endpoints}")
        renamed = group.endpoints.replace("127.0.0.1", "localhost")
        shop.work_until(["ada", "own", "raft"], rows=1, variables=f"TENURE_CONNECT={renamed}")


def test_backend_at_the_same_address_takes_no_rows_and_reports_them(database: dict[str, Any], tmp_path: Path) -> None:
    stores = tmp_path / "stores"
    stores.mkdir()
    with Shop(tmp_path, f"sqlite:///{stores}/store.db", default=database) as shop:
        shop.migrate()
        shop.execute(PATIENT + CRASH.format("customer") + CRASH.format("moved") + AGE_ROWS.format("customer"))
        stores.rename(tmp_path / "production")
        stores.mkdir()
        shop.execute(CRASH.format("laptop"))
        log = shop.work_until(["laptop"], rows=2, warns=True)
        (own,) = re.findall(r"submission_for_other_backend .* to (\w{32})", log)
        shop.execute(f"Submission.objects.filter(run__contains='moved').update(backend={own!r})")
        shop.work_until(["laptop", "moved"], rows=1)
        restored = f"TENURE_CONNECT=sqlite:///{tmp_path}/production/store.db"
        shop.work_until(["customer", "laptop", "moved"], variables=restored)


WIPE = """
from tenure.jobs.transactions import courier
courier.NAMES_CHECK_S = 0
for key, _ in list(coordinator.records.list("job/address/")):
    coordinator.records.delete(key)
"""


def test_process_that_outlives_a_wipe_lets_workers_take_its_rows(database: dict[str, Any], tmp_path: Path) -> None:
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.migrate()
        shop.execute(PATIENT + CRASH.format("before") + WIPE + SIGN_UP + CRASH.format("after"))
        shop.work_until(["ada", "after", "before"])


def test_address_tells_servers_apart_and_has_no_password() -> None:
    def address(query: str) -> str:
        with open_client(f"postgresql:///shop?{query}", wait=False) as coordinator:
            return coordinator._backend.address

    assert len({address(query) for query in ("host=/none/a", "host=/none/b", "host=/none/a&port=1")}) == 3
    assert address("host=/none/a&password=secret") == address("host=/none/a")


STALL = """
import sqlite3

def has_run(id):
    return id in [run.id for run in coordinator.jobs.runs("greet")]

with transaction.atomic():
    greet.submit("first")
eventually(lambda: has_run("first"), 50)
writer = sqlite3.connect("store.db", timeout=50)
writer.execute("BEGIN IMMEDIATE")
for id in ("slow", "skipped"):
    with transaction.atomic():
        greet.submit(id)
assert Submission.objects.filter(run__regex="slow|skipped").count() == 2
"""
RESUME = """
writer.rollback()
eventually(lambda: has_run("slow") and has_run("skipped"), 50)
"""
REMIND = """
with transaction.atomic():
    greet.submit("reminder", delay=3600)
coordinator.jobs.cancel("greet", "reminder")
# On SQLite, a background write could fail the process's own transactions, so the rows are left to a worker.
left = 2 if transaction.get_connection().vendor == "sqlite" else 0
eventually(lambda: Submission.objects.count() == left, 50)
"""


@pytest.mark.parametrize("database", ["postgresql", "sqlite"], indirect=True)
def test_process_catches_up_after_an_outage_without_a_worker(database: dict[str, Any], tmp_path: Path) -> None:
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.migrate()
        shop.execute(STALL + RESUME + PATIENT + REMIND)


def test_process_catches_up_if_the_table_is_in_a_tenants_schema(database: dict[str, Any], tmp_path: Path) -> None:
    tenant = """
from django.core.management import call_command
connection.cursor().execute("CREATE SCHEMA tenant; SET search_path = tenant, public")
call_command("migrate", verbosity=0)
"""
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.execute(tenant + STALL + RESUME)


def test_process_leaves_a_run_to_workers_once_its_id_may_be_forgotten(database: dict[str, Any], tmp_path: Path) -> None:
    brief = """
import time
with transaction.atomic():
    job("brief", retention=1)(lambda run: None).submit("old")
time.sleep(1)
with transaction.atomic():
    greet.submit("last")
"""
    check = """
eventually(lambda: [row.job for row in Submission.objects.all()] == ["brief"], 50)
"""
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.migrate()
        shop.execute(STALL + brief + RESUME + check)


ROUTER = """
from django.db import router

class Router:
    def allow_migrate(self, db, app_label, **hints):
        return {}

router.routers = [Router()]
connection.tenant = "acme"
"""


@pytest.mark.parametrize(("allows", "rows"), [("False", 0), ("not hasattr(connection, 'tenant')", 1)])
def test_row_is_saved_only_where_the_routers_let_a_worker_read_it(
    database: dict[str, Any], tmp_path: Path, allows: str, rows: int
) -> None:
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.migrate()
        check = f"assert Submission.objects.count() == {rows}"
        assert ("not_saved" in shop.execute(ROUTER.format(allows) + CRASH.format("ada") + check)) == (not rows)


BULK = """
from django.db.models import signals
from django.test.utils import CaptureQueriesContext

senders = []
for signal in (signals.pre_save, signals.post_save, signals.pre_delete, signals.post_delete):
    signal.connect(lambda sender, **_: senders.append(sender), weak=False)
with CaptureQueriesContext(connection) as queries, transaction.atomic():
    for number in range(20):
        greet.submit(number)
assert not senders and not Submission.objects.exists(), senders
assert len(queries) <= 2 * 20 + 4, len(queries)
with transaction.atomic():
    connection.cursor().execute("SET TRANSACTION READ ONLY")
    greet.submit("read-only")
    greet.submit("read-only-too")
    Customer.objects.count()
assert len(list(coordinator.jobs.runs("greet"))) == 22
"""


def test_rows_send_no_signals_and_take_two_statements_each(database: dict[str, Any], tmp_path: Path) -> None:
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", default=database) as shop:
        shop.migrate()
        shop.execute(PATIENT + BULK)


REFUSED = """
import pytest, tenure
with transaction.atomic(), pytest.raises(tenure.UsageError, match="would lose"):
    greet.submit("ada")
assert not Submission.objects.exists()
"""
NOT_RELAYED = """
import logging.handlers
logged = logging.handlers.BufferingHandler(1000)
logging.getLogger("tenure").addHandler(logged)
with greet:
    eventually(lambda: any("submission_waiting name=greet" in each.getMessage() for each in logged.buffer), 50)
assert Submission.objects.count() == 1 and not greeted()
"""


def test_volatile_redis_gets_no_run(database: dict[str, Any], tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with Shop(tmp_path, f"redis://127.0.0.1:{port}/0", default=database) as shop:
        shop.migrate()
        shop.execute(CRASH.format("early"))
        shop.start(f"redis-server --bind 127.0.0.1 --port {port}")
        shop.wait_for("Ready to accept connections")
        shop.execute(NOT_RELAYED + "Submission.objects.all().delete()")
        shop.execute(PATIENT + REFUSED)


def test_dump_needs_no_table_and_has_no_runs(database: dict[str, Any], tmp_path: Path, group: NodeGroup) -> None:
    with Shop(tmp_path, group.endpoints, default=database) as shop:
        assert shop.run("python -m django dumpdata tenure --all").strip() == "[]"
        shop.migrate()
        shop.execute(CRASH.format("ada") + "assert Submission.objects.exists()")
        assert shop.run("python -m django dumpdata").strip() == "[]"


def test_unreachable_database_without_the_table_is_not_reported(database: dict[str, Any], tmp_path: Path) -> None:
    databases = {"default": database, "legacy": {**database, "NAME": "gone"}, "other": sqlite(tmp_path / "b.db")}
    with Shop(tmp_path, f"sqlite:///{tmp_path}/store.db", **databases) as shop:
        shop.migrate()
        shop.migrate("other")
        # A worker reads this database after the unreachable one.
        shop.execute("""
with transaction.atomic(using="other"):
    greet.submit("ada")
    (callback,) = [entry[1] for entry in connections["other"].run_on_commit]
    connections["other"].run_on_commit.clear()
    callback.save()
""")
        assert "legacy" not in shop.work_until(["ada"])


STUCK = """
with transaction.atomic():
    greet.submit_many((f"stuck{number}",) for number in range(150))
    greet.submit("retired")
    greet.submit("ada")
    connection.run_on_commit.clear()
stuck = Submission.objects.filter(run__contains="stuck")
stuck.filter(run__contains="stuck1").update(run='{"format": 999}')
stuck.update(run="garbage")
Submission.objects.filter(run__contains="retired").update(job="retired")
"""


def test_row_that_cannot_be_submitted_stays_and_holds_up_no_other(
    database: dict[str, Any], tmp_path: Path, group: NodeGroup
) -> None:
    group.start()
    with Shop(tmp_path, group.endpoints, default=database) as shop:
        shop.migrate()
        shop.execute(STUCK)
        logged = shop.work_until(["ada"], rows=150)
        # The health check reports a run that has no worker, but cannot see a row.
        shop.execute(PATIENT + 'assert coordinator.jobs.run("retired", "retired").state == "ready"')
    assert re.findall(r"job.submission_waiting name=(\w+)", logged) == ["greet"]


FORMS = """
from asgiref.sync import async_to_sync

with transaction.atomic():
    async_to_sync(greet_async.submit)("async")
    greet.submit_many([("many1",), ("many2",)])
    greet.submit("later", delay=3600)
    invite.submit("ada")
    with transaction.atomic(using="other"):
        greet.submit("other", connection=connections["other"])
with transaction.atomic(using="other"):
    greet.submit("only-other")
transaction.set_autocommit(False)
greet.submit("by-hand")
transaction.commit()
assert (Submission.objects.count(), Submission.objects.using("other").count()) == (6, 2)
"""


def test_every_form_of_submission_survives_an_outage(
    database: dict[str, Any], tmp_path: Path, group: NodeGroup
) -> None:
    replica = {**database, "OPTIONS": {"options": "-c default_transaction_read_only=on"}}
    with Shop(tmp_path, group.endpoints, default=database, replica=replica, other=sqlite(tmp_path / "b.db")) as shop:
        shop.migrate()
        shop.migrate("other")
        shop.execute(FORMS)
        group.start()
        shop.execute("with transaction.atomic(using='replica'): greet.submit('read-only')", "TENURE_TIMEOUT=50")
        shop.start("python -m django tenure work")
        names = ["async", "by-hand", "friend-of-ada", "many1", "many2", "only-other", "other", "read-only"]
        shop.execute(f"""
eventually(lambda: greeted() == {names!r}, 50)
eventually(lambda: not any(Submission.objects.using(alias).exists() for alias in connections), 50)
assert coordinator.jobs.run("greet", "later").state == "scheduled"
""")
        assert "replica" not in shop.log()


def test_outage_of_a_store_in_another_postgresql_database(database: dict[str, Any], tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with Shop(tmp_path, f"postgresql://shop@127.0.0.1:{port}/postgres?grace=0", default=database) as shop:
        shop.migrate()
        shop.execute(SIGN_UP + SIGN_UP.replace("ada", "bob"), "TENURE_TIMEOUT=1")
        with running_postgres(port):
            shop.work_until(["ada", "bob"])


READ_AND_SUBMIT = """
import sqlite3

writer = sqlite3.connect("shop.db")
writer.execute("BEGIN IMMEDIATE")
with transaction.atomic():
    Customer.objects.count()
    greet.submit("ada")
assert coordinator.jobs.run("greet", "ada").state == "ready"
"""


def test_request_that_only_reads_and_submits_does_not_write_to_sqlite(tmp_path: Path) -> None:
    with Shop(tmp_path, "database", default=sqlite(tmp_path / "shop.db")) as shop:
        shop.migrate()
        shop.execute(READ_AND_SUBMIT)


def test_run_that_is_lost_without_the_table_raises(tmp_path: Path, group: NodeGroup) -> None:
    with Shop(tmp_path, group.endpoints, default=sqlite(tmp_path / "shop.db")) as shop:
        program = "import pytest, tenure\nwith pytest.raises(tenure.Unavailable), transaction.atomic(): greet.submit(1)"
        assert "no such table: tenure_submission" in shop.execute(program, "TENURE_TIMEOUT=1")


def test_address_record_keeps_its_key() -> None:
    assert keys.address_key(keys.address_name("a:7101,b:7101")) == "job/address/9936e76b736ece4aa60eae5bbcfca193"
