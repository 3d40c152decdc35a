"""On a store without an index, tells all processes that their scans of the job records are out of date."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator, Sequence
from typing import Final

from tenure.core.index import INDEXED_PREFIX
from tenure.runtime.env import boot_clock
from tenure.stores.rules.requests import CountQueues, ListIndex, StoreRequest, Take
from tenure.stores.store import MARK_CHECK_S, RECORDS, SCAN_MARK, Read, Store, Swap

_JOB_RECORDS: Final = RECORDS + INDEXED_PREFIX


def _concerns_jobs(request: StoreRequest) -> bool:
    if isinstance(request, (Read, Swap)):
        return request.key.startswith(_JOB_RECORDS)
    return isinstance(request, (Take, ListIndex, CountQueues))


class ScanInvalidator:
    """Deletes the document ``SCAN_MARK`` after this process has written a job record. It is thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._written_at = -math.inf
        # No reader relies on a scan that has missed a write which ended by this time.
        self._covered_until = -math.inf

    @contextlib.contextmanager
    def sending(self, requests: Sequence[StoreRequest], timeout: float) -> Iterator[None]:
        """Enclose a call of the store, which has this timeout.

        If the call or the deletion fails, the next call that concerns jobs makes up for it. Leases never wait for that.
        """
        until = boot_clock() + timeout
        for_jobs = [each for each in requests if _concerns_jobs(each)]
        try:
            yield
        finally:
            if any(isinstance(each, Swap) for each in for_jobs):
                with self._lock:
                    self._written_at = boot_clock()
        if for_jobs and self._written_at > self._covered_until:
            with contextlib.suppress(Exception):
                self._delete_mark(until)

    def _delete_mark(self, until: float) -> None:
        began = boot_clock()
        # Leave time to deliver the result of the call itself.
        timeout = (until - began) / 3
        if timeout <= 0:
            return
        seen = self._store.read(SCAN_MARK, timeout)
        if seen.version is not None:
            # If the version has changed, another writer has deleted this mark.
            self._store.swap(SCAN_MARK, seen.version, None, timeout)
        with self._lock:
            self._covered_until = max(self._covered_until, began + MARK_CHECK_S)
