"""Describes the guarantees and features of a backend."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

POOLER_WARNING: Final = (
    "A connection pooler is in use, so waiters poll instead of being notified, and leases can expire while the pool "
    "is full. Connect directly, or give tenure its own pool"
)


@dataclass(frozen=True, slots=True)
class Promises:
    """The guarantees and features that differ between backends, available as ``coordinator.promises``.

    On every backend, a name has at most ``max_leaders`` holders, its fencing tokens increase, and records reject writes
    from a former holder. Using a feature that the backend does not support raises ``UsageError``.

    Attributes:
        store: the kind of backend, such as ``"raft"``, ``"postgresql"`` or ``"local"``.
        fair_queue: whether waiting clients are served in order without polling, and are listed by ``state``.
        global_order: whether tokens and versions also increase across names and keys. If not, only compare those of the
            same name or key, and expect a resumed watch to start with a gap.
        poll_interval: the minimum number of seconds between polls of a record that has no change notifications. 0 means
            that polling is cheap.
        raft_group: whether ``status``, ``members`` and ``transfer_leadership`` are supported.
        loss: ``"noticed"`` if tenure can detect that the store lost data, as in a failover or a restore. Only then can
            tenure wait for the forgotten leases to expire before it grants new ones.
        records: ``"may_lose_writes"`` if a failover or a restart can undo an acknowledged write, in which case a
            finished job may run again.
        grace: how many seconds tenure waits after a data loss before it grants leases again, or 0 if it does not wait.
            All leases expire during an outage that lasts this long.
        wakes: whether a waiting client is notified (``"push"``) or polls (``"poll"``) for a free lease.
        fence_in_transaction: whether ``tenure.fencing.fence`` is supported.
        namespace: the namespace of the leases and records in a store.
        warnings: descriptions of risky server settings, each with advice on how to fix it.
    """

    store: str
    fair_queue: bool = False
    global_order: bool = False
    poll_interval: float = 0.0
    raft_group: bool = False
    loss: Literal["noticed", "unnoticed"] = "unnoticed"
    records: Literal["durable", "may_lose_writes"] = "durable"
    grace: float = 0.0
    wakes: Literal["push", "poll"] = "poll"
    fence_in_transaction: bool = False
    namespace: str = ""
    warnings: tuple[str, ...] = ()

    def sentences(self) -> list[str]:
        """Describe the backend's guarantees in human-readable sentences."""
        if self.store == "local":
            return [
                "Leases and records are kept in memory. Other processes cannot see them, and they are lost on exit."
            ]
        if self.raft_group:
            return [
                "Leases are granted as long as a majority of the voters is available.",
                "Records survive the loss of a minority of the voters.",
                "Waiting clients are served in order, without polling.",
                "Lease expiry uses the Raft group's internal clock, and does not depend on wall clocks.",
                "Tokens and events are ordered across all names.",
            ]
        lines = []
        if self.grace:
            lines.append(
                f"If the store ever crashes or loses data, no lease is granted for {self.grace:g} s, "
                "and an outage of that length ends all leases."
            )
        else:
            lines.append(
                "There is no grace period after data loss, so stop all lease holders before you restore a backup."
            )
        loses_writes = "The store may lose writes, so a finished job may run again."
        if self.records == "durable":
            lines.append("Records are durable.")
        elif may_lose_writes_unnoticed(self):
            lines.append(f"{loses_writes} A step without key_ttl needs at_least_once.")
        else:
            lines.append(f"{loses_writes} tenure detects that, and holds the affected runs.")
        if self.wakes == "push":
            lines.append("The store notifies waiting clients.")
        else:
            lines.append("Waiting clients poll at least once a second.")
        lines.append("Two holders are possible if the store's clock and a client's clock jump together.")
        lines.append("Tokens and events are ordered within each name, but not across names.")
        if self.fence_in_transaction:
            lines.append("tenure.fencing.fence checks a lease inside your own transaction.")
        return lines


def may_lose_writes_unnoticed(promises: Promises) -> bool:
    """Return whether an everyday event can undo writes without a trace, as when Redis restarts without its data.

    On PostgreSQL, every crash and failover starts a new epoch.
    """
    return promises.records == "may_lose_writes" and promises.store != "postgresql"
