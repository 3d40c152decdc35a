"""What holds on one backend, and what it can do."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Promises:
    """``coordinator.promises``: what differs between backends.

    On every backend a name has at most ``max_leaders`` holders, its tokens rise, and records refuse a stale writer.
    If you call a verb of a part that is missing, it raises ``UsageError``.

    Attributes:
        store: where the leases are kept, such as ``"raft"`` or ``"local"``.
        fair_queue: waiting callers are served in order, without polling, and ``state`` shows them.
        global_order: tokens and versions also rise across names and keys. Otherwise compare only those of one name or key.
        poll_interval: the least seconds between two looks at a record that wakes nobody, such as a schedule's requests. 0: looks are free.
        acquire_all: ``acquire_all`` works.
        hand_over: ``Lease.export`` and ``resume`` work.
        watches: ``watch``, ``records.watch`` and ``lease_history`` work. Without ``global_order``, a resumed watch starts with a gap.
        candidates: strategic election works.
        raft_group: ``status``, ``members`` and ``transfer_leadership`` work.
        loss: whether tenure notices that the store lost data, as in a failover or a restore. Only then can it wait for forgotten holders.
        records: ``"may_lose_writes"`` if a failover or a restart can undo a write that was confirmed. Then a finished job may run again.
        grace: seconds for which nothing is granted after a store lost data. An outage of this length ends all leases. 0: no such period.
        wakes: how a waiting caller learns that a name is free.
        fence_in_transaction: ``tenure.fencing.fence`` works.
        namespace: of a store's names and records.
        warnings: the settings of the server that hurt, each with what to do.
    """

    store: str
    fair_queue: bool = False
    global_order: bool = False
    poll_interval: float = 0.0
    acquire_all: bool = False
    hand_over: bool = False
    watches: bool = False
    candidates: bool = False
    raft_group: bool = False
    loss: Literal["noticed", "unnoticed"] = "unnoticed"
    records: Literal["durable", "may_lose_writes"] = "durable"
    grace: float = 0.0
    wakes: Literal["push", "poll"] = "poll"
    fence_in_transaction: bool = False
    namespace: str = ""
    warnings: tuple[str, ...] = ()

    def sentences(self) -> list[str]:
        """What holds, for people."""
        if self.store == "local":
            return ["Leases and records live in this process. Other processes do not see them, and they end with it."]
        if self.raft_group:
            return [
                "Leases are granted while a majority of the members works together.",
                "Records survive the loss of a minority of the members.",
                "Waiting callers are served in order, without polling.",
                "Leases expire by cluster time. No wall clock is compared.",
                "Tokens and events are ordered across all names.",
            ]
        return [
            f"A loss of data is noticed. Nothing is granted for {self.grace:g} s after it, and an outage of that length ends all leases."
            if self.grace
            else "A loss of data, such as a restore, is not waited out. Stop all holders before you restore.",
            "Records are durable."
            if self.records == "durable"
            else "Records may go back, so a finished job may run again. A step without key_ttl needs accept_lost_writes.",
            "The store wakes waiting callers."
            if self.wakes == "push"
            else "Waiting callers poll, at least once a second.",
            "Two holders are possible if the store's clock and a client's clock jump together.",
            "Tokens and events are ordered for each name, and not between names.",
            *["tenure.fencing.fence checks a lease inside your own transaction."] * self.fence_in_transaction,
        ]
