"""Epochs and the grace period.

A new epoch starts with every event in which the store may have lost writes, such as a crash or a failover. No leases
are granted during the grace period that follows, so that any holder whose lease was lost has time to restore it or to
stop. Surviving processes use the same period to report missing writes (see ``losses.py``). The event is recorded in the
``root`` document (see ``RootBody``).
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Final, Literal

from tenure.core.backend import Loss
from tenure.runtime.errors import ProtocolError, UsageError
from tenure.runtime.text import program
from tenure.stores.rules import losses
from tenure.stores.rules.bodies import Cause, RecordBody, RootBody, decode
from tenure.stores.rules.documents import ROOT, Changed, Documents, Draft, refused
from tenure.stores.rules.evidence import Evidence
from tenure.stores.rules.requests import DescribeEpoch, LockKey, Rule
from tenure.stores.store import FIRST_EPOCH, RECORDS, Durability, EpochInfo

_Needs = Literal["description"] | Evidence | None
"""The data that must be fetched before an edit of the root document can finish.

``"description"`` means the details of the last crash or failover. An ``Evidence`` means the current state of the keys
that this process wrote just before that event.
"""
# A process vouches that there were no records only if it has scanned for them this shortly before the outage.
SCAN_VALID_S: Final = 30.0


def _cause(before: RootBody, info: EpochInfo) -> Cause:
    if before.database and info.database and before.database != info.database:
        return "copy"
    if not all((before.database, info.database, before.timeline, info.timeline)):
        return "unknown"
    return "restart" if before.timeline == info.timeline else "failover"


class Grace:
    """Tracks the grace period for one process.

    Args:
        durability: a function that returns the current ``Store.durability``.

    Attributes:
        root: the root document as this process last saw it.
        cleared: the most recent epoch whose grace period has ended.
    """

    def __init__(
        self, documents: Documents, grace_s: float, durability: Callable[[], Durability] = lambda: "none"
    ) -> None:
        self._documents = documents
        self.grace_s = grace_s
        self.root = RootBody()
        self.cleared: str | None = None
        # When this process last found no record of the application.
        self._without_records_at = float("-inf")
        # Where the next scan for records continues, and whether the scans have covered all of them once.
        self._scan_cursor: object | None = None
        self._has_scanned_all = False
        self._durability = durability
        self._recorded_durability: Durability | None = None
        # The known data losses, and the value of ``Documents.epoch_changes`` at which that list was complete.
        self._known: tuple[int, tuple[Loss, ...]] = (-1, ())

    @property
    def store_is_new(self) -> bool:
        """Whether nothing shows that the store was in use before its current epoch."""
        return self.root.cause is None and losses.last_loss(self.root) is None

    def trust_s(self, epoch: str) -> float:
        """Return how many seconds a holder may rely on an acknowledged write, given that the store could lose it."""
        return self.grace_s if epoch and self.grace_s else float("inf")

    def left(self) -> Rule[float]:
        """Return the seconds left in the grace period.

        A result of 0 means that leases can be granted in the epoch ``self.cleared``.
        """
        documents = self._documents
        if documents.epoch is None:
            yield from documents.read(ROOT)
        if documents.epoch == "":
            self.cleared = ""
        if documents.epoch != self.cleared:
            # Serialize concurrent tasks, so that only the first one has to read the root document.
            yield LockKey(ROOT)
        while documents.epoch != self.cleared:
            done = yield from self._record_epoch(skip=False)
            if done.body.epoch == done.epoch and done.body.period is not None:
                self.root = done.body
                if (left_s := documents.left(done.body.period)) > 0:
                    return left_s
                if not done.body.incidents:
                    self._clear(done.body)
        return 0.0

    def _clear(self, root: RootBody) -> None:
        documents = self._documents
        current = documents.epoch == root.epoch
        self.cleared = root.epoch
        self._known = (documents.epoch_changes if current else -1, root.losses)
        if current:
            documents.write_log.evidence.clear()

    def known_losses(self) -> tuple[Loss, ...] | None:
        """See ``Backend.known_losses``."""
        # Compare the number of epoch changes instead of the epochs, because a delayed response from the old epoch can
        # arrive after a response from the new one.
        epoch_changes, known = self._known
        return known if epoch_changes == self._documents.epoch_changes else None

    def losses(self) -> Rule[tuple[Loss, ...]]:
        """See ``Backend.losses``."""
        cleared_before = self.cleared
        root = decode(RootBody, ROOT, (yield from self._documents.read(ROOT)).value)
        if left_s := (yield from self.left()):
            raise refused(
                f"the store is new, or has crashed or failed over, and its grace period lasts another {left_s:.1f} s",
                "jobs resume after that, but if writes may have been lost, work that is not safe to repeat is held",
            )
        known = self._known[1]
        if root.epoch == cleared_before == self.cleared:
            # A surviving process can report that the store was emptied even after the grace period.
            known = root.losses
        self._known = (self._documents.epoch_changes, known)
        return known

    def skip(self) -> Rule[None]:
        """Store the ``grace`` setting, and end the grace period if the store appears to be new.

        This is only safe if an operator has confirmed that no process holds a lease.
        """
        if (yield from self._documents.read(ROOT)).epoch:
            yield from self._record_epoch(skip=True)

    def record_durability(self) -> Rule[None]:
        """Update ``RootBody.durability``. Call this after refreshing the store's guarantees."""
        if self.root.timeline and self._must_record(self._durability()):
            # Read first, because the settings may have changed due to a failover that this process has not noticed yet.
            yield from self._documents.read(ROOT)
            yield from self._record_epoch(skip=False)

    def scan_for_records(self) -> Rule[None]:
        """Find out whether the application has records, because their writer may be gone when they are lost.

        Each call reads one page, because schedules can have many records of their own.
        """
        documents = self._documents
        epoch = self.cleared
        if not epoch or epoch != documents.epoch or documents.records.has_seen_data:
            return
        cursor, self._scan_cursor = self._scan_cursor, None
        found, self._scan_cursor = yield from documents.scan(RECORDS, cursor)
        for key, seen in found.items():
            try:
                documents.records.notice(key, decode(RecordBody, key, seen.value))
            except ProtocolError:
                documents.records.has_seen_data = True
        if epoch == documents.epoch:
            self._has_scanned_all |= self._scan_cursor is None
            if self._has_scanned_all:
                self._without_records_at = documents.clock()

    def _must_record(self, durability: Durability) -> bool:
        """Return whether to write ``durability`` to the root document.

        Settings can differ between database roles, so a process whose writes are not durable always overwrites the
        value.
        """
        return durability != self._recorded_durability or durability == "none"

    def _record_epoch(self, skip: bool) -> Rule[Changed[RootBody, _Needs]]:
        documents = self._documents
        info = EpochInfo("")
        while True:
            durability = self._durability()
            done = yield from documents.change(RootBody, ROOT, functools.partial(self._edit, info, skip, durability))
            if done.value is None:
                self._recorded_durability = durability
                return done
            if isinstance(evidence := done.value, Evidence):
                keys = [each.key for each in evidence.writes]
                evidence.found = dict(zip(keys, (yield from documents.read_all(keys)), strict=True))
            else:
                info = (yield DescribeEpoch()) or EpochInfo(done.epoch)

    def _edit(self, info: EpochInfo, skip: bool, durability: Durability, draft: Draft[RootBody]) -> _Needs:
        root = draft.body
        documents = self._documents
        if root.grace not in (None, self.grace_s) and not skip:
            raise UsageError(
                f"this process uses grace={self.grace_s:g}, but the store is set up with grace={root.grace:g}",
                "use the same value in all processes. "
                f"To change it, stop them all and run {program()} init with the new URL",
            )
        if root.epoch != draft.seen.epoch:
            if info.epoch != draft.seen.epoch:
                return "description"
            self._begin_epoch(root, info, durability)
        root.grace = self.grace_s
        # A cached root document may be from the previous epoch. Do not change its durability in that case, because the
        # old value is needed to decide whether writes were lost.
        if draft.seen.epoch == documents.epoch and self._must_record(durability):
            root.durability = durability
        losses.report_emptied(root, self.root.created)
        if documents.records.has_seen_data or documents.records.paused:
            losses.report_records(root, self._known[1], existed=True)
        elif any(each.outage_at - self._without_records_at <= SCAN_VALID_S for each in documents.write_log.evidence):
            losses.report_records(root, self._known[1], existed=False)
        for evidence in documents.write_log.evidence:
            if not losses.apply_evidence(root, evidence):
                return evidence
        if root.period and root.period.seconds and (documents.left(root.period) <= 0 or (skip and not root.cause)):
            # Mark the period as finished, so that later processes do not have to wait for it again or rely on their
            # clocks.
            root.period = documents.stamp(0.0)
        if root.period and not root.period.seconds:
            losses.decide(root)
        return None

    def _begin_epoch(self, root: RootBody, info: EpochInfo, durability: Durability) -> None:
        first = info.epoch.startswith(FIRST_EPOCH)
        now = self._documents.store_time()
        root.cause = _cause(root, info) if root.epoch else None
        losses.open_incident(root, info, now, durability)
        root.began = 0.0 if first else now if info.began is None else min(now, info.began)
        root.suspect_since = min(root.began, info.last_write or 0.0)
        # Start the grace period now even if the event seems long past, because that time comes only from the store's
        # clock, which may be wrong.
        root.period = self._documents.stamp(0.0 if first else self.grace_s)
        root.epoch = info.epoch
        root.database = info.database
        root.timeline = info.timeline
        root.created = root.created or now
        root.durability = durability
