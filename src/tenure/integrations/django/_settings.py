"""Reads ``settings.TENURE``, and turns ``"CONNECT": "database"`` into the URL of the project's own database."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.conf import global_settings, settings
from django.db import DEFAULT_DB_ALIAS, connections

from tenure._settings.names import CONNECT
from tenure._settings.selection import check_replaced_target
from tenure.integrations._environment import BACKEND_KEYS, checked, only_local, target_of
from tenure.runtime.errors import UsageError

URL_HINT: Final = 'set CONNECT to the URL of a store instead of "database"'
# Options for Django or psycopg, which libpq would reject.
_NOT_FOR_LIBPQ: Final = frozenset(
    ("assume_role", "context", "cursor_factory", "isolation_level", "pool", "prepare_threshold", "server_side_binding")
)
# MySQL driver options that can be ignored, because they affect neither the server address nor TLS.
_SESSION_OPTIONS: Final = frozenset(
    ("autocommit", "charset", "collation", "connect_timeout", "init_command", "isolation_level", "local_infile",
     "read_timeout", "sql_mode", "use_unicode", "write_timeout")
)  # fmt: skip


def in_tests() -> bool:
    """Return whether this process is running under Django's test runner or pytest-django."""
    # Checking for ``mail.outbox`` would be wrong, because any site that uses the ``locmem`` email backend has one.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    # pytest imports the tests before pytest-django calls ``setup_test_environment``.
    return hasattr(state, "saved_data") or "pytest_django" in sys.modules


def project_settings() -> dict[str, Any]:
    """Return the validated ``TENURE`` setting, with ``"database"`` resolved to a URL. Raises UsageError.

    In tests, it never selects the real backend, whose workers would execute the runs that the tests submit.
    """
    found = checked(getattr(settings, "TENURE", {}))
    if in_tests() and not _may_use_in_test(found):
        return {**_without_backend(found), "CONNECT": only_local}
    target, _, parameters = str(target_of(found)).partition("?")
    if target == DEFAULT_DB_ALIAS:
        raise UsageError(f"CONNECT is {target!r}, which is not a backend", 'write "database" for the default one')
    if target == "database":
        url = url_of(connections[DEFAULT_DB_ALIAS])
        found["CONNECT"] = f"{url}{'&' if '?' in url else '?'}{parameters}" if parameters and url != "local" else url
    elif isinstance(found.get("CONNECT"), str) and CONNECT.text_in(os.environ).partition("?")[0] == "database":
        check_replaced_target(found["CONNECT"], "CONNECT", url_of(connections[DEFAULT_DB_ALIAS]))
    return found


def _may_use_in_test(found: Mapping[str, Any]) -> bool:
    """Return whether these settings select the test database, or a server that the test itself has chosen."""
    target = str(found.get("CONNECT") or CONNECT.text_in(os.environ))
    if target.partition("?")[0] == "database":
        return True
    if target == "local" or found == _without_backend(found):
        return False
    # Each ``override_settings`` wraps the previous settings. Those of ``settings.configure`` wrap Django's defaults.
    project = settings._wrapped
    while getattr(project, "default_settings", global_settings) is not global_settings:
        project = project.default_settings
    if (original := getattr(project, "TENURE", {})) is settings.TENURE:
        return False
    # A test that writes ``{**settings.TENURE, "TIMEOUT": 1}`` has not chosen the backend.
    changed = {key for key, value in found.items() if value != checked(original).get(key)}
    return not changed or not changed.isdisjoint(BACKEND_KEYS)


def _without_backend(found: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in found.items() if key not in BACKEND_KEYS}


def url_of(connection: Any) -> str:
    """Return tenure's connection string for a Django connection. In tests, it points to the test database."""
    given = connection.settings_dict
    vendor = connection.vendor
    name = str(given["NAME"] or "")
    if vendor == "sqlite":
        if in_tests() or connection.is_in_memory_db():
            return "local"
        # Use a separate file, because SQLite allows only one writer at a time, so the project's transactions would
        # block lease renewals and ``submit``.
        return f"sqlite:///{quote(os.path.realpath(name))}-tenure"
    if vendor not in ("postgresql", "mysql"):
        raise UsageError(f"tenure does not support the project's database, {connection.display_name}", URL_HINT)
    if in_tests() and not name.startswith(given["TEST"].get("NAME") or "test_"):
        hint = 'use a test that has a database, or override_settings(TENURE={"CONNECT": "local"})'
        raise UsageError("this test has no test database, and tenure will not use the real one", hint)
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
    options = {key: value for key, value in given["OPTIONS"].items() if key not in _SESSION_OPTIONS}
    tls = options.pop("ssl", None) or {}
    parameters = {"ssl-mode": options.pop("ssl_mode", None), "unix_socket": options.pop("unix_socket", None)}
    if unknown := [*options, *(f"ssl.{key}" for key in tls if key not in ("ca", "cert", "key"))]:
        raise UsageError(f"tenure does not support the MySQL option {unknown[0]}", URL_HINT)
    host = given["HOST"] or "localhost"
    if host.startswith("/"):
        host, parameters["unix_socket"] = "localhost", host
    address = (f"[{host}]" if ":" in host else host) + (f":{given['PORT']}" if given["PORT"] else "")
    return address, {**parameters, **{f"ssl-{key}": path for key, path in tls.items()}}
