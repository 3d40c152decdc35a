"""Parses Redis URLs and locates the primary for a namespace, on a single server, in a Cluster or through Sentinel."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs, urlsplit

from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.stores.connections import timeout_per_host
from tenure.stores.providers._urls import split

with extra("redis"):
    import redis

PORT: Final = 6379
SENTINEL_PORT: Final = 26379
# These parameters configure redis-py's pool and retries. They are ignored because tenure has its own pool and must not
# retry writes.
_IGNORED: Final = (
    "auto_close_connection_pool",
    "health_check_interval",
    "retry_on_error",
    "retry_on_timeout",
    "single_connection_client",
    "timeout",
)
_CONNECTION_ERRORS: Final = (OSError, redis.RedisError)
# A TLS port closes a connection that begins in plain text. So does a proxy whose server is down.
_HUNG_UP: Final = re.compile("closed by server|reset by peer")

Address = tuple[str, int]


class _SentinelService(NamedTuple):
    """A Sentinel's view of a service. ``replicas`` excludes those that are down."""

    primary: Address
    replicas: list[Address]
    config_epoch: bytes


def _as_dict(fields: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(fields[::2], fields[1::2], strict=True))


def _accepts_memory(query: str) -> bool:
    values = parse_qs(query, keep_blank_values=True).get("durability", [])
    for value in values:
        if value != "memory":
            raise UsageError(
                f"invalid value {value!r} for the URL parameter durability", "use durability=memory, or leave it out"
            )
    return bool(values)


def send(connection: Any, *words: bytes) -> None:
    """Send one command. This bypasses redis-py's encoder, which is slower because it accepts arguments of any type."""
    packed = b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])
    connection.send_packed_command([b"*%d\r\n%b" % (len(words), packed)], check_health=False)


def execute(connection: Any, timeout: float, *words: bytes) -> Any:
    """Send one command and return its reply."""
    send(connection, *words)
    if not connection.can_read(timeout):
        raise TimeoutError("timed out waiting for a response")
    return connection.read_response()


def address_of(connection: Any) -> Address:
    return connection.host, connection.port


def time_left(deadline: float) -> float:
    """Return the seconds until ``deadline``, or raise ``Unavailable`` if it has passed.

    Call this only before sending a command, because ``Unavailable`` means that nothing was applied.
    """
    left = deadline - time.monotonic()
    if left <= 0:
        raise Unavailable("timed out while locating the Redis primary")
    return left


