"""Opens a client's connections to nodes, and parses endpoint lists."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

from tenure.cluster.net import open_client
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.core.errors import UsageError
from tenure.core.runtime.address import Address

DIAL_TIMEOUT_S: Final = 2.0
ENDPOINTS_MAX: Final = 64


class Connector(Protocol):
    """Connects to nodes. It must be able to reach ``endpoints`` and any leader address that a node reports."""

    @property
    def endpoints(self) -> list[str]: ...

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        """Connect and perform the handshake. Raises OSError, TimeoutError or CoordinationError."""


class TcpConnector:
    """Connects over TCP or Unix sockets."""

    def __init__(
        self, endpoints: list[str], secrets: Secrets, timeout_s: float = DIAL_TIMEOUT_S, tls: Credentials | None = None
    ) -> None:
        self.endpoints = endpoints
        self._secrets = secrets
        self._tls = tls
        self._timeout_s = min(timeout_s, DIAL_TIMEOUT_S)

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        secret = self._secrets.of_role(hello.role)
        return await open_client(env, Address.parse(address), hello, secret, self._timeout_s, self._tls)


def parse_endpoints(endpoints: object) -> list[str]:
    """Parse ``"host:port,host:port"``, ``"unix:/path"``, or a sequence of addresses.

    Returns the addresses in canonical form, without duplicates.

    Raises:
        UsageError: there are no addresses or too many, or an address is malformed.
    """
    if isinstance(endpoints, str):
        texts: list[object] = [text for text in endpoints.split(",") if text.strip()]
    elif isinstance(endpoints, Iterable) and not isinstance(endpoints, (bytes, bytearray)):
        texts = list(endpoints)
    else:
        raise UsageError(
            f"endpoints must be a string or a sequence of strings, not {type(endpoints).__name__}",
            "for example 127.0.0.1:7101",
        )
    found: dict[str, None] = {}
    for text in texts:
        if not isinstance(text, (str, Address)):
            raise UsageError(f"an endpoint must be a string, not {type(text).__name__}", "for example 127.0.0.1:7101")
        address = Address.parse(str(text), what="endpoint")
        if not address.is_unix and address.port == 0:
            raise UsageError(f"endpoint {address}: cannot connect to port 0", "use the port that the node listens on")
        found[str(address)] = None
    if not 1 <= len(found) <= ENDPOINTS_MAX:
        raise UsageError(
            f"endpoints contains {len(found)} addresses", f"pass 1 to {ENDPOINTS_MAX} addresses, as host:port,host:port"
        )
    return list(found)
