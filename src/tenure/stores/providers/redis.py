"""Redis 6 or later, and Valkey: one hash without expiry for each namespace. So eviction takes all or nothing, and tenure notices it.

It uses the connections of redis-py, the client of Redis's makers, without its retries. ``redis://HOST:PORT,HOST:PORT`` may name nodes of a
Cluster. ``redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB`` names Sentinels; their own password is the parameter ``sentinel_password``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

from tenure.core.errors import AuthenticationError, Unavailable, UsageError
from tenure.core.promises import Promises
from tenure.core.runtime.extras import extra
from tenure.stores.connections import Connections, share
from tenure.stores.store import Document, Seen, Store

with extra("redis"):
    import redis

ID_BYTES: Final = 16
SENTINEL_PORT: Final = 26379
# Arguments: a birth mark for a new hash, the key; for a swap also the version, the new id and value, and whom to wake.
# The epoch is the hash's birth mark and the server's replication id, which changes with each restart and promotion.
SCRIPT: Final = """
local hash, key = KEYS[1], ARGV[2]
local info = redis.call('INFO', 'replication')
if not string.find(info, 'role:master', 1, true) then return redis.error_reply('READONLY this server is a replica') end
local history = string.match(info, 'master_replid:(%x+)')
if not history then return redis.error_reply('this server tells no replication id') end
local found = redis.call('HMGET', hash, key, '#born')
local value, born, swapped = found[1] or '', found[2], 0
if not born then
    born = ARGV[1]
    redis.call('HSET', hash, '#born', born)
end
if ARGV[3] and string.sub(value, 1, 16) == ARGV[3] then
    if ARGV[4] == '' then redis.call('HDEL', hash, key) else redis.call('HSET', hash, key, ARGV[4]) end
    if ARGV[5] ~= '' then redis.pcall('PUBLISH', hash, key .. ' ' .. ARGV[5]) end
    value, swapped = '', 1
