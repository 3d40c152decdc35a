"""Reads ``settings.TENURE``, and turns ``"CONNECT": "database"`` into the URL of the project's own database."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from tenure.core.errors import UsageError
from tenure.integrations._environment import checked, target_of

GIVE_URL: Final = 'give the URL of a store instead of "database"'
# Options that Django or the driver reads, and libpq does not know.
_NOT_FOR_LIBPQ: Final = frozenset(
    ("assume_role", "context", "cursor_factory", "isolation_level", "pool", "prepare_threshold", "server_side_binding")
)
# Options of MySQL's drivers that say nothing about where to connect, and how safely.
_OF_A_SESSION: Final = frozenset(
    ("autocommit", "charset", "collation", "connect_timeout", "init_command", "isolation_level", "local_infile", "read_timeout",
     "sql_mode", "use_unicode", "write_timeout")
)  # fmt: skip


def in_tests() -> bool:
    """Whether Django's test runner or pytest-django runs this process."""
    # The outbox of ``mail`` would not do: a site with the backend ``locmem`` has one, too.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    # pytest imports the tests before pytest-django calls ``setup_test_environment``.
    return hasattr(state, "saved_data") or "pytest_django" in sys.modules


def project_settings() -> dict[str, Any]:
    """Raises UsageError for a bad setting."""
    found = checked(getattr(settings, "TENURE", {}))
    target, _, parameters = str(target_of(found)).partition("?")
    if target == "database":
        url = url_of(connections[DEFAULT_DB_ALIAS])
        found["CONNECT"] = f"{url}{'&' if '?' in url else '?'}{parameters}" if parameters and url != "local" else url
    return found


def url_of(connection: Any) -> str:
    """The target for one of Django's connections. In tests, Django has put the test database's name into its settings."""
    given, vendor = connection.settings_dict, connection.vendor
    name = str(given["NAME"] or "")
    if vendor == "sqlite":
        if in_tests() or connection.is_in_memory_db():
            return "local"
        # SQLite has one writer at a time. In the same file, each of the project's transactions would hold up renewals and ``submit``.
        return f"sqlite:///{quote(os.path.realpath(name))}-tenure"
    if vendor not in ("postgresql", "mysql"):
        raise UsageError(f"tenure cannot use the project's database, which is {connection.display_name}", GIVE_URL)
    if in_tests() and not name.startswith(given["TEST"].get("NAME") or "test_"):
        hint = 'use a test that has a database, or override_settings(TENURE={"CONNECT": "local"})'
        raise UsageError("this test has no test database, and must not use the real one", hint)
    user = ":".join(quote(str(given[part] or ""), safe="") for part in ("USER", "PASSWORD")).removesuffix(":")
    host, parameters = (_postgresql if vendor == "postgresql" else _mysql)(given)
    query = urlencode({key: value for key, value in parameters.items() if value not in (None, "")}, quote_via=quote)
    return f"{vendor}://{user and f'{user}@'}{host}/{quote(name, safe='')}{query and f'?{query}'}"


def _postgresql(given: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    options = {key: value for key, value in given["OPTIONS"].items() if key not in _NOT_FOR_LIBPQ}
    if role := given["OPTIONS"].get("assume_role"):
        options["options"] = f"{options.get('options', '')} -c role={role}".strip()
    return quote(given["HOST"] or "", safe=""), {**options, "port": given["PORT"] or options.get("port")}


def _mysql(given: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    options = {key: value for key, value in given["OPTIONS"].items() if key not in _OF_A_SESSION}
    tls = options.pop("ssl", None) or {}
    parameters = {"ssl-mode": options.pop("ssl_mode", None), "unix_socket": options.pop("unix_socket", None)}
    if unknown := [*options, *(f"ssl.{key}" for key in tls if key not in ("ca", "cert", "key"))]:
        raise UsageError(f"tenure cannot follow the database's option {unknown[0]}", GIVE_URL)
    host = given["HOST"] or "localhost"
    if host.startswith("/"):
        host, parameters["unix_socket"] = "localhost", host
    address = (f"[{host}]" if ":" in host else host) + (f":{given['PORT']}" if given["PORT"] else "")
    return address, {**parameters, **{f"ssl-{key}": path for key, path in tls.items()}}
