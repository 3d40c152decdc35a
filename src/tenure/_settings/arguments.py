"""The arguments of ``connect`` and ``join``. Those that are None or missing come from the variables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from tenure._settings.names import CONNECT, DISCOVER, SECRET_FILE, SETTINGS, TLS, log_misspellings
from tenure._settings.option import Variables
from tenure._settings.parsers import is_raft_target
from tenure._settings.selection import check_one_backend, client_target, in_namespace
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import delaying_forks

if TYPE_CHECKING:
    from tenure.cluster.net.tls import Tls


def tls_of(files: Mapping[str, Any]) -> Tls | None:
    """Combine the three ``TLS`` values, given by name. Raises UsageError if only some of them are set."""
    missing = [name for name, path in files.items() if path is None]
    if len(missing) == len(files):
        return None
    if missing:
        hint = (
            "a certificate needs all three options, or the variables TENURE_TLS_CERT, TENURE_TLS_KEY and TENURE_TLS_CA"
        )
        raise UsageError(f"missing {' and '.join(missing)}", hint)
    with delaying_forks():
        from tenure.cluster.net.tls import Tls

    return Tls(*files.values())


def argument(name: str, given: Mapping[str, Any], environ: Variables) -> Any:
    """Return an argument as it was given, or else from its variable, or else its default."""
    if given.get(name) is not None:
        return given[name]
    match name:
        case "secret":
            return SECRET_FILE.value_in(environ)
        case "tls":
            return tls_of({option.variable: option.value_in(environ) for option in TLS})
    value = SETTINGS[name.upper()].value_in(environ)
    return str(value) if isinstance(value, Address) else value


def connect_arguments(given: Mapping[str, Any], environ: Variables) -> dict[str, Any]:
    """Return all arguments of ``connect`` that have a variable. Raises UsageError unless they select one backend."""
    log_misspellings(environ)
    target, discover = given.get("target"), given.get("discover")
    credentials = environ
    if target is not None and discover is not None:
        raise UsageError("a target and discover= cannot be used together", "pass only one of them")
    check_one_backend(given, environ, lambda name: "the target of connect()" if name == "target" else f"{name}=")
    if target is None and discover is None:
        target = client_target(environ) or None
        discover = None if target else DISCOVER.value_in(environ)
        if target is None and discover is None:
            raise UsageError(
                f"{CONNECT.variable} is not set",
                "set it to your store's URL or to the addresses of Raft nodes, or use sqlite:///tenure.db to try "
                "tenure out",
            )
    elif not is_raft_target(target):
        # They belong to the nodes in TENURE_CONNECT, which the argument replaces.
        credentials = {}
    namespace = given.get("namespace")
    return {
        "target": in_namespace(target, environ) if namespace is None else target,
        "discover": discover,
        "namespace": namespace,
        **{name: argument(name, given, environ) for name in ("node_id", "timeout")},
        **{name: argument(name, given, credentials) for name in ("secret", "tls")},
    }
