"""Detects that another process on this machine has died, so that its leases can be released without waiting for expiry.

Processes connect through a Unix socket, which gives each of them the other's process id, and then watch each other
through a *pidfd*. A death is only reported once all descendants of the dead process have exited too, because they might
still be doing its work.

To make its descendants recognizable, every process sets a *mark*: a random number stored in RLIMIT_RTTIME. Descendants
inherit resource limits regardless of their environment, open files or later parent, and the limit has no practical
effect, since every mark amounts to over 36,000 years. A process's mark starts with the bits of its parent's mark.

A descendant can lose the mark, because ``su`` resets all limits. However, it cannot hide its start time, and the kernel
reparents an orphan to one of its ancestors. Any younger child of the dead process's ancestors is therefore treated as a
descendant, unless its own mark shows a different origin.
"""

from __future__ import annotations

import asyncio
import os
import resource
import select
import socket
import struct
import sys
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from tenure.runtime import logs
from tenure.runtime.forks import release_after_fork
from tenure.runtime.switches import switch_is_on

logger = logs.Logger(__name__)

# The environment variable that turns this mechanism off for a process.
SWITCH: Final = "TENURE_WITNESS"
_LIMIT: Final = getattr(resource, "RLIMIT_RTTIME", -1)
_LIMIT_LABEL: Final = b"Max realtime timeout"
_MARKED: Final = 1 << 60
_PART_BITS: Final = 20
_PART_SHIFTS: Final = (40, 20, 0)
_MESSAGE: Final = struct.Struct(">16sQ")
_CREDENTIALS: Final = struct.Struct("iII")
_BACKLOG: Final = 1024
# How long a dying process may take to exit after its sockets have closed.
_EXIT_WAIT_S: Final = 1.0
_RETRY_S: Final = 0.05
_RETRY_MAX_S: Final = 60.0
_BACKOFF_FACTOR: Final = 1.25
# Log a warning when the polling interval has grown to this value, which takes about a second. Shorter waits are normal,
# for example while a replacement worker is starting.
_WARN_AT_PAUSE_S: Final = 0.3
# Each peer needs two file descriptors. Allowing one peer per eight descriptors means that peers use at most a quarter
# of them.
_DESCRIPTORS_PER_PEER: Final = 8
_SCANS_MAX: Final = 1000
_IDS_PER_TICK: Final = 1000
_SYS_PIDFD_OPEN: Final = 434

_mark_of_process: dict[int, int] = {}


