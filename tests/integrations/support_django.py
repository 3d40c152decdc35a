"""The project in docs/django.md."""

from __future__ import annotations

from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.docs.markdown import examples, mail_helper
from tests.integrations.support import Servers

django = pytest.importorskip("django")


def mail_settings(port: int | None = None) -> str:
    """Return the settings for an SMTP server, or else for the console, in the form that a new project has."""
    backend = f"django.core.mail.backends.{'smtp' if port else 'console'}.EmailBackend"
    options = {"host": "127.0.0.1", "port": port} if port else {}
    if django.VERSION >= (6, 1):
        mailers = {"default": {"BACKEND": backend, "OPTIONS": options}}
        return f"MAILERS = {mailers!r}\n"
    return "".join(f"EMAIL_{name.upper()} = {value!r}\n" for name, value in {"backend": backend, **options}.items())


FILES = examples("docs/django.md")
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["shop", "tenure.integrations.django"]
SILENCED_SYSTEM_CHECKS = ["tenure.E002"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
USE_TZ = True
ROOT_URLCONF = "shop"
ALLOWED_HOSTS = ["*"]
""" + mail_settings()
IMPORT_STOCK = """
import tenure
from django.core.management.base import BaseCommand
from tenure.integrations.django import coordinator

class Command(BaseCommand):
    def handle(self, *args, **options):
        with tenure.Lock(coordinator, "import-stock"):
            return "stock imported"
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    commands = tmp_path / "shop" / "management" / "commands"
    commands.mkdir(parents=True)
    for package in (commands, commands.parent):
        (package / "__init__.py").touch()
    (tmp_path / "shop" / "__init__.py").write_text("urlpatterns = []\n")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "mailer.py").write_text(mail_helper()["mailer.py"])
    (tmp_path / "wsgi.py").write_text(FILES["wsgi"])
    (tmp_path / "shop" / "jobs.py").write_text(FILES["jobs"])
    (tmp_path / "shop" / "tests.py").write_text(FILES["tests"])
    (tmp_path / "manage.py").write_text(
        "from django.core.management import execute_from_command_line\nexecute_from_command_line()\n"
    )
    (tmp_path / "shop" / "models.py").write_text(FILES["models"])
    (commands / "import_stock.py").write_text(IMPORT_STOCK)
    return tmp_path


def responds(port: int) -> bool:
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection, suppress(OSError):
        connection.request("GET", "/")
        return connection.getresponse().status == 404
    return False


def reader(project: Path, more: str = "") -> Servers:
    return Servers(project, {"settings.py": SETTINGS + FILES["settings"] + more}, DJANGO_SETTINGS_MODULE="settings")
