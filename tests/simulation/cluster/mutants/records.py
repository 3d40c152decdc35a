"""Mutants that break the rules for records (I10 and linearizable reads)."""

from __future__ import annotations

from typing import Any

from tenure.cluster.client.record_requests import WriteRequest
from tenure.cluster.server.handlers import RecordHandler
from tests.ext.table.mutants_records import RetryIsAppliedAgain, TokenUnchecked, UnfencedWriteAccepted
from tests.simulation.cluster.model_table import in_place
from tests.simulation.mutant import Patch, replaced


def _another_id(original: Any) -> Any:
    """Give every retry of a write a new id, so that the server sees separate writes."""

    def operation(self: Any, now: float) -> Any:
        code, _, *rest = original(self, now)
        return (code, self._dispatcher.new_id(), *rest)

    return operation


def _read_unconfirmed(original: Any) -> Any:
    """Serve record reads from memory without confirming that the node is still the Raft leader."""
    return lambda self, client, rid, key: self._record(client, key)


PATCHES: dict[str, Patch] = {
    "record written without the lease it is bound to": lambda: in_place(UnfencedWriteAccepted),
    "record written under a token that is over": lambda: in_place(TokenUnchecked),
    "retried write of a record applied again": lambda: in_place(RetryIsAppliedAgain),
    "retried write of a record under another id": replaced(WriteRequest, "operation", _another_id),
    "record read without a fresh majority": replaced(RecordHandler, "get", _read_unconfirmed),
}
WORK_OF: dict[str, str] = dict.fromkeys(list(PATCHES)[2:], "records")
"""The mutants that are only detected by the ``records`` workload."""
