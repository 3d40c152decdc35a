"""The entry of ``INSTALLED_APPS``: it imports each application's ``jobs.py``, and checks the setting."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.signals import setting_changed
from django.db.backends.base.base import NO_DB_ALIAS
from django.db.backends.signals import connection_created
from django.utils.module_loading import autodiscover_modules

from tenure.core.errors import UsageError
from tenure.integrations._environment import check, target_of
from tenure.integrations.django import _project
from tenure.integrations.django._settings import in_tests, project_settings


class TenureConfig(AppConfig):
    name = "tenure.integrations.django"
    label = "tenure"

    def ready(self) -> None:
        checks.register(check_setting, "tenure")
        checks.register(check_deployment, "tenure", deploy=True)
        setting_changed.connect(_follow_setting)
        connection_created.connect(_leave_test_database)
        autodiscover_modules("jobs")


def check_setting(**_: Any) -> list[Any]:
    """It asks no server. A missing setting is only a warning, because an image is often built without one."""
    if in_tests():
        return []
    try:
        if not target_of(project_settings()):
            hint = 'Write TENURE = {"CONNECT": "database"} in your settings, or set TENURE_CONNECT.'
            return [checks.Warning("tenure does not know where to connect, so no job can run.", hint, id="tenure.W001")]
        check(project_settings())
    except UsageError as error:
        return [checks.Error(error.detail, error.hint, id="tenure.E001")]
    return []


def check_deployment(**_: Any) -> list[Any]:
    try:
        target = str(target_of(project_settings()))
    except UsageError:
        # The other check reports that.
        return []
    for beginning, each in (("local", "process"), ("memory:", "process"), ("sqlite:", "machine")):
        if target == beginning or (beginning.endswith(":") and target.startswith(beginning)):
            text = f"tenure uses {beginning.rstrip(':')}, so each {each} runs every job by itself."
            return [checks.Warning(text, "Connect to a store that all your machines share.", id="tenure.W002")]
    return []


def _follow_setting(setting: str, **_: Any) -> None:
    if setting == "TENURE":
        _project._disconnect()


def _leave_test_database(connection: Any, **_: Any) -> None:
    # Django opens such a connection to create, copy or drop a test database. PostgreSQL refuses that while we are connected.
    if connection.alias == NO_DB_ALIAS:
        _project._disconnect()
