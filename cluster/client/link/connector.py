"""Opens a client's connections to nodes, and parses endpoint lists."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Final

from tenure.cluster.net import open_client
from tenure.cluster.net.discovery import Discovery
from tenure.cluster.net.handshake import SECRET_ROLES
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.platform.resolver import is_numeric
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.runtime.logs import LogThrottle

DIAL_TIMEOUT_S: Final = 2.0
ENDPOINTS_MAX: Final = 64


class Connector(ABC):
    """Connects to nodes. It must be able to reach ``endpoints`` and any leader address that a node reports.

    Attributes:
        discovery: finds further endpoints, whenever the client searches for the Raft leader.
    """

    endpoints: list[str]
    discovery: Discovery | None = None

    def forming_s(self) -> float:
        """Return for how many seconds it is normal that the Raft group has not had its first leader."""
        return 0.0

    def problem(self) -> str:
        """Return what is known about why no node can be used, for error messages. Safe to call from any thread."""
        return "" if self.discovery is None else self.discovery.problem

    def overload(self) -> str:
        """See ``CallLoop.overload``. Safe to call from any thread."""
        return ""

    def unrestricted(self) -> Connector:
        """Return a connector that also reaches the nodes that this one must not use, to ask them for their status."""
        return self

    @abstractmethod
    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        """Connect and perform the handshake. Raises OSError, TimeoutError or CoordinationError."""


class TcpConnector(Connector):
    """Connects over TCP or Unix sockets."""

    def __init__(
        self,
        endpoints: list[str],
        secrets: Secrets,
        timeout_s: float = DIAL_TIMEOUT_S,
        tls: Credentials | None = None,
        discovery: Discovery | None = None,
    ) -> None:
        self.endpoints = endpoints
        self.discovery = discovery
        if tls is not None and discovery is None and len(endpoints) == 1:
            # The one name may stand for all replicas of a managed group, which then redirect to their IP addresses.
            host = Address.parse(endpoints[0]).host
            tls.shared_names |= {host} if host and not is_numeric(host) else set()
        self._secrets = secrets
        self._tls = tls
        self._timeout_s = min(timeout_s, DIAL_TIMEOUT_S)
        self._throttle: LogThrottle | None = None

    async def open(
        self, env: Env, address: str, hello: Hello, server_name: str | None = None
    ) -> tuple[Connection, Welcome]:
        secrets = self._secrets.of_role(SECRET_ROLES[hello.role])
        target = Address.parse(address)
        self._throttle = self._throttle or LogThrottle(env.clock)
        return await open_client(
            env, target, hello, secrets, self._timeout_s, self._tls, server_name=server_name, throttle=self._throttle
        )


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
