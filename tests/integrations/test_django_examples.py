"""Tests for the emails and the locking view in docs/django.md."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integrations.support import Servers
from tests.integrations.support_django import FILES, SETTINGS, mail_settings, project, reader, responds
from tests.stores.support_postgresql import DurablePostgres
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.services import MailServer, RefusingServer

__all__ = ["project"]

AUTH = 'INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]'
WELCOME = """
import django; django.setup()
from datetime import timedelta
from django.core.management import call_command
from django.db import transaction
from shop.jobs import mail
from shop.views import sign_up
from tenure.testing import JobDriver

call_command("migrate", verbosity=0)
with JobDriver(mail, raise_errors=False) as driver:
    with transaction.atomic():
        sign_up("rolled back", "nobody@example.com")
        transaction.set_rollback(True)
    sign_up("ada", "0@example.com")
    for hours in (71, 2):
        driver.advance(timedelta(hours=hours))
        print("open:", [run.state for run in driver.coordinator.jobs.runs("mail")])
"""


def test_reminder_follows_the_welcome_mail_after_three_days(project: Path) -> None:
    with MailServer() as mail:
        mail.start()
        mail.faults = ["busy", "early_close"]
        files = {
            "settings.py": f"{SETTINGS}{FILES['settings']}{AUTH}\n{mail_settings(mail.port)}",
            "shop/jobs.py": FILES["welcome"],
            "shop/views.py": FILES["sign_up"],
            "welcome.py": WELCOME,
        }
        with Servers(project, files, DJANGO_SETTINGS_MODULE="settings") as servers:
            printed = servers.run("python welcome.py")
        assert "open: ['scheduled']\nopen: []\n" in printed
        assert not mail.faults
        assert [each[:2] for each in mail.mails] == [("0@example.com", "Welcome"), ("0@example.com", "Any questions?")]


REORDER = """
import django; django.setup()
from datetime import timedelta
from django.core.management import call_command
from shop.jobs import order_stock
from shop.models import Stock
from tenure.testing import JobDriver

call_command("migrate", run_syncdb=True, verbosity=0)
Stock.objects.create(amount=0)
with JobDriver(order_stock, raise_errors=False) as driver:
    order_stock.submit("tonight", 1)
    driver.advance(timedelta(hours=12))
    print("problems:", [problem.id for problem in driver.coordinator.jobs.problems()])
"""


@pytest.mark.shows("S13")
def test_order_is_reported_if_the_mailbox_of_the_supplier_is_gone(project: Path) -> None:
    (project / "reorder.py").write_text(REORDER)
    with RefusingServer() as mail, reader(project, mail_settings(mail.port)) as servers:
        mail.start()
        assert "problems: ['order-stock:failed']" in servers.run("python reorder.py")


def test_hints_name_manage_py(project: Path) -> None:
    with Servers(project, {"settings.py": SETTINGS + FILES["settings"]}, DJANGO_SETTINGS_MODULE="settings") as servers:
        servers.run("python manage.py tenure init")
        assert "'manage.py tenure jobs list'" in servers.run("python manage.py tenure jobs show unknown", status=2)


RESTOCK = """
import django; django.setup()
from django.core.management import call_command
from shop.models import Stock
from shop.views import coordinator, restock

call_command("migrate", run_syncdb=True, verbosity=0)
pk = Stock.objects.create(amount=0).pk
with coordinator.acquire(f"stock/{pk}"):
    refused = restock(None, pk)
print(refused.status_code, restock(None, pk).status_code, Stock.objects.get().amount)
"""


def test_view_is_refused_while_its_lock_is_held(project: Path) -> None:
    files = {
        "settings.py": SETTINGS + FILES["settings"],
        "shop/models.py": FILES["models"],
        "shop/views.py": FILES["view"],
        "restock.py": RESTOCK,
    }
    with Servers(project, files, DJANGO_SETTINGS_MODULE="settings") as servers:
        assert "409 204 100" in servers.run("python restock.py")


URLS = """
from django.urls import path
from shop.views import restock

urlpatterns = [path("restock/<int:pk>", restock)]
"""
SIGN_UP = """
import django; django.setup()
from django.db import transaction
from shop.models import Stock
from shop.views import sign_up

Stock.objects.create(amount=0)
with transaction.atomic():
    sign_up("rolled back", "nobody@example.com")
    transaction.set_rollback(True)
sign_up("ada", "ada@example.com")
"""


@pytest.mark.campaign
def test_page_on_postgresql_with_gunicorn_and_smtp(project: Path) -> None:
    httpx = pytest.importorskip("httpx")
    (port,) = free_ports(1)
    (project / "urls.py").write_text(URLS)
    (project / "sign_up.py").write_text(SIGN_UP)
    (project / "shop" / "jobs.py").write_text(FILES["jobs"] + FILES["welcome"])
    (project / "shop" / "views.py").write_text(FILES["sign_up"] + FILES["view"])
    with DurablePostgres().running() as server, MailServer() as mail:
        mail.start()
        address = {"HOST": "127.0.0.1", "PORT": server.port, "USER": "shop", "NAME": "postgres"}
        database = {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, **address}
        settings = f"{AUTH}\n{mail_settings(mail.port)}ROOT_URLCONF = 'urls'\nDATABASES = {{'default': {database!r}}}"
        with reader(project, settings) as servers:
            servers.run("python manage.py migrate --run-syncdb")
            servers.run("python sign_up.py")
            servers.start(f"gunicorn wsgi --bind 127.0.0.1:{port} --workers 2 --threads 4 --timeout 120")
            eventually(lambda: responds(port), 60.0, "the server responds")
            servers.wait_for("prices refreshed")

            with ThreadPoolExecutor(8) as pool, httpx.Client(timeout=60) as client:
                responses = pool.map(client.post, [f"http://127.0.0.1:{port}/restock/1"] * 40)
                statuses = [response.status_code for response in responses]
            assert set(statuses) - {409} == {204}
            assert server.execute("SELECT amount FROM shop_stock") == [(100 * statuses.count(204),)]

            eventually(lambda: mail.mails, 60.0, "the welcome email arrives")
            mail.faults = ["busy", "refused_recipient", "refused_message"]
            servers.run("python manage.py tenure jobs run reorder --yes")
            eventually(lambda: len(mail.mails) >= 2, 60.0, "the order arrives")
    assert not mail.faults
    expected = [("ada@example.com", "Welcome"), ("supplier@example.com", "Order for stock 1")]
    assert sorted(each[:2] for each in mail.mails) == expected
