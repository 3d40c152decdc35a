"""Mutants that break the handling of dead processes, in the workload or in the server."""

from __future__ import annotations

from typing import Any

from tenure.cluster.raft.elections import Elections
from tenure.cluster.server.connections import ClientConnections
from tenure.cluster.server.handlers import EndedClientHandler
from tests.simulation.cluster import work_deaths
from tests.simulation.cluster.work_deaths import DoomedWorker
from tests.simulation.mutant import Patch, replaced


def _search_immediately(original: Any) -> Any:
    """Look for a dead client's leases before its last requests have been applied."""
    return lambda self, client, rid, client_id: self._search(client.number, rid, client_id, b"", 0)


def _still_served(original: Any) -> Any:
    """Keep a dead client's connection open and continue to serve its requests."""

    def drop(self: Any, client_id: bytes, reason: str = "") -> None:
        if reason:
            original(self, client_id, reason)

    return drop


def _any_key(original: Any) -> Any:
    return lambda self, boot_key: self._end_term(self._engine.term)


PATCHES: dict[str, Patch] = {
    "closed connection taken for a death": replaced(
        DoomedWorker, "may_be_reported_at", lambda original: lambda self: self.silent_at
    ),
    "children of a dead process forgotten": replaced(
        DoomedWorker, "may_be_reported_at", lambda original: lambda self: self.died_at
    ),
    "leases of the dead ended before their last requests": replaced(EndedClientHandler, "end", _search_immediately),
    "requests of the dead still served": replaced(ClientConnections, "drop_client", _still_served),
    "living node reported as dead": replaced(work_deaths, "has_ended", lambda original: lambda node, process: True),
    "any node's end taken for the leader's": replaced(Elections, "node_ended", _any_key),
}
