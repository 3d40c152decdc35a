"""The grace period: after a store may have forgotten, nothing is granted until every forgotten holder has come back or stopped.

The document ``root`` has the ``epoch`` that was last seen, a stamp for the period, its length ``grace``, and when it ``began``.
It is ``lost`` if an earlier epoch is known.
"""

from __future__ import annotations

from typing import Final

from tenure.core.errors import UsageError
from tenure.stores.rules.documents import NUMBERS_PER_S, Documents, Draft, Rule
from tenure.stores.store import FIRST_EPOCH

ROOT: Final = "root"


class Grace:
    """One process's view of the grace period.

    Attributes:
        noted: the last epoch that this process found in the root.
        cleared: the last epoch whose grace period is over.
    """

    def __init__(self, documents: Documents, grace_s: float) -> None:
        self._documents = documents
        self.grace_s = grace_s
        self.noted: str | None = None
        self.cleared: str | None = None
        self._began = 0.0

    def trust_s(self, epoch: str) -> float:
        """For how long a holder may trust a confirmed write. The store may forget it the next moment."""
        return self.grace_s if epoch and self.grace_s else float("inf")

    def began_ms(self, number: int) -> int:
        """See ``Backend.history_began_ms``."""
        return round(self._began * 1000) if number >= int(self._began * NUMBERS_PER_S) else 0

    def left(self) -> Rule[float]:
        """Return the seconds until names can be granted. After 0, they can be granted in the epoch ``cleared``."""
        documents = self._documents
        if documents.epoch is None:
            yield from documents.read(ROOT)
        if documents.epoch == "":
            self.noted = self.cleared = ""
        while documents.epoch != self.cleared:
            root = yield from documents.change(ROOT, self._note)
            if root.body["epoch"] == root.epoch:
                self.noted, self._began = root.epoch, root.body["began"]
                if (left_s := documents.left(root.body)) > 0:
                    return left_s
                self.cleared = root.epoch
        return 0.0

    def _note(self, draft: Draft) -> None:
        root, epoch = draft.body, draft.seen.epoch
        if root.get("grace", self.grace_s) != self.grace_s:
            raise UsageError(
                f"this store is used with grace={root['grace']:g}, and this process has grace={self.grace_s:g}",
                "give all processes the same value. To change it, stop them all and run tenure init with the new URL",
            )
        if root.get("epoch") != epoch:
            first = epoch.startswith(FIRST_EPOCH)
            began = 0.0 if first else self._documents.store_time()
            root.update(self._documents.stamp(0.0 if first else self.grace_s), lost=bool(root), began=began)
            root.update(epoch=epoch, grace=self.grace_s)
        elif root["for"] and self._documents.left(root) <= 0:
            # Later processes need neither watch the period again, nor have a right clock.
            root.update(self._documents.stamp(0.0))

    def skip(self) -> Rule[None]:
        """Take an operator's word that nobody holds a lease: set ``grace``, and end the period of a store that looks new."""

        def edit(draft: Draft) -> None:
            if draft.body:
                draft.body["grace"] = self.grace_s
            self._note(draft)
            if not draft.body["lost"]:
                draft.body.update(self._documents.stamp(0.0))

        if (yield from self._documents.read(ROOT)).epoch:
            yield from self._documents.change(ROOT, edit)
