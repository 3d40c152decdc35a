"""JSON over HTTP, for the stores that speak it. It uses urllib3: a pool, TLS and a timeout for each request, and no retry unless asked."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple

import urllib3

from tenure.core.errors import Unavailable, UsageError
from tenure.stores.connections import Connections, share


class Reply(NamedTuple):
    """``body``: the JSON object or list, or else ``{"message": text}``. ``date``: the header."""

    status: int
    body: Any
    date: str

    @property
    def now(self) -> float:
        """The server's clock, rounded down to a second."""
        if not self.date:
            raise UsageError(
                "the reply has no Date header, which tenure needs as the store's clock", "let your proxy pass it on"
            )
        return parsedate_to_datetime(self.date).timestamp()

    def __str__(self) -> str:
        return f"HTTP {self.status}: {str(self.body.get('message', self.body) if isinstance(self.body, dict) else self.body)[:300]}"


class HttpServers:
    """Sends each request to one of several equal servers. After a failure, the next request goes to the next server.

    Args:
        urls: the servers.
        make_pool: returns a urllib3 pool. Each serves one request at a time, and so holds one connection, because
            urllib3 cannot close only some of a pool's idle connections.
    """

    def __init__(self, urls: Sequence[str], make_pool: Callable[[], urllib3.PoolManager]) -> None:
        self._urls = urls
        self._pools = Connections(lambda _: make_pool(), urllib3.PoolManager.clear)
        self._at = 0

    def ask(self, method: str, path: str, body: object, headers: Mapping[str, str], timeout: float) -> Reply:
        """Raises Unavailable if no connection could be opened."""
        at, failed = self._at, True
        try:
            with self._pools.lend(timeout) as pool:
                response = pool.urlopen(
                    method,
                    self._urls[at] + path,
                    body=None if body is None else json.dumps(body).encode(),
                    headers={"Content-Type": "application/json", "User-Agent": "tenure", **headers},
                    timeout=urllib3.Timeout(total=share(timeout, len(self._urls))),
                    retries=False,
                    redirect=False,
                )
                if failed := response.status >= 500:
                    pool.clear()
        except urllib3.exceptions.ConnectTimeoutError as error:
            raise Unavailable(f"cannot connect to {self._urls[at]}: {error.__cause__ or 'timed out'}") from None
        finally:
            if failed:
                self._at = (at + 1) % len(self._urls)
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
    """``hosts``: ``HOST[:PORT]``, with commas between them. The last three arguments are files."""
    if not tls and (authority or certificate or key):
        raise UsageError("a certificate is given, but the URL does not ask for TLS", "add +https to its scheme")
    addresses = [urllib3.util.parse_url(f"//{host}") for host in hosts.split(",")]
    if not all(each.host for each in addresses):
        raise UsageError("the URL names no host", f"give one, such as 127.0.0.1:{port}")
    urls = [f"{'https' if tls else 'http'}://{each.host}:{each.port or port}" for each in addresses]
    return HttpServers(urls, lambda: urllib3.PoolManager(1, ca_certs=authority, cert_file=certificate, key_file=key))


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def decoded(text: str | None) -> bytes:
    return base64.b64decode(text or "")
