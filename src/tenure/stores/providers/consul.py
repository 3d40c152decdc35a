"""The adapter for Consul's key-value store: ``consul://HOST:8500/PREFIX``, or ``consul+https://`` for TLS.

It uses the HTTP API and honors Consul's standard environment variables. It does not use Consul sessions.
"""

from __future__ import annotations

import os
from typing import Any, Final
from urllib.parse import quote, urlencode

from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.switches import switch_is_on
from tenure.stores.providers._urls import parts
from tenure.stores.store import Document, Seen, Store

with extra("consul"):
    from tenure.stores.providers._http import Reply, decoded, encoded, servers

_FILES: Final = {"ca_file": "CONSUL_CACERT", "client_cert": "CONSUL_CLIENT_CERT", "client_key": "CONSUL_CLIENT_KEY"}


def _seen(entry: Any, now: float | None) -> Seen:
    return Seen(decoded(entry["Value"]), entry["ModifyIndex"], now)


class ConsulStore(Store):
    """Stores each document under one key in Consul's key-value store."""

    clock_step = 1.0
    clock_source = "gateway"

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, "token", "dc", *_FILES)
        if found.user or found.password:
            raise UsageError(
                "a Consul URL cannot contain a user or password", "add ?token= to the URL, or set CONSUL_HTTP_TOKEN"
            )
        scheme, _, address = (found.hosts or os.environ.get("CONSUL_HTTP_ADDR") or "127.0.0.1").rpartition("://")
        tls = found.tls("https") or scheme == "https" or switch_is_on("CONSUL_HTTP_SSL")
        files = [
            found.options.get(name) or (os.environ.get(variable) if tls else None) for name, variable in _FILES.items()
        ]
        self._servers = servers(address, 8501 if tls else 8500, tls, *files)
        token = (found.options.get("token") or os.environ.get("CONSUL_HTTP_TOKEN", "")).strip()
        self._headers = {"X-Consul-Token": token} if token else {}
        self._query = urlencode({"consistent": "", "dc": found.options.get("dc", "")})
        self._root = f"{found.path or 'tenure'}/"
        self._prefix = f"{self._root}{namespace}~"
        self._token_has_worked = False

    def open(self, timeout: float) -> Promises:
        # Some Consul versions report a forbidden read as a missing key, so check the permissions with a write that
        # cannot succeed.
        self.swap("root", 1, None, timeout)
        return Promises("consul", poll_interval=1.0)

    def setup(self) -> str:
        return f'key_prefix "{self._root}" {{\n  policy = "write"\n}}\n'

    def _key(self, key: str) -> str:
        """Return the Consul key, without slashes because Consul would treat ``//`` and ``..`` as URL syntax."""
        return self._prefix + key.replace("/", "~")

    def _request(self, method: str, path: str, body: object, timeout: float, allowed_status: int) -> Reply:
        reply = self._servers.request(method, f"/v1/{path}{self._query}", body, self._headers, timeout)
        if reply.status == 403 and self._token_has_worked and "ACL not found" in str(reply):
            raise Unavailable(f"{reply}: the server has just started, or the token was deleted")
        if reply.status == 403 or (reply.status == 409 and "Permission denied" in str(reply)):
            raise AuthenticationError(
                str(reply), f"set ?token= or CONSUL_HTTP_TOKEN to a token that has this policy:\n{self.setup()}"
            )
        if reply.status not in (200, allowed_status):
            raise OSError(str(reply))
        self._token_has_worked = True
        return reply

    def _get(self, key: str, flags: str, timeout: float) -> tuple[list[Any], float]:
        reply = self._request("GET", f"kv/{quote(self._key(key))}?{flags}", None, timeout, allowed_status=404)
        return reply.body if reply.status == 200 else [], reply.now

    def read(self, key: str, timeout: float) -> Seen:
        entries, now = self._get(key, "", timeout)
        return _seen(entries[0], now) if entries else Seen(None, None, now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        target = {"Key": self._key(key), "Index": version or 0}
        # ``delete-cas`` is not used because it reports success for a key that does not exist.
        steps = (
            [{"Verb": "check-index"}, {"Verb": "delete"}]
            if new is None
            else [{"Verb": "cas", "Value": encoded(new.value)}]
        )
        reply = self._request(
            "PUT", "txn?", [{"KV": {**target, **step}} for step in steps], timeout, allowed_status=409
        )
        if reply.status == 409:
            return False, self.read(key, timeout)
        return True, Seen(None, None, reply.now) if new is None else Seen(
            new.value, reply.body["Results"][0]["KV"]["ModifyIndex"], reply.now
        )

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        entries, _ = self._get(prefix, "recurse&", timeout)
        return {
            entry["Key"].removeprefix(self._prefix).replace("~", "/"): _seen(entry, None) for entry in entries
        }, None

    def trim(self) -> None:
        self._servers.trim()

    def close(self) -> None:
        self._servers.close()
