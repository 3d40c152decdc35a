"""Decides whether a crash, failover or restore may have lost acknowledged writes.

During the grace period, the event is stored in the root document as a ``PossibleLoss``, and the processes that survived
it report whether their last writes still exist. When the period ends, it is recorded as a ``Loss``, unless all writes
are believed to have survived. These functions only edit the root document, and perform no I/O.
"""

from __future__ import annotations

from typing import Final

from tenure.core.backend import Loss, with_loss
from tenure.runtime.errors import ProtocolError
from tenure.stores.rules.bodies import PossibleLoss, RecordBody, RootBody, Trust, decode
from tenure.stores.rules.documents import NUMBERS_PER_S
from tenure.stores.rules.evidence import Confirmed, Evidence
from tenure.stores.store import RECORDS, Durability, EpochInfo, Seen

# The age of the newest write is the only way to distinguish crash recovery from a restored disk snapshot. A restart
# within this many seconds of that write is assumed to be crash recovery.
RECOVERY_S: Final = 3600.0
# A write counts as recent if it was made at most this many seconds before the outage. The value is the longest interval
# between renewals, plus a margin for late timers.
RECENT_S: Final = 12.0
INCIDENTS_KEPT: Final = 8
# A tolerance for stores that round their timestamps.
_ROUNDING_S: Final = 0.0001


def open_incident(root: RootBody, info: EpochInfo, now: float, durability: Durability) -> None:
    """Record the crash, failover or restore that ``info`` describes, so that it can be checked for lost writes.

    ``root.cause`` must already be set, while the other fields of ``root`` must still describe the previous epoch.
    """
    until = max(now if info.began is None else info.began, info.last_write or 0.0)
    # If the store does not report its newest write, the root document is the newest write known to have survived.
    since = min(until, info.last_write or root.at)
    loss = Loss(since, until, _first_version(until), root.cause == "copy")
    incident = PossibleLoss(
        info.epoch, root.epoch, loss, _initial_trust(root, info, until, durability), info.examined_to
    )
    if len(root.incidents) >= INCIDENTS_KEPT:
        _close(root, root.incidents[0])
    root.incidents = (*root.incidents[1 - INCIDENTS_KEPT :], incident)


def _first_version(after: float) -> int:
    return int(after * NUMBERS_PER_S) + 1


def _initial_trust(root: RootBody, info: EpochInfo, until: float, durability: Durability) -> Trust:
    if root.cause is None:
        # A store whose data was deleted is indistinguishable from a new one, so assume that it is new unless a
        # surviving process reports otherwise.
        return "trusted" if info.last_write is None else "lost"
    if info.last_write is None:
        return "lost"
    if root.cause == "restart" and "none" not in (root.durability, durability) and until - info.last_write < RECOVERY_S:
        return "trusted"
    return "unproven" if root.cause == "failover" and root.durability == "replicated" else "lost"


def decide(root: RootBody) -> None:
    """Record each pending crash or failover as a data loss, unless all writes are believed to have survived it.

    Call this when the grace period has ended.
    """
    for incident in root.incidents:
        _close(root, incident)
    root.incidents = ()


def _close(root: RootBody, incident: PossibleLoss) -> None:
    if incident.trust != "trusted":
        root.losses = with_loss(root.losses, incident.loss)


def last_loss(root: RootBody) -> tuple[float, float] | None:
    """Return the latest period whose writes may have been lost. Events that are still being judged do not count."""
    losses = [*root.losses, *(each.loss for each in root.incidents if each.trust == "lost")]
    return (losses[-1].since, losses[-1].until) if losses else None


def report_emptied(root: RootBody, created: float) -> None:
    """Record a data loss if the root document has been deleted and recreated since this process last saw it.

    ``created`` is the creation time of the root document that this process saw.
    """
    for incident in root.incidents:
        if created not in (0.0, root.created) and not incident.previous:
            # All data was lost, so the loss extends back to the creation of the old root document.
            root.created = min(created, incident.loss.until)
            _replace(root, incident._replace(trust="lost", loss=incident.loss._replace(since=root.created)))
    if 0.0 < created < root.created:
        # Another process has already taken the store for a new one, and the grace period is over.
        until = max(root.created, root.began)
        root.losses = with_loss(root.losses, Loss(created, until, _first_version(until)))
        root.created = created


def report_records(root: RootBody, earlier: tuple[Loss, ...], *, existed: bool) -> None:
    """Note in all but the ``earlier`` losses whether there were records. A process that has seen one prevails."""

    def noted(loss: Loss) -> Loss:
        return loss._replace(only_leases=not existed and loss.only_leases is not False)

    root.losses = tuple(each if each in earlier else noted(each) for each in root.losses)
    root.incidents = tuple(each._replace(loss=noted(each.loss)) for each in root.incidents)


def apply_evidence(root: RootBody, evidence: Evidence) -> bool:
    """Record whether this process's last writes survived a crash or failover.

    Return False without changing anything if ``evidence.found`` has to be read first.
    """
    if (incident := _incident_after(root, evidence)) is None or incident.trust == "lost":
        return True
    confirms = False
    for write in evidence.writes:
        # A store only loses its most recent writes, so writes older than the newest surviving one need no check.
        if write.store_time > incident.loss.since + _ROUNDING_S:
            if evidence.found is None:
                return False
            if (found := evidence.found[write.key]).version != write.seen.version:
                if incident.examined_to is None or write.key <= incident.examined_to or _was_rolled_back(write, found):
                    _replace(root, incident._replace(trust="lost"))
                    return True
                continue
        confirms |= evidence.outage_at - write.confirmed_at <= RECENT_S
    if confirms and incident.previous == evidence.epoch:
        _replace(root, incident._replace(trust="trusted"))
    return True


def _incident_after(root: RootBody, evidence: Evidence) -> PossibleLoss | None:
    """Return the crash, failover or restore that followed the writes in ``evidence``.

    Times are compared as well as epochs, because a restore may have brought back a root document from an older epoch.
    """
    newest = max(each.store_time for each in evidence.writes)
    for incident in root.incidents:
        if incident.previous == evidence.epoch or (incident.epoch != evidence.epoch and incident.loss.until > newest):
            return incident
    return None


def _was_rolled_back(write: Confirmed, found: Seen) -> bool:
    """Return whether a record has reverted to an older version.

    A missing or newer record proves nothing, because another process may have deleted or updated it.
    """
    if not write.key.startswith(RECORDS):
        return False
    try:
        written, now = (decode(RecordBody, write.key, each.value).version for each in (write.seen, found))
    except ProtocolError:
        return False
    return 0 < now < written


def _replace(root: RootBody, incident: PossibleLoss) -> None:
    root.incidents = tuple(incident if each.epoch == incident.epoch else each for each in root.incidents)
