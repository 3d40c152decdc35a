"""Tests for the welcome email and the locking view in docs/integrations/django.md."""

from __future__ import annotations

from pathlib import Path

from tests.integrations.support import Servers
from tests.integrations.support_django import FILES, SETTINGS, project
from tests.support.services import MailServer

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
        smtp = "django.core.mail.backends.smtp.EmailBackend"
        settings = f"EMAIL_BACKEND, EMAIL_HOST, EMAIL_PORT = {smtp!r}, '127.0.0.1', {mail.port}"
        files = {
            "settings.py": f"{SETTINGS}{FILES['settings']}{AUTH}\n{settings}",
            "shop/jobs.py": FILES["welcome"],
            "shop/views.py": FILES["sign_up"],
            "welcome.py": WELCOME,
        }
        with Servers(project, files, DJANGO_SETTINGS_MODULE="settings") as servers:
            printed = servers.run("python welcome.py")
        assert "open: ['scheduled']\nopen: []\n" in printed
        assert not mail.faults
        assert [each[:2] for each in mail.mails] == [("0@example.com", "Welcome"), ("0@example.com", "Any questions?")]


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