class LoopServices(Protocol):
    """The services that ``ProcessMonitor`` needs in addition to the running event loop."""

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> object: ...
    def on_work_thread(self, work: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        """Run ``work`` on another thread, and then call ``done`` on the loop with its exception or None."""


def open_process(process: int) -> int:
    """Return a pidfd, which becomes readable when the process exits. Raises OSError, such as ProcessLookupError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    # Some Python builds, including conda's, lack ``os.pidfd_open`` because they were compiled on older systems.
    import ctypes

    arguments = map(ctypes.c_long, (_SYS_PIDFD_OPEN, process, 0))
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*arguments)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def own_mark() -> int:
    """Return the number that identifies this process's descendants, or 0 if they cannot be tracked reliably.

    The first call stores this number (the mark) in a resource limit, which child processes inherit.
    """
    process = os.getpid()
    if process not in _mark_of_process:
        _mark_of_process[process] = _set_mark()
    return _mark_of_process[process]


def disown_parent() -> None:
    """Take a mark that is unrelated to the parent's, because this process does none of the parent's work."""
    inherited, hard_limit = resource.getrlimit(_LIMIT)
    if inherited >> 60 == 1 and hard_limit == resource.RLIM_INFINITY:
        resource.setrlimit(_LIMIT, (resource.RLIM_INFINITY, hard_limit))
    own_mark()


def _set_mark() -> int:
    inherited, hard_limit = resource.getrlimit(_LIMIT)
    if inherited == resource.RLIM_INFINITY:
        inherited = _MARKED
    if hard_limit != resource.RLIM_INFINITY or inherited >> 60 != 1:
        return 0  # RLIMIT_RTTIME is set to a real limit, which must not be overwritten.
    free = next((part for part in _PART_SHIFTS if not inherited >> part & ((1 << _PART_BITS) - 1)), None)
    # The number stored in RLIMIT_RTTIME has room to identify three generations of processes. Later generations share
    # their ancestor's number, so they appear to be alive for as long as that ancestor is.
    mark = (
        inherited
        if free is None
        else inherited | (1 + int.from_bytes(os.urandom(4), "big") % ((1 << _PART_BITS) - 1)) << free
    )
    try:
        resource.setrlimit(_LIMIT, (mark, hard_limit))
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return mark
    except (OSError, ValueError) as error:
        logger.debug("witness.marker_failed reason=%s", error)
    return 0  # The resource limit could not be set, or an existing child process has not inherited it.


class ProcessOrigin(NamedTuple):
    """The start time and ancestry of a process.

    Attributes:
        started: the start time, in clock ticks since boot.
        ancestors: the ids of the processes that may adopt its orphans.
    """

    started: int
    ancestors: frozenset[int]
    process: int

    def started_after(self, process: int, started: int) -> bool:
        """Return whether this process started after the given one, which therefore cannot be its descendant.

        If both started in the same clock tick, process ids decide the order, unless they have wrapped around.
        """
        return started < self.started or (started == self.started and 0 < self.process - process < _IDS_PER_TICK)


def origin_of(process: int) -> ProcessOrigin:
    """Read the origin of a process from /proc. Raises OSError if it has exited or its ancestors are not visible."""
    parent, started = _parent_and_start(process)
    ancestors = {0, 1}
    while parent not in ancestors:
        ancestors.add(parent)
        parent, _ = _parent_and_start(parent)
    return ProcessOrigin(started, frozenset(ancestors - {0}), process)


def _parent_and_start(process: int) -> tuple[int, int]:
    file = os.open(f"/proc/{process}/stat", os.O_RDONLY)
    try:
        # The command name is in parentheses and may contain any character, so split at the last one.
        fields = os.read(file, 4096).rpartition(b")")[2].split(maxsplit=20)
    finally:
        os.close(file)
    return int(fields[1]), int(fields[19])


def find_running_descendant(mark: int, origin: ProcessOrigin) -> int | None:
    """Return the id of a running process that may descend from the one identified by ``mark``, or None.

    Raises OSError if /proc does not show all processes.
    """
    with open("/proc/self/mounts", "rb") as file, open("/proc/self/limits", "rb") as limits:
        visible = (
            not any(b"hidepid=" in line for line in file if line.split()[1] == b"/proc")
            and _LIMIT_LABEL in limits.read()
        )
    if not visible or os.readlink("/proc/self") != str(os.getpid()):
        raise PermissionError("/proc does not show the limits of all processes")
    ruled_out = {0, *origin.ancestors}
    for _ in range(_SCANS_MAX):
        # A process may fork and exit after /proc was listed but before it is checked, so list /proc again until there
        # are no new processes.
        unknown = {int(entry) for entry in os.listdir("/proc") if entry.isdecimal()} - ruled_out
        if not unknown:
            return None
        for process in sorted(unknown):
            try:
                parent, started = _parent_and_start(process)
                started_later = not origin.started_after(process, started)
                if (
                    started_later
                    and _may_be_descendant(process, mark, adopted=parent in origin.ancestors)
                    and not _has_ended(process)
                ):
                    return process
                # If the parent has not been ruled out yet, it may exit and orphan this process, so check the process
                # again.
                if not started_later or parent in ruled_out:
                    ruled_out.add(process)
            except (FileNotFoundError, ProcessLookupError):
                ruled_out.add(process)
    raise TimeoutError("new processes are starting faster than they can be checked")


def _may_be_descendant(process: int, mark: int, *, adopted: bool) -> bool:
    part = next(part for part in reversed(_PART_SHIFTS) if mark >> part & ((1 << _PART_BITS) - 1))
    found = _mark_of(process)
    if found >> part == mark >> part:
        return True
    # ``su`` resets resource limits, so another user's process may be a descendant even if its RLIMIT_RTTIME value does
    # not match.
    return adopted and (found >> 60 != 1 or os.stat(f"/proc/{process}").st_uid != os.geteuid())


def _mark_of(process: int) -> int:
    try:
        return resource.prlimit(process, _LIMIT)[0]
    except PermissionError:
        # The process belongs to another user. Reading /proc works for those too, but is ten times slower.
        with open(f"/proc/{process}/limits", "rb") as file:
            value = file.read().partition(_LIMIT_LABEL)[2].split(maxsplit=1)[:1]
        return int(value[0]) if value and value[0].isdigit() else 0


def _has_ended(process: int) -> bool:
    """Return whether the process has exited, even if it is still a zombie."""
    pidfd = open_process(process)
    try:
        # Use ``poll``, because ``select`` cannot handle file descriptors of 1024 and above.
        poller = select.poll()
        poller.register(pidfd, select.POLLIN)
        return bool(poller.poll(0))
    finally:
        os.close(pidfd)


class PeerProcess:
    """Another local process, connected through the Unix socket.

    Attributes:
        clients: the client ids to report when the process dies.
        mark: the mark that identifies its descendants.
        accepted: whether it has accepted the connection.

    Raises:
        PermissionError: the process belongs to another user, who must not be able to release this user's leases.
        OSError: the process has already exited.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.process: int
        self.process, user, _ = _CREDENTIALS.unpack(
            connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        )
        if user != os.geteuid():
            raise PermissionError(f"process {self.process} belongs to user {user}")
        self.clients: dict[bytes, None] = {}
        self.mark = 0
        self.origin = origin_of(self.process)
        self.accepted = self.process == os.getpid()


class ProcessMonitor:
    """Watches the other processes of the same user and container that connect to one abstract Unix socket.

    The first process listens on the socket and watches all the others. They watch it in turn, and one of them takes
    over the socket when it exits.

    Args:
        place: the base name of the socket.
        died: called with the client ids of a process once that process and all its descendants have exited.
    """

    def __init__(self, env: LoopServices, place: str, died: Callable[[list[bytes]], object]) -> None:
        self._env = env
        self._loop = asyncio.get_running_loop()
        self._place = place
        self._on_death = died
        self._clients: dict[bytes, None] = {}
        self._listener: socket.socket | None = None
        self._peers: dict[PeerProcess, int] = {}
        self._closed = False
        self._pause_s = _RETRY_S
        self._connect()

    def close(self) -> None:
        self._closed = True
        self._stop_listening()
        for peer in list(self._peers):
            self._forget(peer)

    def register(self, client_id: bytes) -> None:
        """Ask the peers to call their ``died`` callback with this client id when this process dies."""
        self._clients[client_id] = None
        self._send(client_id, own_mark(), *self._peers)

    def unregister(self, client_id: bytes) -> None:
        """Tell the peers to stop tracking a client id."""
        self._clients.pop(client_id, None)
        self._send(client_id, 0, *self._peers)

    def _send(self, client_id: bytes, mark: int, *peers: PeerProcess) -> None:
        """Register a client id with the peers. ``mark`` is the result of ``own_mark``, or 0 to unregister the id."""
        for peer in peers:
            if peer.process == os.getpid() and self._listener is not None:
                # This peer is in the same process, so it could never report this process's death.
                continue
            try:
                peer.connection.send(_MESSAGE.pack(client_id, mark))
            except OSError as error:
                logger.debug("witness.notify_failed process=%d reason=%s", peer.process, error)

    # Connection setup.

    def _connect(self) -> None:
        if self._closed or self._listener is not None or any(each.connection.fileno() >= 0 for each in self._peers):
            return
        sock = None
        try:
            address = "\0" + socket_name(self._place)
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            release_after_fork(sock)
            try:
                sock.connect(address)
            except ConnectionRefusedError:
                sock.bind(address)
                sock.listen(_BACKLOG)
                self._listener = sock
                self._loop.add_reader(sock.fileno(), self._accept)
            else:
                self._add_peer(sock)
        except OSError as error:
            # Another process bound the socket first, the listener's backlog is full, or the system forbids the socket.
            logger.debug("witness.connect_failed reason=%s", error)
            if sock is not None:
                sock.close()
            self._reconnect_later()

    def _reconnect_later(self) -> None:
        self._env.call_later(self._pause_s, self._connect)
        self._pause_s = min(2 * self._pause_s, _RETRY_MAX_S)

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            sock, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("witness.stopped reason=%s", error)
            self._stop_listening()
            self._reconnect_later()
            return
        sock.setblocking(False)
        release_after_fork(sock)
        try:
            self._add_peer(sock)
        except OSError as error:
            logger.debug("witness.peer_ignored reason=%s", error)
            sock.close()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _add_peer(self, connection: socket.socket) -> None:
        """Start watching a peer. Raises OSError if it belongs to another user, has exited, or exceeds the limit."""
        if len(self._peers) >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _DESCRIPTORS_PER_PEER:
            raise ConnectionRefusedError(f"this process is already watching the maximum of {len(self._peers)} peers")
        peer = PeerProcess(connection)
        pidfd = open_process(peer.process)
        self._peers[peer] = pidfd
        self._loop.add_reader(pidfd, self._on_exit, peer)
        self._loop.add_reader(connection.fileno(), self._read, peer)
        for client_id in self._clients:
            self._send(client_id, own_mark(), peer)

    def _read(self, peer: PeerProcess) -> None:
        """Process all pending messages from a peer."""
        while peer.connection.fileno() >= 0:
            try:
                data = peer.connection.recv(_MESSAGE.size + 1)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if len(data) != _MESSAGE.size:
                self._on_disconnect(peer)
                return
            peer.accepted = True
            self._pause_s = _RETRY_S
            client_id, mark = _MESSAGE.unpack(data)
            if not mark:
                peer.clients.pop(client_id, None)
                if peer.process == os.getpid():
                    self.unregister(client_id)
                continue
            peer.mark = mark
            peer.clients[client_id] = None
            if peer.process == os.getpid():
                # The peer is another client in this process. Forward its id, because only other processes can report
                # our death.
                self.register(client_id)

    def _on_disconnect(self, peer: PeerProcess) -> None:
        """Handle a closed connection: the peer is dying, has closed its client, or has rejected this process."""
        self._loop.remove_reader(peer.connection.fileno())
        peer.connection.close()
        self._env.call_later(_EXIT_WAIT_S, self._forget, peer)
        if peer.accepted:
            self._connect()
        elif self._listener is None:
            self._reconnect_later()

    def _forget(self, peer: PeerProcess) -> None:
        pidfd = self._peers.pop(peer, None)
        if pidfd is not None:
            self._loop.remove_reader(pidfd)
            os.close(pidfd)
            if peer.process == os.getpid() and not self._closed:
                # A client in this process was closed. Unregister its ids so that they do not pile up in a long-lived
                # process.
                for client_id in peer.clients:
                    self.unregister(client_id)
        if peer.connection.fileno() >= 0:
            self._loop.remove_reader(peer.connection.fileno())
            peer.connection.close()

    # Handling the exit of a peer.

    def _on_exit(self, peer: PeerProcess) -> None:
        self._read(peer)
        self._forget(peer)
        if peer.clients:
            self._check_descendants(peer, _RETRY_S)

    def _check_descendants(self, peer: PeerProcess, pause_s: float) -> None:
        """Report a peer's death once none of its possible descendants is running. Polls for about five minutes."""
        if self._closed:
            return
        found: list[int | None] = []

        def on_checked(error: BaseException | None) -> None:
            if self._closed:
                return
            if error is not None:
                logger.warning("witness.scan_failed process=%d reason=%s", peer.process, error)
            elif found[0] is None:
                self._on_death(list(peer.clients))
            elif pause_s < _RETRY_MAX_S:
                if pause_s < _WARN_AT_PAUSE_S <= pause_s * _BACKOFF_FACTOR:
                    logger.info(
                        "witness.waiting process=%d running=%d hint=a client has exited; if it held leases, they are "
                        "not freed early while a process that may be its child is running",
                        peer.process,
                        found[0],
                    )
                self._env.call_later(pause_s, self._check_descendants, peer, pause_s * _BACKOFF_FACTOR)

        self._env.on_work_thread(lambda: found.append(find_running_descendant(peer.mark, peer.origin)), on_checked)


def socket_name(place: str) -> str:
    """Return the socket's name. It includes the PID namespace, because containers can share a network namespace."""
    return f"{place}-{os.geteuid()}-{os.stat('/proc/self/ns/pid').st_ino}"


def can_monitor() -> bool:
    """Return whether process watching is supported and enabled. Raises UsageError if TENURE_WITNESS is invalid."""
    return switch_is_on(SWITCH, default=True) and sys.platform == "linux"
