"""Deletes the documents that nobody has needed for ten minutes: free names, and deleted records."""

from __future__ import annotations

import contextlib
from typing import Final

from tenure.core.errors import ProtocolError
from tenure.stores.rules.documents import Documents, Draft, Json, Rule, decode
from tenure.stores.rules.leases import RECORDS, LeaseRules
from tenure.stores.rules.names import NAMES
from tenure.stores.store import Seen

IDLE_S: Final = 600.0
SWEPT: Final = "swept"


def _idle(documents: Documents, body: Json) -> bool:
    """Whether both clocks say so. The next token or version then comes from a clock that is past all earlier ones."""
    return bool(min(documents.store_time() - body["at"], documents.wall() - body["wall"]) > IDLE_S)


def sweep(rules: LeaseRules) -> Rule[None]:
    """Sweep, unless another process has done so lately."""
    documents = rules.documents

    def begin(draft: Draft) -> bool:
        draft.force = not draft.body or _idle(documents, draft.body)
        return draft.force

    if not (yield from documents.change(SWEPT, begin)).value:
        return
    for prefix in (NAMES, RECORDS):
        cursor = None
        while True:
            page, cursor = yield from documents.scan(prefix, cursor)
            for key, seen in page.items():
                with contextlib.suppress(ProtocolError):
                    yield from _sweep_one(rules, key, seen)
            if cursor is None:
                break


def _sweep_one(rules: LeaseRules, key: str, seen: Seen) -> Rule[None]:
    body = decode(key, seen)
    if "value" in body or body.get("keep") or not _idle(rules.documents, body):
        return
    rules.names.tidy(body)
    if "holders" in body or "candidates" in body:
        return
    if "unsettled" in body:
        # The holder must be gone from the store before its writes are settled. The next sweep deletes the document.
        yield from rules.settle(key, (yield from rules.tidied(key)))
    else:
        yield from rules.documents.swap(key, seen.version, None)
