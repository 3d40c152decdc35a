"""Finds a node's own address among its ``--peers``, so that all nodes can be started with the same line."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tenure.cluster.config import ANY_HOSTS, NodeConfig
from tenure.cluster.net.own_name import look_up
from tenure.cluster.platform.ports import Env
from tenure.cluster.storage import meta
from tenure.cluster.storage.storage import guarded
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError

LOOKUP_TIMEOUT_S: Final = 10.0
ADDRESS_FILE: Final = "address"
"""The file in a ``--data-dir`` that names its node. The meta file of a static group names only the bootstrap nodes."""


async def choose(env: Env, config: NodeConfig, reservations: ExitStack) -> NodeConfig:
    """Return ``config`` with the peer on this machine as its address. Raises UsageError if there is none.

    Of several, this takes the first free one that fits the data on disk, and keeps it until ``reservations`` closes.
    """
    local = await _local_peers(env, config.peers)
    choices = [replace(config, listen=peer, advertise=peer) for peer in local]
    if len(choices) == 1:
        return choices[0]

    owner = _owner(config.data_dir) if config.data_dir else ""
    # A default directory is named after its address. Those that exist come first, so that no data is left unused.
    for choice in sorted(choices, key=lambda each: each.ephemeral or not Path(each.directory).exists()):
        peer = Address.parse(choice.address)
        if owner in ("", choice.address) and _reserve(local[peer], peer.port, reservations):
            return choice
    if owner:
        why = "in use" if owner in map(str, local) else "not one of this machine's addresses in --peers"
        raise UsageError(
            f"data directory {config.data_dir!r} belongs to {owner}, which is {why}",
            "give each node its own --data-dir, and start the nodes that have data first",
        )
    raise UsageError(
        f"all of this machine's addresses in --peers are in use: {', '.join(map(str, local))}",
        "start only one node for each address, or stop the process that is using one",
    )


def remember(config: NodeConfig) -> None:
    """Note a running node's address in its ``--data-dir``. If that fails, a later start may ask for ``--listen``."""
    if config.data_dir:
        with suppress(OSError):
            Path(config.data_dir, ADDRESS_FILE).write_text(config.address + "\n", "utf-8")


async def _local_peers(env: Env, peers: Sequence[str]) -> dict[Address, str]:
    """Return the TCP addresses that belong to this machine, each with one of its local IP addresses."""
    addresses = [each for each in map(Address.parse, peers) if each.host not in ANY_HOSTS]
    local = {}
    unknown = []
    for address, found in (await look_up(env, addresses, LOOKUP_TIMEOUT_S)).items():
        if not found:
            unknown.append(address.host)
        elif ips := list(filter(env.is_local, found)):
            local[address] = min(ips, key=lambda ip: (Address(ip).is_loopback, ip))
    if not local:
        lookup = f" (cannot look up {', '.join(unknown)})" if unknown else ""
        raise UsageError(
            f"none of the peers {', '.join(peers)} is a TCP address of this machine{lookup}",
            "correct --peers, or pass --listen, with --advertise if the others reach this node at another address",
        )
    return local


def _owner(directory: str) -> str:
    """Return the address of the node whose data this is, or an empty string if there is no data."""
    meta_file = Path(directory, meta.NAME)
    address_file = Path(directory, ADDRESS_FILE)
    with guarded(directory):
        state = meta.decode(meta_file.read_bytes()) if meta_file.exists() else meta.PersistentState()
        noted = address_file.read_text("utf-8", "replace").strip() if address_file.exists() else ""
    bootstrap_node = next((address for address, each in state.formed.items() if each == state.incarnation), "")
    owner = state.address or noted or bootstrap_node
    if not owner and (state.joined or state.formed):
        raise UsageError(
            f"several peers are on this machine, and data directory {directory!r} could belong to any of them",
            "pass its node's address in --listen",
        )
    return owner


def _reserve(ip: str, port: int, reservations: ExitStack) -> bool:
    """Return whether a TCP port is free, and keep the nodes that start at the same moment from choosing it.

    The UDP port with the same number serves as a lock, which works across directories and ends with its process.
    """
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    lock = reservations.enter_context(socket.socket(family, socket.SOCK_DGRAM))
    try:
        lock.bind((ip, port))
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((ip, port))
    except OSError as error:
        lock.close()
        # The node explains any other error when it tries to listen.
        return error.errno != errno.EADDRINUSE
    return True
