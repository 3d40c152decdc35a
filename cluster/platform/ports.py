"""The interfaces between the components of a node.

Components depend on these interfaces rather than on each other's implementations. They access clocks, timers, random
numbers, sockets, files and threads only through ``Env``, so that the simulation can run the same code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, TypeVar

from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.protocol.status import NodeStatus
from tenure.runtime.address import Address
from tenure.runtime.env import Timer, Timers
from tenure.runtime.errors import CoordinationError, UsageError

T = TypeVar("T")


class InUse(UsageError):
    """Another process has the address or the data directory."""


class DirectoryInUse(InUse):
    """Another process has the data directory open."""


class DataReplaced(CoordinationError):
    """The data directory was deleted or replaced while a node was using it."""


class Listener(Protocol):
    """A listening socket. ``address`` has the port that was actually bound, even if port 0 was requested."""

    @property
    def address(self) -> Address: ...

    def close(self) -> None: ...


class File(Protocol):
    """An open file. Offsets are explicit, and nothing is buffered in the process."""

    def pwrite(self, data: bytes, offset: int) -> None: ...
    def pread(self, size: int, offset: int) -> bytes: ...
    def size(self) -> int: ...
    def truncate(self, size: int) -> None: ...
    def preallocate(self, size: int) -> None: ...
    def datasync(self) -> None: ...
    def close(self) -> None: ...


class Disk(Protocol):
    """The files in one data directory, addressed by relative name. Any method may raise OSError."""

    def open(self, name: str, *, create: bool = False) -> File: ...
    def exists(self, name: str) -> bool: ...
    def listdir(self) -> list[str]: ...
    def read(self, name: str) -> bytes: ...
    def rename(self, old: str, new: str) -> None: ...
    def remove(self, name: str) -> None: ...
    def list_subdirectory(self, name: str) -> list[str]: ...
    def empty_subdirectory(self, name: str) -> None: ...
    def sync_directory(self) -> None: ...
    def free_bytes(self) -> int: ...
    def total_bytes(self) -> int: ...
    def was_replaced(self, name: str, file: File, final: range) -> bool:
        """Return whether ``name`` no longer leads to the open ``file``, or someone else has overwritten that.

        The bytes at the offsets ``final`` must be the same at the next call. The directory remembers a replacement.
        """

    def close(self) -> None: ...


class SyncThread(Protocol):
    """A thread that writes and syncs data without the GIL, which a busy application can hold for milliseconds."""

    def write(self, file: File, data: bytes, offset: int, done: Callable[[BaseException | None], None]) -> None:
        """Write and sync ``data``, then call ``done`` on the event loop with an OSError or None.

        Do not start another write until ``done`` has been called.
        """

    def stop(self, within_s: float) -> bool:
        """Stop the thread and its callbacks. Returns False if it is still writing after ``within_s`` seconds."""


class Env(Timers, Protocol):
    """The environment of a node or client. Times are in seconds. Call the methods on the event loop's thread."""

    async def listen(
        self,
        address: Address,
        factory: Callable[[], asyncio.Protocol],
        backlog: int = 1024,
        make_room: Callable[[], bool] | None = None,
        is_flooding: Callable[[str], bool] | None = None,
    ) -> Listener:
        """Start accepting connections.

        ``make_room`` is called when file descriptors run low. It must close a connection and return True, or return
        False if it cannot. While connections queue up, ``is_flooding`` is called with the IP address of each one, and
        those for which it returns True are closed at once.
        """

    async def dial(
        self, address: Address, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Open a connection without blocking the loop. Raises OSError or TimeoutError.

        If DNS fails or is slow, the host's last known addresses are used.
        """

    def prefetch(self, addresses: Iterable[str]) -> None:
        """Resolve the host names in these addresses in the background, so that ``dial`` works if DNS fails later.

        Call this regularly. Names that were looked up recently are skipped.
        """

    async def resolve(self, host: str, timeout_s: float) -> list[str]:
        """Look up all IPv4 and IPv6 addresses of a host, in canonical form and without duplicates.

        An IP address resolves to itself. Raises OSError if the lookup fails or takes longer than ``timeout_s``.
        """

    def is_local(self, host: str) -> bool:
        """Return whether this IP address belongs to this machine, in this network namespace."""

    def descriptor_limit(self) -> float:
        """Return how many files and sockets this process may have open."""

    def source_address(self, host: str) -> str:
        """Return the local IP address that reaches this IP address, or "" if there is no route. Nothing is sent."""

    async def call_blocking(self, work: Callable[[], T]) -> T:
        """Call the application's function on a new daemon thread. Cancelling the call leaves the function running.

        Raises what the function raises, or RuntimeError if no thread can be started.
        """

    def disk(self, directory: str) -> Disk:
        """Create and lock a data directory. Raises OSError, or BlockingIOError if another process holds the lock."""

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Queue ``work`` on the thread for slow disk calls, then call ``done`` on the loop with its error or None."""

    def on_work_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Like ``on_disk_thread``, but use a separate thread for long computations that release the GIL."""

    def on_tls_thread(
        self, address: str, work: Callable[[], Any], done: Callable[[BaseException | None], None]
    ) -> Timer:
        """Like ``on_work_thread``, for a step of a TLS handshake. Each remote address gets one thread at a time.

        Cancelling the result drops work that has not started, and then ``done`` is not called.
        """

    def start_sync_thread(self) -> SyncThread | None:
        """Start a sync thread. Returns None if that is not possible now, in which case use ``on_disk_thread``."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The identity that one side of a connection sends in the handshake.

    Attributes:
        role: ``"peer"``, ``"replica"``, ``"client"`` or ``"admin"``. A replica sends requests like a client, but
            authenticates like a peer.
        node_id: a peer's advertised address, or a client's display name such as ``hostname:pid``.
        incarnation: 16 random bytes that identify a peer's data directory or a client's process.
        cluster_id: 16 bytes, or empty while it is unknown.
        info: for peers, ``{"blank": bool, "joined": bool, "formed": {node id: incarnation}, "peers": [node id, …],
            "member_since": [int, int], "wall_ms": int, "silence_ms": int, "group_level": int}``. ``silence_ms`` is how
            long the peer refuses to vote after its last message from a leader.
        level: the highest data format version that this side can read.
    """

    role: str
    node_id: str
    incarnation: bytes
    cluster_id: bytes = b""
    info: Mapping[str, Any] = field(default_factory=dict)
    level: int = FORMAT_LEVEL

    @property
    def boot(self) -> Any:
        """A value that distinguishes two processes with the same node id."""
        return self.info.get("boot")


@dataclass(frozen=True, slots=True)
class Welcome:
    """The last handshake message, which a node sends to a client that it accepts.

    ``epoch`` identifies the node's current period as Raft leader, and is 0 on other nodes. ``leader`` is the leader's
    address, or empty if it is unknown. ``election_timeout_s`` comes from the node's hello, and is 0 if that has none.
    """

    node_id: str
    cluster_id: bytes
    epoch: int
    leader: str
    election_timeout_s: float = 0.0


class Connection(Protocol):
    """An authenticated connection, over a socket or in memory.

    Writes must be complete frames, but received data may be split at any point.

    The owner sets ``on_data`` and ``on_closed`` as soon as it gets the connection, and nothing is delivered before
    then. ``on_closed`` is called exactly once with the reason, even when the owner calls ``close`` itself. ``reason``
    is None while the connection is open.
    """

    id: int
    hello: Hello
    heard_at: float
    reason: str | None
    on_data: Callable[[bytes], None]
    on_closed: Callable[[str], None]

    def write(self, data: bytes) -> None:
        """Queue complete frames. A full buffer closes the connection, and a closed connection ignores writes."""

    def ask(self, waiting: dict[int, Any], number: int, request: object, frame: bytes, timeout_ms: int) -> bytes | None:
        """Send a request directly from the calling thread, if supported. See ``SharedSocket.ask``."""

    def unsent(self) -> int:
        """Return the number of written bytes that have not left this process yet."""

    def close(self, reason: str = "") -> None: ...


class PeerNetwork(Protocol):
    """Delivers frames between the nodes of a Raft group, in order, over at most one connection per peer.

    A frame is a msgpack payload without its length prefix. Frames are delivered only between the ``on_connected`` and
    ``on_disconnected`` calls for their connection.
    """

    on_frame: Callable[[str, bytes], None]
    on_connected: Callable[[str, Hello], None]
    on_disconnected: Callable[[str], None]

    def send(self, peer: str, payload: bytes) -> bool:
        """Send a payload. Returns False if the peer is not connected, or was dropped because its buffer was full."""

    def send_encoded(self, peer: str, frame: bytes) -> bool:
        """Send a frame that already has its length prefix, so that it can be encoded once for all peers."""

    def refusals(self) -> dict[str, CoordinationError]:
        """Return the error for each peer whose handshake was rejected. Unreachable peers are not included."""

    def connected(self) -> frozenset[str]: ...
    def add_peer(self, peer: str) -> None: ...
    def drop_peer(self, peer: str) -> None: ...
    def close(self) -> None: ...


class Content(Protocol):
    """Bytes, or an object that generates them lazily when sliced.

    Read each part only once, in order from start to end. Any thread may do so.
    """

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> bytes: ...


class StateLoader(Protocol):
    """Builds a new state from the pieces of a snapshot, while the state machine keeps its current one."""

    def feed(self, data: bytes, /) -> None:
        """Load the next piece. Invalid data is only reported by ``StateMachine.restore``."""

    def discard(self) -> None:
        """Free the unused state, or after ``restore`` the replaced one. This can be slow, and any thread may do it."""


class StateMachine(Protocol):
    """The replicated state machine. Methods are called in log order, and raise only the errors documented here."""

    def apply(self, index: int, term: int, command: bytes, /) -> None:
        """Apply a committed command. Raft's internal entries are not passed to this method.

        Raises CoordinationError if this node does not support the command's format. In that case nothing was applied,
        and no later command may be applied either.
        """

    def freeze(self) -> Callable[[], Content]:
        """Capture the current state, and return a function that encodes it.

        Call that function once, on any thread. Commands can still be applied while it runs.
        """

    def estimated_bytes(self) -> int:
        """Estimate the current size of a snapshot in bytes. The estimate may be too low."""

    def loader(self, size: int) -> StateLoader:
        """Start loading a snapshot of ``size`` bytes."""

    def restore(self, loader: Any) -> None:
        """Replace the state with the one that a ``loader`` has built. Raises ValueError if the snapshot is invalid."""

    def role_changed(self, leading: bool, term: int, leader: str | None) -> None:
        """Called when this node gains or loses leadership, or when the known leader changes."""


@dataclass(frozen=True, slots=True)
class ChangeOutcome:
    """The result of a membership change or a leadership transfer.

    Attributes:
        kind: ``"done"``, ``"refused"`` if nothing was changed, or ``"unsure"`` if this node lost leadership and the
            request should be retried on the next leader.
        text, hint: the error message and hint for a refusal.
        again: whether the same request may succeed later.
    """

    kind: Literal["done", "refused", "unsure"]
    text: str = ""
    hint: str = ""
    again: bool = False


class ReplicatedLog(Protocol):
    """The interface of the replicated log that the server uses."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def leader(self) -> str | None:
        """The advertised address of the Raft leader, or None if it is unknown."""

    def propose(self, command: bytes) -> int | None:
        """Append a command and replicate it. Returns its index, or None if this node is not the Raft leader.

        The command is committed when ``StateMachine.apply`` receives this index with the current term. If the index is
        applied with another term, the command was lost. If ``role_changed`` is called first, its outcome is unknown.
        """

    def replays(self, index: int) -> bool:
        """Return whether the entry was committed before this node first caught up with a leader after starting."""

    def has_fresh_majority(self) -> bool:
        """Return whether a majority has acknowledged a recent message from this leader.

        Recent means sent within the minimum election timeout, less an allowance for clock drift.
        """

    def change_members(self, add: bool, node_id: str, request: bytes, settled: Callable[[ChangeOutcome], None]) -> None:
        """Add or remove one member. ``settled`` is called once with the outcome, possibly before this returns.

        ``request`` is an id that stays the same when the request is retried.
        """

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        """Transfer leadership to ``to``, or to the member with the longest log if ``to`` is None.

        ``settled`` is called as in ``change_members``.
        """

    def status(self) -> NodeStatus:
        """Return the node's Raft status: its term, role, leader, members, log indexes and quorum state."""

    def close(self) -> None: ...
