"""Reads an application's ``TENURE`` setting, with the ``TENURE_*`` environment variables as a fallback."""

from __future__ import annotations

import argparse
import inspect
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, TypeAlias

import tenure
from tenure._connect import two_backends
from tenure._coordinator import Coordinator
from tenure._options import (
    CLIENT,
    CONNECT,
    DISCOVER,
    NODE,
    NODE_ID,
    Option,
    Parser,
    client_arguments,
    name_list,
    read_tls,
)
from tenure.runtime.errors import UsageError
from tenure.stores import lookup

# The keys are named after the command-line options, as in ``{"CONNECT": "redis://cache", "TIMEOUT": 2}``. A value of
# None counts as unset.
Settings: TypeAlias = Mapping[str, Any]

_EMBEDDED: Final = (*NODE, NODE_ID, Option("--node-process", "run the node in a child process"))
KEYS: Final = (
    "NAMESPACE",
    *dict.fromkeys(option.dest.upper() for option in (*CLIENT, *_EMBEDDED) if not option.dest.startswith("log_")),
)
# Instead of CONNECT, these keys say where the Raft group is.
_GROUP_KEYS: Final = ("LISTEN", "DISCOVER", "PEERS")


def checked(settings: object) -> dict[str, Any]:
    """Validate the settings, drop empty values and convert URL objects to strings. Raises UsageError."""
    if not isinstance(settings, Mapping):
        raise UsageError(
            f"the TENURE setting must be a dictionary, got {type(settings).__name__}",
            'for example, {"CONNECT": "sqlite:///tenure.db"}',
        )
    for key in settings:
        if key not in KEYS:
            raise UsageError(f"the TENURE setting has an unknown key {key!r}", f"valid keys are {', '.join(KEYS)}")
    return {key: lookup.unwrap(value) for key, value in settings.items() if value not in (None, "")}


def target_of(settings: Settings) -> Any:
    """Return the connection string or the function that creates the coordinator, or "" if neither is in use.

    Raises UsageError if a key for a Raft group is set too, whether in the settings or in the environment.
    """
    given = lookup.unwrap(settings.get("CONNECT"))
    target = given or os.environ.get(CONNECT.variable, "").strip()
    for key in _GROUP_KEYS if target else ():
        # A function that creates the coordinator may read the variables itself.
        if settings.get(key) or (_is_set(settings, key) and not callable(target)):
            raise two_backends("CONNECT" if given else CONNECT.variable, key if settings.get(key) else f"TENURE_{key}")
    return target


def _is_set(settings: Settings, key: str) -> bool:
    return bool(settings.get(key) or os.environ.get(f"TENURE_{key}", "").strip())


def is_configured(settings: Settings) -> bool:
    return bool(target_of(settings)) or any(_is_set(settings, key) for key in _GROUP_KEYS)


def embeds_node(settings: Settings) -> bool:
    """Return whether the application's long-running processes run a Raft node."""
    return not target_of(settings) and _is_set(settings, "LISTEN")


def _text(value: object) -> str:
    if isinstance(value, (list, tuple)):
        return ",".join(map(str, value))
    return str(value.total_seconds() if isinstance(value, timedelta) else value)


def _variables(settings: Settings) -> dict[str, str]:
    given = checked(settings).items()
    return {f"TENURE_{key}": _text(value) for key, value in given if key != "NAMESPACE" and not callable(value)}


def _read(options: Sequence[Option], variables: Mapping[str, str]) -> argparse.Namespace:
    parser = Parser(prog="tenure")
    parser.add_options([replace(option, required=False) for option in options])
    return parser.finish(parser.parse_args([]), {**os.environ, **variables})


def _client_variables(settings: Settings) -> dict[str, str]:
    """Return the settings as variables for a client, which reaches embedded nodes from the outside."""
    variables = _variables(settings)
    if not target_of(settings) and is_configured(settings):
        node = _read(NODE, variables)
        if node.peers and _is_set(settings, "DISCOVER"):
            raise two_backends("PEERS", "DISCOVER")
        own = [node.advertise or node.listen] if node.listen else []
        variables[CONNECT.variable] = "" if _is_set(settings, "DISCOVER") else _text([*node.peers, *own])
    return variables


def _discover(settings: Settings, options: argparse.Namespace) -> Any:
    return function if callable(function := settings.get("DISCOVER")) else options.discover


def _join_arguments(settings: Settings) -> dict[str, Any]:
    """Return the arguments of ``tenure.join``, most of which are named like the options of ``tenure node``."""
    from tenure._connect_raft import election_preset

    if settings.get("NAMESPACE"):
        raise UsageError("NAMESPACE only applies to stores", "on a Raft group, use for_tenant or prefix your names")
    options = _read(_EMBEDDED, _variables(settings))
    converted = ("secret_file", "tls_cert", "tls_key", "tls_ca", "election_timeout")
    return {
        **{option.dest: getattr(options, option.dest) for option in _EMBEDDED if option.dest not in converted},
        **{name: getattr(options, name) and str(getattr(options, name)) for name in ("listen", "advertise", "metrics")},
        "discover": _discover(settings, options),
        "secret": options.secret_file,
        "tls": read_tls(options),
        "election": election_preset(options.election_timeout),
    }


def join_as_configured(settings: Settings) -> Coordinator:
    """Start or share the node of settings that embed one. This does not wait for the other replicas."""
    return tenure.join(**_join_arguments(settings), ready_timeout=0)


def connect_as_configured(settings: Settings, role: str = "client") -> Coordinator:
    """Create a coordinator from the settings. If they embed a node, it is a client of that node's group.

    This does not wait for the backend to respond. If ``CONNECT`` is a function, however, that function may block.

    Raises:
        UsageError: no connection is configured, or a value is invalid.
    """
    target = target_of(settings)
    if not is_configured(settings):
        raise UsageError(
            f"{CONNECT.variable} is not set",
            "set it to your store's URL or to the addresses of Raft nodes, or use sqlite:///tenure.db to try tenure "
            "out",
        )
    if callable(target):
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
    options = _read(CLIENT, _client_variables(settings))
    arguments = {**client_arguments(options), "discover": _discover(settings, options)}
    return tenure.connect(options.connect, namespace=settings.get("NAMESPACE"), role=role, wait=False, **arguments)


def check(settings: Settings) -> None:
    """Raise UsageError if the settings are invalid. This starts no threads, so it is safe before a fork."""
    target = target_of(checked(settings))
    if embeds_node(settings):
        from tenure._connect_raft import check_join

        check_join(_join_arguments(settings))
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

    variables = _client_variables(settings)
    url = target_of(settings)
    namespace = settings.get("NAMESPACE")
    if not url and callable(discover := settings.get("DISCOVER")):
        variables[DISCOVER.variable] = _text(found if isinstance(found := discover(), str) else list(found))
    if namespace and lookup.is_url(url):
        variables[CONNECT.variable] = (
            f"{url}{'&' if '?' in url else '?'}namespace={lookup.find(url, namespace).namespace}"
        )
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        return run(words, prog=prog)
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
