"""The one setting of all integrations: an application's ``TENURE``, and ``TENURE_CONNECT`` and its relatives where that says nothing."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias

import tenure
from tenure.cli.options import CLIENT, CONNECT, Parser, name_list, read_tls
from tenure.core.coordinator import Coordinator
from tenure.core.errors import UsageError
from tenure.stores import lookup

# Options of the command line by their names, such as ``{"CONNECT": "redis://cache", "TIMEOUT": 2}``. None counts as not set.
Settings: TypeAlias = Mapping[str, Any]

KEYS: Final = ("NAMESPACE", *(option.dest.upper() for option in CLIENT if not option.dest.startswith("log_")))


def checked(settings: object) -> dict[str, Any]:
    """Return the settings that are set, with URL objects as strings. Raises UsageError for an unknown one."""
    if not isinstance(settings, Mapping):
        raise UsageError(
            f"TENURE is {type(settings).__name__}", 'give a dictionary, such as {"CONNECT": "sqlite:///tenure.db"}'
        )
    for key in settings:
        if key not in KEYS:
            raise UsageError(f"TENURE has the unknown key {key!r}", f"use {', '.join(KEYS)}")
    return {key: lookup.unwrap(value) for key, value in settings.items() if value not in (None, "")}


def target_of(settings: Settings) -> Any:
    """What to connect to: a text, or a function that opens a coordinator. Empty if nothing says it."""
    return lookup.unwrap(settings.get("CONNECT")) or os.environ.get(CONNECT.variable, "").strip()


def _variables(settings: Settings) -> dict[str, str]:
    texts = {
        key: ",".join(value) if isinstance(value, (list, tuple)) else value for key, value in checked(settings).items()
    }
    return {f"TENURE_{key}": str(value) for key, value in texts.items() if key != "NAMESPACE" and not callable(value)}


def connect_as_configured(settings: Settings, role: str = "client") -> Coordinator:
    """Open a coordinator. It does not wait for the store or the nodes, unless a function of the user's does.

    Raises:
        UsageError: nothing says what to connect to, or a value is bad.
    """
    target = target_of(settings)
    if not target:
        raise UsageError(
            f"{CONNECT.variable} is not set",
            "set it to your store's URL, to Raft nodes, or to sqlite:///tenure.db to try it out",
        )
    if callable(target):
        if settings.get("NAMESPACE"):
            raise UsageError(
                "a namespace cannot apply to a function that opens the coordinator", "give it to tenure.connect there"
            )
        opened = target()
        if not isinstance(opened, Coordinator):
            if inspect.iscoroutine(opened):
                opened.close()
            hint = "write it with def, and return what tenure.connect, tenure.join or tenure.cluster.join_or_connect returns"
            raise UsageError(f"the function that opens the coordinator returned {type(opened).__name__}", hint)
        return opened
    parser = Parser(prog="tenure")
    parser.add_options(CLIENT)
    options = parser.finish(parser.parse_args([]), {**os.environ, **_variables(settings)})
    return tenure.connect(
        options.connect, namespace=settings.get("NAMESPACE"), secret=options.secret_file, tls=read_tls(options), timeout=options.timeout,
        role=role, wait=False,
    )  # fmt: skip


def check(settings: Settings) -> None:
    """Raise what ``connect_as_configured`` would raise for bad settings. It starts no thread, so the process may fork next."""
    target = target_of(checked(settings))
    if not callable(target) and target != "local":
        connect_as_configured(settings).close()


def excluded_names(declared: Sequence[str], words: Sequence[str], prog: str) -> frozenset[str]:
    """Which of an application's names the options of ``work`` exclude. Raises UsageError for an unknown name."""
    parser = Parser(prog=prog, description="Run this application's jobs, schedules and leaders until TERM or Ctrl-C.")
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
    """Run a command of ``tenure`` with the settings of an application. Returns the exit status."""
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
