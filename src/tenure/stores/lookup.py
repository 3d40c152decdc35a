"""Parses store URLs: selects the adapter, and extracts tenure's own parameters."""

from __future__ import annotations

import importlib
import os
import re
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote

from tenure.core import arguments
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import delaying_forks
from tenure.runtime.masking import URL_PASSWORD, mask_urls, without_secrets_of
from tenure.runtime.unexpanded import literal_path
from tenure.stores.providers._urls import COMMON_PARAMETERS, Url, split
from tenure.stores.store import MAX_CONNECTIONS, Store

ENTRY_POINTS: Final = "tenure.stores"
NAMESPACE: Final = "default"
GRACE_S: Final = 30.0
GRACE_MAX_S: Final = 3600.0

# Maps a URL scheme to ``module:class`` in the ``providers`` package.
PROVIDERS: Final = {
    "memory": "memory:MemoryStore",
    "sqlite": "sqlite:SqliteStore",
    **dict.fromkeys(("postgresql", "postgres"), "postgresql:PostgresStore"),
    **dict.fromkeys(("redis", "rediss", "valkey", "valkeys"), "redis:RedisStore"),
    "kubernetes": "kubernetes:KubernetesStore",
    "etcd": "etcd:EtcdStore",
    **dict.fromkeys(("mysql", "mariadb"), "mysql:MysqlStore"),
    "consul": "consul:ConsulStore",
    "zookeeper": "zookeeper:ZookeeperStore",
    "mongodb": "mongodb:MongodbStore",
    "dynamodb": "dynamodb:DynamodbStore",
}

# The colon must be followed by a slash, a question mark or the end of the string, because ``redis:7101`` is the
# ``host:port`` address of a Raft node.
_URL: Final = re.compile(r"(?!unix:)([a-z][a-z0-9]*)(\+[a-z0-9_]+)?:(?=[/?]|$)", re.IGNORECASE)
_HOST: Final = r"(?:\[[^]]*\]|[^:,/?#@]*)(?::\d*)?"
_AT_ONLY_IN_PARAMETERS: Final = re.compile(rf"[^/]*//(?:[^/?#]*@)?{_HOST}(?:,{_HOST})*(?:/[^?@]*)?\?[^@=]*=")
_MISPLACED_PARAMETER: Final = re.compile(f"[?&;#]({'|'.join(COMMON_PARAMETERS)})=")
_ENCODE: Final = "percent-encode any special characters in the password, for example / as %2F and @ as %40"
_SELECTORS: Final = frozenset(
    ("context", "db", "dbname", "dc", "endpoint_url", "host", "hostaddr", "port", "region", "service", "unix_socket")
)


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed store URL.

    Attributes:
        url: the URL to pass to the adapter. It may contain a password.
        shown: the URL without credentials or parameters, for use in messages.
        grace_s: the grace period in seconds. See ``Promises.grace``.
        clocks: whether a lease may be treated as expired when the store's clock and the local clock both say so.
        max_connections: the maximum number of connections per coordinator and process.
    """

    url: str = field(repr=False)
    shown: str
    provider: type[Store]
    namespace: str
    grace_s: float
    clocks: bool
    max_connections: int

    @property
    def address(self) -> str:
        """``shown`` with the namespace and the parameters that select a server."""
        given = sorted(each for each in split(self.url).parameters if each.partition("=")[0] in _SELECTORS)
        return f"{self.shown}?{'&'.join([*given, f'namespace={self.namespace}'])}"

    @delaying_forks()
    def store(self) -> Store:
        """Create the adapter without opening it. Raise ``UsageError`` if the adapter rejects the URL."""
        try:
            store = self.provider(self.url, self.namespace)
        except UsageError as error:
            raise type(error)(self.redact(error.detail), self.redact(error.hint)) from None
        except ValueError:
            # The original message is dropped because it may quote the password.
            raise UsageError(f"cannot parse the URL for {self.shown}", _ENCODE) from None
        store.max_connections = self.max_connections
        return store

    def redact(self, text: str) -> str:
        """Return ``text`` with the URL's secrets replaced by ``***``."""
        return without_secrets_of(self.url, text)


def unwrap(target: Any) -> Any:
    """Convert a URL object, such as pydantic's or SQLAlchemy's, to a string that includes the password.

    Any other value is returned unchanged.
    """
    if hasattr(target, "get_secret_value"):
        target = target.get_secret_value()
    if hasattr(target, "render_as_string"):
        return target.render_as_string(hide_password=False)
    if hasattr(target, "geturl"):
        return target.geturl()
    return str(target) if is_url(str(target)) else target


def is_url(target: object) -> bool:
    """Return whether ``target`` is a store URL, as opposed to a list of Raft node addresses."""
    return isinstance(target, str) and _URL.match(target.strip()) is not None


def is_sqlite(target: object) -> bool:
    found = _URL.match(target.strip()) if isinstance(target, str) else None
    return found is not None and found[1].lower() == "sqlite"


def anchored(target: Any, directory: str = "") -> Any:
    """Make the path of a SQLite URL absolute, starting from ``directory`` or else from the current one.

    Otherwise a process that connects after a change of directory would get a database of its own. Any other target is
    returned unchanged. Raise ``UsageError`` for a path that needs a shell, such as ``~/tenure.db``.
    """
    if not is_sqlite(target):
        return target
    scheme, slashes, rest = target.strip().partition(":///")
    path = literal_path(rest.partition("?")[0], "the path in the SQLite URL", directory)
    if unquote(path) in ("", ":memory:") or os.path.isabs(unquote(rest)):
        return target
    return f"{scheme}{slashes}{quote(os.path.join(directory or os.getcwd(), ''))}{rest}"


