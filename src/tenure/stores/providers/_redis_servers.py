"""Reads a Redis URL, and finds the server that holds a namespace: a single server, a Cluster node or Sentinel's primary."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from tenure.core.errors import AuthenticationError, Unavailable, UsageError
from tenure.core.runtime.extras import extra
from tenure.stores.connections import share

with extra("redis"):
    import redis

PORT: Final = 6379
SENTINEL_PORT: Final = 26379
# These parameters configure redis-py's pool and its retries. tenure has its own pool, and must not repeat a write.
_IGNORED: Final = (
    "auto_close_connection_pool",
    "health_check_interval",
    "retry_on_error",
    "retry_on_timeout",
    "single_connection_client",
    "timeout",
)
_NO_ANSWER: Final = (OSError, redis.RedisError)

Address = tuple[str, int]


class _Service(NamedTuple):
    """What a Sentinel knows about a service. ``replicas`` omits those that are down."""

    primary: Address
    replicas: list[Address]
    config_epoch: bytes


def _as_dict(fields: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(fields[::2], fields[1::2], strict=True))


def send(connection: Any, *words: bytes) -> None:
    """Send one command. redis-py's own encoder is slower, because it accepts arguments of any type."""
    packed = b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])
    connection.send_packed_command([b"*%d\r\n%b" % (len(words), packed)], check_health=False)


def ask(connection: Any, timeout: float, *words: bytes) -> Any:
    """Send one command and return its reply."""
    send(connection, *words)
    if not connection.can_read(timeout):
        raise TimeoutError("no answer in time")
    return connection.read_response()


def address_of(connection: Any) -> Address:
    return connection.host, connection.port


def time_left(deadline: float) -> float:
    """Return the seconds until ``deadline``, before something is sent. Raises Unavailable if it has passed."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise Unavailable("the primary was not found in time")
    return left


class RedisServers:
    """The servers of one URL.

    Attributes:
        service: the name that the Sentinels know, or an empty string without Sentinel.
        primary: where new connections go. None: the next connection must find that out.
    """

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        credentials, at, hosts = parts.netloc.rpartition("@")
        scheme, _, variant = parts.scheme.replace("valkey", "redis").partition("+")
        self.service, database = "", parts.path.strip("/")
        if variant == "sentinel":
            self.service, _, database = database.partition("/")
        if variant != ("sentinel" if self.service else "") or not (database or "0").isdecimal():
            raise UsageError(
                "the URL cannot be read", "use redis://HOST:PORT/DB or redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB"
            )
        self._seeds: list[Address] = [
            (each.hostname or "localhost", each.port or (SENTINEL_PORT if variant else PORT))
            for each in (urlsplit(f"//{host}") for host in hosts.split(","))
        ]
        self._given = tuple(self._seeds)
        single = f"{scheme}://{credentials}{at}host/{database}?{parts.query}"
        given = redis.connection.parse_url(single)  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        given = {name: value for name, value in given.items() if name not in _IGNORED}
        self._options: dict[str, Any] = {"socket_keepalive": True, **given, "protocol": 2, "decode_responses": False}
        if "ssl_cert_reqs" in given:
            # Celery writes CERT_NONE where redis-py wants none.
            self._options["ssl_cert_reqs"] = given["ssl_cert_reqs"].lower().removeprefix("cert_")
        self._connection_class = self._options.pop("connection_class", redis.Connection)
        self._sentinel_password = self._options.pop("sentinel_password", None)
        try:
            self._connection_class(**self._options)
        except (TypeError, redis.RedisError) as error:
            raise UsageError(f"the URL cannot be read: {error}", "its parameters are those of redis-py") from None
        self.primary: Address | None = None
        self._last_known: _Service | None = None

    def connect(self, timeout: float) -> Any:
        """Open a connection to the primary. After a failure, the next call tries the next host of the URL."""
        seed, each_s = self._seeds[0], share(timeout, len(self._seeds))
        try:
            address = self.primary or (self._ask_sentinel(seed, each_s).primary if self.service else seed)
            connection = self._dial(address, each_s)
        except Exception:
            self._skip(seed)
            self.primary = None
            raise
        self.primary = address
        return connection

    def remember(self, nodes: Iterable[Address]) -> None:
        """Also try these nodes of the Cluster from now on. They replace those that were remembered before."""
        wanted = [*self._given, *nodes]
        self._seeds = list(dict.fromkeys([*(each for each in self._seeds if each in wanted), *wanted]))

    def look_elsewhere(self) -> None:
        """Forget the primary, because it has turned out to be a replica."""
        self._skip(self._seeds[0])
        self.primary = None

    @contextlib.contextmanager
    def visit(self, address: Address, timeout: float, **options: object) -> Iterator[Any]:
        """Open a connection for the duration of a block. Raises Unavailable if that fails."""
        try:
            connection = self._dial(address, timeout, **options)
        except _NO_ANSWER as error:
            raise Unavailable(str(error)) from None
        try:
            yield connection
        finally:
            connection.disconnect()

    def confirm(self, address: Address, topology: bytes, deadline: float) -> bytes | None:
        """Return Sentinel's configuration epoch if ``address`` is still the primary. Otherwise set ``primary``.

        After a planned failover the old primary accepts writes for about ten seconds, and Sentinels keep naming it for
        a moment. But the promoted replica disconnects from it immediately, and remembers its replication id.

        Args:
            address: a server that reports itself as a primary.
            topology: its replication id and its connected replicas, separated by spaces.
            deadline: on the monotonic clock.

        Raises:
            Unavailable: a replica has been promoted, but no Sentinel names it yet.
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

    def _views(self, deadline: float) -> Iterator[_Service]:
        """Yield the answer of each Sentinel that responds. The last answer stands in while all of them are down."""
        seeds = self._seeds
        for seed in seeds:
            with contextlib.suppress(Unavailable, *_NO_ANSWER):
                yield self._ask_sentinel(seed, min(1.0, time_left(deadline) / (len(seeds) + 1)))
            self._skip(seed)
        if self._last_known is not None:
            yield self._last_known

    def _ask_sentinel(self, sentinel: Address, timeout: float) -> _Service:
        name = self.service.encode()
        with self.visit(sentinel, timeout, db=0, username=None, password=self._sentinel_password) as connection:
            primary = ask(connection, timeout, b"SENTINEL", b"get-master-addr-by-name", name)
            if not primary:
                raise Unavailable(f"the Sentinel does not know the service {self.service!r}")
            about = _as_dict(ask(connection, timeout, b"SENTINEL", b"master", name))
            replicas = map(_as_dict, ask(connection, timeout, b"SENTINEL", b"replicas", name))
        self._last_known = service = _Service(
            (primary[0].decode(), int(primary[1])),
            [(each[b"ip"].decode(), int(each[b"port"])) for each in replicas if b"s_down" not in each[b"flags"]],
            about[b"config-epoch"],
        )
        return service

    def _was_promoted(self, replica: Address, replid: bytes, timeout: float) -> bool:
        """Return whether ``replica`` has taken over from the primary with this replication id. A dead one has not."""
        with contextlib.suppress(Unavailable, AuthenticationError, *_NO_ANSWER), self.visit(replica, timeout) as other:
            info = ask(other, timeout, b"INFO", b"replication")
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
        return connection
