"""What the kernel knows about other processes of this machine: whether one has ended, and whether anything that it started still runs.

Processes meet at a Unix socket, which tells each of them the other's process id. The kernel reports the end of a process by its *pidfd*.

To find what a dead process has left behind, every process marks itself before it counts on this. All that it starts inherits the mark,
whatever its environment and open files are, and whoever becomes its parent. The mark is a number in a limit that has no effect: how long
a real-time thread may run, which is over 36,000 years with any mark. A mark begins with that of the process that started this one.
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
from typing import Final

from tenure.cluster._socket import open_process
from tenure.cluster.platform.files import release_after_fork
from tenure.cluster.platform.ports import Env

logger = logging.getLogger(__name__)

# An environment variable. Set it to 0, and this process takes no part.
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
_LOOK_EVERY_S: Final = 0.05
_LOOKS_MAX: Final = 1000

_mark_of_process: dict[int, int] = {}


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
    mark = inherited if free is None else inherited | (1 + int.from_bytes(os.urandom(4), "big") % ((1 << _PART_BITS) - 1)) << free
    try:
        resource.setrlimit(_LIMIT, (mark, most))
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return mark
    except (OSError, ValueError) as error:
        logger.debug("witness.unmarked reason=%s", error)
    return 0  # A child may be older than the mark.


def left_running(mark: int) -> list[int]:
    """Return the running processes that have this mark, or began with it. Raises OSError if this process cannot see all."""
    with open("/proc/self/mounts", "rb") as file, open("/proc/self/limits", "rb") as limits:
        shown = not any(b"hidepid=" in line for line in file if line.split()[1] == b"/proc") and _ROW in limits.read()
    if not shown or os.readlink("/proc/self") != str(os.getpid()):
        raise PermissionError("/proc does not show the limits of all processes")
    part = next(part for part in reversed(_PARTS) if mark >> part & ((1 << _PART_BITS) - 1))
    seen: set[str] = set()
    for _ in range(_LOOKS_MAX):
        # A process may fork and end before its mark is read, and its child may do the same. So look until nobody is new.
        new = {entry for entry in os.listdir("/proc") if entry.isdecimal()} - seen
        if not new:
            return []
        found = [process for process in map(int, new) if _mark_of(process) >> part == mark >> part and not _has_ended(process)]
        if found:
            return found
        seen |= new
    raise TimeoutError("new processes come too fast")


def _mark_of(process: int) -> int:
    try:
        return resource.prlimit(process, _LIMIT)[0]
    except ProcessLookupError:
        return 0
    except PermissionError:
        # Of another user. This way takes ten times as long.
        try:
            with open(f"/proc/{process}/limits", "rb") as file:
                value = file.read().partition(_ROW)[2].split(maxsplit=1)[:1]
        except (FileNotFoundError, ProcessLookupError):
            return 0
        return int(value[0]) if value and value[0].isdigit() else 0


def _has_ended(process: int) -> bool:
    """Whether the process has ended, even if its parent has not taken notice yet."""
    try:
        life = open_process(process)
    except ProcessLookupError:
        return True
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

    Raises:
        PermissionError: it belongs to another user, who could claim the leases of this one's processes.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.process: int
        self.process, user, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        if user != os.geteuid():
            raise PermissionError(f"process {self.process} belongs to user {user}")
        self.clients: dict[bytes, None] = {}
        self.mark = 0


class Neighbours:
    """The processes of one user on this machine that meet at one place: a Unix socket without a file.

    The first one that comes listens there, and sees the end of all others. They see its end, and one of them takes its place.

    Args:
        place: names the socket.
        died: called with the client ids of a process when it has ended, and all that it had started.
    """

    def __init__(self, env: Env, place: str, died: Callable[[list[bytes]], object]) -> None:
        self._env = env
        self._loop = asyncio.get_running_loop()
        self._place = f"\0{place}-{os.geteuid()}"
        self._died = died
        self._clients: dict[bytes, None] = {}
        self._listener: socket.socket | None = None
        self._known: dict[Neighbour, int] = {}
        self._awaited: set[int] = set()
        self._closed = False
        self._pause_s = _RETRY_S
        self._meet()

    def close(self) -> None:
        self._closed = True
        self._stop_listening()
        for neighbour in list(self._known):
            self._forget(neighbour)
        for life in self._awaited:
            self._loop.remove_reader(life)
            os.close(life)
        self._awaited.clear()

    def register(self, client_id: bytes) -> None:
        """When this process has died, let the others call ``died`` with this id."""
        self._clients[client_id] = None
        self._tell(client_id, own_mark(), *self._known)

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
            one = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            release_after_fork(one)
            try:
                one.connect(self._place)
            except ConnectionRefusedError:
                one.bind(self._place)
                one.listen(_BACKLOG)
                self._listener = one
                self._loop.add_reader(one.fileno(), self._accept)
            else:
                self._know(one)
            self._pause_s = _RETRY_S
        except OSError as error:
            # Another process was faster, or has too much to do. Or the system does not allow it.
            logger.debug("witness.alone reason=%s", error)
            if one is not None:
                one.close()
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
            self._env.call_later(_DYING_S, self._meet)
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
        """Raises OSError if the other side belongs to another user or container."""
        neighbour = Neighbour(connection)
        try:
            # Process 0 stands for one that this process cannot see, as in another container.
            life = open_process(neighbour.process)
        except ProcessLookupError:
            # It has ended already. What it had sent is still there.
            self._ended(neighbour)
            return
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
            client_id, mark = _MESSAGE.unpack(data)
            if not mark:
                neighbour.clients.pop(client_id, None)
                continue
            neighbour.mark = mark
            neighbour.clients[client_id] = None
            if neighbour.process == os.getpid():
                # Another client of this process. Only other processes can see its end.
                self.register(client_id)

    def _hung_up(self, neighbour: Neighbour) -> None:
        """It is dying, or it has closed its client and goes on."""
        self._loop.remove_reader(neighbour.connection.fileno())
        neighbour.connection.close()
        self._env.call_later(_DYING_S, self._forget, neighbour)
        self._meet()

    def _forget(self, neighbour: Neighbour) -> None:
        life = self._known.pop(neighbour, None)
        if life is not None:
            self._loop.remove_reader(life)
            os.close(life)
            if neighbour.process == os.getpid() and not self._closed:
                # A client of this process was closed. Its process may open a million more.
                for client_id in neighbour.clients:
                    self._clients.pop(client_id, None)
                    self._tell(client_id, 0, *self._known)
        if neighbour.connection.fileno() >= 0:
            self._loop.remove_reader(neighbour.connection.fileno())
            neighbour.connection.close()

    # The end of a process.

    def _ended(self, neighbour: Neighbour) -> None:
        self._read(neighbour)
        self._forget(neighbour)
        if neighbour.clients:
            self._look_for_others(neighbour)

    def _look_for_others(self, neighbour: Neighbour) -> None:
        """Report the end of a process if nothing runs that it has started. Otherwise wait for the end of that, and look again."""
        if self._closed:
            return
        found: list[int] = []

        def looked(error: BaseException | None) -> None:
            if error is not None:
                logger.warning("witness.blind process=%d reason=%s", neighbour.process, error)
            elif found:
                self._await(found[0], neighbour)
            elif not self._closed:
                self._died(list(neighbour.clients))

        self._env.on_work_thread(lambda: found.extend(left_running(neighbour.mark)), looked)

    def _await(self, process: int, neighbour: Neighbour) -> None:
        if self._closed:
            return
        try:
            life = open_process(process)
        except OSError:
            self._env.call_later(_LOOK_EVERY_S, self._look_for_others, neighbour)
            return

        def ended() -> None:
            self._loop.remove_reader(life)
            self._awaited.discard(life)
            os.close(life)
            self._env.call_later(_LOOK_EVERY_S, self._look_for_others, neighbour)

        self._awaited.add(life)
        self._loop.add_reader(life, ended)


def can_meet() -> bool:
    """Whether this system lets processes see each other's end, and nobody has switched that off."""
    return sys.platform == "linux" and os.environ.get(SWITCH) != "0"
