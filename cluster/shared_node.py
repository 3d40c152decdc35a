"""One node for all processes of a machine: ``join_or_connect``.

Every process tries to lock the same file. The one that succeeds runs the node, which also listens on the Unix socket beside that file.
The others are its clients. When the process ends, the system releases the lock, and another process starts the node again with the same
data directory. The raft group sees one node that restarted.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Iterable
from typing import Final

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.witness import Witness
from tenure.cluster.drain import DRAIN_TIMEOUT_S, NodeDrain
from tenure.cluster.embedded import READY_TIMEOUT_S, node_config
from tenure.cluster.net.secrets import Secret
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.node import Node, NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import LockedFile
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.storage import Durability
from tenure.core.arguments import Seconds, limit_s
from tenure.core.backend import TIMEOUT_S
from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, Unavailable, UsageError
from tenure.core.runtime.address import Address
from tenure.core.runtime.env import process_id
from tenure.core.runtime.io_thread import IoService, IoThread
from tenure.core.runtime.waiters import report_blocked_loop

logger = logging.getLogger(__name__)

LOCK_SUFFIX: Final = ".lock"
TRY_EVERY_S: Final = 0.1
# How often the node's process looks after its lock file. Tools that clean directories remove it.
KEEP_EVERY_S: Final = 0.25
# The lock may be free while the data directory is still in use: by a process that is ending, or by a node whose lock file was removed.
PATIENCE_S: Final = 2.0
RETRY_S: Final = 0.05
AFTER_FAILURE_S: Final = 2.0
AFTER_FAILURE_MAX_S: Final = 30.0
STATUS_TIMEOUT_S: Final = 1.0


class SharedNode:
    """This process's part in the machine's node: it runs the node if it has the lock, and connects clients to it in any case.

    A ``Connector`` of the client, used on the I/O thread's loop.
    """

    def __init__(self, env: Env, config: NodeConfig, socket: Address, drain_s: float) -> None:
        self._env = env
        self._config = dataclasses.replace(config, also_listen=(socket,))
        self._socket = socket
        own, tls = config.address, None if config.tls is None else Credentials(config.tls)
        self._sockets = TcpConnector([own, *(peer for peer in config.peers if peer != own)], config.secrets, tls=tls)
        self.endpoints = self._sockets.endpoints
        self._node: Node | None = None
        self.drain = NodeDrain(env, self._sockets, drain_s, lambda: self._node, self.close, shared=True)
        self._failure: CoordinationError | None = None
        self._witness: Witness | None = None
        self._lock: LockedFile | None = None
        self._blocked_since: float | None = None
        self._after_failure_s = AFTER_FAILURE_S
        self._settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._running = env.spawn(self._run(), "tenure-shared-node")

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        if address != self._config.address:
            return await self._sockets.open(env, address, hello)
        if self._node is not None:
            return await self._node.open_client(hello)
        return await self._sockets.open(env, str(self._socket), hello)

    def register_with(self, witness: Witness | None) -> None:
        """Let the other processes report the end of the node, whenever this process runs it."""
        self._witness = witness
        if witness is not None and self._node is not None:
            witness.register(self._node.net.boot_key)

    async def settle(self) -> None:
        """Wait until this process runs the node, or knows that another one does. Raises the error that keeps it from running it."""
        await asyncio.shield(self._settled)

    async def ready(self, coordinator: Coordinator, limit_s: float) -> None:
        """Wait until a raft leader is known.

        Raises:
            Unavailable: none within ``limit_s``.
            CoordinationError: the node runs in this process and had to stop.
        """
        until = self._env.clock() + limit_s
        while True:
            left = until - self._env.clock()
            if self._failure is not None:
                raise self._failure
            if self._node is not None:
                await self._node.ready(left)
            try:
                if (await coordinator.aio.status(timeout=max(0.001, min(STATUS_TIMEOUT_S, left)))).leader:
                    return
            except Unavailable:
                if left <= STATUS_TIMEOUT_S:
                    raise
            if left <= 0:
                raise Unavailable(
                    f"the node behind {self._socket} found no raft leader within {limit_s:g} s",
                    "start a majority of the nodes, and check the addresses in peers",
                )
            await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        """Stop the node, if it runs here, and let another process take over."""
        self._running.cancel()
        if self._node is not None:
            self._node.close()
        self._unlock()

    async def wait_closed(self) -> None:
        await asyncio.wait({self._running})
        if self._node is not None:
            await self._node.net.wait_closed()

    async def _run(self) -> None:
        """Try for the lock again and again. Run the node while this process has it."""
        try:
            while True:
                try:
                    pause_s = await self._try()
                except Exception as error:
                    if not self._settled.done():
                        self._settled.set_exception(error)
                        return
                    # Files or memory may be short for a moment only.
                    known = isinstance(error, CoordinationError)
                    logger.error(
                        "shared_node.takeover_failed node=%s reason=%s", self._config.address, error, exc_info=not known
                    )
                    pause_s = self._back_off()
                self._unlock()
                await asyncio.sleep(pause_s)
        finally:
            self._unlock()

    async def _try(self) -> float:
        """Run the node, if this process gets the lock. Returns the seconds to wait before the next try."""
        if not self._take_lock():
            self._blocked_since = None
            self._settle()
            return TRY_EVERY_S
        self._failure = None
        try:
            node = await Node.start(self._env, self._config, lambda why: None)
        except CoordinationError:
            now = self._env.clock()
            self._blocked_since = self._blocked_since or now
            if now - self._blocked_since < PATIENCE_S:
                return RETRY_S
            self._blocked_since = None
            raise
        self._blocked_since = None
        self._node, started = node, self._env.clock()
        self.register_with(self._witness)
        logger.info("shared_node.started node=%s socket=%s pid=%d", self._config.address, self._socket, process_id())
        self._settle()
        try:
            while node.failure is None:
                await asyncio.sleep(KEEP_EVERY_S)
                self._keep_lock()
        finally:
            node.close()
        self._node, self._failure = None, node.failure
        await node.net.wait_closed()
        # Another process may have more luck.
        if self._env.clock() - started > AFTER_FAILURE_MAX_S:
            self._after_failure_s = AFTER_FAILURE_S
        return self._back_off()

    def _back_off(self) -> float:
        pause_s, self._after_failure_s = self._after_failure_s, min(2 * self._after_failure_s, AFTER_FAILURE_MAX_S)
        return pause_s

    def _take_lock(self) -> bool:
        path = self._socket.path + LOCK_SUFFIX
        try:
            self._lock = LockedFile(path)
        except BlockingIOError:
            return False
        except OSError as error:
            raise UsageError(
                f"the lock file {path} cannot be used: {error.strerror or error}",
                "let all processes run as one user, and give a socket_path in a directory that it may write to",
            ) from error
        self._lock.write_note(f"{process_id()}\n")
        return True

    def _keep_lock(self) -> None:
        """Create and lock the file again if it was removed. Until then other processes try in vain to start the node."""
        old = self._lock
        if old is not None and not old.in_place:
            with contextlib.suppress(UsageError):
                if self._take_lock():
                    old.close()
                    logger.warning("shared_node.lock_restored path=%s", self._socket.path + LOCK_SUFFIX)

    def _settle(self) -> None:
        if not self._settled.done():
            self._settled.set_result(None)

    def _unlock(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None


def _socket_address(path: object) -> Address:
    text = str(path)
    address = Address.parse(text if text.startswith("unix:") else f"unix:{text}", what="socket_path")
    if not address.path.startswith("/"):
        raise UsageError(
            f"socket_path {text!r} is not absolute", "every process must mean the same file: begin it with /"
        )
    return address


def join_or_connect(
    socket_path: object,
    listen: str,
    peers: str | Iterable[str] = (),
    *,
    single: bool = False,
    data_dir: str | None = None,
    ephemeral: bool = False,
    durability: Durability = "fsync",
    node_id: str | None = None,
    secret: Secret = None,
    tls: Tls | None = None,
    insecure: bool = False,
    advertise: str | None = None,
    election: str = "default",
    metrics: str | None = None,
    metrics_names: Iterable[str] = (),
    timeout: Seconds = TIMEOUT_S,
    ready_timeout: Seconds = READY_TIMEOUT_S,
    drain_timeout: Seconds = DRAIN_TIMEOUT_S,
) -> Coordinator:
    """Run one node of a raft group for all processes of this machine, such as the workers of a prefork server.

    Call this in each process with the same arguments. A forked child takes part by itself, on first use. One process runs the node, and
    the others connect to it over a Unix socket. When that process ends, another one starts the node again with the same data directory,
    within about a second. Coordinators, leases and sessions of the other processes go on.

    Args:
        socket_path: absolute path of the Unix socket, as text or ``pathlib.Path``. Its directory must exist. A lock file beside the socket
            holds the id of the node's process. Without a ``secret``, everybody who may write to the directory may connect.
        timeout: seconds, 0.001 to 1 day: the coordinator's default.
        ready_timeout: seconds to wait for a raft leader, 0 to 1 day; 0 returns at once, as for ``join``.

    The other arguments are those of ``join``. Do not combine ``ephemeral`` with ``single``: the leases are lost when the node's process
    ends, and the next node grants names that other processes still hold.

    Returns:
        A coordinator. If the node runs in this process, closing the coordinator stops it, and another process takes over.

    Raises:
        UsageError: a bad argument, an address, directory or lock file that cannot be used. Nothing was started.
        Unavailable: no raft leader within ``ready_timeout``.
        CoordinationError: the data directory is damaged, or the node runs in this process and had to stop (a full disk, a removal from the
            raft group). The message gives the reason.
    """
    config = node_config(
        listen,
        peers,
        single,
        data_dir,
        ephemeral,
        durability,
        secret,
        tls,
        insecure,
        advertise,
        election,
        metrics,
        metrics_names,
    )
    socket = _socket_address(socket_path)
    patience_s = limit_s(ready_timeout, "ready_timeout")
    drain_s = limit_s(drain_timeout, "drain_timeout")
    report_blocked_loop()
    take_part = functools.partial(_take_part, config, socket, timeout, node_id, drain_s)
    return Coordinator(take_part(patience_s), functools.partial(take_part, 0.0), node_id)


def _take_part(
    config: NodeConfig, socket: Address, timeout: Seconds, node_id: str | None, drain_s: float, patience_s: float
) -> RaftBackend:
    io = IoThread("tenure-node", RealEnv)

    async def take() -> SharedNode:
        return SharedNode(io.env, config, socket, drain_s)

    try:
        seat = io.run(IoService(io, take, _end).begin())
        io.run(seat.settle())
        client = RaftBackend(seat, timeout=timeout, node_id=node_id, io=io, at_close=seat.drain.close)
        client.shutdown.drain = seat.drain
        client.let_others_watch()
        io.env.call_from_thread(seat.register_with, client.witness)
        with contextlib.ExitStack() as undo:
            undo.callback(client.close, 0.0)
            if patience_s:
                io.run(seat.ready(Coordinator(client), patience_s))
            undo.pop_all()
        return client
    except BaseException:
        io.stop()
        raise


async def _end(seat: SharedNode) -> None:
    seat.close()
    await seat.wait_closed()
