"""Reads the URL of a store: which provider, tenure's own parameters, and what must stay secret."""

from __future__ import annotations

import importlib
import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

from tenure.core.errors import UsageError
from tenure.stores.store import MAX_CONNECTIONS, Store

ENTRY_POINTS: Final = "tenure.stores"
NAMESPACE: Final = "default"
GRACE_S: Final = 30.0
GRACE_MAX_S: Final = 3600.0

# By scheme: a module of ``providers``, and its class.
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

# ``redis:7101`` is the address of a raft node, so a slash, a question mark or nothing must follow the colon.
_URL: Final = re.compile(r"(?!unix:)([a-z][a-z0-9]*)(\+[a-z0-9_]+)?:(?=[/?]|$)", re.IGNORECASE)
_SECRET_PARAMETER: Final = re.compile(r"[?&][^=&]*(?:pass|pwd|secret|token|key)[^=&]*=([^&]+)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Target:
    """A store, and how to use it.

    Attributes:
        url: for the provider. It may hold a password.
        shown: the URL without credentials and parameters.
        grace_s: see ``Promises.grace``.
        clocks: whether two wall clocks that agree may end a lease.
        max_connections: the largest number of connections that one coordinator opens in one process.
    """

    url: str = field(repr=False)
    shown: str
    provider: type[Store]
    namespace: str
    grace_s: float
    clocks: bool
    max_connections: int

    def store(self) -> Store:
        """Make a store that is not open yet. Raises UsageError for a URL that the provider cannot read."""
        try:
            store = self.provider(self.url, self.namespace)
        except UsageError as error:
            raise type(error)(self.redact(error.detail), self.redact(error.hint)) from None
        except ValueError:
            # The message may quote any part of the URL.
            raise UsageError(
                f"the URL of {self.shown} cannot be read", "percent-encode special characters in its password"
            ) from None
        store.max_connections = self.max_connections
        return store

    def redact(self, text: str) -> str:
        """Return ``text`` without the secrets of the URL."""
        credentials = self.url.partition("://")[2].rpartition("@")[0]
        password = credentials.partition(":")[2]
        secrets = {password, *_SECRET_PARAMETER.findall(self.url)}
        # A client library cuts a password that is not percent-encoded into pieces, and quotes one of them as a host or a parameter.
        secrets |= {piece for piece in re.split("[@/?#:&=,]", password) if len(piece) > 2}
        for secret in sorted({*secrets, *map(unquote, secrets)} - {""}, key=len, reverse=True):
            text = text.replace(secret, "***")
        return text


def is_url(target: object) -> bool:
    """Whether ``target`` names a store, and not raft nodes."""
    return isinstance(target, str) and _URL.match(target.strip()) is not None


def find(url: str, namespace: str | None = None) -> Target:
    """Read a URL for which ``is_url`` holds. Raises UsageError."""
    base, _, query = url.strip().partition("?")
    scheme = base.partition(":")[0].lower()
    own: dict[str, str] = {}
    others = []
    for parameter in filter(None, query.split("&")):
        name, _, value = parameter.partition("=")
        if name in ("namespace", "grace", "clocks", "max_connections"):
            own[name] = unquote(value)
        else:
            others.append(parameter)
    if namespace is not None and own.get("namespace", namespace) != namespace:
        raise UsageError("the URL names another namespace than namespace=", "give only one of them")
    namespace = own.get("namespace", NAMESPACE) if namespace is None else namespace
    if not isinstance(namespace, str) or not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,39}", namespace):
        raise UsageError(
            f"namespace {namespace!r} is not valid", "give 1 to 40 of a-z 0-9 _ -, beginning with a letter or digit"
        )
    if own.get("clocks", "both") not in ("both", "none"):
        raise UsageError(f"clocks={own['clocks']} is not known", "give clocks=both or clocks=none")
    rest = scheme + base[len(scheme) :] + ("?" + "&".join(others) if others else "")
    # After a question mark, an @ may end a password that is not percent-encoded, or lie inside one.
    shown = f"{scheme}:" if "@" in query else f"{scheme}://{base.rpartition('@')[2]}" if "@" in base else base
    grace_s, limit = _grace_s(own.get("grace")), _max_connections(own.get("max_connections"))
    return Target(rest, shown, _provider(scheme), namespace, grace_s, own.get("clocks") != "none", limit)


def _max_connections(text: str | None) -> int:
    if text is None:
        return MAX_CONNECTIONS
    if not re.fullmatch(r"[1-9]\d{0,8}", text):
        raise UsageError("max_connections must be an integer of at least 1", f"the default is {MAX_CONNECTIONS}")
    return int(text)


def _grace_s(text: str | None) -> float:
    if text is None:
        return GRACE_S
    if not re.fullmatch(r"\d+(\.\d+)?", text) or not (float(text) == 0 or 0.5 <= float(text) <= GRACE_MAX_S):
        raise UsageError(
            f"grace={text} is out of range", f"give 0.5 to {GRACE_MAX_S:g} seconds, or 0 for no grace period"
        )
    return float(text)


def _provider(scheme: str) -> type[Store]:
    """``postgresql+psycopg`` finds the provider of ``postgresql``."""
    name = scheme.partition("+")[0]
    if name in PROVIDERS:
        module, _, attribute = PROVIDERS[name].partition(":")
        found: type[Store] = getattr(importlib.import_module(f"tenure.stores.providers.{module}"), attribute)
        return found
    from importlib.metadata import entry_points

    added = entry_points(group=ENTRY_POINTS)
    if name not in added.names:
        raise UsageError(
            f"no store is known for {name}:", f"use one of {', '.join(sorted({*PROVIDERS, *added.names}))}"
        )
    loaded: type[Store] = added[name].load()
    return loaded
