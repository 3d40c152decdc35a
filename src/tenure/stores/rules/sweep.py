"""Deletes the documents that nobody has needed for ten minutes: free names, deleted records and requests for priority."""

from __future__ import annotations

import contextlib
from typing import Final

from tenure.core.errors import ProtocolError
from tenure.stores.rules.bodies import Body, NameBody, PriorityBody, RecordBody, decode
from tenure.stores.rules.contention import PRIORITY
from tenure.stores.rules.documents import Documents, Draft
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import NAMES, RECORDS
from tenure.stores.rules.requests import Rule
from tenure.stores.store import Seen, Swap

IDLE_S: Final = 600.0
SWEPT: Final = "swept"
_KINDS: Final[dict[str, type[Body]]] = {NAMES: NameBody, RECORDS: RecordBody, PRIORITY: PriorityBody}


def _idle(documents: Documents, body: Body) -> bool:
    """Whether both clocks say so. The next token or version then comes from a clock that is past all earlier ones."""
    return min(documents.store_time() - body.at, documents.wall() - body.wall) > IDLE_S


def sweep(rules: LeaseRules) -> Rule[None]:
    """Sweep, unless another process has done so lately."""
    documents = rules.documents

    def begin(draft: Draft[Body]) -> bool:
        draft.force = _idle(documents, draft.body)
        return draft.force

    if not (yield from documents.change(Body, SWEPT, begin)).value:
        return
    for prefix, kind in _KINDS.items():
        cursor = None
        while True:
            page, cursor = yield from documents.scan(prefix, cursor)
            for key, seen in page.items():
                with contextlib.suppress(ProtocolError):
                    yield from _sweep_one(rules, key, seen, decode(kind, key, seen.value))
            if cursor is None:
                break


def _sweep_one(rules: LeaseRules, key: str, seen: Seen, body: Body) -> Rule[None]:
    documents = rules.documents
    if not _idle(documents, body) or (isinstance(body, RecordBody) and (body.value is not None or body.keep)):
        return
    if isinstance(body, NameBody):
        rules.names.tidy(body)
        if body.holders or body.candidates:
            return
        if body.unsettled:
            # The holder must be gone from the store before its writes are settled. The next sweep deletes the document.
            name = key.removeprefix(NAMES)
            yield from rules.names.settle(name, (yield from rules.names.tidied(name)))
            return
        if body.former:
            # The next grant would not know these tokens any more, so their transactions must have ended by now.
            draft = Draft(body, seen, durable=False, fences=tuple(each.token for each in body.former))
            body.former = ()
            done, seen = yield from documents.swap(documents.write(key, draft))
            if not done:
                return
    yield from documents.swap(Swap(key, seen.version, None))