class RedisServers:
    """The Redis servers that a URL refers to.

    Attributes:
        service: the Sentinel service name, or an empty string if Sentinel is not used.
        primary: the address for new connections, or None if it has to be looked up first.
        may_be_volatile: the URL has ``durability=memory``, which accepts a server that loses submitted runs.
    """

    def __init__(self, url: str) -> None:
        # Like redis-py, ignore a fragment.
        parts = split(url.partition("#")[0])
        scheme, _, variant = parts.scheme.replace("valkey", "redis").partition("+")
        self.service = ""
        database = parts.path.strip("/")
        if variant == "sentinel":
            self.service, _, database = database.partition("/")
        if variant != ("sentinel" if self.service else "") or not (database or "0").isdecimal():
            raise UsageError(
                "cannot parse the Redis URL",
                "use redis://HOST:PORT/DB or redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB",
            )
        self._seeds: list[Address] = [
            (each.hostname or "localhost", each.port or (SENTINEL_PORT if variant else PORT))
            for each in (urlsplit(f"//{host}") for host in parts.hosts.split(","))
        ]
        self._given = tuple(self._seeds)
        self.may_be_volatile = _accepts_memory(parts.query)
        single = f"{scheme}://{parts.credentials}@host/{database}?{parts.query}"
        given = redis.connection.parse_url(single)  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        given = {name: value for name, value in given.items() if name not in (*_IGNORED, "durability")}
        self._options: dict[str, Any] = {"socket_keepalive": True, **given, "protocol": 2, "decode_responses": False}
        if "ssl_cert_reqs" in given:
            # Celery URLs use "CERT_NONE", whereas redis-py expects "none".
            self._options["ssl_cert_reqs"] = given["ssl_cert_reqs"].lower().removeprefix("cert_")
        self._connection_class = self._options.pop("connection_class", redis.Connection)
        self._sentinel_password = self._options.pop("sentinel_password", None)
        try:
            self._connection_class(**self._options)
        except (TypeError, redis.RedisError) as error:
            raise UsageError(
                f"cannot parse the Redis URL: {error}", "use only parameters that redis-py accepts"
            ) from None
        self.primary: Address | None = None
        self._last_known: _SentinelService | None = None

    def connect(self, timeout: float) -> Any:
        """Open a connection to the primary. After a failure, the next call tries the next host of the URL."""
        seed = self._seeds[0]
        each_s = timeout_per_host(timeout, len(self._seeds))
        try:
            address = self.primary or (self._query_sentinel(seed, each_s).primary if self.service else seed)
            connection = self._dial(address, each_s)
        except Exception:
            self._skip(seed)
            self.primary = None
            raise
        self.primary = address
        return connection

    def remember(self, nodes: Iterable[Address]) -> None:
        """Add Cluster nodes to try when connecting, replacing any that were added earlier."""
        wanted = [*self._given, *nodes]
        self._seeds = list(dict.fromkeys([*(each for each in self._seeds if each in wanted), *wanted]))

    def forget_primary(self) -> None:
        """Forget the primary, because it has turned out to be a replica."""
        self._skip(self._seeds[0])
        self.primary = None

    @contextlib.contextmanager
    def visit(self, address: Address, timeout: float, **options: object) -> Iterator[Any]:
        """Open a temporary connection to ``address``. Raise ``Unavailable`` if that fails."""
        try:
            connection = self._dial(address, timeout, **options)
        except _CONNECTION_ERRORS as error:
            raise Unavailable(str(error)) from None
        try:
            yield connection
        finally:
            connection.disconnect()

    def confirm(self, address: Address, topology: bytes, deadline: float) -> bytes | None:
        """Return Sentinel's configuration epoch if ``address`` is still the primary. Otherwise update ``primary``.

        After a planned failover, the old primary accepts writes for about ten seconds, and the Sentinels briefly keep
        reporting it as the primary. The failover can still be detected, because the promoted replica disconnects
        immediately and remembers the old primary's replication id.

        Args:
            address: a server that reports itself as a primary.
            topology: that server's replication id and connected replicas, separated by spaces.
            deadline: a time on the monotonic clock.

        Raises:
            Unavailable: a replica has been promoted, but no Sentinel reports it as the primary yet.
        """
        replid, *connected = topology.split()
        replaced = False
        for service in self._views(deadline):
            if service.primary != address:
                self.primary = service.primary
                return None
            if len(connected) < len(service.replicas) and not replaced:
                each_s = min(1.0, time_left(deadline) / (len(service.replicas) + 1))
                replaced = any(self._was_promoted(replica, replid, each_s) for replica in service.replicas)
            if not replaced:
                return service.config_epoch
        raise Unavailable(f"a failover of the service {self.service!r} is in progress")

    def _views(self, deadline: float) -> Iterator[_SentinelService]:
        """Yield the service's state as reported by each Sentinel that responds.

        The last known state is yielded at the end, as a fallback for when all Sentinels are down.
        """
        seeds = self._seeds
        for seed in seeds:
            with contextlib.suppress(Unavailable, *_CONNECTION_ERRORS):
                yield self._query_sentinel(seed, min(1.0, time_left(deadline) / (len(seeds) + 1)))
            self._skip(seed)
        if self._last_known is not None:
            yield self._last_known

    def _query_sentinel(self, sentinel: Address, timeout: float) -> _SentinelService:
        name = self.service.encode()
        with self.visit(sentinel, timeout, db=0, username=None, password=self._sentinel_password) as connection:
            primary = execute(connection, timeout, b"SENTINEL", b"get-master-addr-by-name", name)
            if not primary:
                raise Unavailable(f"the Sentinel does not know the service {self.service!r}")
            about = _as_dict(execute(connection, timeout, b"SENTINEL", b"master", name))
            replicas = map(_as_dict, execute(connection, timeout, b"SENTINEL", b"replicas", name))
        self._last_known = service = _SentinelService(
            (primary[0].decode(), int(primary[1])),
            [(each[b"ip"].decode(), int(each[b"port"])) for each in replicas if b"s_down" not in each[b"flags"]],
            about[b"config-epoch"],
        )
        return service

    def _was_promoted(self, replica: Address, replid: bytes, timeout: float) -> bool:
        """Return whether ``replica`` is reachable and has replaced the primary with this replication id."""
        with (
            contextlib.suppress(Unavailable, AuthenticationError, *_CONNECTION_ERRORS),
            self.visit(replica, timeout) as other,
        ):
            info = execute(other, timeout, b"INFO", b"replication")
            return b"role:master" in info and b"master_replid2:" + replid in info
        return False

    def _skip(self, seed: Address) -> None:
        self._seeds = [*(each for each in self._seeds if each != seed), seed]

    def _dial(self, address: Address, timeout: float, **options: object) -> Any:
        where = {"host": address[0], "port": address[1], "socket_timeout": timeout, "socket_connect_timeout": timeout}
        connection = self._connection_class(**{**self._options, **where, **options})
        try:
            connection.connect()
        except redis.AuthenticationError as error:
            raise AuthenticationError(str(error), "check the user and the password") from None
        except redis.ConnectionError as error:
            if self._connection_class is redis.Connection and _HUNG_UP.search(str(error)):
                raise redis.ConnectionError(
                    f"{str(error).rstrip('.')}; if this port expects TLS, use rediss://"
                ) from None
            raise
        return connection
