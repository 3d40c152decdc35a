"""Opens coordinators that embed a Raft node. Separate from ``_connect`` so that store users never import Raft code."""

from __future__ import annotations

import functools
from collections.abc import Iterable

from tenure._connect import awaitable
from tenure._coordinator import AsyncCoordinator, Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.drain import DRAIN_TIMEOUT_S
from tenure.cluster.embedded import READY_TIMEOUT_S, node_config, open_embedded, open_local
from tenure.cluster.net.secrets import Secret
from tenure.cluster.net.secrets import Secrets as Secrets
from tenure.cluster.net.secrets import read_secrets as read_secrets
from tenure.cluster.net.tls import Tls as Tls
from tenure.cluster.shared_node import open_shared, socket_address
from tenure.cluster.storage import Durability
from tenure.core.arguments import Seconds, limit_s
from tenure.core.backend import TIMEOUT_S
from tenure.core.runtime.waiters import report_blocked_loop


def join(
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
    ready_timeout: Seconds = READY_TIMEOUT_S,
    drain_timeout: Seconds = DRAIN_TIMEOUT_S,
) -> Coordinator:
    """Run a node of a Raft group inside this process, and return a coordinator that uses the group.

    Use this only in long-running processes. Short-lived programs should use ``connect``, because the group can lose its
    majority when a node exits.

    Args:
        listen: the address on which this node accepts connections from other nodes and from clients.
        peers: the addresses of all members. Use the same list on every node; it may include this node's own address.
        single: run a Raft group with only this node. There is no failover when the process exits, so you must opt in
            explicitly.
        data_dir: the directory for this node's Raft log and snapshots, which no other node may use. Defaults to
            ``./tenure-data/<address>``.
        ephemeral: store nothing on disk. After each start, the node copies the state from the other nodes before it
            votes.
        durability: ``"fsync"`` keeps the log safe from power failures. ``"process"`` only protects it from a crash of
            the process.
        node_id: the label that identifies this lease holder in listings and logs. Defaults to ``hostname:pid``.
        secret: the secret shared by all nodes and clients, or a mapping with a separate secret for each of ``"peer"``,
            ``"client"`` and ``"admin"``.
        tls: the certificate files for TLS. By default, TLS is off.
        insecure: allow other machines to connect although there is neither a secret nor TLS.
        advertise: the address at which the other nodes reach this node, if it differs from ``listen``.
        election: how long the group waits for an unresponsive leader before it elects a new one: ``"low"`` (0.15 to 0.3
            s), ``"default"`` (0.3 to 0.6 s) or ``"region"`` (1 to 2 s).
        metrics: the address on which to serve Prometheus metrics.
        metrics_names: the lease names whose holders are included in the metrics.
        ready_timeout: seconds to wait for a Raft leader, from 0 to 1 day. Pass 0 to return immediately, so that your
            program can start before the other members. Until they are running, operations raise ``Unavailable``, and
            latches and schedules wait.
        drain_timeout: seconds, from 0 to 1 day. If the other nodes need this one for their quorum, ``close`` keeps it
            running for up to this long, so that they can finish their work and release their leases.

    Returns:
        A coordinator. Closing it also stops the node. In a forked child, it acts as a client of this node and its
        peers.

    Raises:
        UsageError: an argument is invalid, or an address or directory cannot be used. Nothing was started.
        Unavailable: no Raft leader was elected within ``ready_timeout``, because too few members are running.
        AuthenticationError, ProtocolError: no Raft leader was elected, and this node and a member rejected each other,
            for example because their secrets or peer lists differ.
        CoordinationError: the data directory is damaged, or the node had to stop, for example because the disk is full
            or the node was removed from the Raft group.
    """
    config = node_config(
        listen, peers, single, data_dir, ephemeral, durability, secret, tls, insecure, advertise, election,
        metrics, metrics_names,
    )  # fmt: skip
    client, open_in_child = open_embedded(
        config, node_id, limit_s(ready_timeout, "ready_timeout"), limit_s(drain_timeout, "drain_timeout")
    )
    return Coordinator(client, open_in_child, node_id)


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
    """Share one Raft node among all processes on this machine, such as the workers of a prefork server.

    Call this in each process with the same arguments. A forked child joins automatically when it first uses the
    coordinator. One process runs the node, and the others connect to it over a Unix socket. When that process exits,
    another one restarts the node with the same data directory within about a second. The coordinators, leases and
    sessions of the other processes remain valid.

    Args:
        socket_path: the absolute path of the Unix socket, as a string or ``pathlib.Path``. Its directory must exist. A
            lock file next to the socket contains the process id of the node. Without a ``secret``, any user with write
            access to the directory can connect.
        timeout: the coordinator's default timeout in seconds, from 0.001 to 1 day.
        ready_timeout: seconds to wait for a Raft leader, from 0 to 1 day. As with ``join``, 0 returns immediately.

    The other arguments are the same as for ``join``. Do not combine ``ephemeral`` with ``single``: all leases would be
    lost when the node's process exits, and the next node would grant leases that other processes still hold.

    Returns:
        A coordinator. If the node runs in this process, closing the coordinator stops it, and another process takes
        over.

    Raises:
        UsageError: an argument is invalid, or an address, directory or lock file cannot be used. Nothing was started.
        Unavailable: there was no Raft leader within ``ready_timeout``.
        CoordinationError: the data directory is damaged, or the node runs in this process and had to stop, for example
            because the disk is full or the node was removed from the Raft group. The message gives the reason.
    """
    config = node_config(
        listen, peers, single, data_dir, ephemeral, durability, secret, tls, insecure, advertise, election,
        metrics, metrics_names,
    )  # fmt: skip
    socket = socket_address(socket_path)
    ready_timeout_s = limit_s(ready_timeout, "ready_timeout")
    drain_s = limit_s(drain_timeout, "drain_timeout")
    report_blocked_loop()
    open_backend = functools.partial(open_shared, config, socket, timeout, node_id, drain_s)
    return Coordinator(open_backend(ready_timeout_s), functools.partial(open_backend, 0.0), node_id)


def local(*, node_id: str | None = None) -> Coordinator:
    """Return an in-memory coordinator, for tests and for programs that run as a single process.

    It uses no network and no files. Leases behave as they do in a Raft group, and the coordinator is allowed to revoke
    them. Each call returns an independent coordinator with its own leases.
    """
    return Coordinator(open_local(node_id))


join_async = awaitable(join)
join_or_connect_async = awaitable(join_or_connect)


def local_async(*, node_id: str | None = None) -> AsyncCoordinator:
    """The asyncio version of ``tenure.local``. It returns immediately, so do not await it."""
    return local(node_id=node_id).aio


def raft_of(coordinator: Coordinator) -> RaftBackend:
    """Return the coordinator's Raft client. Raises UsageError if the coordinator uses another backend."""
    backend = coordinator._backend
    if not isinstance(backend, RaftBackend):
        raise backend._unsupported("this command")
    return backend
