"""Reaches a Raft group from the ``CLIENT`` options, even if they name a node that is no member of it."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from tenure._options import open_coordinator, read_tls
from tenure.runtime.errors import Unavailable

if TYPE_CHECKING:
    from tenure._coordinator import Coordinator
    from tenure.cluster.client.group_discovery import DiscoveredGroup
    from tenure.cluster.client.link.connector import TcpConnector
    from tenure.cluster.platform.env import RealEnv
    from tenure.runtime.io_thread import IoThread


def _connector(args: argparse.Namespace) -> TcpConnector:
    from tenure.cluster.client.link.connector import TcpConnector
    from tenure.cluster.net.discovery import Discovery, parse_discover
    from tenure.cluster.net.secrets import Secrets
    from tenure.cluster.net.tls import Credentials

    tls = None if (files := read_tls(args)) is None else Credentials(files)
    discovery = None if args.discover is None else Discovery(parse_discover(args.discover), tls)
    return TcpConnector(list(args.connect or ()), Secrets.of(args.secret_file), args.timeout, tls, discovery)


@contextmanager
def direct_access(args: argparse.Namespace) -> Iterator[tuple[IoThread[RealEnv], TcpConnector, list[str]]]:
    """Yield what is needed to ask single nodes, and the addresses that the options stand for."""
    from tenure.cluster.platform.env import RealEnv
    from tenure.runtime.io_thread import IoThread

    connector = _connector(args)
    io = IoThread("tenure-operator", RealEnv)
    try:
        addresses = connector.endpoints
        if connector.discovery is not None:
            io.run(connector.discovery.refresh(io.env))
            if not (addresses := connector.discovery.addresses):
                raise Unavailable(connector.discovery.problem, "check the name in --discover")
        yield io, connector, addresses
    finally:
        io.stop()


def discover_group(
    args: argparse.Namespace, *, admin: bool = False, until_leader: bool = False, also: Sequence[str] = ()
) -> DiscoveredGroup:
    """Ask the given nodes, and those that they know of. Raises the errors of ``tenure.connect``."""
    from tenure.cluster.client.group_discovery import explore, leads

    # This waits for a node that is still starting, and explains a failure as every other command does.
    open_coordinator(args, admin=admin).close()
    with direct_access(args) as (io, connector, addresses):
        role = "admin" if admin else "client"
        asking = explore(
            io.env, connector, role, [*addresses, *also], args.timeout, lambda status: until_leader and leads(status)
        )
        return replace(io.run(asking), given=addresses)


def open_at(args: argparse.Namespace, discovered: DiscoveredGroup, *, admin: bool = False) -> Coordinator:
    """Connect to the group through the node that knows it best, and through the given nodes that are members."""
    from tenure._coordinator import Coordinator
    from tenure.cluster.client.connect import open_client

    members = [
        address for address in discovered.given if address in discovered.nodes and discovered.nodes[address].member
    ]
    connector = _connector(args)
    connector.endpoints = list(dict.fromkeys([discovered.source, *members]))
    connector.discovery = None
    return Coordinator(open_client(connector, timeout=args.timeout, role="admin" if admin else "client"))


def open_group(args: argparse.Namespace, *, admin: bool = False) -> Coordinator:
    """Like ``open_coordinator``, for the commands that administer a Raft group."""
    return open_at(args, discover_group(args, admin=admin, until_leader=True), admin=admin)