def find(url: str, namespace: str | None = None) -> Target:
    """Parse a store URL, or raise ``UsageError`` if it is invalid."""
    found = split(_with_encoded_password(anchored(url).strip()))
    base, scheme = found.base, found.scheme
    tenure_params, adapter_params = _split_parameters(found)
    if namespace is not None and tenure_params.get("namespace", namespace) != namespace:
        raise UsageError(
            "the namespace in the URL differs from the namespace= argument or the NAMESPACE setting",
            "set the namespace in only one place",
        )
    namespace = tenure_params.get("namespace", NAMESPACE) if namespace is None else namespace
    if not isinstance(namespace, str) or not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,39}", namespace):
        raise UsageError(
            f"invalid namespace {_shown(namespace)}",
            "use 1 to 40 characters from a-z 0-9 _ -, starting with a letter or digit",
        )
    if tenure_params.get("clocks", "both") not in ("both", "none"):
        raise UsageError(
            f"invalid value {_shown(tenure_params['clocks'])} for the URL parameter clocks",
            "use clocks=both or clocks=none",
        )
    rest = scheme + base[len(scheme) :] + ("?" + "&".join(adapter_params) if adapter_params else "")
    # An "@" in the query string suggests a password that is not percent-encoded, so only the scheme is safe to show.
    shown = f"{scheme}:" if "@" in found.query else f"{scheme}://{base.rpartition('@')[2]}" if "@" in base else base
    grace_s = _grace_s(tenure_params.get("grace"))
    limit = _max_connections(tenure_params.get("max_connections"))
    return Target(
        rest, mask_urls(shown), _provider(scheme), namespace, grace_s, tenure_params.get("clocks") != "none", limit
    )


def _split_parameters(url: Url) -> tuple[dict[str, str], list[str]]:
    """Return tenure's own parameters by name, and those for the adapter as they were written."""
    tenure_params: dict[str, str] = {}
    adapter_params = []
    for parameter in url.parameters:
        name, _, value = parameter.partition("=")
        if name not in COMMON_PARAMETERS:
            adapter_params.append(parameter)
        elif tenure_params.setdefault(name, unquote(value)) != unquote(value):
            raise UsageError(f"the URL sets {name} more than once", "remove one of the values")
    for part in (url.base, *adapter_params):
        if misplaced := _MISPLACED_PARAMETER.search(part):
            raise UsageError(
                f"the URL parameter {misplaced[1]} follows the wrong separator",
                "write ? before the first parameter, and & before each further one",
            )
    return tenure_params, adapter_params


def _with_encoded_password(url: str) -> str:
    """Percent-encode the password so that client libraries do not split it.

    Raise ``UsageError`` if it is unclear where the password ends.
    """
    scheme, slashes, rest = url.partition("//")
    authority = scheme + slashes + re.split("[/?#]", rest)[0]
    password = URL_PASSWORD.match(url)
    if password and password.end() > len(authority) and not _AT_ONLY_IN_PARAMETERS.match(url):
        raise UsageError("cannot parse the store URL", _ENCODE)
    if not (password := URL_PASSWORD.match(authority)):
        return url
    encoded = quote(re.sub("%(?![0-9a-fA-F]{2})", "%25", password[2]), safe="%+", errors="surrogateescape")
    return password[1] + encoded + url[password.end() :]


def _shown(value: object) -> str:
    """Format a parameter's value for an error, unless a mistyped URL may have put a password into it."""
    return "(hidden)" if re.search("[@=:]", str(value)) else arguments.shown(value)


def _max_connections(text: str | None) -> int:
    if text is None:
        return MAX_CONNECTIONS
    if not re.fullmatch(r"[1-9]\d{0,8}", text):
        raise UsageError(
            f"max_connections must be an integer of at least 1, got {_shown(text)}", f"the default is {MAX_CONNECTIONS}"
        )
    return int(text)


def _grace_s(text: str | None) -> float:
    if text is None:
        return GRACE_S
    if not re.fullmatch(r"\d+(\.\d+)?", text) or not (float(text) == 0 or 0.5 <= float(text) <= GRACE_MAX_S):
        raise UsageError(
            f"invalid value {_shown(text)} for the URL parameter grace",
            f"use 0.5 to {GRACE_MAX_S:g} seconds, or 0 to disable the grace period",
        )
    return float(text)


@delaying_forks()
def _provider(scheme: str) -> type[Store]:
    """Return the adapter class for a URL scheme. A driver suffix, as in ``postgresql+psycopg``, is ignored."""
    name = scheme.partition("+")[0]
    if name in PROVIDERS:
        module, _, attribute = PROVIDERS[name].partition(":")
        found: type[Store] = getattr(importlib.import_module(f"tenure.stores.providers.{module}"), attribute)
        return found
    from importlib.metadata import entry_points

    added = entry_points(group=ENTRY_POINTS)
    if name not in added.names:
        raise UsageError(
            f"unsupported URL scheme {name!r}", f"use one of {', '.join(sorted({*PROVIDERS, *added.names}))}"
        )
    loaded: type[Store] = added[name].load()
    return loaded
