"""What the kernel knows about other processes of this machine: whether one has ended, and whether anything that it started still runs.

Processes meet at a Unix socket, which tells each of them the other's process id. The kernel reports the end of a process by its *pidfd*.

To find what a dead process has left behind, every process marks itself before it counts on this. All that it starts inherits the mark,
whatever its environment and open files are, and whoever becomes its parent. The mark is a number in a limit that has no effect: how long
a real-time thread may run, which is over 36,000 years with any mark. A mark begins with that of the process that started this one.

A process can lose the mark: ``su`` resets all limits. But it cannot hide its age, and the kernel gives an orphan to one of its ancestors.
So a younger child of the dead process's ancestors counts as left behind, unless its own mark shows another origin.
"""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import select
import socket
import struct
import sys
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from tenure.core.runtime.forks import release_after_fork
from tenure.core.runtime.switches import switch_is_on

logger = logging.getLogger(__name__)

# An environment variable. Switch it off, and this process takes no part.
SWITCH: Final = "TENURE_WITNESS"
_LIMIT: Final = getattr(resource, "RLIMIT_RTTIME", -1)
_ROW: Final = b"Max realtime timeout"
_MARKED: Final = 1 << 60
_PART_BITS: Final = 20
_PARTS: Final = (40, 20, 0)
_MESSAGE: Final = struct.Struct(">16sQ")
_CREDENTIALS: Final = struct.Struct("iII")
_BACKLOG: Final = 1024
# Between the closing of a dying process's sockets and its end.
_DYING_S: Final = 1.0
_RETRY_S: Final = 0.05
_RETRY_MAX_S: Final = 60.0
_LOOK_GROWTH: Final = 1.25
# The pause between polls reaches this after about a second. Shorter waits are normal, as when a replacement worker is starting.
_WARN_AT_PAUSE_S: Final = 0.3
# Each neighbour costs two descriptors. Together they get a quarter of what this process may open.
_DESCRIPTORS_PER_NEIGHBOUR: Final = 8
_LOOKS_MAX: Final = 1000
_IDS_PER_TICK: Final = 1000
_SYS_PIDFD_OPEN: Final = 434

_mark_of_process: dict[int, int] = {}


