"""The adapter for Redis 6 or later, and for Valkey.

``redis://HOST:PORT,HOST:PORT`` may list several nodes of a Cluster. ``redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB``
lists Sentinels, whose password goes in the ``sentinel_password`` parameter. The adapter uses redis-py's connections,
but not its pool or its retries.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, cast

from tenure.core.index import NUMBER_MAX, WAITING_S, QueueSize, Want
from tenure.core.limits import FIRST_PAGE
from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, CoordinationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.stores.connections import Connections, connecting
from tenure.stores.index import TICKS_PER_S
from tenure.stores.providers._redis_script import DIGEST, SCRIPT
from tenure.stores.providers._redis_servers import RedisServers, address_of, execute, send, time_left
from tenure.stores.store import Answer, Document, EpochInfo, Listed, Read, Reserved, Seen, Store, Swap

with extra("redis"):
    import redis

ID_BYTES: Final = 16
PAGE: Final = 250
MAX_REDIRECTIONS: Final = 5
LISTENER_PING_S = 5.0
# A primary that is cut off from its replicas cannot detect a failover, so Sentinel is queried again at this interval.
CONFIRMATION_S = 5.0
_COMMANDS: Final = (
    "+eval +evalsha +info +time +zrangebylex +zrevrangebylex +zlexcount +zadd +zrem +del +publish +subscribe +ping "
    "+select +asking"
)
# The errors with which different Redis versions and hosted services report a disabled or forbidden command.
_FORBIDDEN_COMMAND: Final = re.compile(
    "unknown (redis |valkey )?command|not allowed from script|ACL failure|can't run this|no replication id", re.I
)
_REPLICA: Final = re.compile(r"ip=([^,]*),port=(\d+)")
_UNCONFIRMED: Final = "UNCONFIRMED "
_ANY_TOPOLOGY: Final = b"*"
# These Cluster errors guarantee that the command was not executed.
_NOT_RUN: Final = (redis.exceptions.TryAgainError, redis.exceptions.ClusterDownError)


def _encoded(request: Read | Swap) -> bytes:
    if isinstance(request, Read):
        return request.key.encode()
    key, version, new = request
    if new is None:
        return f"{key} {version}   ".encode()
    place = ""
    wakes = ""
    if new.position is not None:
        queue, at, level, wakes = new.position
        place = f"\1{queue} {at:016} {level}\1"
    return f"{key} {version or ''} {new.wake} {wakes} {new.id}{place}".encode() + new.value


def _encoded_want(want: Want) -> bytes:
    queues = " ".join(f"{queue} {latest}" for queue, latest in dict(want.queues).items())
    return f"{want.name} {want.level} {want.limit} {want.wait:d} {queues}".encode()


def _seen(stored: bytes, now: float, epoch: str) -> Seen:
    if not stored:
        return Seen(None, None, now, epoch)
    return Seen(stored[ID_BYTES:].rpartition(b"\1")[2], stored[:ID_BYTES].decode(), now, epoch)


def _documents(members: Iterable[bytes], now: float, epoch: str) -> dict[str, Seen]:
    pairs = (member.split(b" ", 1) for member in members)
    return {key.decode(): _seen(stored, now, epoch) for key, stored in pairs}


def _settings(info: str) -> dict[str, str]:
    return dict(line.partition(":")[::2] for line in info.splitlines())


def _memory_used(info: str) -> float:
    """Return the fraction of ``maxmemory`` in use, or 0 for a server that evicts keys, which is meant to be full."""
    settings = _settings(info)
    limit = int(settings.get("maxmemory", "0")) if settings.get("maxmemory_policy") == "noeviction" else 0
    return int(settings.get("used_memory", "0")) / limit if limit else 0.0


def _ways_to_lose_data(info: str) -> list[str]:
    """Return a warning for each setting with which the server forgets records in everyday operation.

    These come from ``INFO``, because hosted services refuse ``CONFIG``. A setting that is not reported counts as safe.
    """
    settings = _settings(info)
    warnings = []
    if settings.get("maxmemory_policy", "").startswith("allkeys"):
        warnings.append(
            "Eviction can delete all leases and records. Set maxmemory-policy to noeviction, or to a volatile- policy"
        )
    if settings.get("aof_enabled") == "0":
        warnings.append("A restart loses recently written records. Set appendonly to yes")
    return warnings


def _promises(info: str) -> Promises:
    settings = _settings(info)
    warnings = _ways_to_lose_data(info)
    # A backup with redis-cli --rdb is also listed as a replica, but never reaches the state "online".
    if "state=online" in info and "min_slaves_good_slaves" not in settings:
        warnings.append(
            "After a failover, an isolated old primary can keep granting leases. Set min-replicas-to-write to 1"
        )
    return Promises("redis", loss="noticed", records="may_lose_writes", wakes="push", warnings=tuple(warnings))


class RedisStore(Store):
    """Stores each namespace as one sorted set, which is read and written by a Lua script."""

    batches = True
    scans_in_order = True
    delivers_wake = True
    keeps_waiting_lists = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        self._servers = RedisServers(url)
        self._accepts_runs = self._servers.may_be_volatile
        self._key = f"tenure:{namespace}".encode()
        self._client = os.urandom(8).hex().encode()
        self._expire_waiters_at = 0.0
        # With Sentinel, the script refuses to run until the client has verified the current replication topology.
        self._unconfirmed = b"" if self._servers.service else _ANY_TOPOLOGY
        self._topology = self._unconfirmed
        self._confirmed_at = 0.0
        self._connections: Connections[Any] = Connections(self._servers.connect, lambda each: each.disconnect())

    def open(self, timeout: float) -> Promises:
        promises = self.refresh(timeout)
        # Check the ZREM permission up front. A write adds the new member before removing the old one, so it would
        # otherwise fail halfway.
        with contextlib.suppress(redis.ResponseError):
            self._call(timeout, lambda connection, left: execute(connection, left, b"ZREM", self._key, b""))
        return promises

    def refresh(self, timeout: float) -> Promises:
        _, _, (info,) = self._script(timeout, b"settings")
        if b"cluster_enabled:1" in info:
            # Remember the replicas, because one of them takes over if this node fails and the URL may not list them.
            self._servers.remember((host, int(port)) for host, port in _REPLICA.findall(info.decode()))
        self.used = _memory_used(info.decode())
        self._decide_on_runs(_ways_to_lose_data(info.decode()))
        return _promises(info.decode())

    def _decide_on_runs(self, warnings: Sequence[str]) -> None:
        # Acceptance is final, so that a failover cannot refuse the runs of a transaction that has committed.
        self._accepts_runs = self._accepts_runs or not warnings
        if self._accepts_runs:
            self.refuses_runs = ""
        else:
            self.refuses_runs = ". ".join(
                [*warnings, "If you can afford to lose runs, add durability=memory to the URL"]
            )

    def describe_epoch(self, timeout: float) -> EpochInfo:
        epoch, _, (began, survived) = self._script(timeout, b"describe")
        return EpochInfo(epoch, float(began), float(survived) or None)

    def setup(self) -> str:
        key = self._key.decode()
        return f"ACL SETUSER your_user ~{key} &{key} &{key}:* {_COMMANDS}"

    def many(self, requests: Sequence[Read | Swap], timeout: float) -> list[Answer]:
        epoch, now, replies = self._script(timeout, b"many", *map(_encoded, requests))
        answers: list[Answer] = []
        for request, reply in zip(requests, replies, strict=True):
            if isinstance(request, Read):
                answers.append(_seen(reply[1:], now, epoch))
            elif reply == b"+":
                new = request.new
                answers.append((True, Seen(new.value, new.id, now, epoch) if new else Seen(None, None, now, epoch)))
            elif reply.startswith(b"="):
                answers.append((False, _seen(reply[1:], now, epoch)))
            else:
                message = reply[1:].decode()
                answers.append(
                    self._command_error(message) if _FORBIDDEN_COMMAND.search(message) else Unavailable(message)
                )
        return answers

    def read(self, key: str, timeout: float) -> Seen:
        return cast(Seen, self.many([Read(key)], timeout)[0])

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        (answer,) = self.many([Swap(key, version, new)], timeout)
        if isinstance(answer, Exception):
            raise answer
        return cast("tuple[bool, Seen]", answer)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        # "-" is the lowest character that is valid in a key, and "~" sorts after the highest.
        first = f"({cursor}!" if cursor else f"[{prefix or '-'}"
        limit = PAGE if cursor else FIRST_PAGE
        epoch, now, members = self._script(timeout, b"scan", first.encode(), f"({prefix}~".encode(), b"%d" % limit)
        found = _documents(members, now, epoch)
        return found, max(found) if len(members) == limit else None

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        if expire := time.monotonic() >= self._expire_waiters_at:
            self._expire_waiters_at = time.monotonic() + WAITING_S
        epoch, now, reply = self._script(timeout, b"take", self._client, b"%d" % expire, *map(_encoded_want, wants))
        parts = iter(reply)
        answers = []
        for header in parts:
            count, gap = header.split()
            documents = _documents(itertools.islice(parts, int(count)), now, epoch)
            answers.append(Reserved(documents, max(0.0, float(gap)) / TICKS_PER_S))
        return answers

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        return self._indexed_up_to(prefix, after, limit, NUMBER_MAX, timeout)

    def _indexed_up_to(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int, timeout: float
    ) -> list[Listed]:
        first = "(#q {} {:016} {}!".format(*after).encode()
        last = f"(#q {prefix}~".encode()
        epoch, now, parts = self._script(timeout, b"indexed", first, last, b"%d" % limit, b"%d" % level)
        found = _documents(parts[1::2], now, epoch)
        entries = (entry.decode().split() for entry in parts[::2])
        return [Listed(queue, int(at), key, found[key]) for _, queue, at, key, *_ in entries]

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        _, _, parts = self._script(timeout, b"sizes", f"[#q {prefix}".encode(), f"(#q {prefix}~".encode())
        return {queue.decode(): QueueSize(int(count), int(at)) for queue, count, at in map(bytes.split, parts)}

    def clear(self, timeout: float) -> None:
        self._call(timeout, lambda connection, left: execute(connection, left, b"DEL", self._key))

    def listen(self, woken: Callable[[str, str], None]) -> None:
        with contextlib.ExitStack() as stack:
            with connecting():
                connection = self._servers.connect(LISTENER_PING_S)
            stack.callback(connection.disconnect)
            execute(connection, LISTENER_PING_S, b"SUBSCRIBE", self._key, self._key + b":" + self._client)
            woken("", "")
            quiet_since = time.monotonic()
            pinged = False
            while not self._connections.closed:
                if self._servers.primary not in (None, address_of(connection)):
                    raise Unavailable("the primary has changed")
                if connection.can_read(0.25):
                    kind, *_, message = connection.read_response()
                    quiet_since = time.monotonic()
                    pinged = False
                    if kind == b"message":
                        key, _, wake = message.decode().partition(" ")
                        woken(key, wake)
                elif time.monotonic() - quiet_since > LISTENER_PING_S:
                    if pinged:
                        raise TimeoutError("timed out waiting for a reply to PING")
                    send(connection, b"PING")
                    quiet_since = time.monotonic()
                    pinged = True

    def trim(self) -> None:
        self._connections.trim()

    def close(self) -> None:
        self._connections.close()

    def _script(self, timeout: float, *arguments: bytes) -> tuple[str, float, list[bytes]]:
        """Run the script. Return the epoch, the server's time, and the other parts of the reply."""
        oldest = time.monotonic() - CONFIRMATION_S

        def run(connection: Any, left: float) -> Any:
            topology = self._topology if self._confirmed_at > oldest else self._unconfirmed
            return execute(connection, left, b"EVALSHA", DIGEST, b"1", self._key, topology, *arguments)

        head, *parts = self._call(timeout, run).split(b"\0")
        epoch, seconds, microseconds = head.split()
        return epoch.decode(), int(seconds) + int(microseconds) / 1e6, parts

    def _call(self, timeout: float, command: Callable[[Any, float], Any]) -> Any:
        """Run a command on the primary. Retry only if the reply proves that the command was not executed."""
        deadline = time.monotonic() + timeout
        for _ in range(MAX_REDIRECTIONS):
            try:
                with self._connections.lend(time_left(deadline)) as connection:
                    return self._call_on(connection, command, deadline)
            except _Redirected:
                continue
            except (redis.ResponseError, redis.AuthenticationError) as error:
                raise self._translate_error(error) from None
        raise Unavailable("the servers disagree about which of them is the primary")

    def _call_on(self, connection: Any, command: Callable[[Any, float], Any], deadline: float) -> Any:
        with contextlib.ExitStack() as stack:
            asking = False
            for _ in range(MAX_REDIRECTIONS):
                try:
                    if asking:
                        execute(connection, time_left(deadline), b"ASKING")
                    return command(connection, time_left(deadline))
                except redis.exceptions.NoScriptError:
                    # Running the script without keys only loads it into the server's script cache.
                    execute(connection, time_left(deadline), b"EVAL", SCRIPT, b"0")
                except redis.exceptions.MovedError as error:
                    self._servers.primary = (error.host or connection.host, error.port)
                    raise _Redirected from None
                except redis.exceptions.AskError as error:
                    # The slot is being migrated, and the redirection is valid for this command only.
                    target = (error.host or connection.host, error.port)
                    connection = stack.enter_context(self._servers.visit(target, time_left(deadline)))
                    asking = True
                except redis.ResponseError as error:
                    if not str(error).startswith(_UNCONFIRMED):
                        raise
                    self._confirm(connection, str(error).removeprefix(_UNCONFIRMED).encode(), deadline)
        raise _Redirected

    def _confirm(self, connection: Any, topology: bytes, deadline: float) -> None:
        config_epoch = self._servers.confirm(address_of(connection), topology, deadline)
        if config_epoch is None:
            self._topology = self._unconfirmed
            raise _Redirected
        self._topology = config_epoch + b" " + topology
        self._confirmed_at = time.monotonic()

    def _translate_error(self, error: Exception) -> Exception:
        message = str(error)
        if isinstance(error, redis.AuthenticationError):
            return AuthenticationError(message, "check the user and the password")
        if isinstance(error, redis.ReadOnlyError):
            self._servers.forget_primary()
            return Unavailable("this server is a replica; use the URL of the primary")
        if isinstance(error, _NOT_RUN):
            return Unavailable(message)
        if isinstance(error, redis.exceptions.NoPermissionError) or _FORBIDDEN_COMMAND.search(message):
            return self._command_error(message)
        if "WRONGTYPE" in message:
            return UsageError(
                f"the key {self._key.decode()} belongs to another program, or to an incompatible version of tenure",
                "if a later release of tenure has used it, run that release; otherwise use another namespace",
            )
        return error

    def _command_error(self, message: str) -> CoordinationError:
        return UsageError(message, f"tenure needs a server that supports and permits these commands: {self.setup()}")


class _Redirected(Exception):
    """The command was not executed, and must be retried on a new connection."""
