"""Epochs and the grace period.

After an event in which the store may have lost writes, nothing is granted until every holder that it may have lost has written itself
back or stopped. The document ``root`` records the event: see ``RootBody``.
"""

from __future__ import annotations

import functools

from tenure.core.errors import UsageError
from tenure.stores.rules.bodies import Cause, RootBody
from tenure.stores.rules.documents import NUMBERS_PER_S, ROOT, Changed, Documents, Draft
from tenure.stores.rules.requests import DescribeEpoch, Rule, Turn
from tenure.stores.store import FIRST_EPOCH, EpochInfo


def _cause(before: RootBody, info: EpochInfo) -> Cause:
    if before.database and info.database and before.database != info.database:
        return "copy"
    if not all((before.database, info.database, before.timeline, info.timeline)):
        return "unknown"
    return "restart" if before.timeline == info.timeline else "failover"


class Grace:
    """One process's view of the grace period.

    Attributes:
        root: the root as this process last found it.
        cleared: the last epoch whose grace period is over.
    """

    def __init__(self, documents: Documents, grace_s: float) -> None:
        self._documents = documents
        self.grace_s = grace_s
        self.root = RootBody()
        self.cleared: str | None = None

    def trust_s(self, epoch: str) -> float:
        """For how long a holder may trust a confirmed write, which the store may lose the next moment."""
        return self.grace_s if epoch and self.grace_s else float("inf")

    def began_ms(self, number: int) -> int:
        """See ``Backend.history_began_ms``."""
        return round(self.root.began * 1000) if number >= int(self.root.began * NUMBERS_PER_S) else 0

    def left(self) -> Rule[float]:
        """Return the seconds until names can be granted. After 0, they can be granted in the epoch ``cleared``."""
        documents = self._documents
        if documents.epoch is None:
            yield from documents.read(ROOT)
        if documents.epoch == "":
            self.cleared = ""
        if documents.epoch != self.cleared:
            # Of many concurrent callers, only the first has to consult the root.
            yield Turn(ROOT)
        while documents.epoch != self.cleared:
            done = yield from self._record_epoch(skip=False)
            if done.body.epoch == done.epoch and done.body.period is not None:
                self.root = done.body
                if (left_s := documents.left(done.body.period)) > 0:
                    return left_s
                self.cleared = done.epoch
        return 0.0

    def skip(self) -> Rule[None]:
        """Take an operator's word that nobody holds a lease: set ``grace``, and end the period of a store that looks new."""
        if (yield from self._documents.read(ROOT)).epoch:
            yield from self._record_epoch(skip=True)

    def _record_epoch(self, skip: bool) -> Rule[Changed[RootBody, bool]]:
        info = EpochInfo("")
        while True:
            done = yield from self._documents.change(RootBody, ROOT, functools.partial(self._edit, info, skip))
            if done.value:
                return done
            info = (yield DescribeEpoch()) or EpochInfo(done.epoch)

    def _edit(self, info: EpochInfo, skip: bool, draft: Draft[RootBody]) -> bool:
        """Returns False, and changes nothing, if the epoch is new and ``info`` does not describe it."""
        root, documents = draft.body, self._documents
        if root.grace not in (None, self.grace_s) and not skip:
            raise UsageError(
                f"this store is used with grace={root.grace:g}, and this process has grace={self.grace_s:g}",
                "give all processes the same value. To change it, stop them all and run tenure init with the new URL",
            )
        if root.epoch != draft.seen.epoch:
            if info.epoch != draft.seen.epoch:
                return False
            self._begin_epoch(root, info)
        root.grace = self.grace_s
        if root.period and root.period.seconds and (documents.left(root.period) <= 0 or (skip and not root.cause)):
            # Later processes then need neither to watch the period again nor to have a correct clock.
            root.period = documents.stamp(0.0)
        return True

    def _begin_epoch(self, root: RootBody, info: EpochInfo) -> None:
        first, now = info.epoch.startswith(FIRST_EPOCH), self._documents.store_time()
        root.cause = _cause(root, info) if root.epoch else None
        root.began = 0.0 if first else now if info.began is None else min(now, info.began)
        root.suspect_since = min(root.began, info.last_write or 0.0)
        # The period starts now even if the event was long ago, because only the store's clock says when that was.
        root.period = self._documents.stamp(0.0 if first else self.grace_s)
        root.epoch, root.database, root.timeline = info.epoch, info.database, info.timeline
