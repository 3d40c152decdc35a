"""Decides which backend and namespace the settings select, and refuses those that select two."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tenure._settings.names import CONNECT, DISCOVER, NAMESPACE, SETTINGS
from tenure._settings.option import Option, Variables
from tenure._settings.parsers import is_raft_target, name_list
from tenure.runtime import logs
from tenure.runtime.errors import UsageError

logger = logs.Logger(__name__)


class _Setting(NamedTuple):
    """An argument, or else its variable. ``source`` is what the user calls it."""

    value: object
    source: str
    is_variable: bool


def check_one_backend(given: Mapping[str, Any], environ: Variables, label: Callable[[str], str] = "{}=".format) -> None:
    """Raise UsageError if the settings select two backends. It omits their values, which may contain a password.

    Args:
        given: the arguments of ``connect`` or ``join``, each of which replaces its own variable.
        label: returns what the user calls an argument.
    """

    def setting(name: str, option: Option) -> _Setting:
        if given.get(name) is not None:
            return _Setting(given[name], label(name), is_variable=False)
        value = option.value_in(environ) if option.read is None else option.text_in(environ)
        return _Setting(value, option.variable, is_variable=True)

    target = setting("target", CONNECT)
    single, peers, discover, listen, advertise = (
        setting(name, SETTINGS[name.upper()]) for name in ("single", "peers", "discover", "listen", "advertise")
    )
    groups = [each for each in (single, peers, discover) if each.value]
    # ``NodeConfig`` checks the arguments against each other.
    if len(groups) > 1 and any(each.is_variable for each in groups):
        raise _two_backends(groups[0], groups[-1])

    # A node may share its environment with the clients that connect to it.
    own_nodes = {node for each in (listen, advertise, peers, discover) for node in _listed(each.value)}
    host, _, port = str(listen.value).rpartition(":")
    if host in ("0.0.0.0", "[::]") and not discover.value:
        own_nodes |= {f"{loopback}:{port}" for loopback in ("127.0.0.1", "[::1]", "localhost")}
    if target.value and own_nodes.isdisjoint(_listed(target.value)):
        for group in (discover, listen, peers):
            if group.value:
                raise _two_backends(target, group)
    if not target.is_variable:
        check_replaced_target(target.value, target.source, CONNECT.text_in(environ))


def check_replaced_target(target: object, source: str, replaced: str) -> None:
    """Keep a target in the code from winning silently over another one in ``TENURE_CONNECT``.

    A SQLite file in place of a shared store is refused, because each replica would lead. Tests and migrations have
    reasons for the other combinations, which are logged.
    """
    from tenure.stores import lookup

    # "local" and Django's "database" are not addresses, and the code may have resolved the latter.
    if ":" not in replaced or not _listed(target).isdisjoint(_listed(replaced)):
        return
    if lookup.is_sqlite(target) and lookup.is_url(replaced) and not lookup.is_sqlite(replaced):
        raise UsageError(
            f"{source} is a SQLite file, which coordinates only this machine, but {CONNECT.variable} selects another "
            "backend",
            f"remove {source} from the code, and set {CONNECT.variable}=sqlite:///tenure.db on your laptop",
        )
    hint = f"{CONNECT.variable} is ignored, because {source} selects another backend; remove one of them"
    logger.warning_once("settings.ignored hint=%s", hint)


def _listed(value: object) -> set[str]:
    """Return the addresses in a list or a comma-separated string, or else a URL without its query."""
    if isinstance(value, (list, tuple)):
        return set(map(str, value))
    return set(name_list(str(value).partition("?")[0]))


def _two_backends(first: _Setting, group: _Setting) -> UsageError:
    return UsageError(
        f"{first.source} and {group.source} are both set, and each selects a backend",
        f"remove {first.source} to use the Raft group of {group.source}, or else remove {group.source}",
    )


def client_target(environ: Variables) -> str:
    """Return the store or the nodes that a client uses, or "" if the variables name none or ask for discovery.

    Raises UsageError if they select two backends.
    """
    check_one_backend({}, environ)
    if target := CONNECT.text_in(environ):
        return target
    if DISCOVER.text_in(environ):
        return ""
    nodes = list(SETTINGS["PEERS"].value_in(environ))
    if listen := SETTINGS["LISTEN"].value_in(environ):
        nodes.append(str(SETTINGS["ADVERTISE"].value_in(environ) or listen))
    return ",".join(dict.fromkeys(nodes))


def refuse_namespace(environ: Variables) -> None:
    """Raise UsageError if a namespace is set, because on a Raft group it would separate nothing."""
    if NAMESPACE.text_in(environ):
        raise UsageError(
            f"{NAMESPACE.variable} only applies to stores", "remove it, and give each environment its own Raft group"
        )


def in_namespace(target: Any, environ: Variables) -> Any:
    """Return ``target`` with the namespace of the variables in its URL. Raises UsageError if that is not possible."""
    from tenure.stores import lookup

    if is_raft_target(target):
        refuse_namespace(environ)
    namespace = NAMESPACE.text_in(environ)
    if not namespace or not lookup.is_url(target):
        return target
    return f"{target.strip()}{'&' if '?' in target else '?'}namespace={lookup.find(target, namespace).namespace}"
