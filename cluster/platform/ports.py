"""The interfaces between the parts of a node.

Knows: what each part needs from the others. Must not know: how they do it. Clocks, timers, random numbers, sockets, files and threads all
come through ``Env``, so that a simulation can run the same code.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.core.errors import CoordinationError
from tenure.core.runtime.address import Address
from tenure.core.runtime.env import Timers


class Listener(Protocol):
    """A listening socket. ``address`` has the real port, even if 0 was asked for."""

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
    """The files of one data directory, by their names in it. Every call may raise OSError."""

    def open(self, name: str, *, create: bool = False) -> File: ...
    def exists(self, name: str) -> bool: ...
    def listdir(self) -> list[str]: ...
    def read(self, name: str) -> bytes: ...
    def rename(self, old: str, new: str) -> None: ...
    def remove(self, name: str) -> None: ...
    def sync_directory(self) -> None: ...
    def free_bytes(self) -> int: ...
    def close(self) -> None: ...


class SyncThread(Protocol):
    """A thread that only makes bytes durable. It never needs the interpreter, which a busy application keeps for milliseconds."""

    def write(self, file: File, data: bytes, offset: int, done: Callable[[BaseException | None], None]) -> None:
        """Write and sync. Then call ``done`` on the loop with the OSError or None. Wait for that before the next write."""

    def stop(self, within_s: float) -> bool:
        """End the thread, and call no ``done`` any more. Returns False if it still writes after this time."""


class Env(Timers, Protocol):
    """The environment of a node or client. Times are in seconds. Call the methods on the thread of the event loop."""

    async def listen(
        self,
        address: Address,
        factory: Callable[[], asyncio.Protocol],
        backlog: int = 1024,
        make_room: Callable[[], bool] | None = None,
    ) -> Listener:
        """Accept connections. ``make_room`` is called when file descriptors are short. It closes a connection, or returns False."""

    async def dial(
        self, address: Address, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Open a connection without blocking the loop. Raises OSError or TimeoutError."""

    def disk(self, directory: str) -> Disk:
        """Create and lock a data directory. Raises OSError; BlockingIOError if another process has it."""

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Run ``work`` on the thread for slow disk calls, in order. Then call ``done`` on the loop with its error or None."""

    def on_work_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        """Do the same on another thread, for long computations that release the interpreter."""

    def start_sync_thread(self) -> SyncThread | None:
        """Return None if there can be none now. Use the disk thread then."""


@dataclass(frozen=True, slots=True)
class Hello:
    """How one side of a connection introduces itself in the handshake.

    Attributes:
        role: ``"peer"``, ``"client"`` or ``"admin"``.
        node_id: a peer's advertised address, or a client's name for people, ``hostname:pid``.
        incarnation: 16 bytes: the id of a peer's data directory, or of a client's process.
        cluster_id: 16 bytes, or empty while it is unknown.
        info: for peers: ``{"blank": bool, "joined": bool, "formed": {node id: incarnation}, "peers": [node id, …],
            "member_since": [int, int], "wall_ms": int, "silence_ms": int, "group_level": int}``. For ``silence_ms`` after it has heard a
            leader, the peer refuses its vote.
        level: the highest format level that this side reads.
    """

    role: str
    node_id: str
    incarnation: bytes
    cluster_id: bytes = b""
    info: Mapping[str, Any] = field(default_factory=dict)
    level: int = FORMAT_LEVEL

    @property
    def boot(self) -> Any:
        """What tells apart two processes with the same node id: see ``boot_of``."""
        return self.info.get("boot")


def boot_of(boot_key: bytes) -> bytes:
    """Return what a node shows of its process's key. Only processes of its machine get the key, so only they can report its end."""
    return hashlib.sha256(boot_key).digest()[:8]


@dataclass(frozen=True, slots=True)
class Welcome:
    """A node's answer to a client that it accepts. ``epoch`` is 0 if it is not the raft leader. ``leader`` is an address, or empty."""

    node_id: str
    cluster_id: bytes
    epoch: int
    leader: str


