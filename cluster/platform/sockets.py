"""Socket options, and a listener that survives running out of file descriptors or losing its socket file.

The event loops' own servers are not robust enough. uvloop closes its listener permanently after an unexpected error,
and resets incoming connections while descriptors are exhausted. asyncio logs an error for every failed accept, many
times per second. This listener leaves connections in the backlog instead. It also keeps some descriptors in reserve,
because a node stops if its journal cannot open the next file.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import logging
import math
import os
import resource
import select
import socket
import stat
from collections.abc import Callable
from typing import Any, Final

from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.backoff import doubled
from tenure.runtime.env import boot_clock
from tenure.runtime.forks import release_after_fork

ACCEPT_RETRY_S: Final = 0.05
ACCEPT_RETRY_MAX_S: Final = 1.0
LOG_INTERVAL_S: Final = 60.0
# How often to check that a Unix socket's file still exists, because temp directory cleaners may delete it.
PATH_CHECK_S: Final = 0.5
# Each iteration of the event loop accepts connections for only this long, so that a flood cannot delay Raft.
ACCEPT_SLICE_S: Final = 0.001
# Connections are queuing up once this many have been accepted without emptying the backlog.
CONGESTED_AFTER: Final = 64
RESERVED_DESCRIPTORS: Final = 32
KEEPALIVE_IDLE_S: Final = 15
KEEPALIVE_INTERVAL_S: Final = 5
KEEPALIVE_PROBES: Final = 3
# Time out unacknowledged data as quickly as an idle connection, because TCP sends no keepalive probes while data is
# unacknowledged. Linux only.
UNACKNOWLEDGED_MAX_MS: Final = 1000 * (KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES)
_DISCARD_PORT: Final = 9

logger = logs.Logger(__name__)


def set_options(sock: Any) -> None:
    """Enable TCP_NODELAY and TCP keepalive. Unix sockets are left unchanged."""
    if sock is None or sock.fileno() < 0 or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # Linux names the idle time TCP_KEEPIDLE, macOS TCP_KEEPALIVE.
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    probes = (
        (idle, KEEPALIVE_IDLE_S),
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
        ("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MAX_MS),
    )
    options = [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1), (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)]
    options += [(socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in probes if hasattr(socket, name)]
    for level, option, value in options:
        # Some systems reject options once the other end has closed. The event loop reports that close separately.
        with contextlib.suppress(OSError):
            sock.setsockopt(level, option, value)


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6


def source_address(host: str, *, bind: bool = False) -> str:
    """See ``ports.Env.source_address``. With ``bind``, the only acceptable source is ``host`` itself."""
    try:
        with socket.socket(_family(host), socket.SOCK_DGRAM) as probe:
            if bind:
                probe.bind((host, 0))
            # Connecting a datagram socket only selects a route.
            probe.connect((host, _DISCARD_PORT))
            return str(ipaddress.ip_address(probe.getsockname()[0]))
    except (OSError, ValueError):
        return ""


def is_local(host: str) -> bool:
    """See ``ports.Env.is_local``.

    With ``ip_nonlocal_bind``, any address can be bound, but IPv4 still has no route from a foreign one. IPv6 needs no
    binding, because it always reaches a local address from that same address.
    """
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return source_address(host, bind=address.version == 4) == str(address)


def allow_descriptors(wanted: int) -> None:
    """Raise the soft limit on open files to ``wanted``, as far as the system allows. The limit is never lowered."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft < wanted:
        # Some systems reject the hard limit that they themselves report. The soft limit then stays unchanged.
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def descriptor_limit() -> float:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return math.inf if limit == resource.RLIM_INFINITY else limit


def _check_descriptor_reserve(any_descriptor: int) -> None:
    """Raise OSError if only the reserved file descriptors are left.

    The system always assigns the lowest free descriptor, so the number of a new one shows how many are in use.
    """
    limit = descriptor_limit()
    next_free = os.dup(any_descriptor)
    os.close(next_free)
    if next_free >= limit - min(RESERVED_DESCRIPTORS, limit / 4):
        raise OSError(errno.EMFILE, "the remaining file descriptors are reserved for the journal and the peers")


def open_sockets(address: Address, hosts: list[str], backlog: int) -> list[socket.socket]:
    """Listen on ``hosts``, the IP addresses of ``address``. On failure, close all sockets and raise OSError."""
    if address.is_unix:
        return [_open_unix(address.path, backlog)]
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    port = address.port
    try:
        for host in hosts:
            try:
                sock = _open_socket(_family(host), (host, port), backlog)
            except OSError as error:
                # localhost often resolves to an IPv6 address that this machine does not have.
                if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    raise
                missing = error
                continue
            sockets.append(sock)
            port = sock.getsockname()[1]
        if not sockets:
            raise missing or OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    except BaseException:
        for sock in sockets:
            sock.close()
        raise
    return sockets


def _open_socket(family: int, where: Any, backlog: int) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # A host name may resolve to both IPv4 and IPv6 addresses, and each one gets its own socket.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(where)
        sock.listen(backlog)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def _open_unix(path: str, backlog: int) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        # Remove a stale socket file; the caller has checked that no process is listening on it. Any other kind of file
        # is left in place, which makes bind() fail.
        if stat.S_ISSOCK(os.stat(path).st_mode):
            os.unlink(path)
    return _open_socket(socket.AF_UNIX, path, backlog)