class LoopServices(Protocol):
    """What ``Neighbours`` needs besides the running event loop."""

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> object: ...
    def on_work_thread(self, work: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        """Run ``work`` on another thread, and then ``done`` with its exception on the loop."""


def open_process(process: int) -> int:
    """Return a descriptor that is readable once the process has ended. Raises ProcessLookupError, or another OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    # Python has that function only if the system that it was built on had it, and conda's builds do not.
    import ctypes

    arguments = map(ctypes.c_long, (_SYS_PIDFD_OPEN, process, 0))
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*arguments)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def own_mark() -> int:
    """Mark this process, once. Returns the mark; 0: nobody could find all that this process has started."""
    process = os.getpid()
    if process not in _mark_of_process:
        _mark_of_process[process] = _set_mark()
    return _mark_of_process[process]


def _set_mark() -> int:
    inherited, most = resource.getrlimit(_LIMIT)
    if inherited == resource.RLIM_INFINITY:
        inherited = _MARKED
    if most != resource.RLIM_INFINITY or inherited >> 60 != 1:
        return 0  # Somebody uses this limit.
    free = next((part for part in _PARTS if not inherited >> part & ((1 << _PART_BITS) - 1)), None)
    # Below three others this process shares the mark of the last one. So it seems to run for as long as that one.
    mark = (
        inherited
        if free is None
        else inherited | (1 + int.from_bytes(os.urandom(4), "big") % ((1 << _PART_BITS) - 1)) << free
    )
    try:
        resource.setrlimit(_LIMIT, (mark, most))
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return mark
    except (OSError, ValueError) as error:
        logger.debug("witness.unmarked reason=%s", error)
    return 0  # A child may be older than the mark.


class Origin(NamedTuple):
    """Where a process came from.

    Attributes:
        started: in ticks since the machine's start.
        ancestors: the processes that may adopt its orphans.
    """

    started: int
    ancestors: frozenset[int]
    process: int

    def came_after(self, process: int, started: int) -> bool:
        """Whether another process is older, such as the helper that ``multiprocessing`` starts just before a worker.

        Within one tick, process ids give the order, unless they have wrapped around.
        """
        return started < self.started or (started == self.started and 0 < self.process - process < _IDS_PER_TICK)


def origin_of(process: int) -> Origin:
    """Raises OSError if the process has ended, or this one cannot see its ancestors."""
    parent, started = _parent_and_start(process)
    ancestors = {0, 1}
    while parent not in ancestors:
        ancestors.add(parent)
        parent, _ = _parent_and_start(parent)
    return Origin(started, frozenset(ancestors - {0}), process)


def _parent_and_start(process: int) -> tuple[int, int]:
    file = os.open(f"/proc/{process}/stat", os.O_RDONLY)
    try:
        # The program's name is in brackets, and may contain any characters.
        fields = os.read(file, 4096).rpartition(b")")[2].split(maxsplit=20)
    finally:
        os.close(file)
    return int(fields[1]), int(fields[19])


def left_running(mark: int, origin: Origin) -> int | None:
    """Return a running process that the one with this mark may have started. Raises OSError if this process cannot see all."""
    with open("/proc/self/mounts", "rb") as file, open("/proc/self/limits", "rb") as limits:
        shown = not any(b"hidepid=" in line for line in file if line.split()[1] == b"/proc") and _ROW in limits.read()
    if not shown or os.readlink("/proc/self") != str(os.getpid()):
        raise PermissionError("/proc does not show the limits of all processes")
    cleared = {0, *origin.ancestors}
    for _ in range(_LOOKS_MAX):
        # A process may fork and end before it is read, and its child may do the same. So look until all are cleared.
        unknown = {int(entry) for entry in os.listdir("/proc") if entry.isdecimal()} - cleared
        if not unknown:
            return None
        for process in sorted(unknown):
            try:
                parent, started = _parent_and_start(process)
                young = not origin.came_after(process, started)
                if (
                    young
                    and _may_descend(process, mark, adopted=parent in origin.ancestors)
                    and not _has_ended(process)
                ):
                    return process
                # A parent that is not cleared yet may end, and leave this process as an orphan.
                if not young or parent in cleared:
                    cleared.add(process)
            except (FileNotFoundError, ProcessLookupError):
                cleared.add(process)
    raise TimeoutError("new processes come too fast")


def _may_descend(process: int, mark: int, *, adopted: bool) -> bool:
    part = next(part for part in reversed(_PARTS) if mark >> part & ((1 << _PART_BITS) - 1))
    found = _mark_of(process)
    if found >> part == mark >> part:
        return True
    # A program that ``su`` has started may have marked itself anew. So the mark of another user proves nothing.
    return adopted and (found >> 60 != 1 or os.stat(f"/proc/{process}").st_uid != os.geteuid())


def _mark_of(process: int) -> int:
    try:
        return resource.prlimit(process, _LIMIT)[0]
    except PermissionError:
        # Of another user. This way takes ten times as long.
        with open(f"/proc/{process}/limits", "rb") as file:
            value = file.read().partition(_ROW)[2].split(maxsplit=1)[:1]
        return int(value[0]) if value and value[0].isdigit() else 0


def _has_ended(process: int) -> bool:
    """Whether the process has ended, even if its parent has not taken notice yet."""
    life = open_process(process)
    try:
        # Not ``select``, which refuses descriptors from 1,024 on.
        poller = select.poll()
        poller.register(life, select.POLLIN)
        return bool(poller.poll(0))
    finally:
        os.close(life)


class Neighbour:
    """Another process, at the other end of a socket.

    Attributes:
        clients: the ids that it wants to be known by when it dies.
        mark: its mark.
        welcomed: it has accepted the connection.

    Raises:
        PermissionError: it belongs to another user, who could claim the leases of this one's processes.
        OSError: it has ended already.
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
        self.welcomed = self.process == os.getpid()


class Neighbours:
    """The processes of one user and container that meet at one place: a Unix socket without a file.

    The first one that comes listens there, and sees the end of all others. They see its end, and one of them takes its place.

    Args:
        place: names the socket.
        died: called with the client ids of a process when it has ended, and all that it had started.
    """

    def __init__(self, env: LoopServices, place: str, died: Callable[[list[bytes]], object]) -> None:
        self._env = env
        self._loop = asyncio.get_running_loop()
        self._place = place
        self._died = died
        self._clients: dict[bytes, None] = {}
        self._listener: socket.socket | None = None
        self._known: dict[Neighbour, int] = {}
        self._closed = False
        self._pause_s = _RETRY_S
        self._meet()

    def close(self) -> None:
        self._closed = True
        self._stop_listening()
        for neighbour in list(self._known):
            self._forget(neighbour)

    def register(self, client_id: bytes) -> None:
        """When this process has died, let the others call ``died`` with this id."""
        self._clients[client_id] = None
        self._tell(client_id, own_mark(), *self._known)

    def unregister(self, client_id: bytes) -> None:
        """Let the others forget an id."""
        self._clients.pop(client_id, None)
        self._tell(client_id, 0, *self._known)

    def _tell(self, client_id: bytes, mark: int, *neighbours: Neighbour) -> None:
        """``mark``: 0 if nobody needs to remember this client."""
        for neighbour in neighbours:
            if neighbour.process == os.getpid() and self._listener is not None:
                # It cannot see the end of its own process.
                continue
            try:
                neighbour.connection.send(_MESSAGE.pack(client_id, mark))
            except OSError as error:
                logger.debug("witness.not_told process=%d reason=%s", neighbour.process, error)

    # Meeting.

    def _meet(self) -> None:
        if self._closed or self._listener is not None or any(each.connection.fileno() >= 0 for each in self._known):
            return
        one = None
        try:
            address = "\0" + socket_name(self._place)
            one = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            release_after_fork(one)
            try:
                one.connect(address)
            except ConnectionRefusedError:
                one.bind(address)
                one.listen(_BACKLOG)
                self._listener = one
                self._loop.add_reader(one.fileno(), self._accept)
            else:
                self._know(one)
        except OSError as error:
            # Another process was faster, or has too much to do. Or the system does not allow it.
            logger.debug("witness.alone reason=%s", error)
            if one is not None:
                one.close()
            self._meet_later()

    def _meet_later(self) -> None:
        self._env.call_later(self._pause_s, self._meet)
        self._pause_s = min(2 * self._pause_s, _RETRY_MAX_S)

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            one, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("witness.stopped reason=%s", error)
            self._stop_listening()
            self._meet_later()
            return
        one.setblocking(False)
        release_after_fork(one)
        try:
            self._know(one)
        except OSError as error:
            logger.debug("witness.stranger reason=%s", error)
            one.close()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _know(self, connection: socket.socket) -> None:
        """Raises OSError if the other side belongs to another user or has ended, or if this process knows too many."""
        if len(self._known) >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _DESCRIPTORS_PER_NEIGHBOUR:
            raise ConnectionRefusedError(f"this process watches {len(self._known)} others already")
        neighbour = Neighbour(connection)
        life = open_process(neighbour.process)
        self._known[neighbour] = life
        self._loop.add_reader(life, self._ended, neighbour)
        self._loop.add_reader(connection.fileno(), self._read, neighbour)
        for client_id in self._clients:
            self._tell(client_id, own_mark(), neighbour)

    def _read(self, neighbour: Neighbour) -> None:
        """Read all that has come."""
        while neighbour.connection.fileno() >= 0:
            try:
                data = neighbour.connection.recv(_MESSAGE.size + 1)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if len(data) != _MESSAGE.size:
                self._hung_up(neighbour)
                return
            neighbour.welcomed, self._pause_s = True, _RETRY_S
            client_id, mark = _MESSAGE.unpack(data)
            if not mark:
                neighbour.clients.pop(client_id, None)
                if neighbour.process == os.getpid():
                    self.unregister(client_id)
                continue
            neighbour.mark = mark
            neighbour.clients[client_id] = None
            if neighbour.process == os.getpid():
                # Another client of this process. Only other processes can see its end.
                self.register(client_id)

    def _hung_up(self, neighbour: Neighbour) -> None:
        """It is dying, or it has closed its client and goes on, or it has refused this process."""
        self._loop.remove_reader(neighbour.connection.fileno())
        neighbour.connection.close()
        self._env.call_later(_DYING_S, self._forget, neighbour)
        if neighbour.welcomed:
            self._meet()
        elif self._listener is None:
            self._meet_later()

    def _forget(self, neighbour: Neighbour) -> None:
        life = self._known.pop(neighbour, None)
        if life is not None:
            self._loop.remove_reader(life)
            os.close(life)
            if neighbour.process == os.getpid() and not self._closed:
                # A client of this process was closed. Its process may open a million more.
                for client_id in neighbour.clients:
                    self.unregister(client_id)
        if neighbour.connection.fileno() >= 0:
            self._loop.remove_reader(neighbour.connection.fileno())
            neighbour.connection.close()

    # The end of a process.

    def _ended(self, neighbour: Neighbour) -> None:
        self._read(neighbour)
        self._forget(neighbour)
        if neighbour.clients:
            self._look_for_others(neighbour, _RETRY_S)

    def _look_for_others(self, neighbour: Neighbour, pause_s: float) -> None:
        """Report the end of a process if nothing runs that it may have started. Otherwise look again, for about five minutes."""
        if self._closed:
            return
        found: list[int | None] = []

        def looked(error: BaseException | None) -> None:
            if self._closed:
                return
            if error is not None:
                logger.warning("witness.blind process=%d reason=%s", neighbour.process, error)
            elif found[0] is None:
                self._died(list(neighbour.clients))
            elif pause_s < _RETRY_MAX_S:
                if pause_s < _WARN_AT_PAUSE_S <= pause_s * _LOOK_GROWTH:
                    logger.warning("witness.waiting process=%d running=%d", neighbour.process, found[0])
                self._env.call_later(pause_s, self._look_for_others, neighbour, pause_s * _LOOK_GROWTH)

        self._env.on_work_thread(lambda: found.append(left_running(neighbour.mark, neighbour.origin)), looked)


def socket_name(place: str) -> str:
    """Containers with the host's network share the names of sockets, but cannot see each other's processes."""
    return f"{place}-{os.geteuid()}-{os.stat('/proc/self/ns/pid').st_ino}"


def can_meet() -> bool:
    """Whether this system lets processes see each other's end, and nobody has switched that off. Raises UsageError for a bad switch."""
    return switch_is_on(SWITCH, default=True) and sys.platform == "linux"
