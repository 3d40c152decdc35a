"""Decides whether an event that started an epoch may have lost confirmed writes.

The event is an ``Incident`` in the root while its grace period lasts, so that the processes which survived it can testify. When the
period ends, it becomes a ``Loss`` unless it is trusted by then. These functions edit the root and make no requests.
"""

from __future__ import annotations

from typing import Final

from tenure.core.backend import Loss, with_loss
from tenure.core.errors import ProtocolError
from tenure.stores.rules.bodies import Incident, RecordBody, RootBody, Trust, decode
from tenure.stores.rules.documents import NUMBERS_PER_S
from tenure.stores.rules.evidence import Confirmed, Evidence
from tenure.stores.rules.names import RECORDS
from tenure.stores.store import Durability, EpochInfo, Seen

# Crash recovery looks like a restored disk snapshot, except that its newest write is recent.
RECOVERY_S: Final = 3600.0
# The longest interval between two renewals, and some time for a late timer.
RECENT_S: Final = 12.0
INCIDENTS_KEPT: Final = 8
# A store may round the times that it reports.
_ROUNDING_S: Final = 0.0001


def open_incident(root: RootBody, info: EpochInfo, now: float, durability: Durability) -> None:
    """Add the event that ``info`` describes. ``root`` has its ``cause`` already, but is otherwise that of the previous epoch."""
    until = max(now if info.began is None else info.began, info.last_write or 0.0)
    # If the store cannot tell, the root itself is the newest write that is known to have survived.
    since = min(until, info.last_write or root.at)
    loss = Loss(since, until, int(until * NUMBERS_PER_S) + 1, root.cause == "copy")
    incident = Incident(info.epoch, root.epoch, loss, _first_trust(root, info, until, durability), info.examined_to)
    if len(root.incidents) >= INCIDENTS_KEPT:
        _close(root, root.incidents[0])
    root.incidents = (*root.incidents[1 - INCIDENTS_KEPT :], incident)


def _first_trust(root: RootBody, info: EpochInfo, until: float, durability: Durability) -> Trust:
    if root.cause is None:
        # Only a survivor can tell an emptied store from a new one.
        return "trusted" if info.last_write is None else "lost"
    if info.last_write is None:
        return "lost"
    if root.cause == "restart" and "none" not in (root.durability, durability) and until - info.last_write < RECOVERY_S:
        return "trusted"
    return "unproven" if root.cause == "failover" and root.durability == "replicated" else "lost"


def decide(root: RootBody) -> None:
    """The grace period is over."""
    for incident in root.incidents:
        _close(root, incident)
    root.incidents = ()


def _close(root: RootBody, incident: Incident) -> None:
    if incident.trust != "trusted":
        root.losses = with_loss(root.losses, incident.loss)


def report_emptied(root: RootBody, created: float) -> None:
    """Object if the root that this process knew, which was created at ``created``, has been replaced by a new one."""
    for incident in root.incidents:
        if created not in (0.0, root.created) and not incident.previous:
            # Nothing has survived, but nothing was written before the old root either.
            root.created = min(created, incident.loss.until)
            _replace(root, incident._replace(trust="lost", loss=incident.loss._replace(since=root.created)))


def testify(root: RootBody, evidence: Evidence) -> bool:
    """Object to an incident, or vouch for it. Returns False, and changes nothing, if ``evidence.found`` must be read first."""
    if (incident := _incident_after(root, evidence)) is None or incident.trust == "lost":
        return True
    vouches = False
    for write in evidence.writes:
        # Writes survive in the order in which they were made, so those before the newest surviving write need no check.
        if write.store_time > incident.loss.since + _ROUNDING_S:
            if evidence.found is None:
                return False
            if (found := evidence.found[write.key]).version != write.seen.version:
                if incident.examined_to is None or write.key <= incident.examined_to or _went_back(write, found):
                    _replace(root, incident._replace(trust="lost"))
                    return True
                continue
        vouches |= evidence.outage_at - write.confirmed_at <= RECENT_S
    if vouches and incident.previous == evidence.epoch:
        _replace(root, incident._replace(trust="trusted"))
    return True


def _incident_after(root: RootBody, evidence: Evidence) -> Incident | None:
    """A restore may have brought back the root of an older epoch, so the times count as well as the epochs."""
    newest = max(each.store_time for each in evidence.writes)
    for incident in root.incidents:
        if incident.previous == evidence.epoch or (incident.epoch != evidence.epoch and incident.loss.until > newest):
            return incident
    return None


def _went_back(write: Confirmed, found: Seen) -> bool:
    """Whether a record has an older version again. One that is absent or newer proves nothing, because others may have changed it."""
    if not write.key.startswith(RECORDS):
        return False
    try:
        written, now = (decode(RecordBody, write.key, each.value).version for each in (write.seen, found))
    except ProtocolError:
        return False
    return 0 < now < written


def _replace(root: RootBody, incident: Incident) -> None:
    root.incidents = tuple(incident if each.epoch == incident.epoch else each for each in root.incidents)