class SocketListener:
    """Implements ``ports.Listener``. It keeps accepting connections after errors, until it is closed."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        address: Address,
        sockets: list[socket.socket],
        factory: Callable[[], asyncio.Protocol],
        backlog: int,
        make_room: Callable[[], bool] | None = None,
        is_flooding: Callable[[str], bool] | None = None,
    ) -> None:
        self._loop = loop
        self._factory = factory
        self._backlog = backlog
        self._make_room = make_room
        self._is_flooding = is_flooding
        self._accepted_in_a_row = 0
        self._logged_at = -LOG_INTERVAL_S
        self._sockets = sockets
        self._retries: dict[socket.socket, asyncio.TimerHandle] = {}
        self._retry_s = ACCEPT_RETRY_S
        self._level = logging.WARNING
        self._accept_tasks: set[asyncio.Task[None]] = set()
        # Use an absolute path, because the program may change its working directory.
        self._path = os.path.abspath(address.path)
        self._inode: tuple[int, int] | None = None
        self._path_check: asyncio.TimerHandle | None = None
        self.address = address if address.is_unix else Address(address.host, sockets[0].getsockname()[1])
        for sock in sockets:
            self._listen(sock)

    def _listen(self, sock: socket.socket) -> None:
        release_after_fork(sock)
        self._loop.add_reader(sock, self._accept, sock)
        if self.address.is_unix:
            self._inode = _inode(self._path)
            self._path_check = self._loop.call_later(PATH_CHECK_S, self._check_path, sock)

    def _check_path(self, sock: socket.socket) -> None:
        """Recreate the Unix socket if its file has been deleted."""
        if _inode(self._path) is None:
            try:
                (new,) = self._sockets = [_open_unix(self._path, self._backlog)]
            except OSError as error:
                # The whole directory may be gone.
                logger.debug("listener.path_missing address=%s reason=%s", self.address, error)
            else:
                logger.warning("listener.restored address=%s reason=the socket file had been removed", self.address)
                self._accept(sock, math.inf)
                self._stop(sock)
                self._listen(new)
                return
        self._path_check = self._loop.call_later(PATH_CHECK_S, self._check_path, sock)

    def _accept(self, listening: socket.socket, slice_s: float = ACCEPT_SLICE_S) -> None:
        until = boot_clock() + slice_s
        while True:
            try:
                _check_descriptor_reserve(listening.fileno())
                accepted, remote = listening.accept()
            except (BlockingIOError, InterruptedError):
                self._accepted_in_a_row = 0
                break
            except ConnectionAbortedError:
                continue  # This client has disconnected, but others may be waiting.
            except OSError as error:
                # If a connection was closed to make room, its descriptor becomes free in the next loop iteration, when
                # this method is called again.
                if self._make_room is None or not self._make_room():
                    self._pause(listening, error)
                return
            self._accepted_in_a_row += 1
            if self._should_shed(listening, remote):
                accepted.close()
            else:
                self._admit(accepted)
            if boot_clock() >= until:
                break
        if self._retries.pop(listening, None) is not None:
            logger.log(self._level, "listener.resumed address=%s", self.address)

    def _should_shed(self, listening: socket.socket, remote: object) -> bool:
        """Return whether to close a connection at once. That is far cheaper, and keeps the backlog open for others."""
        if self._accepted_in_a_row <= CONGESTED_AFTER or self._is_flooding is None:
            return False
        if not isinstance(remote, tuple) or not self._is_flooding(remote[0]):
            return False
        # The last one in the backlog is kept. It may be a client that shares its address with a burst that has ended.
        backlog = select.poll()
        backlog.register(listening, select.POLLIN)
        return bool(backlog.poll(0))

    def _admit(self, accepted: socket.socket) -> None:
        accepted.setblocking(False)
        release_after_fork(accepted)
        set_options(accepted)
        # The loop keeps only a weak reference to a task.
        task = self._loop.create_task(self._receive(accepted))
        self._accept_tasks.add(task)
        task.add_done_callback(self._accept_tasks.discard)

    async def _receive(self, accepted: socket.socket) -> None:
        if not self._sockets:
            # The listener was closed in the meantime, so nobody would close this connection.
            accepted.close()
            return
        try:
            await self._loop.connect_accepted_socket(self._factory, accepted)
        except OSError as error:
            accepted.close()
            logger.debug("listener.connection_aborted address=%s reason=%s", self.address, error)
        except BaseException:
            accepted.close()
            raise

    def _pause(self, listening: socket.socket, error: OSError) -> None:
        """Stop accepting briefly, leaving connections in the backlog, because descriptors or memory have run out."""
        if listening in self._retries:
            self._retry_s = doubled(self._retry_s, max_s=ACCEPT_RETRY_MAX_S)
        else:
            self._retry_s = ACCEPT_RETRY_S
            # Warn at most once per LOG_INTERVAL_S, so that repeated brief shortages do not flood the log.
            should_warn = self._loop.time() - self._logged_at >= LOG_INTERVAL_S
            self._level = logging.WARNING if should_warn else logging.DEBUG
            self._logged_at = self._loop.time() if should_warn else self._logged_at
            logger.log(
                self._level, "listener.paused address=%s retry_s=%g reason=%s", self.address, ACCEPT_RETRY_S, error
            )
        self._loop.remove_reader(listening)
        self._retries[listening] = self._loop.call_later(self._retry_s, self._resume, listening)

    def _resume(self, listening: socket.socket) -> None:
        self._loop.add_reader(listening, self._accept, listening)

    def close(self) -> None:
        for sock in self._sockets:
            self._stop(sock)
        self._sockets = []
        if self._path_check is not None:
            self._path_check.cancel()
        if self._inode is not None and _inode(self._path) == self._inode:
            os.unlink(self._path)
        self._inode = None

    def _stop(self, sock: socket.socket) -> None:
        retry = self._retries.pop(sock, None)
        if retry is not None:
            retry.cancel()
        self._loop.remove_reader(sock)
        sock.close()


def _inode(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a path, to distinguish our socket file from one that replaced it."""
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino
