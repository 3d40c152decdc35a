"""The rule about dead processes, each part broken, in the model or in the running code; see ``mutants``.

Knows: where each part stands. Must not know: how a mistake is found.
"""

from __future__ import annotations

from typing import Any

from tenure.cluster.raft.elections import Elections
from tenure.cluster.server.connections import ClientConnections
from tenure.cluster.server.handlers import EndedClientHandler
from tests.sim import work_deaths
from tests.sim.mutants import Mutant, replaced
from tests.sim.work_deaths import Mortal


def _at_once(stock: Any) -> Any:
    """The search begins before the log has applied what the dead process had sent."""
    return lambda self, client, rid, client_id: self._search(client.number, rid, client_id, b"", 0)


def _still_served(stock: Any) -> Any:
    """The connection stays, and what comes on it is served."""

    def drop(self: Any, client_id: bytes, reason: str = "") -> None:
        if reason:
            stock(self, client_id, reason)

    return drop


def _any_key(stock: Any) -> Any:
    return lambda self, boot_key: self._end_term(self._engine.term)


MUTANTS: dict[str, Mutant] = {
    "closed connection taken for a death": replaced(
        Mortal, "may_be_reported_at", lambda stock: lambda self: self.silent_at
    ),
    "children of a dead process forgotten": replaced(
        Mortal, "may_be_reported_at", lambda stock: lambda self: self.died_at
    ),
    "leases of the dead ended before their last requests": replaced(EndedClientHandler, "end", _at_once),
    "requests of the dead still served": replaced(ClientConnections, "drop_client", _still_served),
    "living node reported as dead": replaced(work_deaths, "has_ended", lambda stock: lambda node, process: True),
    "any node's end taken for the leader's": replaced(Elections, "node_ended", _any_key),
}