end
local now = redis.call('TIME')
return swapped .. ' ' .. now[1] .. ' ' .. now[2] .. ' ' .. born .. history .. ' ' .. value
"""
_DIGEST: Final = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
# What the versions of Redis, and hosted servers, say of a command that they withhold.
_WITHHELD: Final = re.compile(
    "unknown (redis |valkey )?command|not allowed from script|ACL failure|can't run this|no replication id", re.I
)

Address = tuple[str, int]


def _ask(connection: Any, timeout: float, *words: object) -> Any:
    connection.send_command(*words, check_health=False)
    if not connection.can_read(timeout):
        raise TimeoutError("no answer in time")
    return connection.read_response()


def _seen(stored: bytes, now: float | None, epoch: str = "") -> Seen:
    return Seen(stored[ID_BYTES:], stored[:ID_BYTES], now, epoch) if stored else Seen(None, None, now, epoch)


class RedisStore(Store):
    """See ``Store``."""

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        parts = urlsplit(url)
        credentials, at, hosts = parts.netloc.rpartition("@")
        scheme, _, variant = parts.scheme.replace("valkey", "redis").partition("+")
        self._service, path = "", parts.path
        if variant == "sentinel":
            self._service, _, path = path.strip("/").partition("/")
        if (
            variant not in ("", "sentinel")
            or (variant and not self._service)
            or not (path.strip("/") or "0").isdecimal()
        ):
            raise UsageError(
                "the URL cannot be read", "give redis://HOST:PORT/DB or redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB"
            )
        port = SENTINEL_PORT if variant else 6379
        self._seeds = [
            (each.hostname or "localhost", each.port or port)
            for each in (urlsplit(f"//{host}") for host in hosts.split(","))
        ]
        given = redis.connection.parse_url(f"{scheme}://{credentials}{at}host/{path.strip('/')}?{parts.query}")  # type: ignore[no-untyped-call]
        self._options: dict[str, Any] = {"socket_keepalive": True, **given, "protocol": 2, "decode_responses": False}
        if "ssl_cert_reqs" in given:
            # Celery writes CERT_NONE where redis-py wants none.
            self._options["ssl_cert_reqs"] = given["ssl_cert_reqs"].lower().removeprefix("cert_")
        self._kind = self._options.pop("connection_class", redis.Connection)
        self._sentinel_password = self._options.pop("sentinel_password", None)
        try:
            self._kind(**self._options)
        except (TypeError, redis.RedisError) as error:
            raise UsageError(f"the URL cannot be read: {error}", "its parameters are those of redis-py") from None
        self._hash = f"tenure:{namespace}"
        self._moved_to: Address | None = None
        self._connections: Connections[Any] = Connections(self._connect, lambda connection: connection.disconnect())

    def _dial(self, address: Address, timeout: float, **others: object) -> Any:
        options = {
            **self._options,
            "host": address[0],
            "port": address[1],
            "socket_timeout": timeout,
            "socket_connect_timeout": timeout,
        }
        connection = self._kind(**{**options, **others})
        try:
            connection.connect()
        except redis.AuthenticationError as error:
            raise AuthenticationError(str(error), "check the user and the password") from None
        return connection

    def _connect(self, timeout: float) -> Any:
        """Try one address. After a failure, the next call tries the next one."""
        moved_to, seeds = self._moved_to, self._seeds
        each_s = share(timeout, len(seeds))
        try:
            if not self._service:
                return self._dial(moved_to or seeds[0], each_s)
            sentinel = self._dial(seeds[0], each_s, db=0, username=None, password=self._sentinel_password)
            try:
                primary = _ask(sentinel, each_s, "SENTINEL", "get-master-addr-by-name", self._service)
            finally:
                sentinel.disconnect()
            if not primary:
                raise Unavailable(f"the Sentinel knows no service {self._service!r}")
            return self._dial((primary[0].decode(), int(primary[1])), timeout)
        except Exception:
            self._moved_to, self._seeds = None, [*seeds[1:], seeds[0]]
            raise

    def _run(self, timeout: float, *words: object) -> Any:
        try:
            with self._connections.lend(timeout) as connection:
                try:
                    return _ask(connection, timeout, *words)
                except redis.exceptions.NoScriptError:
                    return _ask(connection, timeout, "EVAL", SCRIPT, *words[2:])
        except redis.exceptions.MovedError as error:
            self._moved_to = (error.host or connection.host, error.port)
            raise Unavailable("the hash has moved to another node of the Cluster") from None
        except redis.AuthenticationError as error:
            raise AuthenticationError(str(error), "check the user and the password") from None
        except redis.ReadOnlyError:
            self._seeds = [*self._seeds[1:], self._seeds[0]]
            raise Unavailable("this server is a replica; give the URL of the primary") from None
        except redis.ResponseError as error:
            if isinstance(error, redis.exceptions.NoPermissionError) or _WITHHELD.search(str(error)):
                raise UsageError(
                    str(error), f"use a server that has these commands, and allow them: {self.setup()}"
                ) from None
            raise

    def _script(self, timeout: float, *arguments: object) -> tuple[bool, Seen]:
        answer = self._run(timeout, "EVALSHA", _DIGEST, 1, self._hash, os.urandom(8).hex(), *arguments)
        swapped, seconds, microseconds, epoch, stored = answer.split(b" ", 4)
        return swapped == b"1", _seen(stored, int(seconds) + int(microseconds) / 1e6, epoch.decode())

    def open(self, timeout: float) -> Promises:
        try:
            self.read("root", timeout)
        except Unavailable:
            if self._moved_to is None:
                raise
            self.read("root", timeout)
        info = dict(line.partition(":")[::2] for line in self._run(timeout, "INFO").decode().splitlines())
        evicts = info.get("maxmemory", "0") != "0" and info.get("maxmemory_policy", "").startswith("allkeys")
        warnings = {
            "Eviction can delete all leases and records. Set maxmemory-policy to noeviction, or to a volatile- policy": evicts,
            "A restart loses the newest records. Set appendonly to yes": info.get("aof_enabled") == "0",
            "A primary that is cut off goes on granting beside its successor. Set min-replicas-to-write to 1": (
                info.get("connected_slaves", "0") != "0" and "min_slaves_good_slaves" not in info
            ),
        }
        found = tuple(text for text, applies in warnings.items() if applies)
        return Promises("redis", loss="noticed", records="may_go_back", wakes="push", warnings=found)

    def setup(self) -> str:
        commands = "+eval +evalsha +info +time +hmget +hset +hdel +hscan +publish +subscribe +select"
        return f"ACL SETUSER your_user ~{self._hash} &{self._hash} {commands}"

    def read(self, key: str, timeout: float) -> Seen:
        return self._script(timeout, key)[1]

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        stored = b"" if new is None else new.id.encode() + new.value
        swapped, seen = self._script(timeout, key, version or "", stored, new.wake if new else "")
        return swapped, _seen(stored, seen.now, seen.epoch) if swapped else seen

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        # A replica would answer the scan, too.
        self.read("root", timeout)
        after, flat = self._run(timeout, "HSCAN", self._hash, cursor or 0, "MATCH", f"{prefix}*", "COUNT", 500)
        found = {
            key.decode(): _seen(stored, None)
            for key, stored in zip(flat[::2], flat[1::2], strict=True)
            if key != b"#born"
        }
        return found, None if after == b"0" else after

    def clear(self, timeout: float) -> None:
        super().clear(timeout)
        self._run(timeout, "HDEL", self._hash, "#born")

    def listen(self, woken: Callable[[str, str], None]) -> None:
        connection = self._connect(5.0)
        with contextlib.ExitStack() as stack:
            stack.callback(connection.disconnect)
            _ask(connection, 5.0, "SUBSCRIBE", self._hash)
            woken("", "")
            while not self._connections.closed:
                if connection.can_read(0.5):
                    key, _, wake = connection.read_response()[2].decode().partition(" ")
                    woken(key, wake)

    def close(self) -> None:
        self._connections.close()
