"""Rules of records (I10, linearizable reads), each broken in the running code; see ``mutants``."""

from __future__ import annotations

from typing import Any

from tenure.cluster.client.record_requests import WriteRequest
from tenure.cluster.server.handlers import RecordHandler
from tests.sim.model_table import in_place
from tests.sim.mutants import Mutant, replaced
from tests.table.mutants_records import NobodysWriteIsLetIn, RetryIsAppliedAgain, TokenUnchecked


def _another_id(stock: Any) -> Any:
    """Each frame of a write is a write of its own."""

    def operation(self: Any, now: float) -> Any:
        code, _, *rest = stock(self, now)
        return (code, self._dispatcher.new_id(), *rest)

    return operation


def _at_once(stock: Any) -> Any:
    """Whoever once was the raft leader answers from memory."""
    return lambda self, client, rid, key: self._record(client, key)


MUTANTS: dict[str, Mutant] = {
    "record written without the lease it is bound to": lambda: in_place(NobodysWriteIsLetIn),
    "record written under a token that is over": lambda: in_place(TokenUnchecked),
    "retried write of a record applied again": lambda: in_place(RetryIsAppliedAgain),
    "retried write of a record under another id": replaced(WriteRequest, "operation", _another_id),
    "record read without a fresh majority": replaced(RecordHandler, "get", _at_once),
}
WORK_OF: dict[str, str] = dict.fromkeys(list(MUTANTS)[2:], "records")
"""Which take runs whose clients do nothing else."""
