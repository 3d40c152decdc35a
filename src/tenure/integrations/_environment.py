"""Reads an application's ``TENURE`` setting, with the ``TENURE_*`` environment variables as a fallback."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias

import tenure
from tenure._coordinator import Coordinator
from tenure._options import CLIENT, CONNECT, Parser, name_list, read_tls
from tenure.core.errors import UsageError
from tenure.stores import lookup

# The keys are named after the command-line options, as in ``{"CONNECT": "redis://cache", "TIMEOUT": 2}``. A value of
# None counts as unset.
Settings: TypeAlias = Mapping[str, Any]

KEYS: Final = ("NAMESPACE", *(option.dest.upper() for option in CLIENT if not option.dest.startswith("log_")))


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
    """Return the connection string or the function that creates the coordinator, or "" if neither is set."""
    return lookup.unwrap(settings.get("CONNECT")) or os.environ.get(CONNECT.variable, "").strip()


def _variables(settings: Settings) -> dict[str, str]:
    texts = {
        key: ",".join(value) if isinstance(value, (list, tuple)) else value for key, value in checked(settings).items()
    }
    return {f"TENURE_{key}": str(value) for key, value in texts.items() if key != "NAMESPACE" and not callable(value)}


def connect_as_configured(settings: Settings, role: str = "client") -> Coordinator:
    """Create a coordinator from the settings.

    This does not wait for the backend to respond. If ``CONNECT`` is a function, however, that function may block.

    Raises:
        UsageError: no connection is configured, or a value is invalid.
    """
    target = target_of(settings)
    if not target:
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
    parser = Parser(prog="tenure")
    parser.add_options(CLIENT)
    options = parser.finish(parser.parse_args([]), {**os.environ, **_variables(settings)})
    return tenure.connect(
        options.connect,
        namespace=settings.get("NAMESPACE"),
        secret=options.secret_file,
        tls=read_tls(options),
        timeout=options.timeout,
        role=role,
        wait=False,
    )


def check(settings: Settings) -> None:
    """Raise UsageError if the settings are invalid. This starts no threads, so it is safe before a fork."""
    target = target_of(checked(settings))
    if not callable(target) and target != "local":
        connect_as_configured(settings).close()


def excluded_names(declared: Sequence[str], words: Sequence[str], prog: str) -> frozenset[str]:
    """Return the names that ``work --only/--exclude`` filters out. Raises UsageError for an unknown name."""
    parser = Parser(
        prog=prog, description="Run this application's jobs, schedules and leader functions until SIGTERM or Ctrl-C."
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

    variables, url, namespace = _variables(settings), target_of(settings), settings.get("NAMESPACE")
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
