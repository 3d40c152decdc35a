"""Implements ``join_or_connect``, which shares one node among all processes on a machine.

Every process tries to lock the same file. The process that gets the lock runs the node, which also listens on a Unix
socket next to that file, and the other processes connect as clients. When that process exits, the system releases the
lock and another process starts the node with the same data directory. To the Raft group, this looks like a restart of
one node.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from typing import Final

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.witness import Witness
from tenure.cluster.drain import NodeDrain
from tenure.cluster.net.tls import Credentials
from tenure.cluster.node import Node, NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import LockedFile, touch
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.core.arguments import Seconds
from tenure.core.errors import CoordinationError, Unavailable, UsageError
from tenure.core.runtime import logs
from tenure.core.runtime.address import Address
from tenure.core.runtime.env import process_id
from tenure.core.runtime.io_thread import IoService, IoThread

logger = logs.Logger(__name__)

LOCK_SUFFIX: Final = ".lock"
LOCK_RETRY_S: Final = 0.1
# Processes that wait for the lock touch its file on each attempt. After this long without a change, none is left.
SUCCESSOR_EXPIRY_S: Final = 1.0
# How often the node's process checks that its lock file still exists, because temp directory cleaners may delete it.
LOCK_FILE_CHECK_S: Final = 0.25
# How long to keep trying to start the node after getting the lock. The data directory may still be in use by an exiting
# process, or by a node whose lock file was deleted.
START_TIMEOUT_S: Final = 2.0
RETRY_S: Final = 0.05
FAILURE_BACKOFF_S: Final = 2.0
FAILURE_BACKOFF_MAX_S: Final = 30.0
STATUS_TIMEOUT_S: Final = 1.0


class SharedNode:
    """Runs the machine's shared node while this process holds the lock, and connects the client to that node.

    The node may be running in another process. This class implements the client's ``Connector``, and is used on the I/O
    thread's event loop.
    """

    def __init__(self, env: Env, config: NodeConfig, socket: Address, drain_s: float) -> None:
        self._env = env
        self._config = dataclasses.replace(config, also_listen=(socket,))
        self._socket = socket
        own, tls = config.address, None if config.tls is None else Credentials(config.tls)
        self._sockets = TcpConnector([own, *(peer for peer in config.peers if peer != own)], config.secrets, tls=tls)
        self.endpoints = self._sockets.endpoints
        self._node: Node | None = None
        self.drain = NodeDrain(
            env, self._sockets, drain_s, lambda: self._node, self.close, has_successor=self._has_successor
        )
        self._failure: CoordinationError | None = None
        self._witness: Witness | None = None
        self._lock: LockedFile | None = None
        self._lock_modified_ns = 0
        self._successor_seen_at = float("-inf")
        self._blocked_since: float | None = None
        self._backoff_s = FAILURE_BACKOFF_S
        self._settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._running = env.spawn(self._run(), "tenure-shared-node")

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        if address != self._config.address:
            return await self._sockets.open(env, address, hello)
        if self._node is not None:
            return await self._node.open_client(hello)
        return await self._sockets.open(env, str(self._socket), hello)

    def register_with(self, witness: Witness | None) -> None:
        """Let other processes on this machine report the node's crash whenever this process is running it."""
        self._witness = witness
        if witness is not None and self._node is not None:
            witness.register(self._node.net.boot_key)

    async def settle(self) -> None:
        """Wait until this process or another one runs the node. Raises the error if starting it here fails."""
        await asyncio.shield(self._settled)

    async def ready(self, client: RaftBackend, limit_s: float) -> None:
        """Wait until a Raft leader is known.

        Raises:
            Unavailable: there was no leader within ``limit_s``.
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
                if (await client.run_async(client.status(max(0.001, min(STATUS_TIMEOUT_S, left))))).leader:
                    return
            except Unavailable:
                if left <= STATUS_TIMEOUT_S:
                    raise
            if left <= 0:
                raise Unavailable(
                    f"the node at {self._socket} found no Raft leader within {limit_s:g} s",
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
        """Keep trying to get the lock, and run the node while this process holds it."""
        try:
            while True:
                try:
                    pause_s = await self._try_to_run_node()
                except Exception as error:
                    if not self._settled.done():
                        self._settled.set_exception(error)
                        return
                    # Keep retrying, because the cause may be a temporary shortage of file descriptors or memory.
                    known = isinstance(error, CoordinationError)
                    logger.error(
                        "shared_node.takeover_failed node=%s reason=%s", self._config.address, error, exc_info=not known
                    )
                    pause_s = self._back_off()
                self._unlock()
                await asyncio.sleep(pause_s)
        finally:
            self._unlock()

    async def _try_to_run_node(self) -> float:
        """Run the node if this process gets the lock. Returns the seconds to wait before the next attempt."""
        if not self._take_lock():
            self._blocked_since = None
            self._settle()
            return LOCK_RETRY_S
        self._failure = None
        try:
            node = await Node.start(self._env, self._config, lambda why: None)
        except CoordinationError:
            now = self._env.clock()
            self._blocked_since = self._blocked_since or now
            if now - self._blocked_since < START_TIMEOUT_S:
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
                await asyncio.sleep(LOCK_FILE_CHECK_S)
                self._keep_lock()
                self._look_for_successor()
        finally:
            node.close()
        self._node, self._failure = None, node.failure
        await node.net.wait_closed()
        # The node failed, so back off to let another process take over. Reset the backoff if the node ran for a long
        # time.
        if self._env.clock() - started > FAILURE_BACKOFF_MAX_S:
            self._backoff_s = FAILURE_BACKOFF_S
        return self._back_off()

    def _back_off(self) -> float:
        pause_s, self._backoff_s = self._backoff_s, min(2 * self._backoff_s, FAILURE_BACKOFF_MAX_S)
        return pause_s

    def _take_lock(self) -> bool:
        path = self._socket.path + LOCK_SUFFIX
        try:
            self._lock = LockedFile(path)
        except BlockingIOError:
            touch(path)
            return False
        except OSError as error:
            raise UsageError(
                f"the lock file {path} cannot be used: {error.strerror or error}",
                "run all processes as the same user, and put socket_path in a directory that this user can write to",
            ) from error
        self._lock.write_note(f"{process_id()}\n")
        return True

    def _keep_lock(self) -> None:
        """Recreate and lock the lock file if it was deleted.

        Until then, other processes can get the lock but fail to start the node, because its data directory is in use.
        """
        old = self._lock
        if old is not None and not old.in_place:
            with contextlib.suppress(UsageError):
                if self._take_lock():
                    old.close()
                    logger.warning("shared_node.lock_restored path=%s", self._socket.path + LOCK_SUFFIX)

    def _look_for_successor(self) -> None:
        if self._lock is not None and (modified_ns := self._lock.modified_ns()) != self._lock_modified_ns:
            self._lock_modified_ns, self._successor_seen_at = modified_ns, self._env.clock()

    def _has_successor(self) -> bool:
        return self._env.clock() - self._successor_seen_at < SUCCESSOR_EXPIRY_S

    def _settle(self) -> None:
        if not self._settled.done():
            self._settled.set_result(None)

    def _unlock(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None


def socket_address(path: object) -> Address:
    text = str(path)
    address = Address.parse(text if text.startswith("unix:") else f"unix:{text}", what="socket_path")
    if not address.path.startswith("/"):
        raise UsageError(
            f"socket_path {text!r} is not absolute", "pass an absolute path, so that all processes use the same file"
        )
    return address


def open_shared(
    config: NodeConfig, socket: Address, timeout: Seconds, node_id: str | None, drain_s: float, ready_timeout_s: float
) -> RaftBackend:
    io = IoThread("tenure-node", RealEnv)

    async def create_shared_node() -> SharedNode:
        return SharedNode(io.env, config, socket, drain_s)

    try:
        shared = io.run(IoService(io, create_shared_node, _stop_shared_node).begin())
        io.run(shared.settle())
        client = RaftBackend(shared, timeout=timeout, node_id=node_id, io=io, at_close=shared.drain.close)
        client.shutdown.drain = shared.drain
        client.enable_death_detection()
        io.env.call_from_thread(shared.register_with, client.witness)
        with contextlib.ExitStack() as undo:
            undo.callback(client.close, 0.0)
            if ready_timeout_s:
                io.run(shared.ready(client, ready_timeout_s))
            undo.pop_all()
        return client
    except BaseException:
        io.stop()
        raise


async def _stop_shared_node(shared: SharedNode) -> None:
    shared.close()
    await shared.wait_closed()
