"""A JSON client for stores with an HTTP API.

It uses urllib3, which provides connection pooling, TLS and per-request timeouts, and whose retries can be disabled.
"""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import Callable, Mapping, Sequence
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple

import urllib3

from tenure.runtime.errors import Unavailable, UsageError
from tenure.runtime.tls_contexts import driver_context
from tenure.stores.connections import Connections, timeout_per_host


class Reply(NamedTuple):
    """An HTTP response.

    Attributes:
        body: the decoded JSON object or list, or ``{"message": text}`` if the response is not JSON.
        date: the ``Date`` header.
    """

    status: int
    body: Any
    date: str

    @property
    def now(self) -> float:
        """The server's clock, rounded down to a second."""
        if not self.date:
            raise UsageError(
                "the response has no Date header, which tenure needs in order to read the store's clock",
                "configure your proxy to forward the header",
            )
        return parsedate_to_datetime(self.date).timestamp()

    def __str__(self) -> str:
        message = self.body.get("message", self.body) if isinstance(self.body, dict) else self.body
        return f"HTTP {self.status}: {str(message)[:300]}"


class _Connection(urllib3.connection.HTTPSConnection):
    """Trusts only the authority that it was given, if any, even if ``ssl`` has been patched."""

    def connect(self) -> None:
        if (self.ca_certs or self.ca_cert_data) and self.cert_reqs != ssl.CERT_NONE:
            # urllib3 adds the file's certificates at each connection, so an old context would keep the removed ones.
            self.ssl_context = driver_context()
            # urllib3 sets these two options only on its own contexts.
            self.ssl_context.hostname_checks_common_name = False
            self.ssl_context.post_handshake_auth = True
        super().connect()


def _restrict_trust(pool: urllib3.PoolManager) -> urllib3.PoolManager:
    # Extend the pool's own classes, which are different behind a SOCKS proxy.
    https: Any = pool.pool_classes_by_scheme["https"]
    connection = type(https.ConnectionCls.__name__, (_Connection, https.ConnectionCls), {})
    restricted: Any = type(https.__name__, (https,), {"ConnectionCls": connection})
    pool.pool_classes_by_scheme = {**pool.pool_classes_by_scheme, "https": restricted}
    return pool


class HttpServers:
    """Sends requests to one of several equivalent servers, and switches to the next server after a failure.

    Args:
        urls: the base URLs of the servers.
        make_pool: a function that returns a urllib3 pool. Each pool is used for a single connection, because urllib3
            cannot close only some of a pool's idle connections.
    """

    def __init__(self, urls: Sequence[str], make_pool: Callable[[], urllib3.PoolManager]) -> None:
        self._urls = urls
        self._pools = Connections(lambda _: _restrict_trust(make_pool()), urllib3.PoolManager.clear)
        self._current = 0

    def request(self, method: str, path: str, body: object, headers: Mapping[str, str], timeout: float) -> Reply:
        """Send a request. Raise ``Unavailable`` if a connection could not be opened."""
        index = self._current
        failed = True
        try:
            with self._pools.lend(timeout) as pool:
                response = pool.urlopen(
                    method,
                    self._urls[index] + path,
                    body=None if body is None else json.dumps(body).encode(),
                    headers={"Content-Type": "application/json", "User-Agent": "tenure", **headers},
                    timeout=urllib3.Timeout(total=timeout_per_host(timeout, len(self._urls))),
                    retries=False,
                    redirect=False,
                )
                if failed := response.status >= 500:
                    pool.clear()
        except urllib3.exceptions.ConnectTimeoutError as error:
            raise Unavailable(f"cannot connect to {self._urls[index]}: {error.__cause__ or 'timed out'}") from None
        finally:
            if failed:
                self._current = (index + 1) % len(self._urls)
        text = response.data.decode(errors="replace")
        found = json.loads(text) if text.startswith(("{", "[")) else {"message": text}
        return Reply(response.status, found, response.headers.get("Date", ""))

    def trim(self) -> None:
        self._pools.trim()

    def close(self) -> None:
        self._pools.close()


def servers(
    hosts: str, port: int, tls: bool, authority: str | None, certificate: str | None, key: str | None
) -> HttpServers:
    """Create a client for a comma-separated list of ``HOST[:PORT]``.

    ``authority``, ``certificate`` and ``key`` are the paths of the CA certificate, the client certificate and the
    client's private key.
    """
    if not tls and (authority or certificate or key):
        raise UsageError("the URL specifies a certificate but does not enable TLS", "add +https to the URL scheme")
    addresses = [urllib3.util.parse_url(f"//{host}") for host in hosts.split(",")]
    if not all(each.host for each in addresses):
        raise UsageError("the URL has no host", f"add one, such as 127.0.0.1:{port}")
    urls = [f"{'https' if tls else 'http'}://{each.host}:{each.port or port}" for each in addresses]
    return HttpServers(urls, lambda: urllib3.PoolManager(1, ca_certs=authority, cert_file=certificate, key_file=key))


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def decoded(text: str | None) -> bytes:
    return base64.b64decode(text or "")
