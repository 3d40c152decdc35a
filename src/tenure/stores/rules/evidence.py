"""Remembers a process's recent writes, so that it can check after a crash or failover whether the store lost them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from tenure.stores.store import Seen, Swap

# This limit applies to each kind of document, so that a burst of record writes cannot evict the last lease renewal.
WRITES_KEPT: Final = 8
EVIDENCE_KEPT: Final = 4


class Confirmed(NamedTuple):
    """A durable write that the store has acknowledged.

    Attributes:
        store_time: when the write was made, according to the store's clock.
        confirmed_at: when the response arrived, according to the monotonic clock.
    """

    key: str
    seen: Seen
    store_time: float
    confirmed_at: float


@dataclass(slots=True)
class Evidence:
    """A process's last durable writes before a crash or failover, used to check whether the store lost any.

    Attributes:
        outage_at: when the outage began, which is the monotonic time of the first request that received no response.
        found: the state of the written keys after the event, or None until they have been read.
    """

    epoch: str
    writes: list[Confirmed]
    outage_at: float
    found: dict[str, Seen] | None = None


class WriteLog:
    """Tracks one process's recent writes, and moves them to ``evidence`` when the epoch changes."""

    def __init__(self) -> None:
        self.evidence: list[Evidence] = []
        self._by_kind: dict[str, dict[str, Confirmed]] = {}
        self._unanswered_since = float("inf")

    def sending(self, now: float) -> None:
        self._unanswered_since = min(self._unanswered_since, now)

    def answered(self, sent: float, epoch_before: str | None, epoch: str) -> None:
        outage_at = min(sent, self._unanswered_since)
        self._unanswered_since = float("inf")
        if epoch_before and epoch != epoch_before:
            if writes := [each for kind in self._by_kind.values() for each in kind.values()]:
                self.evidence = [*self.evidence, Evidence(epoch_before, writes, outage_at)][-EVIDENCE_KEPT:]
            self._by_kind = {}

    def swapped(self, swap: Swap, seen: Seen, now: float) -> None:
        if not seen.epoch or (swap.new is not None and not swap.new.durable):
            return
        writes = self._by_kind.setdefault(swap.key.partition("/")[0], {})
        writes.pop(swap.key, None)
        if swap.new is not None and seen.now is not None:
            writes[swap.key] = Confirmed(swap.key, seen, seen.now, now)
            if len(writes) > WRITES_KEPT:
                del writes[next(iter(writes))]
