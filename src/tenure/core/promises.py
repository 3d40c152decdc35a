"""What holds on one backend, and what it can do."""

from __future__ import annotations

from dataclasses import dataclass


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
        watches: ``watch``, ``records.watch`` and ``lease_history`` work.
        candidates: strategic election works.
        raft_group: ``status``, ``members`` and ``transfer_leadership`` work.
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
