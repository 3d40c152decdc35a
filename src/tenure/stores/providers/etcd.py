"""The adapter for etcd 3.4 or later: ``etcd://USER:PASSWORD@HOST:2379,HOST:2379/PREFIX``.

For TLS, use ``etcd+https://`` with the parameters ``cacert``, ``cert`` and ``key``. The adapter uses etcd's built-in
JSON gateway. It compares values instead of revisions, because revisions can repeat after a restore.
"""

from __future__ import annotations

import os
from typing import Any, Final

from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.stores.providers._urls import parts
from tenure.stores.store import Document, Seen, Store

with extra("etcd"):
    from tenure.stores.providers._http import Reply, decoded, encoded, servers

PAGE: Final = 250
_FILES: Final = ("cacert", "cert", "key")
# These errors mean that the auth token must be renewed. etcd checks the token before it executes a request, so it is
# safe to retry.
_NEW_TOKEN: Final = ("invalid auth token", "revision of auth store is old")
_NO_TOKEN: Final = "user name is empty"


def _seen(pairs: list[Any], now: float | None) -> Seen:
    value = decoded(pairs[0].get("value")) if pairs else None
    return Seen(value, value, now)


class EtcdStore(Store):
    """Stores each document under one etcd key."""

    scans_in_order = True
    clock_step = 1.0
    clock_source = "gateway"

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, *_FILES)
        tls = found.tls("https")
        files = [
            found.options.get(name) or (os.environ.get(f"ETCDCTL_{name.upper()}") if tls else None) for name in _FILES
        ]
        self._servers = servers(found.hosts, 2379, tls, *files)
        self._account = {"name": found.user, "password": found.password} if found.user else None
        self._root = f"/{found.path or 'tenure'}/"
        self._prefix = f"{self._root}{namespace}/"
        self._headers: dict[str, str] = {}

    def open(self, timeout: float) -> Promises:
        self._log_in(timeout)
        self.read("root", timeout)
        return Promises("etcd", poll_interval=1.0)

    def setup(self) -> str:
        return (
            "etcdctl role add tenure\n"
            f"etcdctl role grant-permission tenure --prefix=true readwrite {self._root}\n"
            f"etcdctl user grant-role {self._account['name'] if self._account else 'USER'} tenure\n"
        )

    def _log_in(self, timeout: float) -> None:
        if self._account is None:
            return
        reply = self._servers.request("POST", "/v3/auth/authenticate", self._account, {}, timeout)
        # Clients get their passwords first, so that authentication can be enabled without an outage.
        is_open = reply.status != 200 and "authentication is not enabled" in str(reply)
        self._headers = {} if is_open else {"Authorization": self._checked(reply).body["token"]}

    def _checked(self, reply: Reply) -> Reply:
        if reply.status == 200:
            return reply
        text = str(reply)
        if any(part in text for part in _NEW_TOKEN):
            raise Unavailable(text)
        if "CommonName" in text:
            raise AuthenticationError(
                text, "etcd's JSON gateway needs a client certificate without a common name, and a password in the URL"
            )
        if "authentication" in text or _NO_TOKEN in text:
            raise AuthenticationError(text, "check the user and the password in the URL")
        if reply.status == 403:
            raise UsageError(text, f"grant access with these commands:\n{self.setup()}")
        if reply.status in (400, 404):
            raise UsageError(text, "check the scheme and the port, and that etcd runs with --enable-grpc-gateway")
        raise OSError(text)

    def _request(self, operation: str, body: object, timeout: float) -> Reply:
        reply = self._servers.request("POST", f"/v3/kv/{operation}", body, self._headers, timeout)
        if reply.status != 200 and any(part in str(reply) for part in (*_NEW_TOKEN, _NO_TOKEN)):
            self._log_in(timeout)
            reply = self._servers.request("POST", f"/v3/kv/{operation}", body, self._headers, timeout)
        return self._checked(reply)

    def _key(self, key: str) -> str:
        return encoded((self._prefix + key).encode())

    def read(self, key: str, timeout: float) -> Seen:
        reply = self._request("range", {"key": self._key(key)}, timeout)
        return _seen(reply.body.get("kvs", []), reply.now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        target = {"key": self._key(key)}
        compare = (
            {"target": "VALUE", "value": encoded(version)}
            if isinstance(version, bytes)
            else {"target": "CREATE", "create_revision": "0"}
        )
        write = (
            {"request_delete_range": target}
            if new is None
            else {"request_put": {**target, "value": encoded(new.value)}}
        )
        reply = self._request(
            "txn",
            {"compare": [{**target, **compare}], "success": [write], "failure": [{"request_range": target}]},
            timeout,
        )
        if not reply.body.get("succeeded"):
            return False, _seen(reply.body["responses"][0]["response_range"].get("kvs", []), reply.now)
        value = None if new is None else new.value
        return True, Seen(value, value, reply.now)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        page = self._request(
            "range",
            {"key": self._key(str(cursor or prefix)), "range_end": self._key(prefix + "~"), "limit": PAGE},
            timeout,
        ).body
        found = {
            decoded(pair["key"]).decode().removeprefix(self._prefix): _seen([pair], None)
            for pair in page.get("kvs", [])
        }
        return found, max(found) + "\0" if page.get("more") else None

    def trim(self) -> None:
        self._servers.trim()

    def close(self) -> None:
        self._servers.close()
