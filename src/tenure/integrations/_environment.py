"""Lays an application's ``TENURE`` setting over the ``TENURE_*`` variables, which ``tenure._settings`` reads."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, TypeAlias

from tenure._connect import open_client
from tenure._coordinator import Coordinator
from tenure._options import Parser
from tenure._settings.arguments import connect_arguments
from tenure._settings.names import CONNECT, DISCOVER, GROUP_KEYS, SETTINGS
from tenure._settings.option import PREFIX
from tenure._settings.parsers import name_list
from tenure._settings.selection import check_one_backend, client_target
from tenure.runtime.errors import UsageError
from tenure.stores import lookup

# The keys are named after the command-line options, as in ``{"CONNECT": "redis://db", "TIMEOUT": 2}``. A value of
# None counts as unset.
Settings: TypeAlias = Mapping[str, Any]
# The settings that select a backend.
BACKEND_KEYS: Final = ("CONNECT", *GROUP_KEYS, "ADVERTISE", "SINGLE")


def only_local() -> Coordinator:
    """As a value of ``CONNECT``, this is ``"local"`` even if variables select another backend."""
    return open_client("local")


def checked(settings: object) -> dict[str, Any]:
    """Validate the settings, drop empty values and convert URL objects to strings. Raises UsageError."""
    if not isinstance(settings, Mapping):
        raise UsageError(
            f"the TENURE setting must be a dictionary, got {type(settings).__name__}",
            'for example, {"CONNECT": "sqlite:///tenure.db"}',
        )
    for key in settings:
        if key not in SETTINGS:
            raise UsageError(f"the TENURE setting has an unknown key {key!r}", f"valid keys are {', '.join(SETTINGS)}")
    return {key: lookup.unwrap(value) for key, value in settings.items() if value not in (None, "")}


def target_of(settings: Settings) -> Any:
    """Return the connection string or the function that creates the coordinator, or "" if neither is in use.

    Raises UsageError if another backend is selected too, whether in the settings or in the environment.
    """
    given = lookup.unwrap(settings.get("CONNECT"))
    target = given or CONNECT.text_in(os.environ)
    if target:
        arguments = {key.lower(): settings.get(key) or None for key in (*GROUP_KEYS, "ADVERTISE")}
        check_one_backend(
            {**arguments, "target": given or None},
            # A function that creates the coordinator may read the variables itself.
            {} if callable(target) else os.environ,
            lambda name: "CONNECT" if name == "target" else name.upper(),
        )
    return target


def _is_set(settings: Settings, key: str) -> bool:
    return bool(settings.get(key) or SETTINGS[key].text_in(os.environ))


def is_configured(settings: Settings) -> bool:
    return bool(target_of(settings)) or any(_is_set(settings, key) for key in GROUP_KEYS)


def embeds_node(settings: Settings) -> bool:
    """Return whether the application's long-running processes run a Raft node."""
    return not callable(target_of(settings)) and _is_set(settings, "LISTEN")


def _text(value: object) -> str:
    if isinstance(value, (list, tuple)):
        return ",".join(map(str, value))
    return str(value.total_seconds() if isinstance(value, timedelta) else value)


def _variables(settings: Settings) -> dict[str, str]:
    given = {PREFIX + key: _text(value) for key, value in checked(settings).items() if not callable(value)}
    if settings.get("CONNECT") is only_local:
        given |= {PREFIX + key: "" for key in BACKEND_KEYS} | {CONNECT.variable: "local"}
    return {**os.environ, **given}


def _arguments(settings: Settings) -> dict[str, Any]:
    """Return what a variable cannot hold."""
    discover = settings.get("DISCOVER")
    return {"discover": discover} if callable(discover) else {}


def group_address(settings: Settings) -> str:
    """Return the ``Backend.address`` that a client of the embedded Raft group would have."""
    variables = _variables(settings)
    nodes = ",".join(sorted(name_list(client_target(variables))))
    return nodes or DISCOVER.text_in(variables) or "embedded"


def join_as_configured(settings: Settings) -> Coordinator:
    """Start or share the node of settings that embed one. This does not wait for the other replicas."""
    from tenure._connect_raft import open_replica

    return open_replica(_arguments(settings), _variables(settings), ready_timeout=0)


def connect_as_configured(settings: Settings, role: str = "client", directory: str = "") -> Coordinator:
    """Create a coordinator from the settings. If they embed a node, it is a client of that node's group.

    This does not wait for the backend to respond. If ``CONNECT`` is a function, however, that function may block.
    The relative path of a SQLite file starts from ``directory``, or else from the current one.

    Raises:
        UsageError: no connection is configured, or a value is invalid.
    """
    target = target_of(settings)
    if callable(target) and target is not only_local:
        if settings.get("NAMESPACE"):
            raise UsageError(
                "a namespace cannot be set when a function creates the coordinator",
                "pass namespace= to tenure.connect inside that function",
            )
        opened = target()
        if not isinstance(opened, Coordinator):
            if inspect.iscoroutine(opened):
                opened.close()
            hint = "use a synchronous function that returns the result of tenure.connect or tenure.join"
            raise UsageError(f"the connect function must return a Coordinator, got {type(opened).__name__}", hint)
        return opened
    arguments = connect_arguments(_arguments(settings), _variables(settings))
    return open_client(lookup.anchored(arguments.pop("target"), directory), **arguments, role=role, wait=False)


def check(settings: Settings) -> None:
    """Raise UsageError if the settings are invalid. This starts no threads, so it is safe before a fork."""
    target = target_of(checked(settings))
    if embeds_node(settings):
        from tenure._connect_raft import replica_config

        replica_config(_arguments(settings), _variables(settings))
    if not callable(target) and target != "local":
        connect_as_configured(settings).close()


def excluded_names(declared: Sequence[str], words: Sequence[str], prog: str) -> frozenset[str]:
    """Return the names that ``work --only/--exclude`` filters out. Raises UsageError for an unknown name."""
    parser = Parser(
        prog=prog, description="Run this application's migrations and background work until SIGTERM or Ctrl-C."
    )
    for flag, text in (("--only", "run only these"), ("--exclude", "run all but these")):
        parser.add_argument(flag, nargs="+", action="extend", metavar="NAME", help=text)
    options = parser.parse_args(words)
    only, exclude = (
        [name for word in given or () for name in name_list(word)] for given in (options.only, options.exclude)
    )
    for name in (*only, *exclude):
        if name not in declared:
            raise UsageError(
                f"this application has no job, schedule or leader named {name!r}",
                f"choose from: {', '.join(declared) or 'none'}",
            )
    excluded = frozenset(name for name in declared if name in exclude or (options.only and name not in only))
    if declared and len(excluded) == len(declared):
        raise UsageError("--only and --exclude leave nothing to run", f"choose from: {', '.join(declared)}")
    return excluded


def run_command(settings: Settings, words: Sequence[str], prog: str) -> int:
    """Run a ``tenure`` command with the application's settings, and return its exit status."""
    # Import the command-line interface lazily, because only ``manage.py tenure`` and ``flask tenure`` need it.
    from tenure.cli.main import run

    variables = _variables(settings)
    if not target_of(settings) and callable(discover := settings.get("DISCOVER")):
        variables[DISCOVER.variable] = _text(found if isinstance(found := discover(), str) else list(found))
    return run(words, prog=prog, environ=variables)
