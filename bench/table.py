"""The operations with which the lease table is compared to a Python dictionary.

Each round applies OPERATIONS operations, either one per batch or all in one batch, to a table that holds STANDING other
leases.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from bench.dict_table import DictTable
from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import HEADER, decode_all, pack

OPERATIONS = 1024
STANDING = 1024
LEASE_MS = 60_000
ROUNDS = 100
SETUP_BATCH = 10_000


class Table(Protocol):
    def apply(self, batch: bytes) -> tuple[bytes, bytes]: ...


IMPLEMENTATIONS: dict[str, Callable[[], Table]] = {"table": LeaseTable, "dict": DictTable}


def acq_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def name(number: int) -> bytes:
    return b"bench/standing/%09x" % number


@dataclass
class Bench:
    """A table under test. The timestamps of the batches from ``prepare`` keep increasing across rounds."""

    table: Table
    batch_size: int
    stamp_ms: int = 1

    def batches(self, operations: list[bytes], size: int) -> list[bytes]:
        self.stamp_ms += 1
        pieces = [operations[i : i + size] for i in range(0, len(operations), size)]
        return [HEADER.pack(1, 0, 0, len(piece), 1, self.stamp_ms) + b"".join(piece) for piece in pieces]

    def run(self, batches: list[bytes]) -> list[bytes]:
        apply = self.table.apply
        return [apply(batch)[0] for batch in batches]

    def prepare(self, operations: list[bytes]) -> list[bytes]:
        return self.batches(operations, self.batch_size)

    def set_up(self, operations: list[bytes]) -> list[list[int]]:
        """Apply operations without measuring them. Returns the replies."""
        answers = [a for replies in self.run(self.batches(operations, SETUP_BATCH)) for a in decode_all(replies)]
        assert all(answer[0] == 0 for answer in answers)
        return answers


GRANTS = [
    pack([1, acq_id(i), b"bench/measured/%09x" % i, LEASE_MS, 1, 0, 0, b"host:12345", b""]) for i in range(OPERATIONS)
]
ABANDONS = [pack([6, acq_id(i), b"bench/measured/%09x" % i]) for i in range(OPERATIONS)]


def with_tokens(tokens: list[int], code: int, last: int) -> list[bytes]:
    """Return an EXTEND (code 3) or RELEASE (code 5) operation for each of the measured leases."""
    return [pack([code, acq_id(i), b"bench/measured/%09x" % i, token, last]) for i, token in enumerate(tokens)]


def new_bench(implementation: str, batch_size: int, standing: int = STANDING) -> Bench:
    bench = Bench(IMPLEMENTATIONS[implementation](), batch_size)
    bench.table.apply(HEADER.pack(1, 0, 0, 1, 1, 0) + pack([8]))
    first = 1 << 40
    step = 100_000
    for begin in range(first, first + standing, step):
        numbers = range(begin, min(begin + step, first + standing))
        bench.set_up([pack([1, acq_id(i), name(i), 7 * 86_400_000, 1, 0, 0, b"host:1", b""]) for i in numbers])
    return bench


def grants(bench: Bench) -> list[bytes]:
    bench.set_up(ABANDONS)
    return bench.prepare(GRANTS)


def renewals(bench: Bench) -> list[bytes]:
    # Repeating an acquisition id returns the same lease, so this also works after the first round.
    return bench.prepare(with_tokens([answer[1] for answer in bench.set_up(GRANTS)], 3, LEASE_MS))


def releases(bench: Bench) -> list[bytes]:
    return bench.prepare(with_tokens([answer[1] for answer in bench.set_up(GRANTS)], 5, 1))
