"""The Django app config, which imports each app's ``jobs.py`` and registers tenure's system checks."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, Final

from django.apps import AppConfig
from django.core import checks
from django.core.signals import setting_changed
from django.db import connections
from django.db.backends.base.base import NO_DB_ALIAS
from django.db.backends.signals import connection_created
from django.utils.module_loading import autodiscover_modules

from tenure.core.promises import may_lose_writes_unnoticed
from tenure.integrations._environment import check, connect_as_configured, is_configured, target_of
from tenure.integrations.django import _project
from tenure.integrations.django._settings import in_tests, project_settings
from tenure.jobs.decorators import definition_of
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.text import set_program

STORE_TIMEOUT_S: Final = 5.0


class TenureConfig(AppConfig):
    name = "tenure.integrations.django"
    label = "tenure"

    def ready(self) -> None:
        set_program("manage.py tenure")
        checks.register(check_setting, "tenure")
        checks.register(check_drivers, "tenure")
        checks.register(check_deployment, "tenure", deploy=True)
        checks.register(check_lost_writes, "tenure", deploy=True)
        setting_changed.connect(_on_setting_changed)
        connection_created.connect(_leave_test_database)
        autodiscover_modules("jobs")


def check_setting(**_: Any) -> list[Any]:
    """Validate the ``TENURE`` setting without connecting.

    A missing setting is only a warning, because container images are often built without one.
    """
    if in_tests():
        return []
    try:
        if not is_configured(project_settings()):
            hint = 'Add TENURE = {"CONNECT": "database"} to your settings, or set TENURE_CONNECT.'
            return [checks.Warning("tenure has no connection configured, so no jobs can run.", hint, id="tenure.W001")]
        check(project_settings())
    except UsageError as error:
        return [checks.Error(error.detail, error.hint, id="tenure.E001")]
    return []


def check_drivers(**_: Any) -> list[Any]:
    """Fail if psycopg 3 may have replaced psycopg2 as the driver of the project's own queries."""
    if find_spec("psycopg2") is None or find_spec("psycopg") is None:
        return []
    if not any(connections[alias].vendor == "postgresql" for alias in connections):
        return []
    text = (
        "Both psycopg2 and psycopg 3 are installed, so Django runs all your queries with psycopg 3. That breaks raw "
        "SQL such as 'IN %s' with a tuple, and code that uses psycopg2's adapters or exceptions."
    )
    hint = (
        "To switch, test your project, and then uninstall psycopg2 or add this id to SILENCED_SYSTEM_CHECKS. "
        "To stay on psycopg2, uninstall psycopg, and give tenure another backend than PostgreSQL."
    )
    return [checks.Error(text, hint, id="tenure.E002")]


def check_deployment(**_: Any) -> list[Any]:
    try:
        target = str(target_of(project_settings()))
    except UsageError:
        # ``check_setting`` reports this error.
        return []
    for prefix, scope in (("local", "process"), ("memory:", "process"), ("sqlite:", "machine")):
        if target == prefix or (prefix.endswith(":") and target.startswith(prefix)):
            text = f"tenure is configured to use {prefix.rstrip(':')}, so every job runs separately in each {scope}."
            return [checks.Warning(text, "Connect to a store that all your machines share.", id="tenure.W002")]
    return []


def check_lost_writes(**_: Any) -> list[Any]:
    """Warn if the store may lose writes. This connects, because it depends on the server's settings and standbys."""
    jobs = map(definition_of, _project._jobs)
    names = ", ".join(job.name for job in jobs if not job.options.single_attempt)
    try:
        # Avoid connecting where it has side effects: it would create a SQLite file, and a connect function may start an
        # embedded Raft node.
        if not names or check_deployment() or callable(target_of(project_settings())):
            return []
        with connect_as_configured(project_settings()) as coordinator:
            # tenure assumes that a store may lose writes until it has read the server's settings, so wait for that.
            if may_lose_writes_unnoticed(coordinator.promises):
                coordinator.ready(timeout=STORE_TIMEOUT_S)
            promises = coordinator.promises
    except UsageError:
        # ``check_setting`` reports this error.
        return []
    except CoordinationError as error:
        text = f"tenure could not determine whether the store may lose writes: {error.detail}"
        return [checks.Info(text, "Run this check where the store is reachable.", id="tenure.I001")]
    if not may_lose_writes_unnoticed(promises):
        return []
    text = (
        f"The store ({promises.store}) may lose writes, so any step without key_ttl, connection or at_least_once "
        f"will fail. Check these jobs: {names}."
    )
    hint = (
        "Pass at_least_once=True to each step that may be repeated after such a loss, or use a durable store. "
        "If every step has one of these arguments, add this id to SILENCED_SYSTEM_CHECKS."
    )
    return [checks.Warning(text, hint, id="tenure.W003")]


def _on_setting_changed(setting: str, **_: Any) -> None:
    if setting == "TENURE":
        _project._disconnect()


def _leave_test_database(connection: Any, **_: Any) -> None:
    # Django opens this connection to create, clone or drop a test database, which PostgreSQL refuses while tenure is
    # still connected to that database.
    if connection.alias == NO_DB_ALIAS:
        _project._disconnect()
