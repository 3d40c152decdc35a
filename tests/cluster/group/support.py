"""Replicas of a managed group in the test process, on loopback addresses."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tenure
from tests.support import eventually
from tests.support.nodes import free_ports

WITHIN_S = 30.0


class Fleet:
    """Starts and stops replicas. Discovery lists the addresses in ``listed``.

    Attributes:
        running: the coordinator of each running replica, by address.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.listed: list[str] = []
        self.running: dict[str, tenure.Coordinator] = {}
        self.pool = ThreadPoolExecutor(8)
        self._clients: list[tenure.Coordinator] = []

    def start(self, address: str = "", *, data: str = "", **settings: Any) -> str:
        """Start a replica, by default at a new address. ``data`` is the address whose directory it uses."""
        address = address or f"127.0.0.1:{free_ports(1)[0]}"
        if address not in self.listed:
            self.listed.append(address)
        self.running[address] = self.join(address, data=data, **settings)
        return address

    def join(self, address: str, *, data: str = "", **settings: Any) -> tenure.Coordinator:
        """Call ``join`` as one more process of a replica."""
        where = {} if settings.get("ephemeral") else {"data_dir": str(self.directory / (data or address))}
        settings = {"discover": lambda: list(self.listed), "replace_after": 600, **where, **settings}
        self._clients.append(tenure.join(address, **settings))
        return self._clients[-1]

    def form(self, count: int = 3, **settings: Any) -> list[str]:
        """Start replicas, wait until all are ready, and return their addresses, oldest first."""
        addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self.listed += addresses
        for address in addresses:
            self.start(address, **settings)
        self.await_ready(*addresses)
        return addresses

    def await_ready(self, *addresses: str) -> None:
        """Wait until these replicas have taken their places in a group that has a leader."""

        def is_ready(coordinator: Any) -> bool:
            has_place = coordinator._backend.shutdown.drain.files.state.ready
            return bool(has_place and (coordinator.ready() or coordinator.status(timeout=WITHIN_S).has_quorum))

        eventually(lambda: all(is_ready(self.running[each]) for each in addresses), WITHIN_S, "ready")

    def close(self, *addresses: str) -> None:
        """Close replicas together, in an orderly way."""
        for closing in [self.pool.submit(self.running.pop(address).close) for address in addresses]:
            closing.result(WITHIN_S)
        self.listed[:] = [address for address in self.listed if address not in addresses]

    def kill(self, *addresses: str) -> None:
        """Stop replicas without telling anybody."""
        for address in addresses:
            self.running.pop(address).close(limit=0)
            self.listed.remove(address)

    def connect(self, **settings: Any) -> tenure.Coordinator:
        self._clients.append(tenure.connect(discover=lambda: list(self.listed), timeout=WITHIN_S, **settings))
        return self._clients[-1]

    def voters(self) -> set[str]:
        members = next(iter(self.running.values())).members.list(timeout=WITHIN_S)
        return {member.node_id for member in members if member.role in ("leader", "follower")}

    def await_voters(self, *addresses: str) -> None:
        eventually(lambda: self.voters() == set(addresses), WITHIN_S, f"the voters are {addresses}")

    def leader(self) -> str:
        members = next(iter(self.running.values())).members.list(timeout=WITHIN_S)
        return next(member.node_id for member in members if member.role == "leader")

    def stop(self) -> None:
        for coordinator in self._clients:
            coordinator.close(limit=0)
        self.pool.shutdown()