class Connection(Protocol):
    """An authenticated connection, over a socket or in memory. Whole frames go out; any pieces of frames come in.

    The owner sets ``on_data`` and ``on_closed`` as soon as it gets the connection. Nothing is delivered before that. ``on_closed`` is
    called exactly once, with the reason, also after ``close``. ``reason`` is None while the connection is open.
    """

    id: int
    hello: Hello
    heard_at: float
    reason: str | None
    on_data: Callable[[bytes], None]
    on_closed: Callable[[str], None]

    def write(self, data: bytes) -> None:
        """Queue whole frames. A full buffer closes the connection. On a closed connection this does nothing."""

    def ask(self, waiting: dict[int, Any], number: int, request: object, frame: bytes, timeout_ms: int) -> bytes | None:
        """Write a request on its caller's thread, if this connection can do that: see ``SharedSocket.ask``."""

    def unsent(self) -> int:
        """Return the number of written bytes that have not left this process yet."""

    def close(self, reason: str = "") -> None: ...


class PeerNetwork(Protocol):
    """Carries frames between the nodes of a raft group, in order, over at most one connection per peer.

    A frame is a payload (msgpack bytes) without its length prefix. Frames are delivered only between ``on_connected`` and
    ``on_disconnected`` of their connection.
    """

    on_frame: Callable[[str, bytes], None]
    on_connected: Callable[[str, Hello], None]
    on_disconnected: Callable[[str], None]

    def send(self, peer: str, payload: bytes) -> bool:
        """Return False if the peer is not connected, or if its buffer is full, which closes the connection."""

    def send_encoded(self, peer: str, frame: bytes) -> bool:
        """Send a frame that has its length prefix. So it can be encoded once for all peers."""

    def refusals(self) -> dict[str, CoordinationError]:
        """Return why this node and a peer do not accept each other, by peer. Peers that do not answer are not in it."""

    def connected(self) -> frozenset[str]: ...
    def add_peer(self, peer: str) -> None: ...
    def drop_peer(self, peer: str) -> None: ...
    def close(self) -> None: ...


class Content(Protocol):
    """Bytes, or something that makes them as you take slices. Take each part once, from the beginning to the end, on any thread."""

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> bytes: ...


class StateMachine(Protocol):
    """The state that the log changes. Calls come in the log's order and raise only the errors named here."""

    def apply(self, index: int, term: int, command: bytes) -> None:
        """Apply a committed command. The engine's own entries are left out.

        Raises CoordinationError if this node does not know its format. Nothing was applied then, and no later command may be.
        """

    def freeze(self) -> Callable[[], Content]:
        """Return a function that encodes the current state. Call it once, on any thread, while this goes on applying."""

    def estimated_bytes(self) -> int:
        """Return about how large a snapshot would be now, or less."""

    def restore(self, state: bytes) -> None:
        """Replace the state. Raises ValueError if the bytes are not a state."""

    def role_changed(self, leading: bool, term: int, leader: str | None) -> None:
        """This node became the raft leader or lost that role, or it learned the leader's address, or that there is none."""


@dataclass(frozen=True, slots=True)
class ChangeOutcome:
    """The result of a change of the raft group.

    Attributes:
        kind: ``"refused"``: nothing was changed. ``"unsure"``: this node no longer leads; ask the next leader.
        text, hint: why it was refused.
        again: whether the same request may succeed later.
    """

    kind: Literal["done", "refused", "unsure"]
    text: str = ""
    hint: str = ""
    again: bool = False


class ReplicatedLog(Protocol):
    """The replicated log, as the server uses it."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def leader(self) -> str | None:
        """The advertised address of the raft leader, if it is known."""

    def propose(self, command: bytes) -> int | None:
        """Append a command and send it to the followers. Returns its index, or None if this node is not the raft leader.

        The command is committed when ``StateMachine.apply`` gets this index with the current term. After another term at this index, or
        after ``role_changed``, the command is lost or its fate is unknown.
        """

    def replays(self, index: int) -> bool:
        """Whether the entry was committed before this node, since its start, had caught up with a leader."""

    def has_fresh_majority(self) -> bool:
        """Return whether a majority has answered a message that is younger than the shortest election timeout, less drift."""

    def node_ended(self, boot_key: bytes) -> None:
        """The node process with this key has ended. If it was the raft leader, the others elect a new one at once."""

    def change_members(self, add: bool, node_id: str, request: bytes, settled: Callable[[ChangeOutcome], None]) -> None:
        """Add or remove one member. ``settled`` is called once, possibly before this returns.

        ``request``: an id, which a repeated request has again.
        """

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        """Let another member lead; None: the one with the longest log. ``settled`` is called as above."""

    def status(self) -> dict[str, Any]:
        """Return term, role, leader, members with match index and lag, commit_index, applied_index, has_quorum and ``abreast``.

        ``abreast``: since its start, this node has once applied all committed entries, or without a majority all that it has.
        """

    def close(self) -> None: ...
