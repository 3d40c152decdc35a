"""Deletes the documents of free leases, deleted records and priority requests after ten minutes without use."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from tenure.core.index import TAKE_MAX
from tenure.runtime.errors import ProtocolError
from tenure.stores.rules.bodies import Body, NameBody, PriorityBody, RecordBody, decode
from tenure.stores.rules.contention import PRIORITY
from tenure.stores.rules.documents import TOMBSTONES, Documents, Draft
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import NAMES
from tenure.stores.rules.requests import Rule
from tenure.stores.store import RECORDS, Seen, Swap

IDLE_S: Final = 600.0
SWEPT: Final = "swept"
# This batch size is large enough to keep up with thousands of new lease names per second, and small enough not to delay
# other calls.
DELETE_BATCH_SIZE: Final = 32
_KINDS: Final[dict[str, type[Body]]] = {NAMES: NameBody, RECORDS: RecordBody, PRIORITY: PriorityBody}


def _idle(documents: Documents, body: Body) -> bool:
    """Return whether a document is idle according to both the store's clock and the local clock.

    Tokens and versions are derived from the clock, so they keep increasing after an idle document is deleted.
    """
    return min(documents.store_time() - body.at, documents.wall() - body.wall) > IDLE_S


class Sweep:
    """One cleanup pass over all documents. If it is restarted after an error, it resumes where it left off.

    Args:
        has_index: the store has its own index, which lists the deleted records without the others.
    """

    def __init__(self, rules: LeaseRules, has_index: bool = False) -> None:
        self._rules = rules
        self._has_index = has_index
        self._documents = rules.documents
        self._prefixes: list[str] | None = None
        self._cursor: object | None = None

    def run(self) -> Rule[None]:
        """Delete unused documents, unless another process has recently started a sweep."""
        documents = self._documents

        def begin(draft: Draft[Body]) -> bool:
            draft.force = _idle(documents, draft.body)
            return draft.force

        if self._prefixes is None:
            self._prefixes = list(_KINDS) if (yield from documents.change(Body, SWEPT, begin)).value else []
        while self._prefixes:
            # A cursor can expire during an outage, so it is not reused after a failure.
            cursor, self._cursor = self._cursor, None
            page, self._cursor = yield from self._page(self._prefixes[0], cursor)
            kind = _KINDS[self._prefixes.pop(0) if self._cursor is None else self._prefixes[0]]
            unused = []
            for key, seen in page.items():
                with contextlib.suppress(ProtocolError):
                    draft = Draft(decode(kind, key, seen.value), seen, durable=False)
                    if (yield from self._is_unused(key, draft.body)):
                        unused.append((key, draft))
            for start in range(0, len(unused), DELETE_BATCH_SIZE):
                yield from self._delete(dict(unused[start : start + DELETE_BATCH_SIZE]))

    def _page(self, prefix: str, cursor: Any) -> Rule[tuple[dict[str, Seen], object | None]]:
        if prefix != RECORDS or not self._has_index:
            return (yield from self._documents.scan(prefix, cursor))
        page = yield from self._documents.indexed(TOMBSTONES, cursor or (TOMBSTONES, 0, ""), TAKE_MAX)
        return {each.key: each.seen for each in page}, page[-1][:3] if len(page) == TAKE_MAX else None

    def _is_unused(self, key: str, body: Body) -> Rule[bool]:
        if not _idle(self._documents, body):
            return False
        if isinstance(body, RecordBody):
            return body.value is None and not body.keep
        if isinstance(body, NameBody):
            names = self._rules.names
            names.prune(body)
            if body.holders:
                return False
            if body.unsettled:
                # Remove the holder from the store before invalidating its writes. The next sweep deletes the document.
                name = key.removeprefix(NAMES)
                yield from names.settle(name, (yield from names.pruned(name)))
                return False
        return True

    def _delete(self, drafts: dict[str, Draft[Body]]) -> Rule[None]:
        documents = self._documents
        fenced = []
        versions = {key: draft.seen.version for key, draft in drafts.items()}
        for key, draft in drafts.items():
            if isinstance(draft.body, NameBody) and draft.body.former:
                # Deleting the document discards these tokens, so first verify that their fenced transactions have
                # ended.
                draft.fences = tuple(each.token for each in draft.body.former)
                draft.body.former = ()
                fenced.append(documents.write(key, draft))
        if fenced:
            for swap, (done, seen) in zip(fenced, (yield from documents.swap_all(fenced)), strict=True):
                versions[swap.key] = seen.version if done else None
        if deletions := [Swap(key, version, None) for key, version in versions.items() if version is not None]:
            yield from documents.swap_all(deletions)
