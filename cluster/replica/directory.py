"""A replica's data directory, from which its phase and its address follow."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from tenure.cluster.config import ANY_HOSTS, NodeConfig
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import completed
from tenure.cluster.replica.processes import ReplicaState
from tenure.cluster.storage import Meta, Storage
from tenure.cluster.storage.storage import INCARNATION_BYTES, hint_for, memory_storage
from tenure.runtime.address import Address
from tenure.runtime.errors import CoordinationError, UsageError


class ReplicaPhase(enum.Enum):
    """What a replica is doing. It runs a node in every phase, so that it answers at its address."""

    STATIC = "its members come from its settings, and change only by command"
    SEARCHING = "it has never seen a group, and looks for one"
    BOOTSTRAPPING = "it has committed to forming a group with certain replicas"
    SPARE = "it knows its group, and its node is empty until a leader dials it"
    VOTER = "it has the data of a member"
    PASSIVE = "its data must not vote, so its node runs on an empty storage in memory and accepts no peers"


class DataDirectory:
    """The storage of one replica. Call ``open`` first.

    Attributes:
        address: the address to advertise. It is the wildcard address until discovery has given an answer.
        listen: the address on which the node listens.
        bootstrap_nodes: the replicas with which this one last tried to form a group.
    """

    storage: Storage

    def __init__(self, env: Env, config: NodeConfig) -> None:
        self._env = env
        self._config = config
        self.address = config.advertise or config.listen
        self.listen = config.listen
        self.bootstrap_nodes: tuple[str, ...] = ()

    async def open(self) -> None:
        """Read the directory on another thread, because the event loop also renews this process's leases."""
        env = self._env
        opened: Future[Storage] = Future()
        try:
            await completed(partial(env.on_work_thread, lambda: opened.set_result(self._config.open_storage(env))))
        except asyncio.CancelledError:
            # The thread cannot be interrupted, and may outlive the loop. The directory must not stay locked.
            opened.add_done_callback(lambda _: opened.result().close())
            raise
        self.storage = opened.result()

    def prepare(self, state: ReplicaState) -> None:
        """Get ready for the first node. Raises UsageError if the directory belongs to another static group."""
        if not self.is_managed and (mismatch := self.mismatch()):
            raise mismatch
        if self._config.ephemeral:
            # A process that takes over from another must not form a new group while the old one's leases are held.
            self.save(cluster_id=state.cluster_id, predecessors=state.predecessors)
        elif not self.meta.cluster_id and not self.meta.joined:
            # An earlier attempt to form a group came to nothing, and the settings may have changed since.
            self.save(voters=0)
        self.choose_address(())

    def reopen(self) -> None:
        """Open the storage again after its node has closed it. This sets discarded data aside."""
        if not self._config.ephemeral:
            self.storage = self._config.open_storage(self._env)
        elif self.meta.data_state == "discarded":
            self.storage = self.empty_storage()

    def empty_storage(self) -> Storage:
        return memory_storage(self._env, self.meta.state.without_data())

    def save(self, **changes: Any) -> None:
        try:
            self.meta.save(**changes)
        except OSError as error:
            raise CoordinationError(f"disk I/O failed on this node: {error}", hint_for(error)) from error

    def save_address(self) -> None:
        """Save the address under which the node will get its data.

        A directory without a log that was used at another address may be one of several copies, as in a container
        image, so it gets a new identity. A bootstrap node keeps its own, as it can only resume at the same address.
        """
        address = str(self.address)
        if address != self.meta.address and self.storage.empty and not self.has_data:
            self.save(address=address, incarnation=self._env.entropy(INCARNATION_BYTES))
        else:
            self.save(address=address)

    @property
    def meta(self) -> Meta:
        return self.storage.meta

    @property
    def has_data(self) -> bool:
        return self.meta.joined or self.meta.is_restored

    @property
    def is_managed(self) -> bool:
        return self._config.discover is not None or self.meta.voters > 0

    @property
    def is_placed(self) -> bool:
        """Whether the replica knows the address at which the others can reach it."""
        return self.address.host not in ANY_HOSTS

    @property
    def is_passive(self) -> bool:
        meta = self.meta
        has_moved = meta.joined and meta.address not in ("", str(self.address))
        cannot_vote = has_moved or meta.is_restored or not self.is_placed or self.mismatch() is not None
        return meta.data_state == "left" or (self.is_managed and cannot_vote)

    @property
    def phase(self) -> ReplicaPhase:
        if self.is_managed and not (self.meta.cluster_id or self.has_data):
            return ReplicaPhase.BOOTSTRAPPING if self.bootstrap_nodes else ReplicaPhase.SEARCHING
        if self.is_passive:
            return ReplicaPhase.PASSIVE
        if not self.is_managed:
            return ReplicaPhase.STATIC
        return ReplicaPhase.VOTER if self.meta.joined else ReplicaPhase.SPARE

    def mismatch(self) -> UsageError | None:
        """Return an error if ``cluster_id`` names another group than the stored one.

        A managed replica then waits, because that group may turn out to have been recovered from the stored one.
        """
        stored = self.meta.cluster_id
        wanted = self._config.cluster_id
        if self._config.accepts(stored, self.meta.predecessors):
            return None
        return UsageError(
            f"cluster_id is {wanted.hex()}, but the data directory belongs to the group {stored.hex()}",
            "correct the setting, or use another data directory",
        )

    def choose_address(self, discovered: Sequence[str]) -> None:
        """Replace a wildcard with the address under which the data was written, or else with a discovered one."""
        configured = self._config.advertise or self._config.listen
        if configured.host not in ANY_HOSTS:
            return
        listed = [Address.parse(address) for address in discovered]
        saved = [Address.parse(self.meta.address)] if self.meta.address and not self.storage.empty else []
        for address in (*saved, *listed):
            if address.port == configured.port and self._env.is_local(address.host):
                self.address = address
                return
        # Discovery may list this replica late, or only in some of its answers.
        if not (self.is_placed and self._env.is_local(self.address.host)):
            sources = (self._env.source_address(address.host) for address in listed)
            self.address = Address(next(filter(None, sources), configured.host), configured.port)

    def node_config(self) -> NodeConfig:
        """Return the settings for the node of the current phase."""
        config = replace(self._config, listen=self.listen, advertise=self.address, passive=self.is_passive)
        if not self.is_managed:
            return replace(config, forms=self.meta.is_restored or not (self.meta.cluster_id or config.cluster_id))
        peers = self.bootstrap_nodes if self.phase is ReplicaPhase.BOOTSTRAPPING else ()
        return replace(config, peers=peers, single=False, forms=bool(peers))
