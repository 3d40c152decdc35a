"""What a process that survives a crash or a failover of the store knows about its own last writes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from tenure.stores.store import Seen, Swap

# Per kind of document, so that a burst of record writes cannot displace the last renewal of a lease.
WRITES_KEPT: Final = 8
EVIDENCE_KEPT: Final = 4


class Confirmed(NamedTuple):
    """A durable write that the store has confirmed.

    Attributes:
        store_time: when the store made the write, by its own clock.
        confirmed_at: when the answer arrived, by the monotonic clock.
    """

    key: str
    seen: Seen
    store_time: float
    confirmed_at: float


@dataclass(slots=True)
class Evidence:
    """A process's last durable writes in an epoch that has ended.

    Attributes:
        outage_at: when the process sent the first request that this epoch did not answer, by the monotonic clock.
        found: what the keys held after the event, once they have been read.
    """

    epoch: str
    writes: list[Confirmed]
    outage_at: float
    found: dict[str, Seen] | None = None


class WriteLog:
    """Follows the requests of one process, and adds to ``evidence`` whenever an epoch ends."""

    def __init__(self) -> None:
        self.evidence: list[Evidence] = []
        self._by_kind: dict[str, dict[str, Confirmed]] = {}
        self._unanswered_since = float("inf")

    def sending(self, now: float) -> None:
        self._unanswered_since = min(self._unanswered_since, now)

    def answered(self, sent: float, epoch_before: str | None, epoch: str) -> None:
        outage_at, self._unanswered_since = min(sent, self._unanswered_since), float("inf")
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
